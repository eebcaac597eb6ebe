"""Barrier rounds through the whole core (S13 to S17, L3, L5)."""

from typing import Any

import pytest
from msgspec.structs import replace

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.rules import barriers
from rdzv_server.core.settings import Settings
from rdzv_server.core.state.barriers import BarrierRounds, Terms
from tests import ids
from tests.lab import RUN, Lab, Node, beat_all, code, expect, policy, refused, some


def answer(node: Node, request_id: int) -> object:
    (only,) = node.replies(request_id)
    return only


def visit(
    node: Node, name: str = "b", count: int = 2, timeout_s: float = 10, request_id: int = 900
) -> object:
    """Arrive at a `count` barrier."""
    timeout_ms = round(timeout_s * 1000)
    return node.ask(
        msg.Barrier(name=name, of="count", count=count, timeout_ms=timeout_ms), request_id
    )


class Workers:
    """One worker on each node of a world."""

    def __init__(self, lab: Lab, nodes: list[Node]) -> None:
        self.lab, self.nodes = lab, nodes
        self.wires = [process.wire for process in ids.workers(lab, nodes)]

    def meet(self, rank: int, request_id: int = 900, **more: object) -> object:
        options: dict[str, Any] = {
            "name": "b", "of": "workers", "count": len(self.wires), "timeout_ms": 10_000,
        } | more  # fmt: skip
        ask = msg.Barrier(fence=self.nodes[0].live_fence(), **options)
        return self.lab.send(self.wires[rank], request_id, ask)

    def answer(self, rank: int, request_id: int = 900) -> object:
        (only,) = self.wires[rank].replies(request_id)
        return only


# --- S13: all members, once each, in this generation --------------------------------------------


