"""Tests of join, finished, leave and close."""

import pytest

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import CloseRun, Done, Error, Fence, Finished, Join, KvSet, Leave
from rdzv_server.core.settings import Settings
from tests.lab import EPOCH, RUN, Lab, beat_all, code, policy, refused

# --- the policy of a run --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("mine", "word"),
    [
        (policy(1, 2), "min_nodes"),
        (policy(2, 3), "max_nodes"),
        (policy(2, 2, node_unit=2), "node_unit"),
    ],
)
def test_a_policy_mismatch_names_both_values(lab: Lab, mine: object, word: str) -> None:
    lab.node("a").join()
    b = lab.node("b", rules=mine).join()
    assert word in b.refusal(ErrorCode.POLICY_MISMATCH)
    assert "from a" in b.refusal()
    assert "b asks for" in b.refusal()
    (report,) = lab.reported("policy_mismatch")
    assert (report.level, report.run, report.node) == ("warning", RUN, "b")
    assert report.fields["first"] == "a"


def test_different_timeouts_only_cause_a_notice(lab: Lab) -> None:
    lab.node("a", rules=policy(3, join_timeout_s=30)).join()
    b = lab.node("b", rules=policy(3, join_timeout_s=60)).join()
    assert b.error is None
    assert "join_timeout: the run keeps 30 s" in b.notices[0]


def test_the_policy_is_free_again_when_the_last_node_has_left(lab: Lab) -> None:
    a = lab.node("a").join()
    a.leave("drained")
    b = lab.node("b", rules=policy(1)).join()
    assert b.joined is not None


def test_an_impossible_policy_is_refused_and_creates_no_run(lab: Lab) -> None:
    a = lab.node("a", rules=policy(3, 3, node_unit=2)).join()
    assert "multiple of node_unit 2" in a.refusal(ErrorCode.MALFORMED)
    assert RUN not in lab.core.tables.runs


def test_b04d_the_default_run_id_causes_a_warning(lab: Lab) -> None:
    assert "--rdzv-id" in lab.node("a", run="none").join().notices[0]


