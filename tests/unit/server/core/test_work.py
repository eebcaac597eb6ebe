"""The core's work, counted in executed lines, must not grow with the numbers that clients name."""

import gc
import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core import events
from rdzv_server.core.rules import tcpstore
from rdzv_server.core.rules.communicator_ends import RESENT_MAX
from rdzv_server.core.rules.membership import HEIRS_MAX
from rdzv_server.core.rules.quorum import Candidate, arrange
from rdzv_server.core.settings import Settings
from rdzv_server.core.state.paged import PAGE_ROWS, Paged
from rdzv_server.core.state.runs import Seat
from tests import lab as lab_module
from tests.ids import Process, processes, unique_id
from tests.lab import RUN, Lab, Wire, policy, some
from tests.unit.proto.tcpstore_bytes import set_, wait


@pytest.fixture(autouse=True)
def without_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The laboratory's checks read the whole state after each step, and would be counted too."""
    for name in ("check_effects", "check_stored", "check_restored", "Monitor.check"):
        monkeypatch.setattr(f"{lab_module.__name__}.{name}", lambda *args: None)


def lines_of(action: Callable[[], object]) -> int:
    count = 0

    def trace(frame: Any, event: str, arg: object) -> Any:
        nonlocal count
        count += event == "line"
        return trace if "rdzv_server" in frame.f_code.co_filename else None

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(before)
    assert count
    return count


def barrier(fence: msg.Fence, count: int, name: str = "b") -> msg.Barrier:
    return msg.Barrier(fence=fence, name=name, of="workers", count=count, timeout_ms=100)


def get(fence: msg.Fence, nranks: int, rank: int = 1, n_ids: int = 1) -> msg.NcclGet:
    return msg.NcclGet(
        fence=fence, group="g", rank=rank, nranks=nranks, n_ids=n_ids, timeout_ms=100
    )


