"""A restarted server keeps what it acknowledged, repeats no write, and expires absent nodes.

This covers S2, S3, S5, S6, S10, S23, S26 and L7.
"""

import hashlib
from collections.abc import Callable
from operator import attrgetter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.durable import restoring
from rdzv_server.core.rules import replies, tcpstore
from rdzv_server.core.settings import Identity, Settings
from rdzv_server.core.state import communicators, tables
from rdzv_server.core.state.communicators import digest
from rdzv_server.core.state.records import SESSIONS_RESERVED, StoredMeta, key_bytes, unpack
from rdzv_server.core.state.tcpstore import StoreStage
from tests.ids import Process, processes, publish, unique_id
from tests.lab import (
    EPOCH,
    RUN,
    Lab,
    Node,
    beat_all,
    code,
    expect,
    policy,
    refused,
    some,
    value,
)


class RekeyingLab(Lab):
    """Each restart gets a new instance name and secret key, as a real process does."""

    starts = 0

    def restart(self, *, after_s: float = 1.0, fresh_epoch: int = 0) -> None:
        self.starts += 1
        key = hashlib.sha256(f"start {self.starts}".encode()).digest()
        self.core.tables.identity = Identity("rdzv test", f"start{self.starts}", EPOCH, key)
        super().restart(after_s=after_s, fresh_epoch=fresh_epoch)


@pytest.fixture
def lab() -> Lab:
    return RekeyingLab()


def back(*nodes: Node) -> None:
    for node in nodes:
        assert node.resume().refused is None, node.refused
        assert some(node.welcome).resumed


def restart(lab: Lab, *returning: Node) -> None:
    lab.restart()
    back(*returning)


def retry_join(node: Node) -> None:
    """Repeat the last join under its original request id."""
    ask = msg.Join(
        policy=node.rules, last=node.fence, rank_hint=node.hint, expected_nodes=node.expected
    )
    node.ask(ask, node.join_id)


# --- the generation ---------------------------------------------------------------------------


