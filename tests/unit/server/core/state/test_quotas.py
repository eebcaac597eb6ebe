"""Quotas bound everything that a client can create, and large honest jobs still fit."""

import gc
import itertools
import tracemalloc
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.events import Received
from rdzv_server.core.state import records, tables
from rdzv_server.core.state.keys import Waiter
from rdzv_server.core.state.quotas import Account, BoundedTable, Quota
from rdzv_server.core.state.runs import Run
from tests.invariants import core
from tests.lab import Lab, expect, policy, refused, some

ROOM = 100_000
WIDE = "\U0001f600"
HOUR_MS = 3_600_000


@pytest.fixture
def lab(monkeypatch: pytest.MonkeyPatch) -> Lab:
    """A server with small quotas."""
    for kind in (
        "WAIT_BYTES_PER_RUN", "REPLY_BYTES_PER_RUN", "BARRIER_OPEN_BYTES", "BARRIER_HISTORY_BYTES",
        "NCCL_BYTES",
    ):  # fmt: skip
        monkeypatch.setattr(limits, f"{kind}_MAX", ROOM)
    return Lab()


def over_limit(reply: object) -> bool:
    return isinstance(reply, msg.Error) and reply.code == ErrorCode.LIMIT_EXCEEDED


def gather(name: str, count: int) -> msg.Barrier:
    return msg.Barrier(
        name=name, of="count", count=count, payload=bytes(20_000), timeout_ms=HOUR_MS
    )


def ids(fence: msg.Fence, group: str, rank: int, n_ids: int = 1) -> msg.NcclGet:
    return msg.NcclGet(
        fence=fence, group=group, rank=rank, nranks=9999, n_ids=n_ids, timeout_ms=HOUR_MS
    )


HOARDS: dict[str, Callable[[msg.Fence, int], msg.AnyRequest]] = {
    "waits": lambda f, i: msg.KvGet(fence=f, key=f"k{i}", timeout_ms=HOUR_MS),
    "waited keys": lambda f, i: msg.KvWait(
        keys=[f"{i}.{k}" for k in range(99)], timeout_ms=HOUR_MS
    ),
    "wide keys": lambda f, i: msg.KvWait(keys=[f"\U0001f600{i:1000}"], timeout_ms=HOUR_MS),
    "swaps": lambda f, i: msg.KvCas(key="k", value=bytes(10_000), revision=i),
    "open rounds": lambda f, i: gather(f"b{i}", 2),
    "gathers": lambda f, i: gather(f"b{i}", 1),
    "ranks": lambda f, i: ids(f, "dp", i + 1),
    "communicators": lambda f, i: ids(f, f"g{i}", 0),
}


@pytest.mark.parametrize("kind", HOARDS)
def test_a_hoarding_client_is_refused_near_the_memory_of_its_quota(lab: Lab, kind: str) -> None:
    lab = Lab(durable=False)
    (a,), (b,) = (lab.world("a", run=run) for run in ("greedy", "other"))
    make, fence = HOARDS[kind], a.live_fence()
    tracemalloc.start()
    try:
        for i in range(300):
            lab.core.handle(lab.now, Received(a.wire.conn, next(a.ids), make(fence, i)))
            if any(map(over_limit, lab.run("greedy").members["a"].session.replies.values())):
                break
        gc.collect()
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    core.check(lab.core.tables)
    assert held < 1.5 * ROOM
    assert over_limit(a.ask(make(fence, 300)))
    assert not over_limit(b.ask(make(b.live_fence(), 0)))
    assert isinstance(a.set("still"), msg.Done)
    a.lose()
    lab.advance(1.1)
    (again,) = lab.world("again", run="greedy")
    assert not over_limit(again.ask(make(again.live_fence(), 0)))


def test_unacknowledged_replies_count_for_all_sessions_and_after_a_restart(lab: Lab) -> None:
    a, b = lab.nodes("a", "b")
    swap = msg.KvCas(key="k", value=bytes(ROOM))
    first = a.ask(swap, 50)
    lab.restart()
    assert over_limit(b.resume().ask(swap))
    assert a.resume().ask(swap, 50) == first, "a retry needs no room"
    a.ask(msg.Heartbeat(acknowledged=50))
    assert not over_limit(b.ask(swap))


def test_old_gathers_are_evicted_and_their_barriers_keep_counting(lab: Lab) -> None:
    (a,) = lab.world("a")
    for number, step in itertools.product((1, 2), range(12)):
        reply = expect(msg.Released, a.meet(f"step{step}", payload=bytes(20_000)))
        assert reply.round == number
        a.ask(msg.Heartbeat(acknowledged=next(a.ids)))
    assert sum(map(len, lab.stored.values())) < ROOM