NAMING: dict[str, Callable[[msg.Fence, int], msg.AnyRequest]] = {
    "workers at a barrier": barrier,
    "clients at a barrier": lambda f, n: msg.Barrier(name="b", of="count", count=n, timeout_ms=100),
    "nranks": get,
    "rank": lambda f, n: get(f, n, rank=n - 1),
    "n_ids": lambda f, n: get(f, n, n_ids=min(n // 2, limits.NCCL_IDS_MAX)),
    "world_size": lambda f, n: msg.WorkersStarted(fence=f, ranks=[n - 1], pids=[n], world_size=n),
}


@pytest.mark.parametrize("what", NAMING)
def test_the_largest_number_costs_no_more_than_a_small_one(what: str) -> None:
    def life(number: int) -> None:
        lab = Lab()
        (node,) = lab.world("a", rules=policy(1, worker_store="server"))
        ask = NAMING[what](node.live_fence(), number)
        wire = node.wire if isinstance(ask, msg.WorkersStarted) else node.worker(1)[0]
        assert not isinstance(lab.send(wire, 9, ask), msg.Error)
        lab.send(lab.admin(), 2, msg.ShowGeneration(run=RUN))
        lab.advance(0.2)
        assert wire.replies(9)
        lab.restart()

    assert lines_of(lambda: life(limits.RANKS_MAX)) < 1.1 * lines_of(lambda: life(20))


@pytest.mark.parametrize("forms", [True, False])
def test_the_largest_policy_costs_no_more_than_a_small_one(forms: bool) -> None:
    def life(nodes: int) -> None:
        lab = Lab()
        node = lab.node("a", rules=policy(1 if forms else nodes, nodes, join_timeout_s=3)).join()
        lab.status()
        lab.advance(4)
        assert node.answer is not None

    assert lines_of(lambda: life(limits.MEMBERS_PER_RUN_MAX)) < 1.1 * lines_of(lambda: life(20))


def waiting_workers(
    count: int, ask: Callable[[msg.Fence, int], msg.AnyRequest]
) -> tuple[Lab, list[Wire]]:
    lab = Lab(durable=False)
    (node,) = lab.world("a")
    wires = {rank: node.worker(rank)[0] for rank in range(10, 10 + count)}
    for rank, wire in wires.items():
        assert lab.send(wire, 2, ask(node.live_fence(), rank)) is None
    return lab, list(wires.values())


def barriers_time_out(count: int) -> int:
    lab, _ = waiting_workers(count, lambda fence, rank: barrier(fence, 1000, str(rank)))
    return lines_of(lambda: lab.advance(0.2))


def ranks_time_out(count: int) -> int:
    lab, _ = waiting_workers(count, lambda fence, rank: get(fence, 1000, rank))
    return lines_of(lambda: lab.advance(0.2))


def ranks_are_lost(count: int) -> int:
    lab, wires = waiting_workers(count, lambda fence, rank: get(fence, 1000, rank))
    lab.advance(0.2)
    for wire in wires:
        lab.lose(wire)
    return lines_of(lambda: lab.advance(1.2))


def nodes_are_replaced(count: int) -> int:
    last = [Seat(f"old{n}", f"old{n}") for n in range(count)]
    new = [Candidate(f"new{n}", f"new{n}", n) for n in range(1, count)]
    return lines_of(lambda: arrange([Candidate("old0", "old0", 0, seat=0), *new], last))


def expected_nodes_join(count: int) -> int:
    lab, rules = Lab(durable=False), policy(1, 1000)
    names = tuple(f"n{n}" for n in range(count))
    lab.node("first", rules=rules, expected=names).join()
    return lines_of(lambda: [lab.node(name, rules=rules).join() for name in names])


def domains_form_twice(count: int) -> int:
    lab, rules = Lab(durable=False), policy(2, count, node_unit=2)
    nodes = [lab.node(f"n{n}", rules=rules, domain=f"d{n % (count // 2)}") for n in range(count)]
    return lines_of(lambda: [node.join() for node in nodes * 2])


@pytest.mark.parametrize(
    "work",
    [
        barriers_time_out,
        ranks_time_out,
        ranks_are_lost,
        nodes_are_replaced,
        expected_nodes_join,
        domains_form_twice,
    ],
)
def test_five_times_the_clients_cost_five_times_the_work(work: Callable[[int], int]) -> None:
    assert work(250) < 5.5 * work(50)


def test_a_long_list_from_the_scheduler_adds_no_work_to_a_join() -> None:
    def joins(size: int) -> int:
        lab = Lab(durable=False)
        listed = msg.Allocation(source="list", me="n0", size=size, nodes=f"n[0-{size - 1}]")
        return lines_of(lambda: lab.node("n0").join(allocation=listed))

    joins(2)  # This fills the caches.
    assert joins(limits.MEMBERS_PER_RUN_MAX) == joins(2)


def test_a_rank_costs_the_same_work_and_bytes_in_a_large_communicator() -> None:
    def cost(ranks: int) -> tuple[int, int]:
        lab = Lab()
        _, (one,) = processes(lab, 1)
        one.get(9999)
        one.put(unique_id())

        def take_part(rank: int) -> None:
            one.get(9999, rank=rank)
            assert one.ready(rank=rank) == msg.Done()

        for rank in range(1000, 1000 + ranks):
            take_part(rank)
        before = dict(lab.stored)
        lines = lines_of(lambda: take_part(5000))
        return lines, sum(len(record) for _, record in lab.stored.items() - before.items())

    assert cost(10 + 2 * PAGE_ROWS) == pytest.approx(cost(10), rel=0.1)


def test_a_resume_repeats_the_newest_revocations_and_heartbeats_bring_the_rest() -> None:
    def resume(count: int) -> int:
        lab = Lab()
        (node,), (one,) = processes(lab, 1)
        for attempt in range(count):
            one.get(attempt=attempt, init_timeout_ms=100 + attempt)
            one.put(unique_id(attempt), attempt=attempt)
            one.get(attempt=attempt)
        lab.advance(1)
        lines = lines_of(node.resume)
        back = Process(lab, node.wire, one.fence, 0)
        assert back.revoked[-1].attempt == count - 1
        for _ in range(count // RESENT_MAX):
            node.beat()
        assert sorted(push.attempt for push in back.revoked) == list(range(count))
        return lines

    assert resume(4 * RESENT_MAX) < 1.1 * resume(RESENT_MAX)


def test_refusing_the_rivals_for_a_rank_hint_takes_linear_work() -> None:
    def holder_returns(rivals: int) -> int:
        lab = Lab()
        holder = lab.node("holder", rules=policy(999), hint=0).join()
        holder.lose()
        others = [lab.node(f"n{n}", rules=policy(999), hint=0).join() for n in range(rivals)]
        lines = lines_of(holder.resume)
        assert all(other.error for other in others)
        return lines

    assert holder_returns(160) < 4.4 * holder_returns(40)


def test_a_join_rewrites_neither_the_expected_names_nor_every_departure() -> None:
    lab = Lab()
    names, rules = [f"n{number}" for number in range(41)], policy(1, 41)
    absent = tuple(f"{number:0100}" for number in range(400))
    for node in lab.world(*names, rules=rules, expected=absent)[1:]:
        node.leave("failed", detail="x" * 1000)
    before = dict(lab.stored)
    lab.node("new", rules=rules, expected=absent).join()
    assert sum(len(record) for _, record in lab.stored.items() - before.items()) < 20_000
    lab.restart()
    assert (len(lab.run().departed), tuple(lab.run().expected)) == (40, absent)


def test_the_nodes_of_the_next_job_enter_in_portions() -> None:
    def first_step(portion: int, count: int = 200) -> int:
        lab, launch = (
            Lab(Settings(answers_per_step=portion)),
            msg.Launch(script="s", exclusive=True),
        )
        first, last = (lab.node("host", node_id=one, rules=policy(2)).join() for one in "ab")
        first.leave("failed")
        rules = policy(count + 1)
        waiting = [lab.node("host", node_id=f"n{n}", rules=rules) for n in range(count)]
        for node in waiting:
            node.join(launch=launch)
        assert len(lab.run().successors) == count
        lines = lines_of(lambda: last.leave("failed"))
        lab.advance(0.1)
        assert (len(lab.run().joins), lab.run().successors) == (count, {})
        return lines

    assert 3 * first_step(10) < first_step(200)


def test_a_standby_that_comes_and_goes_costs_the_same_among_any_number() -> None:
    def lines(count: int) -> int:
        lab = Lab()
        lab.node("a", rules=policy(1)).join(launch=msg.Launch(script="s"))
        standbys = [lab.node(f"n{n}", rules=policy(1)) for n in range(count)]
        for node in standbys:
            node.join(launch=msg.Launch(script="s"))
        return lines_of(node.lose) + lines_of(node.resume)

    assert lines(600) <= lines(300)


def test_a_large_run_still_forms_when_its_last_node_reconnects() -> None:
    lab, rules = Lab(), policy(300)
    late = lab.node("late", rules=rules).join()
    late.lose()
    for number in range(299):
        lab.node(f"n{number}", rules=rules).join()
    late.resume()
    lab.advance(0.2)
    assert lab.status().phase == "live"


def test_numbers_that_clients_choose_cannot_collide() -> None:
    """Collisions cost no lines, so this looks at the hashes."""
    numbers = [number * sys.hash_info.modulus for number in range(100)]
    assert len(set(map(hash, numbers))) == 1
    table = Paged((number, 1) for number in numbers)
    assert list(table) == numbers
    assert len(set(map(hash, table._page_of._rows))) == len(numbers)


@pytest.mark.parametrize("what", NAMING)
def test_no_table_has_a_number_that_a_client_chose_as_its_key(what: str) -> None:
    chosen, lab = 777_777, Lab()
    (node,) = lab.world("a", rules=policy(1, worker_store="server"))
    ask = NAMING[what](node.live_fence(), chosen + 1)
    wire = node.wire if isinstance(ask, msg.WorkersStarted) else node.worker(chosen)[0]
    assert not isinstance(lab.send(wire, 9, ask), msg.Error)
    found: list[Any] = [lab.run()]
    seen = set()
    while found:
        if id(one := found.pop()) not in seen and not callable(one):
            seen.add(id(one))
            if isinstance(one, dict | set | frozenset):
                assert chosen not in one
                assert chosen + 1 not in one
            found += gc.get_referents(one)


def test_a_client_cannot_predict_the_hash_of_its_wait() -> None:
    code = "from rdzv_server.core.state.keys import Waiter; print(hash(Waiter(1, 2)))"
    hashes = {
        subprocess.check_output(
            [sys.executable, "-c", code], env={**os.environ, "PYTHONHASHSEED": seed}, timeout=60
        )
        for seed in "12"
    }
    assert len(hashes) == 2


def test_joins_that_wait_for_rank_hints_cost_the_same_in_a_larger_run() -> None:
    def lines_each(size: int) -> tuple[float, float]:
        lab, rules = Lab(), policy(4 * size)
        for hint in range(size):
            lab.node(f"old{hint}", rules=rules, hint=hint).join().lose()
        new = [lab.node(f"new{hint}", rules=rules, hint=hint) for hint in range(size)]
        joins = lines_of(lambda: [node.join() for node in new])
        assert all(node.answer is None for node in new)
        return joins / size, lines_of(lambda: new[0].ask(msg.CloseRun(run=RUN))) / size

    small, large = lines_each(40), lines_each(200)
    assert all(many < 1.2 * few for few, many in zip(small, large, strict=True))


def test_only_a_few_joins_wait_for_one_rank_hint() -> None:
    lab, rules = Lab(), policy(100)
    lab.node("old", rules=rules, hint=0).join().lose()
    *waiting, last = (lab.node(f"n{n}", rules=rules, hint=0).join() for n in range(HEIRS_MAX + 1))
    assert all(node.answer is None for node in waiting)
    assert last.code == ErrorCode.DUPLICATE_RANK


def test_no_table_of_a_barrier_hashes_a_rank_that_a_client_chose() -> None:
    lab = Lab(durable=True)
    (node,) = lab.world("a")
    fence = node.assignment.fence
    node.ask(msg.Barrier(fence=fence, name="b", members=[0, 0], timeout_ms=100))
    lab.restart()
    rounds = some(some(lab.run().generation).barriers.find("b"))
    assert rounds.had == {"0": 1}
    assert rounds.decisions[0].terms.members == (0,)


def test_successors_that_are_refused_make_the_portion_smaller() -> None:
    lab, count = Lab(), 400
    first, last = (lab.node("host", node_id=one, rules=policy(2)).join() for one in "ab")
    first.leave("failed")
    for number in range(count):
        lab.node("host", node_id=f"n{number}", rules=policy(count + number)).join()
    last.leave("failed")
    assert 0 < count - len(lab.run().successors) < 10
    lab.advance(1)
    assert not lab.run().successors


def test_successors_that_meet_an_elastic_job_make_the_portion_smaller() -> None:
    lab, count = Lab(), 400
    first, last = (lab.node("host", node_id=one, rules=policy(2)).join() for one in "ab")
    first.leave("failed")
    for number in range(count):
        launch = msg.Launch(script="s", arguments=b"1" if number else b"", calls_elastic=True)
        node = lab.node("host", node_id=f"n{number}", rules=policy(count + 1))
        node.join(launch=launch, workers="stopped" if number else "ready")
    last.leave("failed")
    assert 0 < count - len(lab.run().successors) < 10
    lab.advance(1)
    assert not lab.run().successors


def test_a_stranger_at_the_workers_store_costs_the_same_in_any_world() -> None:
    def lines(count: int) -> int:
        lab, names = Lab(Settings(guarded=True)), map(str, range(count))
        port = lab.world(*names, rules=policy(count, worker_store="server"))[
            0
        ].assignment.store_port
        lab.store(port, "10.0.0.66", hello=False)
        return lines_of(lambda: lab.store(port, "10.0.0.66", hello=False))

    assert lines(100) <= lines(2) + 20


def test_the_end_of_a_job_costs_the_same_for_each_spare_of_a_larger_run() -> None:
    def lines_each(size: int) -> float:
        lab, rules = Lab(), policy(size)
        launch = msg.Launch(script="s", job="slurm 1")
        nodes = [lab.node(f"n{n}", rules=rules).join(launch=launch) for n in range(size)]
        spares = [lab.node(f"s{n}", rules=rules).join(launch=launch) for n in range(size)]
        for node in nodes[1:]:
            node.finish()
        lines = lines_of(nodes[0].finish)
        assert all(one.code == ErrorCode.RUN_FINISHED for one in spares)
        return lines / size

    assert lines_each(200) < 1.2 * lines_each(40)


def test_s25_tables_keep_no_room_for_waits_that_have_ended() -> None:
    lab = Lab()
    (node,) = lab.world("a")
    wire, _ = node.worker(1)
    for number in range(1_000):
        lab.send(wire, 10 + number, get(node.live_fence(), 2_000, rank=1 + number))
    (worker,) = lab.core.tables.workers.values()
    (attempt,) = some(lab.run().live).communicators.groups["g"].attempts.values()
    assert len(worker.parked) == len(attempt.waits) == 1_000
    lab.advance(0.5)
    assert sys.getsizeof(worker.parked) < 1_000
    assert sys.getsizeof(attempt.waits) < 1_000


@pytest.mark.parametrize("end", ["writes", "discard"])
def test_one_step_does_not_tick_off_all_keys_of_a_stores_waits(end: str) -> None:
    def lines(keys: int) -> int:
        lab = Lab()
        lab.world("a", rules=policy(1, worker_store="server"))
        writer, *waiting = (lab.store(lab.port_last) for _ in range(100))
        names = [b"%d" % number for number in range(keys)]
        for wire in waiting:
            wire.send(wait(*names, b"never"))
        tables = lab.core.tables
        if end == "discard":
            return lines_of(lambda: tcpstore.discard(tables, *tables.stores.values()))
        event = events.StoreReceived(writer.conn, b"".join(set_(name, b"") for name in names))
        return lines_of(lambda: tcpstore.received(tables, event))

    assert lines(400) < 1.2 * lines(50)
