"""Attempts fail when a process is lost, a deadline passes or the generation ends."""

from typing import Any

import pytest

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Done, Heartbeat, NcclIds
from rdzv_server.core.events import Report
from rdzv_server.core.rules import communicator_ends
from rdzv_server.core.state.communicators import AttemptState
from tests.ids import Process, processes, publish, unique_id, workers
from tests.lab import Lab, Node, beat_all, refused, some

ID = unique_id()


def team(lab: Lab, count: int = 2) -> tuple[list[Node], list[Process]]:
    """Use workers as ranks, because their loss does not end the generation."""
    nodes, _ = processes(lab, count)
    return nodes, workers(lab, nodes)


def kill(process: Process) -> None:
    """Close its connection and wait for the end of the grace period."""
    process.lab.lose(process.wire)
    process.lab.advance(1.2)


def live(lab: Lab) -> bool:
    return lab.run().live is not None


def pass_time(lab: Lab, nodes: list[Node], those: list[Process], seconds: float) -> None:
    """Let time pass while all processes send heartbeats."""
    for _ in range(round(seconds)):
        for node in nodes:
            node.beat()
        for one in those:
            lab.send(one.wire, next(one.request_ids), Heartbeat())
        lab.advance(1)


# --- losses -----------------------------------------------------------------------------------


def test_s21_a_minter_that_is_lost_before_its_put_frees_all_waiters(lab: Lab) -> None:
    _, (a, b, c) = team(lab, 3)
    a.get(3)
    b.get(3)
    c.get(3)
    kill(a)
    for one in (b, c):
        error = refused(one.answer, ErrorCode.MINTER_LOST)
        assert "rank 0 (worker 0 of n0)" in error.message
        assert "its connection closed" in error.message
    assert live(lab), "a worker's end never changes the membership"


def test_s21_a_lost_minter_is_reported_before_its_generation_ends(lab: Lab) -> None:
    nodes, (a, b) = processes(lab)
    a.get()
    b.get()
    nodes[0].lose()
    lab.advance(1.2)
    refused(b.answer, ErrorCode.MINTER_LOST)
    assert not live(lab)


def test_s21_a_root_is_poisoned_when_its_process_is_lost_before_all_are_ready(lab: Lab) -> None:
    _, (a, b) = team(lab)
    publish([a, b])
    b.ready()
    kill(a)
    (push,) = b.revoked
    assert (push.group, push.attempt, push.code) == ("dp", 0, ErrorCode.ID_FAILED)
    assert "worker 0 of n0" in push.message
    assert live(lab)
    refused(b.get(attempt=0), ErrorCode.ID_FAILED)


def test_s21_a_lost_rank_revokes_only_ids_that_were_fetched(lab: Lab) -> None:
    _, (a, b, c) = team(lab, 3)
    a.get(3)
    b.get(3)
    a.put(ID)
    kill(b)
    assert a.revoked == [], "it minted and has not fetched"
    assert c.revoked == []
    refused(c.get(3), ErrorCode.ID_FAILED)
    refused(a.get(3, attempt=0), ErrorCode.ID_FAILED)


def test_a_process_that_is_not_needed_yet_may_be_replaced_before_the_ids_are_there(
    lab: Lab,
) -> None:
    nodes, (a, b) = team(lab)
    b.get()
    kill(b)
    wire, _ = nodes[1].worker(1, incarnation=b"n" * 16)
    again = Process(lab, wire, b.fence, 1)
    assert again.get() is None
    a.get()
    a.put(ID)
    assert again.answer == NcclIds(attempt=0, ids=[ID])


def test_nothing_is_revoked_after_all_were_ready(lab: Lab) -> None:
    _, (a, b) = team(lab)
    publish([a, b])
    a.ready()
    b.ready()
    kill(a)
    assert b.revoked == []


def test_s21_a_revocation_is_repeated_on_resume(lab: Lab) -> None:
    nodes, (a, b) = processes(lab)
    publish([a, b])
    nodes[1].lose()
    lab.advance(0.3)
    a.fail()
    nodes[1].resume()
    assert nodes[1].welcome is not None
    assert nodes[1].welcome.resumed
    back = Process(lab, nodes[1].wire, b.fence, 1)
    (push,) = back.revoked
    assert push.code == ErrorCode.ID_FAILED
    back.fail()
    nodes[1].lose()
    nodes[1].resume()
    assert Process(lab, nodes[1].wire, b.fence, 1).revoked == []


# --- a rank reports a failure -----------------------------------------------------------------