def test_finished_communicators_are_evicted(lab: Lab) -> None:
    (a,) = lab.world("a")
    for i in range(8):
        assert not over_limit(a.ask(ids(a.live_fence(), f"g{i}", 0, n_ids=200)))
        assert (
            a.ask(msg.NcclFail(fence=a.live_fence(), group=f"g{i}", attempt=0, rank=0))
            == msg.Done()
        )
    assert sum(key.startswith(b"nccl\0") for key in lab.stored) == 2


def test_one_write_releases_a_bounded_amount_to_a_session(lab: Lab) -> None:
    a = lab.node("a")
    for _ in range(3):
        a.ask(msg.KvMultiGet(keys=["k"] * 10, timeout_ms=HOUR_MS))
    a.ask(msg.KvSet(key="k", value=bytes(1 << 20)))
    assert len(a.wire.all(msg.KvValues)) == 1
    assert [over_limit(error) for error in a.wire.all(msg.Error)] == [True, True]


def test_sessions_are_bounded_by_role(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SESSIONS_PER_RUN_MAX", 2)
    (a,) = lab.world("a")
    assert [over_limit(a.worker(rank)[1]) for rank in range(3)] == [False, False, True]
    assert [over_limit(node.refused) for node in lab.nodes("b", "c")] == [False, True]
    assert a.resume().refused is None
    assert lab.node("b", incarnation=2).refused is None
    assert lab.node("c", run="other").refused is None


def test_reported_workers_are_bounded(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "RANKS_MAX", 3)
    a, b = lab.world("a", "b")
    report = msg.WorkersStarted(fence=a.live_fence(), ranks=[0, 1], pids=[7, 8])
    assert [over_limit(node.ask(report)) for node in (a, a, b)] == [False, False, True]


def test_a_node_that_finishes_again_and_again_does_not_grow_its_run(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    for _ in range(6):
        a.join().leave("finished")
    assert len(lab.run().departed) <= 2


def test_a_run_cannot_lift_the_fences_of_another(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "FENCED_KEPT_MAX", 2)
    old = lab.node("a")
    lab.node("a", incarnation=2)
    for incarnation in range(9):
        lab.node("x", run="noisy", incarnation=incarnation)
    refusal = some(old.hello().refused)
    assert refusal.code == ErrorCode.FENCED


def test_a_count_barrier_does_not_grow_with_its_visitors(lab: Lab) -> None:
    sizes = set()
    for i in range(12):
        lab.node(f"cron{i}").ask(msg.Barrier(name="daily", of="count", count=1, timeout_ms=1))
        sizes |= {len(record) for key, record in lab.stored.items() if key.startswith(b"barrier")}
    assert len(sizes) == 1


def test_unused_runs_are_evicted_for_jobs(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "RUNS_MAX", 4)
    for run in ("connected", "closed", "newer", "older", "newer"):
        script = lab.node("script", run=run, lease_s=60)
        script.ask(msg.KvSet(key="k", value=b""))
        if run == "closed":
            script.ask(msg.CloseRun(run=run))
        if run != "connected":
            script.lose()
        lab.advance(1.1)
    jobs = [lab.node("a", run=f"job{i}", rules=policy(1)).join() for i in range(4)]
    assert [over_limit(job.answer) for job in jobs] == [False, False, False, True]
    assert [report.run for report in lab.reported("run_evicted")] == ["older", "newer", "closed"]


def test_the_rank_exchange_of_the_largest_world_fits() -> None:
    run, nodes = Run("large", 0), range(limits.MEMBERS_PER_RUN_MAX)
    roles = [f"torchelastic/role_info/{i}" for i in nodes]
    ranks = [f"torchelastic/assigned_ranks/{i}" for i in nodes]
    run.kv.wait(Waiter(0, 1), msg.KvMultiGet(keys=roles, timeout_ms=HOUR_MS))
    for i in nodes:
        run.kv.wait(Waiter(i, 2), msg.KvGet(key=ranks[i], timeout_ms=HOUR_MS))
    assert sum(len(run.kv.put(key, b"role")) for key in roles) == 1
    woken = run.kv.set(ranks, [b"rank"] * len(nodes))
    while run.kv.due:
        woken += run.kv.check_due()
    assert len(woken) == len(nodes)


def test_visitors_that_an_older_server_stored_are_dropped(lab: Lab) -> None:
    lab.node("cron").ask(msg.Barrier(name="daily", of="count", count=1, timeout_ms=1))
    (key,) = (key for key in lab.stored if key.startswith(b"barrier"))
    small = lab.stored[key]
    lab.stored[key] = records.pack(
        replace(records.unpack(small, records.StoredBarrier), had={1: 1})
    )
    lab.restart()
    assert lab.stored[key] == small


# --- the counters -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("grown_bytes", "new_keys", "allowed"),
    [(10, 2, True), (11, 0, False), (0, 3, False), (-5, 2, True), (10, -1, True), (0, 0, True)],
)
def test_a_change_is_checked_against_the_limits(
    grown_bytes: int, new_keys: int, allowed: bool
) -> None:
    quota = Quota(bytes_max=20, keys_max=5)
    quota.take(10, 3)
    assert quota.allows(grown_bytes, new_keys) is allowed
    assert (quota.bytes_used, quota.keys_used) == (10, 3), "a check reserves nothing"


def test_freed_space_can_be_used_again() -> None:
    quota = Quota(bytes_max=20, keys_max=5)
    quota.take(20, 5)
    assert not quota.allows(1, 1)
    quota.take(-20, -5)
    assert quota.allows(20, 5)


def test_shrinking_is_always_allowed_even_above_the_limit() -> None:
    quota = Quota(bytes_max=10, keys_max=1)
    quota.take(12, 2)
    assert quota.allows(-1, 0)
    assert not quota.allows(1, 0)


def test_freeing_more_than_was_taken_is_an_internal_error() -> None:
    with pytest.raises(AssertionError):
        Quota(10, 10).take(-1, 0)


def test_a_run_has_one_quota_with_the_limits_of_the_protocol(lab: Lab) -> None:
    lab.node("a", rules=policy(1)).join()
    quota = lab.run().quota
    assert (quota.bytes_max, quota.keys_max) == (
        limits.KV_BYTES_PER_RUN_MAX,
        limits.KV_KEYS_PER_RUN_MAX,
    )


def test_a_gather_counts_once_until_its_last_member_has_acknowledged_it() -> None:
    account, reply = Account(), msg.Released(round=1, payloads=[bytes(10_000), None])
    account.hold(reply)
    account.hold(reply)
    assert 10_000 < account.reply_bytes < 11_000
    account.release(reply)
    assert account.reply_bytes > 10_000
    account.release(reply)
    assert account.reply_bytes == 0


def test_a_run_replaces_its_own_entries_and_a_full_table_its_oldest() -> None:
    table: BoundedTable[int, str] = BoundedTable()
    gone = []
    for key, run in enumerate("abbbbcd"):
        table.add(run, key, run)
        gone += table.trim(run, 2)
    assert gone == [(1, "b"), (2, "b"), (0, "a")]
    assert (table.remove(5), table.remove(5)) == ("c", None)
    assert table == {3: "b", 4: "b", 6: "d"}
    assert set(table._of_run) == {"b", "d"}


def test_errors_beyond_the_quota_keep_only_their_code_and_the_run_goes_on(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    stale = msg.KvSet(fence=a.live_fence(), key="k", value=b"")
    a.leave("drained", detail=WIDE * 1024)
    for request_id in range(500, 560):
        assert WIDE in refused(b.ask(stale, request_id)).message
    kept = [one.message for one in b.session.replies.values() if isinstance(one, msg.Error)]
    assert len("".join(kept).encode()) < ROOM
    assert sum(map(len, lab.stored.values())) < ROOM
    lab.restart()
    assert WIDE in refused(b.resume().ask(stale, 500)).message
    assert WIDE not in refused(b.ask(stale, 559), ErrorCode.STALE_GENERATION).message
    assert isinstance(b.ask(msg.KvSet(key="still", value=b"")), msg.Done)


def test_long_names_and_reasons_are_not_copied_for_each_rank() -> None:
    lab = Lab(durable=False)
    a, _ = lab.world(WIDE * 128, "b")
    worker, fence = a.worker(1)[0], a.live_fence()
    asks = [replace(ids(fence, "dp", rank), timeout_ms=0) for rank in range(1, 600)]
    steps = [Received((a.wire, worker)[ask.rank % 2].conn, 9, ask) for ask in asks]
    steps.append(Received(a.wire.conn, 900, msg.Leave(kind="finished", detail=WIDE * 1024)))
    tracemalloc.start()
    try:
        for step in steps:
            lab.core.handle(lab.now, step)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    communicators = some(lab.run().generation).communicators
    assert some(communicators.find("dp", 0)).gone
    assert peak < communicators.bytes_used