def test_too_many_members_are_refused(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MEMBERS_PER_RUN_MAX", 2)
    lab.world("a", "b")
    assert lab.node("c").join().code is ErrorCode.LIMIT_EXCEEDED


def test_the_run_limit_evicts_only_ended_runs(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "RUNS_MAX", 2)
    first = lab.node("a", run="r1").join()
    lab.node("a", run="r2").join()
    assert lab.node("a", run="r3", rules=policy(1)).join().code is ErrorCode.LIMIT_EXCEEDED
    first.leave("drained")
    assert lab.node("b", run="r3", rules=policy(1)).join().joined is not None
    assert "r1" not in lab.core.tables.runs


# --- joining --------------------------------------------------------------------------------------


def test_s5_a_join_under_the_same_request_id_counts_once(lab: Lab) -> None:
    a = lab.node("a").join()
    a.ask(Join(policy=policy(2)), a.join_id)
    assert lab.status().members == 1
    lab.node("b").join()
    assert len(a.wire.replies(a.join_id)) == 1


def test_a_newer_join_of_a_node_takes_the_place_of_its_older_one(lab: Lab) -> None:
    a = lab.node("a").join()
    older = a.join_id
    a.join()
    (reply,) = a.wire.replies(older)
    assert code(reply) is ErrorCode.SUPERSEDED
    lab.node("b").join()
    assert a.joined is not None


def test_s23_the_recorded_assignment_is_repeated_to_a_retry(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    a.lose()
    a.resume()
    a.ask(Join(policy=policy(2)), a.join_id)
    assert a.joined is not None
    assert lab.run().live is not None


def test_s8_a_stale_assignment_is_not_repeated(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(1, 2))
    first = a.live_fence()
    a.lose()
    b.leave("drained")
    lab.advance(0.2)
    a.resume()
    a.ask(Join(policy=policy(1, 2)), a.join_id)
    assert a.assignment.fence > first, "the retry waited again and got the next generation"


def test_a_participant_that_missed_its_assignment_gets_it_again(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    fence = a.live_fence()
    a.join(again=False)
    assert a.live_fence() == fence
    a.fence = Fence(1, 0)
    a.join(last=Fence(1, 0))
    assert a.live_fence() == fence
    assert lab.run().number == 1


def test_a_participant_that_asks_with_the_live_generation_ends_it(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.join()
    assert b.ended.kind == "rejoined"
    assert "a (group rank 0) rejoined" in b.ended.reason
    assert a.joined is None
    b.join()
    assert (a.rank, b.rank) == (0, 1)


def test_a_rejoin_names_the_disconnected_nodes_in_its_reason(lab: Lab) -> None:
    """Workers die of a broken collective before the failed node is declared lost."""
    a, b, c = lab.world("a", "b", "c", rules=policy(2, 3))
    c.lose()
    lab.advance(0.3)
    a.join()
    assert b.ended_kind == "rejoined"
    assert "the connection of c (group rank 2) closed 0.3 s ago" in b.ended.reason


def test_b27c_two_living_nodes_with_one_rank_hint_are_both_named(lab: Lab) -> None:
    a = lab.node("a", rules=policy(3), hint=1).join()
    b = lab.node("b", rules=policy(3), hint=1).join()
    assert "b asks for rank hint 1, which a already has" in b.refusal(ErrorCode.DUPLICATE_RANK)
    assert a.error is None
    assert lab.status().members == 1


def test_a_join_waits_while_a_suspect_holds_its_rank_hint(lab: Lab) -> None:
    rules = policy(2)
    a = lab.node("a", rules=rules, hint=0).join()
    a.lose()
    new = lab.node("a2", rules=rules, hint=0).join()
    other = lab.node("b", rules=rules, hint=1).join()
    assert new.answer is None
    assert lab.run().live is None, "neither the suspect nor its rival counts yet"
    lab.advance(1.3)
    assert (new.rank, other.rank) == (0, 1)


def test_the_first_waiting_join_inherits_a_rank_hint(lab: Lab) -> None:
    rules = policy(3)
    a = lab.node("a", rules=rules, hint=0).join()
    a.lose()
    first = lab.node("b", rules=rules, hint=0).join()
    second = lab.node("c", rules=rules, hint=0).join()
    assert first.answer is second.answer is None
    lab.advance(1.2)
    assert first.answer is None, "it waits for the others now"
    assert "which b already has" in second.refusal(ErrorCode.DUPLICATE_RANK)


def test_a_rank_hint_stays_with_a_suspect_that_comes_back(lab: Lab) -> None:
    a = lab.node("a", hint=0).join()
    a.lose()
    new = lab.node("a2", hint=0).join()
    a.resume()
    assert new.code is ErrorCode.DUPLICATE_RANK
    a.ask(Join(policy=policy(2), rank_hint=0), a.join_id)
    lab.node("b", hint=1).join()
    assert a.joined is not None


def test_a_rank_hint_stays_with_a_silent_node_whose_first_word_is_a_join(lab: Lab) -> None:
    rules = policy(2, 3, last_call_s=0)
    a, b = (lab.node(n, rules=rules, hint=r, lease_s=10).join() for r, n in enumerate("ab"))
    beat_all(lab, [a], 6)
    new = lab.node("b2", rules=rules, hint=1).join()
    a.join()
    b.join()
    assert (new.code, b.rank) == (ErrorCode.DUPLICATE_RANK, 1)


def test_finishing_frees_the_rank_hint(lab: Lab) -> None:
    rules = policy(2, 3)
    a, b = lab.node("a", rules=rules, hint=0).join(), lab.node("b", rules=rules, hint=1).join()
    lab.advance(2.2)
    a.finish()
    assert lab.node("c", rules=rules, hint=0).join().error is None
    assert b.waiting == 0


# --- finishing and leaving ------------------------------------------------------------------------


def test_s9_finished_nodes_leave_without_ending_the_generation(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    a.finish()
    a.lose()
    b.finish()
    b.leave("finished")
    beat_all(lab, [c], 8)
    assert c.ended_kind == ""
    c.finish()
    assert c.ended_kind == "finished"
    assert c.waiting == 0
    assert lab.status().phase == "ended"


def test_finished_is_accepted_just_after_the_generation_ended(lab: Lab) -> None:
    a, b, _ = lab.world("a", "b", "c", rules=policy(2, 3))
    b.join()
    assert a.ask(Finished(fence=a.live_fence())) == Done()
    assert lab.members()["a"].state == "finished"


def test_finished_is_refused_after_the_node_has_rejoined(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    old = b.live_fence()
    b.join()
    assert code(b.ask(Finished(fence=old))) is ErrorCode.STALE_GENERATION
    a.join()
    assert (a.rank, b.rank) == (0, 1)


def test_finished_needs_a_participant_of_that_generation(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    spare = lab.node("c").join()
    assert code(a.ask(Finished(fence=Fence(1, 1)))) is ErrorCode.STALE_GENERATION
    assert code(spare.ask(Finished(fence=a.live_fence()))) is ErrorCode.NOT_A_MEMBER


@pytest.mark.parametrize("kind", ["failed", "drained"])
def test_s9_an_unfinished_leave_ends_the_generation_for_all(lab: Lab, kind: str) -> None:
    a, b, c = lab.world("a", "b", "c", rules=policy(1, 3))
    a.leave(kind, detail="why", exit_code=7)
    assert b.view == c.view
    assert (b.ended.kind, b.ended.node_id) == (kind, "a")
    assert "exit code 7: why" in b.ended.reason
    assert b.waiting > 0
    a.lose()
    lab.advance(2)
    assert b.view == c.view


def test_leaving_twice_is_fine_and_so_is_leaving_without_having_joined(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.leave("drained")
    first = b.view
    a.leave("failed")
    assert b.view == first
    stranger = lab.node("z")
    assert stranger.ask(Leave(kind="failed")) == Done()


def test_leaving_fails_the_waiting_requests_of_the_node(lab: Lab) -> None:
    a = lab.node("a").join()
    a.leave("drained")
    assert a.code is ErrorCode.NOT_A_MEMBER
    b, _ = lab.world("b", "c")
    b.get("k", 10, request_id=500)
    b.leave("drained")
    (answer,) = b.wire.replies(500)
    assert isinstance(answer, Error)


def test_b16_an_orderly_failure_below_the_minimum_stops_the_rest(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    c.leave("failed", exit_code=7)
    assert "2 of min 3 are left" in a.ended.reason
    for node in (a, b):
        node.join()
        assert "c (group rank 2) failed with exit code 7" in node.refusal(ErrorCode.RUN_FAILED)
        assert "2 of min 3 nodes are left" in node.refusal()


def test_b16_a_new_node_can_replace_a_failed_one(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    c.leave("failed", exit_code=7)
    fresh = lab.node("d", rules=policy(3)).join()
    assert fresh.answer is None
    a.join()
    b.join()
    assert sorted(n.rank for n in (a, b, fresh)) == [0, 1, 2]


def test_below_min_wait_lets_the_rest_wait_after_a_failure(lab: Lab) -> None:
    rules = policy(3, below_min="wait")
    a, b, c = lab.world("a", "b", "c", rules=rules)
    c.leave("failed", exit_code=7)
    a.join()
    b.join()
    assert (a.answer, b.answer) == (None, None)
    lab.node("d", rules=rules).join()
    assert a.joined is not None


def test_b17_too_few_after_a_crash_wait_for_a_replacement(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    b.lose()
    lab.advance(1.3)
    a.join()
    assert a.answer is None
    assert lab.status().reason == "1 of min 2 nodes joined"
    lab.node("c").join()
    assert a.rank == 0


def test_a_rejoin_fails_at_once_if_the_other_node_has_finished(lab: Lab) -> None:
    """Otherwise one node would wait in the exit barrier and the other for a new world."""
    a, b = lab.world("a", "b")
    a.finish()
    a.add("num_members")
    a.wait("last_member", timeout_s=300, request_id=77)
    b.join()
    (woken,) = a.wire.replies(77)
    assert code(woken) is ErrorCode.STALE_GENERATION
    assert "a (group rank 0) finished" in b.refusal(ErrorCode.RUN_FAILED)


@pytest.mark.parametrize(("fails", "action"), [(False, "Look for the first"), (True, "Check the")])
def test_a_node_that_only_finished_is_not_blamed(lab: Lab, fails: bool, action: str) -> None:
    a, b, c = lab.world("a", "b", "c")
    b.finish()
    if fails:
        c.leave("failed", exit_code=7)
    assert refused(a.join().answer, ErrorCode.RUN_FAILED).action.startswith(action)


def test_a_rejoin_fails_when_the_other_node_finishes_afterward(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    b.join()
    assert b.answer is None
    a.ask(Finished(fence=a.live_fence()))
    assert b.code is ErrorCode.RUN_FAILED


def test_enough_unfinished_nodes_form_a_world_without_the_finished_one(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c", rules=policy(2, 3))
    a.finish()
    b.join()
    c.join()
    assert (b.rank, c.rank) == (0, 1)
    assert c.assignment.world_size == 2


# --- closing --------------------------------------------------------------------------------------


def test_a_closed_run_reopens_after_its_keep_time_even_if_in_use() -> None:
    lab = Lab(Settings(run_keep_s=4))
    a, b = lab.world("a", "b")
    a.ask(CloseRun(run=RUN))
    b.leave("failed")
    for _ in range(3):
        lab.advance(1)
        for node in (a, b):
            node.ask(KvSet(key="k", value=b""))  # This keeps the run from being forgotten.
    a.join()
    assert a.code is ErrorCode.RUN_CLOSED
    lab.advance(1.1)
    a.join(again=False)
    b.join(again=False)
    assert (a.rank, b.rank) == (0, 1)


def test_a_closed_run_ends_for_all_and_refuses_joins_for_its_keep_time() -> None:
    lab = Lab(Settings(run_keep_s=20))
    a, b = lab.world("a", "b")
    a.ask(CloseRun(run=RUN, detail="enough"))
    assert b.ended.kind == "closed"
    b.join()
    assert "was closed by node a: enough" in b.refusal(ErrorCode.RUN_CLOSED)
    for node in (a, b):
        node.leave("drained")
        node.lose()
    lab.advance(21)
    fresh = lab.node("c", rules=policy(1)).join()
    assert fresh.assignment.fence.generation > 1


def test_waiting_joins_learn_that_the_run_was_closed(lab: Lab) -> None:
    a = lab.node("a").join()
    reply = lab.send(lab.admin(), 9, CloseRun(run=RUN))
    assert reply == Done()
    assert a.code is ErrorCode.RUN_CLOSED


def test_an_unknown_or_foreign_run_cannot_be_closed(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    assert code(lab.send(lab.admin(), 9, CloseRun(run="nope"))) is ErrorCode.UNKNOWN_RUN
    assert code(a.ask(CloseRun(run="other"))) is ErrorCode.UNKNOWN_RUN
    assert a.ask(CloseRun(run=RUN)) == a.ask(CloseRun(run=RUN)) == Done()


def test_s31_a_future_fence_is_refused_unless_its_epoch_is_foreign(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    a.join(last=Fence(EPOCH + 1, 7))
    assert a.assignment.fence == Fence(EPOCH, 1)
    for future in (2, 7):
        assert a.join(last=Fence(EPOCH, future)).code is ErrorCode.MALFORMED