def test_a_failure_to_mint_reaches_all_ranks(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    a.get()
    b.get()
    assert a.fail("no libnccl found") == Done()
    error = refused(b.answer, ErrorCode.MINT_FAILED)
    assert "rank 0 (n0) could not mint its id: no libnccl found" in error.message
    assert a.fail("no libnccl found") == Done()


def test_a_rank_whose_init_failed_revokes_the_ids_of_the_others(lab: Lab) -> None:
    _, (a, b, c) = processes(lab, 3)
    publish([a, b, c])
    b.fail("out of memory")
    assert b.revoked == []
    for one in (a, c):
        (push,) = one.revoked
        assert push.code == ErrorCode.ID_FAILED
        assert "rank 1 (n1) could not create its communicator: out of memory" in push.message
    refused(a.ready(), ErrorCode.ID_FAILED)


# --- deadlines --------------------------------------------------------------------------------


def test_b35_a_timeout_names_the_minter_and_its_state(lab: Lab) -> None:
    nodes, (a, b) = processes(lab)
    a.get()
    b.get(timeout_s=5)
    pass_time(lab, nodes, [a, b], 4)
    assert b.answer is None
    pass_time(lab, nodes, [a, b], 2)
    error = refused(b.answer, ErrorCode.ID_TIMEOUT)
    for part in (
        "run 'llama' generation 1000.1",
        "communicator 'dp'",
        "rank 1 got no id within 5.0 s",
    ):
        assert part in error.message
    assert "rank 0 (n0) was told to mint 5.0 s ago and has not" in error.message
    assert "it is alive, last heard 1.0 s ago" in error.message
    a.put(ID)
    assert b.get() == NcclIds(attempt=0, ids=[ID]), "it is the same attempt"


def test_b35_a_timeout_guesses_the_process_of_a_minter_that_never_asked(lab: Lab) -> None:
    _, (_, b) = team(lab)
    b.get(timeout_s=3)
    lab.advance(3.1)
    error = refused(b.answer, ErrorCode.ID_TIMEOUT)
    assert "rank 0 (worker 0 of n0), which mints, has not asked yet; it is alive" in error.message


def test_an_init_timeout_lists_the_progress_of_the_ranks(lab: Lab) -> None:
    nodes, (a, b, c, d) = processes(lab, 4)
    more: dict[str, Any] = {"init_timeout_ms": 20_000}
    a.get(4, **more)
    b.get(4, **more)
    a.put(ID)
    a.get(4)
    c.get(4)
    a.ready()
    pass_time(lab, nodes, [], 19)
    assert c.revoked == []
    pass_time(lab, nodes, [], 2)
    for one in (a, b, c):
        (push,) = one.revoked
        assert push.code == ErrorCode.ID_TIMEOUT
        for part in (
            "not all ranks were ready within 20 s",
            "fetched: rank 0 (n0), rank 1 (n1), rank 2 (n2);",
            "never asked: rank 3;",
            "not ready: rank 1 (n1), rank 2 (n2), rank 3",
        ):
            assert part in push.message
    refused(d.get(4), ErrorCode.ID_TIMEOUT)


def test_the_first_callers_init_timeout_counts_and_ready_ends_it(lab: Lab) -> None:
    nodes, all_of = processes(lab)
    publish(all_of, init_timeout_ms=5000)
    for one in all_of:
        one.ready()
    pass_time(lab, nodes, [], 8)
    assert all_of[0].revoked == []
    assert lab.reported("nccl_failed") == []


def test_s33_a_stall_of_the_server_does_not_count(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    a.get()
    b.get(timeout_s=5)
    lab.stall(60)
    assert b.answer is None


# --- generations ------------------------------------------------------------------------------


def test_s20_a_new_generation_ends_all_waits_and_knows_nothing_of_the_old_ids(lab: Lab) -> None:
    nodes, (a, b) = processes(lab)
    publish([a, b])
    a.ready()
    b.get(group="tp", rank=1)
    for node in nodes:
        node.join()
    refused(b.answer, ErrorCode.STALE_GENERATION)
    a, b = (Process(lab, node.wire, node.live_fence(), node.rank) for node in nodes)
    assert b.get() is None
    assert a.get() == NcclIds(attempt=0, mint=[0])
    other = unique_id(2)
    a.put(other)
    assert b.answer == NcclIds(attempt=0, ids=[other])


@pytest.mark.parametrize("kind", ["failed", "drained", "finished"])
def test_s20_waits_end_with_the_generation_however_it_ends(lab: Lab, kind: str) -> None:
    nodes, (a, b) = processes(lab)
    a.get()
    b.get()
    for node in nodes if kind == "finished" else nodes[:1]:
        node.finish() if kind == "finished" else node.leave(kind)
    assert not live(lab)
    assert b.answer is not None
    assert some(lab.run().generation).communicators.waiters() == []


def test_an_ended_session_leaves_no_wait_behind(lab: Lab) -> None:
    _, (a, b, _) = team(lab, 3)
    a.get(3)
    b.get(3, timeout_s=30)
    lab.lose(b.wire)
    lab.advance(2)
    assert some(lab.run().generation).communicators.waiters() == []
    (shown,) = communicator_ends.show(lab.core.tables, lab.run())
    assert shown.missing[0].startswith("rank 1 (lost: worker 1 of n1: its connection closed")


# --- secrets and what is shown ----------------------------------------------------------------


def all_output(lab: Lab) -> str:
    sent = [repr(m) for w in lab.wires.values() for _, m in w.got if not isinstance(m, NcclIds)]
    reports = [repr(r) for r in lab.reports if isinstance(r, Report)]
    return "\n".join([*sent, *reports, str(lab.run().trace), repr(lab.run())])


def test_s22_no_id_appears_in_a_report_a_history_an_error_or_a_repr(lab: Lab) -> None:
    nodes, (a, b) = processes(lab)
    raw = publish([a, b])
    a.put(unique_id(5))
    generation = some(lab.run().generation)
    shown = communicator_ends.show(lab.core.tables, lab.run())
    output = all_output(lab) + repr(shown) + repr(generation)
    for form in (raw[:8].hex(), repr(raw)[2:18], str(int.from_bytes(raw[:8], "little"))):
        assert form not in output
    (report,) = lab.reported("nccl_published")
    assert "at 10.0.0.1:4711" in str(report.fields["roots"])
    b.fail("x")
    beat_all(lab, nodes, 1)
    assert raw[:8].hex() not in all_output(lab)


def test_the_status_shows_states_and_who_is_missing(lab: Lab) -> None:
    _, (a, b, _) = processes(lab, 3)
    a.get(3)
    (shown,) = communicator_ends.show(lab.core.tables, lab.run())
    assert (shown.state, shown.needed, shown.missing) == ("minting", 3, ["rank 1", "rank 2"])
    assert shown.minter == "rank 0 (n0)"
    b.get(3)
    a.put(ID)
    (shown,) = communicator_ends.show(lab.core.tables, lab.run())
    assert (shown.state, shown.fetched) == ("published", 1)
    assert shown.missing == ["rank 0 (n0)", "rank 2"]
    b.fail("no")
    (shown,) = communicator_ends.show(lab.core.tables, lab.run())
    assert shown.state == AttemptState.FAILED.value
    assert "could not create its communicator: no" in shown.reason


def test_t13_the_status_keeps_no_more_of_a_lost_rank_than_it_sends(lab: Lab) -> None:
    _, (_, b) = team(lab)
    b.get()
    (attempt,) = some(lab.run().generation).communicators.attempts()
    attempt.gone[0] = "x" * 1_000
    (shown,) = communicator_ends.show(lab.core.tables, lab.run())
    assert list(map(len, shown.missing)) == [128]


def test_all_minters_that_are_missing_are_named(lab: Lab) -> None:
    _, all_of = processes(lab, 4)
    all_of[2].get(4, n_ids=2)
    error = refused(all_of[3].get(4, n_ids=2, timeout_s=0), ErrorCode.ID_TIMEOUT)
    assert "rank 0 (n0), which mints, has not asked yet" in error.message
    assert "rank 2 (n2) was told to mint 0.0 s ago and has not; it is alive" in error.message


def test_no_process_is_guessed_if_the_ranks_are_numbered_differently(lab: Lab) -> None:
    nodes, _ = processes(lab, 3)
    _, b, c = workers(lab, nodes)
    b.get(2, rank=0, minter=1)
    error = refused(b.get(2, rank=0, minter=1, timeout_s=0), ErrorCode.ID_TIMEOUT)
    assert "rank 1, which mints, has not asked yet" in error.message
    assert c.get(2, rank=1, minter=1) == NcclIds(attempt=0, mint=[0])


def test_a_timeout_mentions_the_closed_connection_of_the_minter(lab: Lab) -> None:
    nodes, _ = processes(lab)
    a, b = workers(lab, nodes)
    a.get()
    lab.lose(a.wire)
    error = refused(b.get(timeout_s=0), ErrorCode.ID_TIMEOUT)
    assert "its connection is closed, last heard" in error.message


def test_the_newest_active_communicator_is_shown_first(lab: Lab) -> None:
    _, (a, b) = processes(lab)
    for name in ("one", "two", "three"):
        a.get(group=name)
        b.get(group=name)
    shown = communicator_ends.show(lab.core.tables, lab.run())
    assert [c.name for c in shown] == ["three", "two", "one"]
    assert {c.via for c in shown} == {"broker"}