def test_s13_a_round_is_released_when_every_member_is_there_and_not_before(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    assert a.meet(request_id=900) is None
    assert b.meet(request_id=900) is None
    lab.advance(2)
    assert a.replies(900) == []
    c.meet(request_id=900)
    assert [answer(n, 900) for n in (a, b, c)] == [msg.Released(round=1)] * 3


def test_s13_a_second_arrival_supersedes_the_first(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.meet(request_id=900)
    a.meet(request_id=901)
    assert code(answer(a, 900)) is ErrorCode.SUPERSEDED
    assert a.replies(901) == []
    b.meet(request_id=900)
    assert answer(a, 901) == answer(b, 900) == msg.Released(round=1)


def test_s13_a_request_sent_again_on_a_new_connection_counts_once(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    a.meet(request_id=900)
    a.lose()
    a.resume()
    assert a.meet(request_id=900) is None
    b.meet(request_id=900)
    assert a.replies(900) == []
    c.meet(request_id=900)
    assert answer(a, 900) == msg.Released(round=1)


def test_s13_an_arrival_of_an_earlier_generation_is_refused(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    old = a.live_fence()
    a.join()
    b.join()
    refused(a.ask(msg.Barrier(fence=old, name="b", timeout_ms=1000)), ErrorCode.STALE_GENERATION)


def test_s13_every_generation_counts_its_rounds_from_1(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.meet()
    b.meet()
    a.meet()
    a.join()
    b.join()
    a.meet(request_id=900)
    b.meet(request_id=900)
    assert answer(a, 900) == msg.Released(round=1)


def test_s13_a_subset_meets_without_the_others(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    a.meet(members=[0, 2], request_id=900, payload=b"A")
    c.meet(members=[2, 0], request_id=900, payload=b"C")
    assert answer(a, 900) == msg.Released(round=1, members=[0, 2], payloads=[b"A", b"C"])
    assert b.meet("other", request_id=900) is None


# --- S14: one decision ---------------------------------------------------------------------------


def test_s14_a_retry_after_the_release_gets_the_recorded_decision(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.meet(request_id=900, payload=b"A")
    a.lose()
    b.meet(request_id=900, payload=b"B")
    b.meet(request_id=901)
    a.resume()
    again = a.meet(request_id=900, payload=b"A")
    assert again == answer(b, 900) == msg.Released(round=1, payloads=[b"A", b"B"])


def test_s14_all_members_get_the_same_error(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c")
    nodes[0].meet(timeout_s=2, request_id=900)
    nodes[1].meet(timeout_s=60, request_id=900)
    beat_all(lab, nodes, 3)
    late = nodes[2].meet(timeout_s=60, request_id=900)
    assert answer(nodes[0], 900) == answer(nodes[1], 900) == late
    assert code(late) is ErrorCode.BARRIER_TIMEOUT


def test_s14_the_decision_is_asked_for_by_its_number(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.meet(payload=b"1")
    b.meet()
    reply = a.meet(round=1, request_id=900)
    assert reply == msg.Released(round=1, payloads=[b"1", None])


# --- S15: rounds ---------------------------------------------------------------------------------


def test_s15_a_fast_member_counts_for_the_next_round(
    lab: Lab,
) -> None:
    a, b = lab.world("a", "b")
    b.meet(request_id=900)
    a.meet(request_id=900)
    a.meet(request_id=901)
    assert a.replies(901) == []
    assert b.replies(900) == [msg.Released(round=1)]
    b.meet(request_id=901)
    assert answer(a, 901) == answer(b, 901) == msg.Released(round=2)


def test_s15_a_hundred_rounds_are_numbered_without_gaps(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    for number in range(1, 101):
        first, second = (a, b) if number % 3 else (b, a)
        first.meet(request_id=1000 + number)
        second.meet(request_id=1000 + number)
        assert answer(first, 1000 + number) == msg.Released(round=number)


@pytest.mark.parametrize("number", [0, 3, 99])
def test_s15_a_round_that_is_neither_open_nor_remembered_is_refused(lab: Lab, number: int) -> None:
    a, b = lab.world("a", "b")
    a.meet()
    b.meet()
    assert code(a.meet(round=number)) is ErrorCode.BAD_ROUND
    a.meet(round=2, request_id=900)
    b.meet(request_id=900)
    assert answer(a, 900) == msg.Released(round=2)


def test_s15_old_decisions_are_forgotten(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    for _ in range(limits.BARRIER_ROUNDS_KEPT + 1):
        a.meet()
        b.meet()
    assert code(a.meet(round=1)) is ErrorCode.BAD_ROUND
    assert isinstance(a.meet(round=2), msg.Released)


# --- S16: disagreement and strangers -------------------------------------------------------------


@pytest.mark.parametrize("other", [{"members": [0, 1]}, {"members": [0, 1, 2]}])
def test_s16_members_that_disagree_on_who_takes_part_fail_the_round_for_all(
    lab: Lab, other: dict[str, Any]
) -> None:
    a, b, c = lab.world("a", "b", "c")
    a.meet(request_id=900)
    b.meet(request_id=900, **other)
    for node in (a, b):
        assert (
            "b (group rank 1) expects nodes"
            in refused(answer(node, 900), ErrorCode.BARRIER_MISMATCH).message
        )
    assert code(c.meet()) is ErrorCode.BARRIER_MISMATCH


def test_s16_a_rank_outside_the_subset_is_refused_without_effect(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    a.meet(members=[0, 1], request_id=900)
    for members in ([0, 1], [0, 1, 2], []):
        reply = refused(c.meet(members=members))
        assert ErrorCode(reply.code) is ErrorCode.NOT_A_MEMBER
        assert "c (group rank 2) is not" in reply.message or "c is not one" in reply.message
    b.meet(members=[0, 1], request_id=900)
    assert answer(a, 900) == msg.Released(round=1, members=[0, 1])


def test_s16_a_node_outside_the_generation_is_refused_without_effect(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    stranger = lab.node("x", rules=policy(2))
    a.meet(request_id=900)
    reply = stranger.ask(msg.Barrier(fence=a.live_fence(), name="b", timeout_ms=1000))
    assert code(reply) is ErrorCode.NOT_A_MEMBER
    assert "'x'" in refused(reply).message
    b.meet(request_id=900)
    assert answer(a, 900) == msg.Released(round=1)


def test_s16_clients_that_disagree_on_the_count_fail_the_round_for_all(lab: Lab) -> None:
    a, b = lab.nodes("a", "b")
    visit(a, count=3)
    visit(b, count=2)
    assert code(answer(a, 900)) is code(answer(b, 900)) is ErrorCode.BARRIER_MISMATCH


@pytest.mark.parametrize(
    "ask",
    [
        msg.Barrier(name="b", timeout_ms=1),
        msg.Barrier(name="b", of="workers", count=1, timeout_ms=1),
        msg.Barrier(name="b", of="count", timeout_ms=1),
        msg.Barrier(name="b", of="count", count=1, members=[1], timeout_ms=1),
    ],
)
def test_an_invalid_barrier_is_refused(ask: msg.Barrier) -> None:
    a, _ = Lab().world("a", "b")
    assert code(a.ask(ask)) is ErrorCode.MALFORMED


def test_a_rank_outside_the_world_is_refused(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    assert "from 0 to 1" in refused(a.meet(members=[0, 2]), ErrorCode.MALFORMED).action


def test_agents_and_workers_do_not_meet_each_other(lab: Lab) -> None:
    nodes = lab.world("a", "b")
    workers = Workers(lab, nodes)
    fence = nodes[0].live_fence()
    as_worker = nodes[0].ask(
        msg.Barrier(fence=fence, name="b", of="workers", count=2, timeout_ms=1)
    )
    assert code(as_worker) is ErrorCode.NOT_A_MEMBER
    assert code(workers.meet(0, of="nodes")) is ErrorCode.NOT_A_MEMBER


# --- S17, L5: time -------------------------------------------------------------------------------


def test_s17_the_time_counts_from_the_first_arrival_and_the_missing_are_named(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c", "d")
    nodes[0].meet("ckpt", timeout_s=3, request_id=900)
    beat_all(lab, nodes, 2)
    nodes[1].meet("ckpt", timeout_s=3, request_id=900)
    nodes[3].meet("ckpt", timeout_s=3, request_id=900)
    beat_all(lab, nodes, 1)
    lab.advance(0.2)
    texts = {refused(answer(nodes[i], 900)).message for i in (0, 1, 3)}
    (text,) = texts
    assert "barrier 'ckpt' of run 'llama' generation 1000.1, round 1: 3 of 4 arrived" in text
    assert "Missing: c (group rank 2), alive, last heard" in text
    assert "d (group" not in text


def test_l5_a_round_ends_one_tick_after_its_time_at_the_latest(lab: Lab) -> None:
    nodes = lab.world("a", "b")
    nodes[0].meet(timeout_s=3, request_id=900)
    beat_all(lab, nodes, 2.9, 0.1)
    assert nodes[0].replies(900) == []
    beat_all(lab, nodes, 0.2, 0.1)
    assert code(answer(nodes[0], 900)) is ErrorCode.BARRIER_TIMEOUT


def test_s17_a_late_member_gets_the_recorded_error_and_then_the_next_round(lab: Lab) -> None:
    nodes = lab.world("a", "b")
    nodes[0].meet(timeout_s=1, request_id=900)
    beat_all(lab, nodes, 2)
    assert nodes[1].meet(request_id=900) == answer(nodes[0], 900)
    assert nodes[1].meet(request_id=901) is None
    nodes[0].meet(request_id=901)
    assert answer(nodes[1], 901) == msg.Released(round=2)


def test_s17_the_servers_own_stall_is_not_charged_to_a_round(lab: Lab) -> None:
    nodes = lab.world("a", "b")
    nodes[0].meet(timeout_s=3, request_id=900)
    lab.stall(8)
    nodes[1].meet(request_id=900)
    assert answer(nodes[0], 900) == msg.Released(round=1)


# --- L3: everything that waits comes to an end ----------------------------------------------------


def test_l3_a_lost_member_ends_the_round_for_all_with_the_reason(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c")
    nodes[0].meet(timeout_s=60, request_id=900)
    nodes[1].meet(timeout_s=60, request_id=900)
    nodes[2].lose()
    beat_all(lab, nodes[:2], 1.2, 0.2)
    for node in nodes[:2]:
        assert (
            "c (group rank 2) was lost"
            in refused(answer(node, 900), ErrorCode.STALE_GENERATION).message
        )
    assert nodes[2].replies(900) == []


def test_l3_a_member_that_was_there_and_is_lost_is_answered_once(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c")
    nodes[2].meet(timeout_s=60, request_id=900)
    nodes[2].ask(msg.KvSet(fence=nodes[2].live_fence(), key="x", value=b""))
    nodes[2].leave("drained")
    assert len(nodes[2].replies(900)) == 1


def test_l3_a_node_that_has_finished_breaks_the_rounds_that_need_it(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    a.meet(timeout_s=60, request_id=900)
    a.meet("pair", timeout_s=60, request_id=901, members=[0, 1])
    c.finish()
    assert (
        "c (group rank 2) has finished" in refused(answer(a, 900), ErrorCode.BARRIER_BROKEN).message
    )
    assert a.replies(901) == []
    b.meet("late", request_id=900)
    assert code(answer(b, 900)) is ErrorCode.BARRIER_BROKEN


def test_l3_a_rejoin_ends_the_open_round(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.meet(timeout_s=60, request_id=900)
    b.join()
    assert code(answer(a, 900)) is ErrorCode.STALE_GENERATION


# --- payloads and votes --------------------------------------------------------------------------


def test_payloads_come_back_by_rank_and_absent_ones_differ_from_empty_ones(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    c.meet(payload=b"", request_id=900)
    b.meet(request_id=900)
    a.meet(payload=b"\x00\xff", request_id=900)
    assert answer(b, 900) == msg.Released(round=1, payloads=[b"\x00\xff", None, b""])


def test_a_payload_above_the_total_limit_is_refused_without_effect(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c", "d", "e")
    big = b"x" * (limits.BARRIER_PAYLOADS_BYTES_MAX // 4)
    for node in nodes[:4]:
        node.meet(payload=big, request_id=900)
    assert code(nodes[4].meet(payload=b"y", request_id=900)) is ErrorCode.LIMIT_EXCEEDED
    nodes[4].meet(request_id=901)
    released = expect(msg.Released, answer(nodes[0], 900))
    assert released.payloads == [big] * 4 + [None]


@pytest.mark.parametrize(
    ("votes", "committed", "against"),
    [
        ((True, True), True, []),
        ((True, False), False, [1]),
        ((None, True), False, [0]),
        ((None, None), None, []),
    ],
)
def test_a_vote_commits_only_if_it_is_unanimous(
    lab: Lab, votes: tuple[bool | None, ...], committed: bool | None, against: list[int]
) -> None:
    nodes = lab.world("a", "b")
    for node, vote in zip(nodes, votes, strict=True):
        node.meet(vote=vote, request_id=900)
    assert answer(nodes[0], 900) == msg.Released(round=1, committed=committed, against=against)


# --- workers -------------------------------------------------------------------------------------


def test_workers_meet_by_their_global_rank(lab: Lab) -> None:
    workers = Workers(lab, lab.world("a", "b"))
    assert workers.meet(1, payload=b"1") is None
    workers.meet(0, payload=b"0")
    assert workers.answer(0) == workers.answer(1) == msg.Released(round=1, payloads=[b"0", b"1"])


def test_a_worker_that_is_lost_while_it_waits_breaks_the_round(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c")
    workers = Workers(lab, nodes)
    workers.meet(0)
    workers.meet(2)
    lab.lose(workers.wires[2])
    beat_all(lab, nodes, 1.4, 0.2)
    reply = refused(workers.answer(0))
    assert ErrorCode(reply.code) is ErrorCode.BARRIER_BROKEN
    assert "rank 2 on c was lost" in reply.message


def test_a_timeout_names_missing_workers_by_node_if_they_were_ever_there(lab: Lab) -> None:
    nodes = lab.world("a", "b")
    workers = Workers(lab, nodes)
    workers.meet(0, count=3, timeout_ms=1000)
    beat_all(lab, nodes, 1.2, 0.2)
    text = refused(workers.answer(0)).message
    assert "rank 1 on b, alive" in text
    assert "rank 2, not connected to the server" in text


def test_two_processes_with_one_rank_are_not_two_members(lab: Lab) -> None:
    nodes = lab.world("a", "b")
    workers = Workers(lab, nodes)
    workers.meet(0)
    twin, _ = nodes[1].worker(0, incarnation=b"t" * 16)
    workers.wires.append(twin)
    refused(workers.meet(2, count=2), ErrorCode.DUPLICATE_RANK)
    workers.meet(1, count=2)
    assert workers.answer(0) == msg.Released(round=1)


# --- count barriers ------------------------------------------------------------------------------


def test_clients_meet_at_a_count_barrier_without_joining(lab: Lab) -> None:
    a, b = lab.nodes("a", "b")
    assert visit(a) is None
    assert lab.status().phase == "idle"
    visit(b)
    assert answer(a, 900) == answer(b, 900) == msg.Released(round=1)


def test_a_client_that_leaves_while_waiting_no_longer_counts(lab: Lab) -> None:
    a, b, c = lab.nodes("a", "b", "c")
    visit(a)
    a.lose()
    beat_all(lab, [b, c], 1.4, 0.2)
    visit(b)
    assert b.replies(900) == []
    visit(c)
    assert answer(b, 900) == msg.Released(round=1)


def test_a_count_barrier_that_times_out_names_its_arrivals(lab: Lab) -> None:
    (a,) = lab.nodes("a")
    visit(a, count=2, timeout_s=1)
    beat_all(lab, [a], 1.2, 0.2)
    assert "1 of 2 arrived within 1.0 s. Here: a." in refused(answer(a, 900)).message


def test_a_run_is_not_forgotten_while_a_client_waits_in_it() -> None:
    lab = Lab(Settings(run_keep_s=2))
    a, b = lab.nodes("a", "b")
    visit(a, timeout_s=30)
    beat_all(lab, [a, b], 8)
    visit(b)
    assert answer(a, 900) == msg.Released(round=1)
    beat_all(lab, [a, b], 3)
    assert RUN not in lab.core.tables.runs


def test_two_runs_and_two_names_never_meet(lab: Lab) -> None:
    a, b = lab.node("a", run="one"), lab.node("b", run="two")
    visit(a)
    visit(b)
    visit(b, name="other", request_id=901)
    assert a.replies(900) == b.replies(900) == b.replies(901) == []


# --- limits and status ---------------------------------------------------------------------------


def test_idle_barriers_are_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "BARRIER_NAMES_MAX", 3)
    lab = Lab()
    a, b = lab.world("a", "b")
    for step in range(10):
        a.meet(f"step-{step}", request_id=900 + step)
        b.meet(f"step-{step}", request_id=900 + step)
        assert answer(a, 900 + step) == msg.Released(round=1)
    assert len(lab.run().generation.barriers) == 3  # type: ignore[union-attr]
    for name in ("x", "y", "z"):
        a.meet(name, timeout_s=60)
    assert code(a.meet("one-too-many")) is ErrorCode.LIMIT_EXCEEDED


def test_status_shows_the_missing_members(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c")
    nodes[0].meet("ckpt", timeout_s=30)
    nodes[0].meet("ckpt", timeout_s=30)
    beat_all(lab, nodes, 2)
    reply = expect(msg.GenerationStatus, lab.send(lab.admin(), 2, msg.ShowGeneration(run=RUN)))
    (row,) = reply.barriers
    assert (row.name, row.round, row.arrived, row.needed) == ("ckpt", 1, 1, 3)
    assert row.missing == ["b (group rank 1)", "c (group rank 2)"]
    assert (round(row.age_ms, -2), round(row.left_ms, -2)) == (2000, 28_000)


# --- edge cases ---------------------------------------------------------------------------------


def test_a_release_is_replayed_to_all_members(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.meet(request_id=900)
    b.meet(request_id=900)
    assert a.meet(request_id=900) == b.meet(request_id=900) == msg.Released(round=1)


def test_the_arrival_of_a_replaced_process_does_not_count(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c")
    nodes[2].meet(timeout_s=600, request_id=900)
    lab.node("c", rules=policy(3), incarnation=2)
    nodes[0].ask(msg.Barrier(fence=nodes[0].live_fence(), name="b", timeout_ms=1), 900)
    assert code(answer(nodes[0], 900)) is ErrorCode.STALE_GENERATION


def test_a_count_barrier_can_be_used_again(lab: Lab) -> None:
    a, b = lab.nodes("a", "b")
    for request_id in (900, 901):  # enter and leave are two rounds
        visit(a, request_id=request_id)
        visit(b, request_id=request_id)
    assert answer(a, 901) == msg.Released(round=2)


def test_a_loss_and_a_timeout_in_the_same_tick_decide_a_round_once(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    b.lose()
    a.meet(timeout_s=1.0, request_id=900)
    lab.stall(0.19)
    for _ in range(5):
        lab.stall(0.19)  # several deadlines fall into each tick
    lab.advance(1)
    assert len(a.replies(900)) == 1


def test_a_barrier_of_workers_needs_a_count(lab: Lab) -> None:
    (a,) = lab.world("a")
    wire, _ = a.worker()
    ask = msg.Barrier(fence=a.live_fence(), name="b", of="workers", timeout_ms=1000)
    refused(lab.send(wire, 2, ask), ErrorCode.MALFORMED)
    assert lab.send(wire, 3, replace(ask, count=1)) == msg.Released(round=1)


def test_the_payload_of_a_client_that_leaves_while_waiting_is_dropped(lab: Lab) -> None:
    big = b"x" * (limits.BARRIER_PAYLOADS_BYTES_MAX // 2)
    keeper, *others = lab.nodes("keeper", "a", "b", "c")
    ask = msg.Barrier(name="b", of="count", count=3, timeout_ms=60_000)
    keeper.ask(ask, 900)
    for node in others:
        node.ask(msg.Barrier(name="b", of="count", count=3, timeout_ms=60_000, payload=big), 900)
        assert node.replies(900) == []
        node.leave("drained")
    assert keeper.replies(900) == []


@pytest.mark.parametrize("name", ["a\nb", "\x1b[31m", "x\x7f", "\u2028", "ends\n"])
def test_t16_a_name_with_control_characters_is_refused_and_makes_no_barrier(
    lab: Lab, name: str
) -> None:
    a, _ = lab.world("a", "b")
    error = refused(a.meet(name))
    assert error.code == ErrorCode.MALFORMED
    assert error.message.isprintable()
    assert code(visit(a, name)) == ErrorCode.MALFORMED
    generation = some(lab.run().live)
    assert not len(generation.barriers)
    assert not len(lab.run().barriers)
    assert a.waiting == 0


# --- messages -----------------------------------------------------------------------------------


def gather(lab: Lab, *names: str) -> tuple[list[Node], BarrierRounds]:
    """Form a world whose first node waits at a barrier."""
    nodes = lab.world(*names)
    nodes[0].meet("step")
    generation = some(lab.run().live)
    barrier = some(generation.barriers.find("step"))
    return nodes, barrier


def describe(lab: Lab, barrier: BarrierRounds) -> str:
    run = lab.run()
    return barriers.describe(lab.core.tables, run, run.live, barrier)


@pytest.mark.parametrize(
    ("of", "shown"),
    [("nodes", "a (group rank 3)"), ("workers", "rank 3 on a"), ("count", "a")],
)
def test_a_caller_is_named_by_its_role_in_the_barrier(lab: Lab, of: str, shown: str) -> None:
    lab.world("a")
    session = lab.core.tables.nodes[("llama", "a")]
    assert barriers.caller_name(session, 3, Terms(of, 4)) == shown


def test_missing_members_are_listed_with_their_state(lab: Lab) -> None:
    (_, b, _), barrier = gather(lab, "a", "b", "c")
    lab.advance(0.4)
    b.lose()
    assert describe(lab, barrier) == (
        "b (group rank 1), connection lost, last heard 0.4 s ago; "
        "c (group rank 2), alive, last heard 0.4 s ago"
    )


def test_a_long_list_of_missing_members_is_cut(lab: Lab) -> None:
    _, barrier = gather(lab, *(f"n{i:02}" for i in range(12)))
    text = describe(lab, barrier)
    assert text.startswith("n01 (group rank 1)")
    assert text.count("group rank") == 8
    assert text.endswith("; and 3 more")
    assert len(barriers.missing_names(lab.core.tables, lab.run(), lab.run().live, barrier)) == 8


@pytest.mark.parametrize("resumes", [False, True])
def test_a_disconnected_client_does_not_complete_a_count(lab: Lab, resumes: bool) -> None:
    ask = msg.Barrier(name="b", of="count", count=2, timeout_ms=10_000)
    a, b, c = lab.nodes("a", "b", "c")
    a.ask(ask, 900)
    a.lose()
    assert b.ask(ask, 900) is None
    assert (a.resume() if resumes else c).ask(ask, 900) == msg.Released(round=1)
    assert b.replies(900) == [msg.Released(round=1)]


def test_a_retry_does_not_inherit_the_deadline_of_a_killed_client(lab: Lab) -> None:
    ask = msg.Barrier(name="b", of="count", count=2, timeout_ms=10_000)
    a, b, c = lab.nodes("a", "b", "c")
    a.ask(msg.Barrier(name="b", of="count", count=2, timeout_ms=500), 900)
    a.lose()
    b.ask(ask, 900)
    lab.advance(2)
    assert c.ask(ask, 900) == msg.Released(round=1)
