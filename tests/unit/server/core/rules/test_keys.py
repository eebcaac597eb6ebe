"""Reads, writes and waits for keys, through the whole core."""

import pytest

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.settings import Settings
from tests.lab import RUN, Lab, beat_all, code, expect, policy, refused, some, value


def test_one_node_reads_what_another_wrote(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    assert a.set("k", b"\x00\xff") == msg.Done(revision=1)
    assert b.get("k") == msg.KvValue(value=b"\x00\xff", revision=1)


def test_l3_a_read_waits_for_its_key_and_gets_it_with_the_write(lab: Lab) -> None:
    a, b = lab.world("a", "b", lease_s=60)
    assert b.get("k", 10, request_id=900) is None
    lab.advance(3)
    a.set("k", b"v")
    assert b.wire.replies(900) == [msg.KvValue(value=b"v", revision=1)]


def test_l3_a_wait_ends_at_its_deadline_and_names_only_the_missing_keys(lab: Lab) -> None:
    a, b = lab.world("a", "b", lease_s=60)
    b.wait("k1", "k2", timeout_s=3, request_id=900)
    a.set("k1")
    lab.advance(2.9)
    assert b.wire.replies(900) == []
    lab.advance(0.2)
    (reply,) = b.wire.replies(900)
    assert code(reply) == ErrorCode.WAIT_TIMEOUT
    assert isinstance(reply, msg.Error)
    assert "'k2'" in reply.message
    assert "k1" not in reply.message
    assert "run 'llama' generation 1000.1" in reply.message
    a.set("k2")
    assert len(b.wire.replies(900)) == 1


def test_several_keys_are_set_in_one_step_and_read_in_order(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    ask = msg.KvMultiGet(fence=b.live_fence(), keys=["y", "x"], timeout_ms=1000)
    b.ask(ask, 900)
    a.ask(msg.KvMultiSet(fence=a.live_fence(), keys=["x", "y"], values=[b"1", b"2"]))
    assert b.wire.replies(900) == [msg.KvValues(values=[b"2", b"1"])]


def test_a_refused_read_names_each_missing_key_once(lab: Lab) -> None:
    (a,) = lab.world("a")
    reply = refused(a.wait("x", "y", "x", timeout_s=0), ErrorCode.WAIT_TIMEOUT)
    assert reply.message.endswith("has no key 'x' and 'y'")


def test_s23_the_window_of_unacknowledged_replies_is_bounded() -> None:
    a, _ = Lab(durable=False).world("a", "b")
    taken = 0
    while isinstance(reply := a.add("n", 1), msg.KvNumber):
        taken = reply.value
    assert code(reply) == ErrorCode.LIMIT_EXCEEDED
    assert taken <= limits.REPLIES_RECORDED_MAX
    a.ask(msg.Heartbeat(acknowledged=100))
    assert isinstance(a.add("n", 1), msg.KvNumber)


def test_a_wait_sent_again_after_a_reconnect_is_one_wait(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    b.get("k", 10, request_id=900)
    b.lose()
    b.resume()
    b.get("k", 10, request_id=900)
    a.set("k", b"v")
    assert b.wire.replies(900) == [msg.KvValue(value=b"v", revision=1)]


def test_s10_a_request_with_a_stale_fence_is_refused_without_effect(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    old = a.live_fence()
    a.join()
    b.join()
    reply = a.set("k", b"old", fence=old)
    assert str(a.live_fence()) in refused(reply, ErrorCode.STALE_GENERATION).message
    assert code(b.get("k")) == ErrorCode.WAIT_TIMEOUT


def test_s11_nothing_of_one_generation_is_visible_in_the_next(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.set("k")
    a.add("n", 5)
    b.wait("never", timeout_s=100, request_id=900)
    a.join()
    (reply,) = b.wire.replies(900)
    assert "a (group rank 0) rejoined" in refused(reply, ErrorCode.STALE_GENERATION).message
    b.join()
    assert code(a.get("k")) == ErrorCode.WAIT_TIMEOUT
    assert value(a.add("n", 0)) == 0


def test_b23_generations_of_different_runs_do_not_share_keys(lab: Lab) -> None:
    a = lab.node("a", run="r1", rules=policy(1)).join()
    b = lab.node("a", run="r2", rules=policy(1)).join()
    a.set("k", b"1")
    assert code(b.get("k")) == ErrorCode.WAIT_TIMEOUT


def test_a_standby_may_not_touch_the_keys_of_the_generation(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    spare = lab.node("c", rules=policy(2)).join()
    refused(spare.set("k", fence=a.live_fence()), ErrorCode.NOT_A_MEMBER)


def test_keys_still_answer_after_all_have_finished_for_the_exit_barrier(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.finish()
    assert value(a.add("members")) == 1
    a.wait("last", timeout_s=300, request_id=900)
    b.finish()
    assert value(b.add("members")) == 2
    assert isinstance(b.set("last"), msg.Done)
    assert a.wire.replies(900) == [msg.Done()]


def test_the_number_of_waits_of_one_session_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PARKED_PER_SESSION_MAX", 3)
    a, _ = Lab().world("a", "b")
    for i in range(3):
        assert a.wait(f"k{i}") is None
    assert code(a.wait("k3")) == ErrorCode.LIMIT_EXCEEDED


def test_values_that_exceed_a_frame_together_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rdzv_server.core.rules.keys._REPLY_BYTES_MAX", 10)
    a, b = Lab().world("a", "b")
    ask = msg.KvMultiGet(fence=b.live_fence(), keys=["x", "y"], timeout_ms=1000)
    b.ask(ask, 900)
    a.ask(msg.KvMultiSet(fence=a.live_fence(), keys=["x", "y"], values=[b"123456", b"123456"]))
    assert code(b.wire.replies(900)[0]) == ErrorCode.LIMIT_EXCEEDED
    assert code(b.ask(ask)) == ErrorCode.LIMIT_EXCEEDED


def test_the_waits_of_a_lost_node_are_gone(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.finish()
    a.wait("k", timeout_s=300)
    a.lose()
    lab.advance(1.3)
    b.set("k")
    assert some(lab.run().generation).kv.waiters() == []


# --- keys of a run -------------------------------------------------------------------------------


def test_run_keys_outlive_generations_and_are_separate_from_their_keys(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.ask(msg.KvSet(key="k", value=b"run"))
    a.set("k", b"generation")
    a.join()
    b.join()
    assert value(b.ask(msg.KvGet(key="k"))) == b"run"
    assert code(b.get("k")) == ErrorCode.WAIT_TIMEOUT


def test_b19_the_next_job_does_not_read_the_keys_of_the_last_one(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.ask(msg.KvSet(key="k", value=b"old"))
    for node in (a, b):
        node.finish()
        node.leave()
    visitor = lab.node("v")
    assert code(visitor.ask(msg.KvGet(key="k"))) == ErrorCode.WAIT_TIMEOUT
    c, d = lab.world("c", "d")
    assert c.live_fence() > a.live_fence()
    assert code(c.ask(msg.KvGet(key="k"))) == ErrorCode.WAIT_TIMEOUT
    assert d.ask(msg.KvCheck(keys=["k"])) == msg.KvMissing(keys=["k"])


def test_the_next_job_does_not_store_the_results_of_barriers_again(lab: Lab) -> None:
    (a,) = lab.world("a")
    a.ask(msg.Barrier(name="b", of="count", count=1, timeout_ms=1000))
    (key,) = (one for one in lab.stored if b"decision" in one)
    before = lab.stored[key]
    a.finish()
    a.leave()
    lab.world("b")
    assert lab.stored[key] is before


def test_keys_that_are_set_before_a_run_begins_are_there_when_it_does(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.ask(msg.KvSet(key="old", value=b""))
    for node in (a, b):
        node.finish()
        node.leave()
    lab.node("v").ask(msg.KvSet(key="new", value=b"1"))
    c, _ = lab.world("c", "d")
    assert value(c.ask(msg.KvGet(key="new"))) == b"1"
    assert c.ask(msg.KvCheck(keys=["old", "new"])) == msg.KvMissing(keys=["old"])


def test_b23_runs_do_not_see_each_others_keys(lab: Lab) -> None:
    one, two = lab.node("a", run="one"), lab.node("b", run="two")
    one.ask(msg.KvSet(key="k", value=b""))
    assert code(two.ask(msg.KvGet(key="k"))) == ErrorCode.UNKNOWN_RUN
    two.ask(msg.KvSet(key="other", value=b""))
    assert code(two.ask(msg.KvGet(key="k"))) == ErrorCode.WAIT_TIMEOUT


def test_an_unknown_run_looks_empty_and_a_get_reports_it_as_unknown(lab: Lab) -> None:
    a = lab.node("a")
    assert code(a.ask(msg.KvGet(key="k"))) == ErrorCode.UNKNOWN_RUN
    assert a.ask(msg.KvCheck(keys=["k"])) == msg.KvMissing(keys=["k"])
    assert a.ask(msg.KvCount()) == msg.KvNumber(value=0)
    assert a.ask(msg.KvList()) == msg.KvPage(entries=[], more=False, revision=0)
    assert not lab.core.tables.runs


def test_l3_a_run_that_ended_is_not_forgotten_while_a_worker_waits_in_its_generation() -> None:
    lab = Lab(Settings(run_keep_s=2))
    (a,) = lab.world("a")
    wire, _ = a.worker()
    lab.send(wire, 2, msg.KvGet(fence=a.live_fence(), key="k", timeout_ms=7_000))
    a.leave("finished")
    for _ in range(8):
        lab.send(wire, 3, msg.Heartbeat())
        lab.advance(1)
    answer = wire.replies(2)
    assert [type(m) for m in answer] == [msg.Error]
    assert code(answer[0]) == ErrorCode.WAIT_TIMEOUT
    lab.advance(3)
    assert RUN not in lab.core.tables.runs


def test_a_run_with_keys_only_is_forgotten_its_keep_time_after_the_last_use() -> None:
    lab = Lab(Settings(run_keep_s=10))
    a = lab.node("a")
    a.ask(msg.KvSet(key="k", value=b""))
    beat_all(lab, [a], 8)
    a.ask(msg.KvGet(key="k"))
    beat_all(lab, [a], 8)
    assert "llama" in lab.core.tables.runs
    beat_all(lab, [a], 3)
    assert "llama" not in lab.core.tables.runs


def test_s25_all_key_spaces_of_a_run_share_one_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "KV_BYTES_PER_RUN_MAX", 10)
    lab = Lab()
    a, b = lab.world("a", "b")
    a.ask(msg.KvSet(key="r", value=b"1234"))
    a.set("g", b"1234")
    assert code(a.set("x")) == ErrorCode.LIMIT_EXCEEDED
    a.join()
    b.join()
    assert isinstance(a.set("x", b"1234"), msg.Done), "an ended generation frees its quota"


def test_b26_generations_leave_nothing_behind(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    for _ in range(50):
        a.set("k", b"x" * 1000)
        a.join()
        b.join()
    assert lab.run().quota.bytes_used == 0
    assert not lab.core.tables.rounds


def test_lists_come_in_pages_bounded_in_rows_and_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "KEYS_PER_PAGE_MAX", 3)
    monkeypatch.setattr(limits, "PAGE_BYTES_MAX", 10)
    a, _ = Lab().world("a", "b")
    fence = a.live_fence()
    for i in range(7):
        a.set(f"k{i}", b"12345678" if i == 1 else b"123")
    seen: list[str] = []
    sizes = []
    more = True
    while more:
        page = a.ask(msg.KvList(fence=fence, after=seen[-1] if seen else "", values=True))
        assert isinstance(page, msg.KvPage)
        seen += [entry.key for entry in page.entries]
        sizes.append(len(page.entries))
        more = page.more
    assert seen == [f"k{i}" for i in range(7)]
    assert sizes == [1, 1, 3, 2]
    assert a.ask(msg.KvCount(fence=fence, prefix="k")) == msg.KvNumber(value=7)


def test_b26_a_forgotten_run_frees_its_keys_and_payloads() -> None:
    lab = Lab(Settings(run_keep_s=2))
    a, b = lab.world("a", "b")
    a.ask(msg.KvSet(key="k", value=b"x" * 1000))
    a.set("g", b"x" * 1000)
    run = lab.run()
    for node in (a, b):
        node.finish()
        node.leave()
    assert run.quota.bytes_used > 2000
    lab.advance(3)
    assert "llama" not in lab.core.tables.runs
    assert (run.quota.bytes_used, len(run.kv), len(run.barriers)) == (0, 0, 0)


# --- writes -------------------------------------------------------------------------------------


WRITES = (msg.KvSet, msg.KvAdd, msg.KvMultiSet, msg.KvCas, msg.KvAppend)
"""The writes that can complete a wait."""


def writes(kind: type[msg.AnyRequest], fence: msg.Fence | None) -> msg.AnyRequest:
    """Build a request that sets the key "k" to b"7"."""
    if kind is msg.KvAdd:
        return msg.KvAdd(fence=fence, key="k", delta=7)
    if kind is msg.KvMultiSet:
        return msg.KvMultiSet(fence=fence, keys=["other", "k"], values=[b"", b"7"])
    assert kind in (msg.KvSet, msg.KvCas, msg.KvAppend)
    return kind(fence=fence, key="k", value=b"7")


@pytest.mark.parametrize("of_run", [False, True])
@pytest.mark.parametrize("kind", WRITES)
def test_s24_each_write_wakes_its_waiters_and_returns_its_revision(
    kind: type[msg.AnyRequest], of_run: bool
) -> None:
    a, b = Lab().world("a", "b")
    fence = None if of_run else a.live_fence()
    assert b.ask(msg.KvGet(fence=fence, key="k", timeout_ms=9_000), 900) is None
    reply = a.ask(writes(kind, fence))
    assert isinstance(reply, msg.Done | msg.KvNumber | msg.KvSwapped)
    assert reply.revision == 1
    assert b.wire.replies(900) == [msg.KvValue(value=b"7", revision=1)]
    assert a.ask(msg.KvGet(fence=fence, key="k")) == msg.KvValue(value=b"7", revision=1)


@pytest.mark.parametrize("kind", [*WRITES, msg.KvDelete])
def test_s10_a_write_with_a_stale_fence_changes_nothing(kind: type[msg.AnyRequest]) -> None:
    a, b = Lab().world("a", "b")
    old = a.live_fence()
    b.leave("drained")
    b = b.lab.node("c", rules=policy(2))
    b.join()
    a.join()
    assert a.live_fence() > old
    a.set("there")
    late = msg.KvDelete(fence=old, keys=["there"]) if kind is msg.KvDelete else writes(kind, old)
    error = a.ask(late)
    refused(error, ErrorCode.STALE_GENERATION)
    check = msg.KvCheck(fence=a.live_fence(), keys=["there", "k", "other"])
    assert a.ask(check) == msg.KvMissing(keys=["k", "other"])


def test_a_delete_returns_how_many_keys_existed(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    a.set("x")
    delete = msg.KvDelete(fence=a.live_fence(), keys=["x", "x", "y"])
    assert a.ask(delete) == msg.KvNumber(value=1, revision=2)
    assert a.ask(delete) == msg.KvNumber(value=0, revision=2)


def test_keys_and_values_of_unequal_number_are_refused(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    reply = a.ask(msg.KvMultiSet(fence=a.live_fence(), keys=["x", "y"], values=[b"1"]))
    refused(reply, ErrorCode.MALFORMED)


def test_s23_a_retried_addition_counts_once_and_gets_the_recorded_reply(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    assert value(a.add("n", 1, request_id=900)) == 1
    b.add("n", 10)
    a.lose()
    a.resume()
    assert value(a.add("n", 1, request_id=900)) == 1
    assert value(b.add("n", 0)) == 11


def test_s23_a_retried_append_cas_or_delete_is_done_once(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    fence = a.live_fence()
    append = msg.KvAppend(fence=fence, key="l", value=b"x")
    assert a.ask(append, 900) == a.ask(append, 900) == msg.KvNumber(value=1, revision=1)
    cas = msg.KvCas(fence=fence, key="c", value=b"1")
    assert a.ask(cas, 901) == a.ask(cas, 901) == msg.KvSwapped(swapped=True, value=b"1", revision=2)
    delete = msg.KvDelete(fence=fence, keys=["l", "c", "no"])
    assert a.ask(delete, 902) == a.ask(delete, 902) == msg.KvNumber(value=2, revision=3)
    assert a.ask(msg.KvCount(fence=fence)) == msg.KvNumber(value=0)


def test_cas_compares_values_and_returns_the_current_one(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    fence = a.live_fence()
    missing = msg.KvCas(fence=fence, key="k", expected=b"", value=b"1")
    assert a.ask(missing) == msg.KvSwapped()
    assert a.ask(msg.KvCas(fence=fence, key="k", value=b"")) == msg.KvSwapped(
        swapped=True, value=b"", revision=1
    )
    assert a.ask(missing) == msg.KvSwapped(swapped=True, value=b"1", revision=2)


def test_cas_on_revision_0_creates_a_missing_key(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    mine = a.ask(msg.KvCas(fence=a.live_fence(), key="leader", value=b"a", revision=0))
    theirs = b.ask(msg.KvCas(fence=b.live_fence(), key="leader", value=b"b", revision=0))
    assert mine == msg.KvSwapped(swapped=True, value=b"a", revision=1)
    assert theirs == msg.KvSwapped(swapped=False, value=b"a", revision=1)


def test_cas_on_a_revision_notices_a_value_that_came_back(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.set("k", b"1")
    b.set("k", b"2")
    b.set("k", b"1")
    stale = msg.KvCas(fence=a.live_fence(), key="k", value=b"3", revision=1)
    assert a.ask(stale) == msg.KvSwapped(swapped=False, value=b"1", revision=3)


def test_a_deleted_key_returns_with_a_later_revision(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    a.set("k", b"1")
    a.ask(msg.KvDelete(fence=a.live_fence(), keys=["k"]))
    again = a.ask(msg.KvCas(fence=a.live_fence(), key="k", value=b"2"))
    assert again == msg.KvSwapped(swapped=True, value=b"2", revision=3)


def test_a_list_is_sorted(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    for key in ("n/2", "n/10", "m", "n/1"):
        a.set(key)
    page = expect(msg.KvPage, a.ask(msg.KvList(fence=a.live_fence(), prefix="n/")))
    assert [entry.key for entry in page.entries] == ["n/1", "n/10", "n/2"]
    assert page.revision == 4