def test_a_live_generation_goes_on_with_its_fence_ranks_digest_and_table(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c")
    table = attrgetter("fence", "participants", "digest")
    place = attrgetter("fence", "group_rank", "world_size", "digest", "master", "master_reason")
    before = table(lab.run().live), [place(node.joined) for node in nodes]
    restart(lab, *nodes)
    for node in nodes:
        retry_join(node)
    assert (table(lab.run().live), [place(node.joined) for node in nodes]) == before
    assert not lab.reported("generation_ended")
    assert len(lab.reported("generation_formed")) == 1
    assert lab.status().phase == "live"


def test_a_restart_keeps_the_epoch_and_changes_the_instance(lab: Lab) -> None:
    (a,) = lab.world("a")
    old = some(a.welcome)
    restart(lab, a)
    new = some(a.welcome)
    assert (new.epoch, new.session) == (old.epoch, old.session)
    assert new.instance != old.instance
    assert (some(new.view).fence, some(new.view).ended) == (a.live_fence(), None)


def test_the_next_generation_after_a_restart_has_a_higher_number(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(1, 2, last_call_s=0.5))
    first = a.live_fence()
    restart(lab, a)
    beat_all(lab, [a], 6)
    assert a.ended_kind == "lost"
    a.join()
    beat_all(lab, [a], 1)
    assert a.live_fence() > first
    assert a.live_fence().epoch == first.epoch
    assert b.joined is not None


def test_survivors_keep_their_places_in_a_world_that_forms_after_a_restart(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c", rules=policy(1, 3, last_call_s=0.5))
    restart(lab, *nodes[1:])
    beat_all(lab, nodes[1:], 6)
    for node in reversed(nodes[1:]):
        node.join()
    beat_all(lab, nodes[1:], 1)
    assert [n.rank for n in nodes[1:]] == [0, 1]


def test_a_request_of_an_earlier_generation_is_stale_after_a_restart_too(lab: Lab) -> None:
    (a,) = lab.world("a")
    old = a.live_fence()
    a.join()
    new = a.live_fence()
    assert new > old
    restart(lab, a)
    assert code(a.ask(msg.KvSet(fence=old, key="k", value=b"v"))) == ErrorCode.STALE_GENERATION
    assert isinstance(a.ask(msg.KvSet(fence=new, key="k", value=b"v")), msg.Done)


def test_an_ended_generation_stays_ended_with_its_reason(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(1, 2))
    fence = a.live_fence()
    b.leave("failed", exit_code=3, detail="oom")
    ended = a.ended
    restart(lab, a)
    assert a.welcome is not None
    assert some(a.welcome.view).ended == ended
    reply = a.ask(msg.KvGet(fence=fence, key="k"))
    assert "exit code 3" in refused(reply, ErrorCode.STALE_GENERATION).message
    assert lab.status().ended == ended


def test_two_restarts_in_a_row_change_nothing(lab: Lab) -> None:
    nodes = lab.world("a", "b")
    a = nodes[0]
    a.add("n", request_id=70)
    before = dict(lab.stored)
    lab.restart()
    lab.restart(after_s=0.1)
    assert lab.stored == before
    back(*nodes)
    restart(lab, *nodes)
    assert value(a.add("n", request_id=70)) == 1
    assert value(a.add("n")) == 2
    assert lab.status().phase == "live"


def test_after_a_restart_in_the_last_call_retried_joins_form_the_world(lab: Lab) -> None:
    rules = policy(2, 4, last_call_s=2)
    a, b = lab.nodes("a", "b", rules=rules)
    a.join()
    b.join()
    assert lab.status().phase == "last_call"
    lab.advance(1.5)
    lab.restart()
    assert lab.status().phase == "forming"
    back(a, b)
    retry_join(a)
    retry_join(b)
    assert a.answer is None
    lab.advance(2.2)
    assert [a.rank, b.rank] == [0, 1]
    assert a.assignment.digest == b.assignment.digest


def test_a_pending_join_forms_when_it_is_retried(lab: Lab) -> None:
    a = lab.node("a", rules=policy(2)).join()
    restart(lab, a)
    retry_join(a)
    b = lab.node("b", rules=policy(2)).join()
    assert {a.rank, b.rank} == {0, 1}


def test_a_policy_that_was_fixed_before_a_restart_still_counts(lab: Lab) -> None:
    a = lab.node("a", rules=policy(2, 3)).join()
    restart(lab, a)
    b = lab.node("b", rules=policy(2, 4)).join()
    assert "from a" in b.refusal(ErrorCode.POLICY_MISMATCH)


def test_the_answer_to_a_join_that_was_lost_in_the_crash_comes_with_the_retry(lab: Lab) -> None:
    """The generation was stored, but its replies were never sent."""
    a, b = lab.nodes("a", "b", rules=policy(2))
    a.join()
    b.join()
    a.wire.got.clear()
    b.wire.got.clear()
    restart(lab, a, b)
    retry_join(b)
    retry_join(a)
    assert {a.rank, b.rank} == {0, 1}
    assert len(lab.reported("generation_formed")) == 1


# --- sessions ---------------------------------------------------------------------------------


def test_a_session_resumes_with_its_token_again_and_again(lab: Lab) -> None:
    (a,) = lab.world("a")
    token = some(a.welcome).token
    for _ in range(3):
        restart(lab, a)
        assert some(a.welcome).token == token
    a.lose()
    back(a)


def test_a_wrong_token_is_refused_without_ending_the_session(lab: Lab) -> None:
    (a,) = lab.world("a")
    proof = a.resume_proof
    lab.restart()
    refused(
        a.hello(msg.Resume(proof.epoch, proof.session, b"x" * 16)).refused,
        ErrorCode.UNAUTHENTICATED,
    )
    a.hello(proof)
    assert a.refused is None


def test_a_token_from_the_new_key_does_not_open_an_old_session(lab: Lab) -> None:
    (a,) = lab.world("a")
    proof = a.resume_proof
    lab.restart()
    made = lab.core.tables.session_token(proof.session, RUN, "a")
    assert made != proof.token
    refused(
        a.hello(msg.Resume(proof.epoch, proof.session, made)).refused, ErrorCode.UNAUTHENTICATED
    )


def test_a_process_that_missed_its_token_resumes_with_a_plain_hello(lab: Lab) -> None:
    (a,) = lab.world("a")
    assert a.welcome is not None
    session = a.welcome.session
    lab.restart()
    a.hello()
    assert a.welcome.session == session
    assert a.welcome.resumed
    assert a.view.ended is None
    restart(lab, a)  # with the token that came last


def test_a_session_token_is_of_no_use_for_another_node(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    lab.restart()
    refused(b.hello(a.resume_proof).refused, ErrorCode.UNAUTHENTICATED)


def test_a_fenced_process_stays_fenced(lab: Lab) -> None:
    old = lab.node("a")
    lab.node("a", incarnation=2)
    lab.restart()
    refused(old.resume().refused, ErrorCode.FENCED)
    refused(old.hello().refused, ErrorCode.FENCED)
    refused(
        old.hello(msg.Resume(EPOCH, some(old.welcome).session, b"x" * 16)).refused, ErrorCode.FENCED
    )


def test_a_process_that_takes_over_after_a_restart_fences_the_one_before_it(lab: Lab) -> None:
    old, other = lab.world("a", "b")
    restart(lab, other)
    lab.node("a", incarnation=2)
    refused(old.resume().refused, ErrorCode.FENCED)
    assert other.ended_kind == "replaced"
    lab.restart()
    refused(old.resume().refused, ErrorCode.FENCED)


def test_a_lost_session_stays_lost(lab: Lab) -> None:
    (a,) = lab.world("a")
    a.lose()
    lab.advance(2)
    lab.restart()
    refused(a.resume().refused, ErrorCode.SESSION_LOST)


def test_session_ids_are_never_given_out_twice(lab: Lab) -> None:
    ids = []
    for turn in range(4):
        for n in range(3):
            node = lab.node(f"n{turn}-{n}")
            ids.append(some(node.welcome).session)
        lab.restart()
    assert ids == sorted(set(ids))
    assert ids[-1] < 5 * SESSIONS_RESERVED


def test_a_reservation_of_session_ids_is_written_before_it_is_used_up(lab: Lab) -> None:
    for n in range(3):
        lab.core.tables.session_last += SESSIONS_RESERVED - 1
        node = lab.node(f"n{n}")
        meta = unpack(lab.stored[key_bytes(("meta",))], StoredMeta)
        assert some(node.welcome).session <= meta.sessions_reserved


# --- keys -------------------------------------------------------------------------------------


def test_keys_and_revisions_survive_a_restart(lab: Lab) -> None:
    (a,) = lab.world("a")
    a.set("k", b"of the generation")
    a.ask(msg.KvSet(key="k", value=b"of the run"))
    a.ask(msg.KvSet(key="l", value=bytes(range(256))))
    restart(lab, a)
    assert a.get("k") == msg.KvValue(value=b"of the generation", revision=1)
    assert a.ask(msg.KvGet(key="k")) == msg.KvValue(value=b"of the run", revision=1)
    assert a.ask(msg.KvGet(key="l")) == msg.KvValue(value=bytes(range(256)), revision=2)


def test_the_revision_of_a_deleted_key_is_not_used_again(lab: Lab) -> None:
    (a,) = lab.world("a")
    a.set("k", b"1")
    a.ask(msg.KvDelete(fence=a.live_fence(), keys=["k"]))
    restart(lab, a)
    assert a.set("k", b"1") == msg.Done(revision=3)
    swap = msg.KvCas(fence=a.live_fence(), key="k", value=b"2", revision=1)
    assert a.ask(swap) == msg.KvSwapped(value=b"1", revision=3)


def test_a_run_may_hold_as_much_after_a_restart_as_before(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "KV_BYTES_PER_RUN_MAX", 100)
    (a,) = lab.world("a")
    a.set("a", b"x" * 39)
    a.ask(msg.KvSet(key="b", value=b"x" * 39))
    restart(lab, a)
    assert code(a.set("c", b"x" * 30)) == ErrorCode.LIMIT_EXCEEDED
    assert isinstance(a.set("c", b"x" * 19), msg.Done)
    a.ask(msg.KvDelete(keys=["b"]))
    assert isinstance(a.set("d", b"x" * 39), msg.Done)
    run = lab.run()
    assert run.quota.bytes_used == run.kv.bytes_used + some(run.generation).kv.bytes_used


Write = Callable[[msg.Fence | None], msg.AnyRequest]
WRITES: list[tuple[Write, object]] = [
    (lambda f: msg.KvAdd(fence=f, key="n", delta=5), msg.KvNumber(value=12, revision=3)),
    (
        lambda f: msg.KvCas(fence=f, key="n", value=b"8", expected=b"7"),
        msg.KvSwapped(swapped=True, value=b"8", revision=3),
    ),
    (
        lambda f: msg.KvCas(fence=f, key="n", value=b"8", expected=b"6"),
        msg.KvSwapped(value=b"7", revision=1),
    ),
    (lambda f: msg.KvAppend(fence=f, key="n", value=b"7"), msg.KvNumber(value=2, revision=3)),
    (lambda f: msg.KvMultiSet(fence=f, keys=["n", "m"], values=[b"1", b"2"]), msg.Done(revision=3)),
    (lambda f: msg.KvDelete(fence=f, keys=["n", "o", "p"]), msg.KvNumber(value=2, revision=3)),
    (lambda f: msg.KvSet(fence=f, key="n", value=b"9"), msg.Done(revision=3)),
]


def contents(lab: Lab, of_run: bool) -> dict[str, tuple[bytes, int]]:
    run = lab.run()
    space = run.kv if of_run else some(run.generation).kv
    return {k: (e.value, e.revision) for k, e in space.entries()}


@pytest.mark.parametrize("of_run", [False, True], ids=["of the generation", "of the run"])
@pytest.mark.parametrize(("write", "expected"), WRITES)
@pytest.mark.parametrize("before_crash", [True, False])
def test_a_retried_write_is_done_once(
    lab: Lab, write: Write, expected: object, of_run: bool, before_crash: bool
) -> None:
    (a,) = lab.world("a")
    fence = None if of_run else a.live_fence()
    a.ask(msg.KvSet(fence=fence, key="n", value=b"7"))
    a.ask(msg.KvSet(fence=fence, key="o", value=b"7"))
    if not before_crash:
        restart(lab, a)
    assert a.ask(write(fence), 50) == expected
    there = contents(lab, of_run)
    if before_crash:
        restart(lab, a)
    assert contents(lab, of_run) == there
    for _ in range(2):
        assert a.ask(write(fence), 50) == expected
        assert contents(lab, of_run) == there


def test_a_retry_gets_the_recorded_error(lab: Lab) -> None:
    (a,) = lab.world("a")
    a.set("n", b"no number")
    first = a.add("n", request_id=50)
    assert code(first) == ErrorCode.NOT_A_NUMBER
    a.set("n", b"1")
    restart(lab, a)
    assert a.add("n", request_id=50) == first
    assert a.get("n") == msg.KvValue(value=b"1", revision=2)


def test_a_write_is_repeated_after_a_second_restart_too(lab: Lab) -> None:
    (a,) = lab.world("a")
    restart(lab, a)
    assert value(a.add("n", request_id=50)) == 1
    lab.restart()
    restart(lab, a)
    assert value(a.add("n", request_id=50)) == 1
    assert value(a.add("n", request_id=51)) == 2


def test_a_retry_of_an_acknowledged_request_is_refused(lab: Lab) -> None:
    (a,) = lab.world("a")
    a.add("n", request_id=50)
    a.ask(msg.Heartbeat(acknowledged=50), 51)
    a.add("n", request_id=52)  # this write also stores the acknowledgement
    assert key_bytes(("reply", a.resume_proof.session, 50)) not in lab.stored
    restart(lab, a)
    assert code(a.add("n", request_id=50)) == ErrorCode.MALFORMED
    assert value(a.add("n", request_id=53)) == 3


def test_a_retried_wait_for_a_key_is_woken(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    assert a.get("k", timeout_s=30, request_id=60) is None
    restart(lab, a, b)
    assert a.get("k", timeout_s=30, request_id=60) is None
    b.set("k", b"v")
    assert a.wire.replies(60) == [msg.KvValue(value=b"v", revision=1)]


def test_the_keys_of_a_finished_job_last_until_the_next_job_joins(lab: Lab) -> None:
    (a,) = lab.world("a")
    a.ask(msg.KvSet(key="k", value=b"old"))
    a.finish()
    lab.restart()
    b = lab.node("b", rules=policy(1))
    assert isinstance(b.ask(msg.KvGet(key="k")), msg.KvValue)
    b.join()
    assert b.joined is not None
    assert code(b.ask(msg.KvGet(key="k"))) == ErrorCode.WAIT_TIMEOUT


# --- barriers ---------------------------------------------------------------------------------


def test_a_decided_round_is_repeated_to_a_retry(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.meet(request_id=80, payload=b"A", vote=True)
    b.meet(request_id=80, payload=b"B", vote=False)
    (sent,) = a.wire.replies(80)
    assert isinstance(sent, msg.Released)
    assert sent.payloads == [b"A", b"B"]
    restart(lab, a, b)
    assert a.meet(request_id=80, payload=b"A", vote=True) == sent
    assert b.meet(request_id=80, payload=b"B", vote=False) == sent
    assert lab.status().phase == "live"


def test_rounds_go_on_from_where_they_were(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    for _ in range(3):
        a.meet(request_id=None)
        b.meet(request_id=None)
    restart(lab, a, b)
    assert a.meet(request_id=90) is None
    assert b.meet(request_id=90) == msg.Released(round=4)
    assert a.wire.replies(90) == [msg.Released(round=4)]


def test_an_open_round_is_entered_again_and_completes(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    assert a.meet(request_id=80) is None
    assert b.meet(request_id=80) is None
    restart(lab, a, b, c)
    assert c.meet(request_id=80) is None
    assert a.meet(request_id=80) is None
    assert b.meet(request_id=80) == msg.Released(round=1)
    assert a.wire.replies(80) == c.wire.replies(80) == [msg.Released(round=1)]


def test_a_late_member_gets_the_error_of_a_round_that_failed_before_the_restart(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.meet(timeout_s=1, request_id=80)
    beat_all(lab, [a, b], 1.5, every=0.5)
    (sent,) = a.wire.replies(80)
    assert code(sent) == ErrorCode.BARRIER_TIMEOUT
    restart(lab, a, b)
    assert b.meet(request_id=80) == sent
    assert a.meet(request_id=80) == sent
    assert a.meet(request_id=81) is None
    assert b.meet(request_id=81) == msg.Released(round=2)


def test_a_member_that_has_had_a_decision_is_not_given_it_again_after_a_restart(lab: Lab) -> None:
    """A late member received the decision, so its next arrival is for the next round."""
    a, b = lab.world("a", "b")
    a.meet(timeout_s=1, request_id=80)
    beat_all(lab, [a, b], 1.5, every=0.5)
    assert code(b.meet(request_id=80)) == ErrorCode.BARRIER_TIMEOUT
    restart(lab, a, b)
    assert b.meet(request_id=81) is None
    assert a.meet(request_id=81) == msg.Released(round=2)


def test_a_round_that_names_its_number_is_looked_up_after_a_restart(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    for n in (1, 2):
        a.meet(round=n)
        b.meet(round=n)
    restart(lab, a, b)
    assert a.meet(round=1) == msg.Released(round=1)
    assert code(a.meet(round=4)) == ErrorCode.BAD_ROUND


def test_a_count_barrier_goes_on_after_a_restart(lab: Lab) -> None:
    a, b = lab.nodes("a", "b")
    ask = msg.Barrier(name="b", of="count", count=2, timeout_ms=10_000)
    a.ask(ask, 10)
    assert b.ask(ask, 10) == msg.Released(round=1)
    a.ask(ask, 11)
    restart(lab, a, b)
    assert a.ask(ask, 10) == msg.Released(round=1)
    assert b.ask(ask, 11) is None  # the earlier arrival ended with the restart
    assert a.ask(ask, 11) == msg.Released(round=2)


def test_a_decision_that_others_have_left_behind_is_still_repeated_to_a_retry(lab: Lab) -> None:
    """A retry never counts for a later round, however many have passed (S14, S23)."""
    a, b, c = lab.world("a", "b", "c")
    a.meet(members=[0, 1], request_id=80)
    b.meet(members=[0, 1], request_id=80)
    a.lose()
    for _ in range(limits.BARRIER_ROUNDS_KEPT):
        b.meet(members=[1, 2])
        c.meet(members=[1, 2])
    restart(lab, a, b, c)
    assert a.meet(members=[0, 1], request_id=80) == msg.Released(round=1, members=[0, 1])


# --- how nodes and runs end -------------------------------------------------------------------


def test_a_finished_node_stays_finished(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.finish()
    restart(lab, b)  # a has finished, so its absence is not a loss
    beat_all(lab, [b], 8)
    assert b.ended_kind == ""
    b.finish()
    assert b.ended_kind == "finished"
    assert lab.status().phase == "ended"


def test_a_node_that_finished_cannot_be_met_at_a_barrier_after_a_restart(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.finish()
    restart(lab, a, b)
    assert code(b.meet()) == ErrorCode.BARRIER_BROKEN


def test_a_leave_is_done_once(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(1, 2))
    leave = msg.Leave(kind="failed", exit_code=1)
    sent = b.ask(leave, 50)
    restart(lab, a, b)
    reports = len(lab.reported("node_left"))
    assert b.ask(leave, 50) == sent
    assert len(lab.reported("node_left")) == reports
    assert "b" not in lab.members()


def test_a_closed_run_stays_closed_and_its_keep_time_restarts() -> None:
    lab = RekeyingLab(Settings(run_keep_s=10))
    (a,) = lab.world("a")
    a.ask(msg.CloseRun(run=RUN, detail="enough"))
    a.leave()
    lab.advance(8)
    lab.restart()
    b = lab.node("b", rules=policy(1)).join()
    assert "enough before the server's start" in b.refusal(ErrorCode.RUN_CLOSED)
    beat_all(lab, [b], 8)
    assert b.join().code == ErrorCode.RUN_CLOSED
    beat_all(lab, [b], 3)
    b.join()
    assert b.assignment.fence == msg.Fence(EPOCH, 2)


def test_an_ended_run_is_forgotten_after_its_keep_time() -> None:
    lab = RekeyingLab(Settings(run_keep_s=10))
    (a,) = lab.world("a")
    a.finish()
    a.leave()
    lab.restart()
    assert lab.status().phase == "ended"
    lab.advance(11)
    assert not lab.core.tables.runs
    assert key_bytes(("run", RUN)) not in lab.stored
    assert key_bytes(("tomb", RUN)) in lab.stored


def test_generation_numbers_of_a_forgotten_run_go_on() -> None:
    lab = RekeyingLab(Settings(run_keep_s=2))
    for turn in range(3):
        node = lab.node("a", incarnation=turn, rules=policy(1)).join()
        assert node.live_fence() == msg.Fence(EPOCH, turn + 1)
        node.leave()
        lab.advance(10)
        assert not lab.core.tables.runs
        lab.restart()


def test_a_floor_of_generation_numbers_survives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "TOMBSTONES_MAX", 1)
    lab = RekeyingLab(Settings(run_keep_s=2))
    for run, joins in (("one", 4), ("two", 1), ("three", 1)):
        node = lab.node("a", rules=policy(1), run=run)
        for _ in range(joins):
            node.join()
        node.leave()
        lab.advance(10)
    lab.restart()
    for run in ("one", "new"):
        node = lab.node("b", rules=policy(1), run=run).join()
        assert node.live_fence().generation > 4


def test_a_run_below_its_minimum_still_knows_which_node_failed(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    c.leave("failed", exit_code=7)
    restart(lab, a, b)
    a.join()
    error = refused(a.answer, ErrorCode.RUN_FAILED)
    assert "c (group rank 2) failed with exit code 7" in error.message
    assert "2 of min 3" in error.message


def test_below_min_wait_waits_after_a_restart_too(lab: Lab) -> None:
    rules = policy(2, below_min="wait")
    a, b = lab.world("a", "b", rules=rules)
    b.leave("failed")
    restart(lab, a)
    assert a.join().answer is None
    c = lab.node("c", rules=rules).join()
    assert {a.rank, c.rank} == {0, 1}


# --- recovery ---------------------------------------------------------------------------------


def test_an_absent_node_is_lost_after_one_lease_and_not_before(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(1, 2))
    lab.restart(after_s=60)
    back(a)
    for _ in range(48):
        a.beat()
        lab.advance(0.1)
    assert not lab.reported("node_lost")
    assert a.ended_kind == ""
    beat_all(lab, [a], 0.5, every=0.25)
    (lost,) = lab.reported("node_lost")
    assert lost.node == "b"
    assert a.ended_kind == "lost"
    refused(b.resume().refused, ErrorCode.SESSION_LOST)


def test_a_whole_lease_is_given_to_a_node_that_had_almost_used_it_up(lab: Lab) -> None:
    (a,) = lab.world("a")
    lab.advance(4.5)
    lab.restart()
    lab.advance(4.5)
    back(a)
    assert lab.status().phase == "live"


def test_a_suspect_gets_a_whole_lease_again(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(1, 2))
    b.lose()
    lab.advance(0.9)
    restart(lab, a)
    beat_all(lab, [a], 4)
    back(b)
    assert lab.status().phase == "live"


def test_the_recovery_time_grows_by_two_milliseconds_per_session(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as setup:  # Checking all sessions after each hello is quadratic.
        for name in ("check_stored", "check_restored", "Monitor.check"):
            setup.setattr(f"tests.lab.{name}", lambda *args: None)
        lab.nodes(*(f"n{n}" for n in range(500)), lease_s=0.3)
    lab.restart()
    lab.advance(0.9)
    assert len(lab.core.tables.sessions) == 500
    lab.advance(0.3)
    assert not lab.core.tables.sessions


def test_a_run_ends_if_no_node_comes_back(lab: Lab) -> None:
    lab.world("a", "b")
    lab.restart()
    lab.advance(6)
    assert {r.node for r in lab.reported("node_lost")} == {"a", "b"}
    assert lab.status().phase == "ended"
    found = lab.status().diagnosis
    assert found is not None
    assert found.code == "NodeSilent", "they may still be training, so `rdzv wait` must go on"


@pytest.mark.parametrize("back_s", [2, 10])
def test_a_node_that_is_back_has_the_normal_grace_period(lab: Lab, back_s: float) -> None:
    a, b = lab.world("a", "b", rules=policy(1, 2))
    restart(lab, a, b)
    beat_all(lab, [a, b], back_s)
    b.lose()
    beat_all(lab, [a], 1.5, every=0.5)
    assert a.ended_kind == "lost"


# --- workers, stores, standbys, hints ---------------------------------------------------------


def test_workers_resume_and_new_ones_attach_with_the_old_token(lab: Lab) -> None:
    (a,) = lab.world("a")
    first = expect(msg.Welcome, a.worker(0)[1])
    restart(lab, a)
    again = expect(msg.Welcome, a.worker(0)[1])
    assert (again.session, again.resumed) == (first.session, True)
    new = expect(msg.Welcome, a.worker(1)[1])
    assert not new.resumed


def test_a_worker_gets_in_before_its_agent_is_back(lab: Lab) -> None:
    (a,) = lab.world("a")
    lab.restart()
    expect(msg.Welcome, a.worker(0)[1])


def test_worker_tokens_from_before_and_after_a_restart_are_valid(lab: Lab) -> None:
    (a,) = lab.world("a")
    old = a.assignment.worker_token
    restart(lab, a)
    retry_join(a)
    assert a.assignment.worker_token != old
    for rank, token in enumerate((old, a.assignment.worker_token)):
        expect(msg.Welcome, a.worker(rank, token)[1])
    refused(a.worker(2, b"x" * 32)[1], ErrorCode.UNAUTHENTICATED)


def test_a_worker_of_an_earlier_generation_is_stale(lab: Lab) -> None:
    """It gets the same answer as without a restart (S10)."""
    (a,) = lab.world("a")
    old = a.assignment
    restart(lab, a)
    a.join()
    assert a.live_fence() > old.fence
    refused(a.worker(0, old.worker_token, fence=old.fence)[1], ErrorCode.STALE_GENERATION)


@pytest.mark.parametrize("how", ["lost", "replaced", "drained", "failed"])
def test_s10_a_worker_that_outlived_its_node_is_stale(lab: Lab, how: str) -> None:
    """The server no longer has the hash of its token, but must not call the token wrong."""
    a = lab.world("a", "b")[0]
    old = a.assignment
    if how == "lost":
        a.lose()
        lab.advance(20)
    elif how == "replaced":
        lab.node("a", incarnation=2)
    else:
        a.leave(how)
    lab.restart()
    _, reply = a.worker(0, old.worker_token)
    assert "token" not in refused(reply, ErrorCode.STALE_GENERATION).message


def test_workers_meet_at_a_barrier_after_a_restart(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    wires = [node.worker(rank)[0] for rank, node in enumerate((a, b))]
    ask = msg.Barrier(fence=a.live_fence(), name="w", of="workers", count=2, timeout_ms=9_000)
    assert lab.send(wires[0], 5, ask) is None
    restart(lab, a, b)
    wires = [node.worker(rank)[0] for rank, node in enumerate((a, b))]
    assert lab.send(wires[1], 5, ask) is None
    assert lab.send(wires[0], 5, ask) == msg.Released(round=1)


def shown(lab: Lab) -> msg.GenerationStatus:
    return expect(msg.GenerationStatus, lab.send(lab.admin(), 2, msg.ShowGeneration(run=RUN)))


def test_the_workers_store_is_gone_and_the_generation_lives(lab: Lab) -> None:
    nodes = lab.world("a", "b", rules=policy(2, worker_store="server"))
    assert shown(lab).store is not None
    restart(lab, *nodes)
    assert shown(lab).store is None
    assert lab.listeners == {}
    assert lab.status().phase == "live"
    nodes[0].set("k")


def test_no_other_run_gets_the_port_that_workers_still_look_for(lab: Lab) -> None:
    (a,) = lab.world("a", rules=policy(1, worker_store="server"))
    restart(lab, a)
    lab.world("b", run="other", rules=policy(1, worker_store="server"))
    assert lab.avoided == {a.assignment.store_port}


def test_a_job_keeps_its_port_between_two_generations(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(2, worker_store="server"))
    port = a.assignment.store_port
    a.join()
    lab.world("c", run="queued", rules=policy(1, worker_store="server"))
    assert lab.avoided == {port}
    b.join()
    assert not lab.avoided


def test_a_job_that_has_its_next_port_does_not_keep_the_last_one_too(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(2, worker_store="server"))
    a.join()
    tcpstore.obstacle(lab.core.tables, lab.run())  # As if b had joined, and left again at once.
    store = lab.run().store
    assert store is not None
    store.stage, store.port = StoreStage.OPEN, b.assignment.store_port + 1
    lab.world("c", run="queued", rules=policy(1, worker_store="server"))
    assert not lab.avoided


def test_a_retried_join_ends_a_generation_that_has_lost_its_store(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(2, worker_store="server"))
    first = a.live_fence()
    restart(lab, a, b)
    a.wire.got.clear()
    retry_join(a)
    assert b.ended_kind == "server_restarted"
    assert str(first) in b.ended.reason
    b.join()
    assert a.assignment.fence == b.live_fence()
    assert a.assignment.fence > first
    assert a.assignment.store_port in lab.listeners.values()


def test_a_standby_stands_by_after_a_restart_and_takes_a_place_that_is_free(lab: Lab) -> None:
    rules = policy(2)
    a, b = lab.world("a", "b", rules=rules)
    c = lab.node("c", rules=rules).join()
    assert lab.status().standbys == 1
    restart(lab, a, b, c)
    retry_join(c)
    assert lab.status().standbys == 1
    assert a.ended_kind == ""
    b.leave("drained")
    a.join()
    assert {a.rank, c.rank} == {0, 1}


def test_a_newcomer_is_announced_after_a_restart(lab: Lab) -> None:
    rules = policy(1, 2, last_call_s=0.5)
    (a,) = lab.world("a", rules=rules)
    b = lab.node("b", rules=rules).join()
    restart(lab, a, b)
    assert a.waiting == 0
    retry_join(b)
    beat_all(lab, [a, b], 2)
    assert a.waiting == 1


def test_rank_hints_are_kept(lab: Lab) -> None:
    rules = policy(2)
    a = lab.node("a", rules=rules, hint=1).join()
    restart(lab, a)
    retry_join(a)
    twin = lab.node("twin", rules=rules, hint=1).join()
    assert twin.code == ErrorCode.DUPLICATE_RANK
    b = lab.node("b", rules=rules, hint=0).join()
    assert (a.rank, b.rank) == (1, 0)


def test_a_stored_answer_to_a_join_is_deleted_when_it_is_outdated(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    joined, tables = a.assignment, lab.core.tables
    b.leave("failed")
    a.session.replies[999] = joined
    assert replies.outdated(tables, a.session, joined)
    assert ("reply", a.session.id, 999) in some(tables.marks).deferred[a.session.run_id]


def test_a_newcomer_is_announced_only_when_all_participants_are_back(lab: Lab) -> None:
    rules = policy(2, 3, last_call_s=0)
    a, b = lab.world("a", "b", rules=rules)
    restart(lab, a)
    lab.node("c", rules=rules).join()
    assert not a.waiting
    b.resume()
    assert (a.waiting, b.waiting) == (1, 1)


def test_a_rival_gets_the_hint_when_its_holder_does_not_come_back(lab: Lab) -> None:
    rules = policy(2)
    a = lab.node("a", rules=rules, hint=0)
    b = lab.node("b", rules=rules, hint=0)
    c = lab.node("c", rules=rules, hint=1)
    a.join()
    a.lose()
    b.join()
    assert lab.run().members["a"].heirs
    restart(lab, b, c)
    retry_join(b)
    c.join()
    assert b.answer is None  # a may still come back
    beat_all(lab, [b, c], 6)
    assert (b.rank, c.rank) == (0, 1)


def test_a_rival_is_refused_when_the_holder_of_the_hint_comes_back(lab: Lab) -> None:
    rules = policy(2)
    a = lab.node("a", rules=rules, hint=0)
    b = lab.node("b", rules=rules, hint=0)
    a.join()
    a.lose()
    b.join()
    restart(lab, b)
    retry_join(b)
    back(a)
    assert b.code == ErrorCode.DUPLICATE_RANK


# --- any order --------------------------------------------------------------------------------

step = st.one_of(
    st.tuples(st.sampled_from(("join", "leave", "finish", "meet", "back", "cut")), st.integers(0, 2)),
    st.tuples(st.just("take over"), st.integers(0, 2)),
    st.tuples(st.just("time"), st.integers(1, 80)),
    st.tuples(st.sampled_from(("add", "add, crash", "crash, add", "crash")), st.integers(1, 9)),
)  # fmt: skip


class Play:
    """Nodes come and go, one node increments a counter, and the server crashes at random."""

    def __init__(self) -> None:
        self.lab = RekeyingLab(Settings(run_keep_s=3))
        self.rules = policy(1, 3, last_call_s=0.3, below_min="wait")
        self.born = 0
        self.nodes = [self.new(n) for n in range(3)]
        self.counter = self.lab.node("y", rules=policy(1), run="counts", lease_s=3000)
        self.counter.join()
        self.fence = self.counter.live_fence()
        self.total = 0
        self.request = 1_000
        self.tables: dict[msg.Fence, bytes] = {}
        self.added: dict[msg.Fence, int] = {}

    def new(self, n: int) -> Node:
        self.born += 1
        return self.lab.node(f"n{n}", incarnation=self.born, rules=self.rules)

    def present(self, n: int) -> Node:
        """Reconnect a node, or replace its process if the session has expired."""
        node = self.nodes[n]
        if node.wire.closed:
            node.resume()
            if node.refused is not None:
                node = self.nodes[n] = self.new(n)
        return node

    def take(self, what: str, number: int) -> None:
        lab = self.lab
        match what:
            case "time":
                lab.advance(number / 10)
            case "take over":
                self.nodes[number] = self.new(number)
            case "cut":
                if not self.nodes[number].wire.closed:
                    self.nodes[number].lose()
            case "crash":
                self.crash(number)
            case "add" | "add, crash" | "crash, add":
                self.add(what, number)
            case _:
                self.of_node(what, self.present(number))
        self.note()

    def of_node(self, what: str, node: Node) -> None:
        live = self.lab.core.tables.runs.get(RUN)
        if what == "join":
            node.join()
        elif what == "leave":
            node.leave("drained")
        elif node.joined is None or live is None or live.fence != node.joined.fence:
            return
        elif what == "finish":
            node.finish()
        elif what == "meet":
            node.meet(timeout_s=1)
            reply = node.add("n")
            if isinstance(reply, msg.KvNumber):
                fence = node.live_fence()
                self.added[fence] = self.added.get(fence, 0) + 1
                assert reply.value == self.added[fence]

    def crash(self, tenths: int) -> None:
        self.lab.restart(after_s=tenths / 10)
        self.counter.resume()
        assert self.counter.refused is None

    def add(self, how: str, delta: int) -> None:
        """An addition counts once, whenever the crash comes."""
        self.request += 1
        ask = msg.KvAdd(fence=self.fence, key="n", delta=delta)
        if how == "crash, add":
            self.crash(1)
        self.total += delta
        first = self.counter.ask(ask, self.request)
        assert value(first) == self.total
        if how == "add, crash":
            self.crash(1)
            assert self.counter.ask(ask, self.request) == first

    def note(self) -> None:
        """S2, S3: one table for each fence, and numbers never fall."""
        run = self.lab.core.tables.runs.get(RUN)
        if run is None or run.generation is None:
            return
        fence, digest = run.generation.fence, run.generation.digest
        if fence not in self.tables:
            assert all(fence > old for old in self.tables), (fence, self.tables)
        assert self.tables.setdefault(fence, digest) == digest
        assert run.number == fence.generation


@given(st.lists(step, max_size=30))
@settings(max_examples=120)
def test_in_any_order_nothing_counts_twice_and_no_fence_is_used_twice(
    steps: list[tuple[str, int]],
) -> None:
    play = Play()
    for what, n in steps:
        play.take(what, n)
    play.crash(1)
    play.add("add", 1)


# --- unique ids ---------------------------------------------------------------------------------


def restarted_ranks(lab: Lab, nodes: list[Node]) -> list[Process]:
    restart(lab, *nodes)
    return [Process(lab, node.wire, node.live_fence(), node.rank) for node in nodes]


def test_s18_an_id_is_refused_for_a_second_communicator_after_a_restart_too(lab: Lab) -> None:
    nodes, before = processes(lab)
    raw = publish(before)
    for process in before:
        process.ready()
    minter, _ = restarted_ranks(lab, nodes)
    assert isinstance(minter.get(), msg.NcclIds)
    error = refused(minter.put(raw, attempt=1), ErrorCode.DUPLICATE_ID)
    assert "communicator 'dp'" in error.message


def test_s18_an_id_is_refused_after_a_repair_that_began_a_new_epoch(lab: Lab) -> None:
    _, before = processes(lab)
    raw = publish(before)
    changes = restoring.in_new_epoch(lab.stored, EPOCH + 1)
    lab.stored = restoring.changed(lab.stored, changes)
    lab.restart()
    assert lab.core.tables.ids_seen.find(digest(raw)) is not None


def test_a_put_after_a_restart_learns_that_its_attempt_failed(
    lab: Lab,
) -> None:
    nodes, (minter, other) = processes(lab)
    assert isinstance(minter.get(), msg.NcclIds)
    assert other.get() is None
    again, _ = restarted_ranks(lab, nodes)
    assert "restarted" in refused(again.put(unique_id(1)), ErrorCode.ID_FAILED).message


def test_an_evicted_fingerprint_stays_evicted_after_a_restart(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes, before = processes(lab)
    monkeypatch.setattr(communicators, "IDS_SEEN_MAX", 1)
    first = publish(before)
    for process in before:
        process.ready()
    second = publish(before, 2, attempt=1)
    restarted_ranks(lab, nodes)
    assert lab.core.tables.ids_seen.find(digest(first)) is None
    assert lab.core.tables.ids_seen.find(digest(second)) is not None
