"""Tests of recording, acknowledging and limiting replies."""

import pytest

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import (
    Barrier,
    Done,
    Error,
    Finished,
    Heartbeat,
    KvAdd,
    KvGet,
    KvNumber,
    NcclGet,
)
from rdzv_server.core.rules import replies
from rdzv_server.core.state.refusal import Refused
from tests.lab import Lab, code


def test_a_recorded_reply_is_repeated_until_it_is_acknowledged(lab: Lab) -> None:
    (a,) = lab.world("a")
    assert a.add("n", request_id=50) == a.add("n", request_id=50) == KvNumber(value=1, revision=1)
    a.ask(Heartbeat(acknowledged=50), 51)
    assert code(a.ask(KvAdd(fence=a.live_fence(), key="n", delta=1), 50)) is ErrorCode.MALFORMED
    assert a.add("n", request_id=52) == KvNumber(value=2, revision=2)


def test_an_acknowledgement_drops_only_the_replies_that_it_covers(lab: Lab) -> None:
    session = lab.world("a")[0].session
    session.replies.clear()
    session.replies.update(dict.fromkeys((7, 5, 9), Done()))  # Replies can be out of order.
    replies.acknowledge(lab.core.tables, session, 7)
    assert list(session.replies) == [9]
    replies.acknowledge(lab.core.tables, session, 6)
    assert session.acknowledged == 7


def test_an_acknowledgement_of_all_replies_leaves_nothing_of_them(lab: Lab) -> None:
    session = lab.world("a")[0].session
    session.record(9, Done(), apart=True)
    session.record(7, Done())
    replies.acknowledge(lab.core.tables, session, 9)
    assert (session.replies, session.transient, session.acknowledged) == ({}, set(), 9)
    replies.acknowledge(lab.core.tables, session, 11)  # nothing is left, and that is fine
    assert session.acknowledged == 11


def test_a_request_whose_reply_cannot_be_recorded_is_refused(lab: Lab) -> None:
    session = lab.world("a")[0].session
    replies.acknowledge(lab.core.tables, session, 7)
    for request_id in range(8, 8 + limits.REPLIES_RECORDED_MAX):
        session.record(request_id, Done())
    with pytest.raises(Refused, match="request 7 was already acknowledged") as late:
        replies.check_recordable(session, 7)
    text = f"{limits.REPLIES_RECORDED_MAX} replies of this session are not acknowledged"
    with pytest.raises(Refused, match=text) as many:
        replies.check_recordable(session, 5_000)
    assert (late.value.code, many.value.code) == (ErrorCode.MALFORMED, ErrorCode.LIMIT_EXCEEDED)


def test_t15_the_replies_of_a_run_are_limited_but_a_modest_session_is_served(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REPLIES_PER_RUN_MAX", 50)
    a, b, modest = lab.world("a", "b", "c")
    for node in (a, b):
        for _ in range(30):
            node.add("n")
    assert [code(node.add("n")) for node in (a, b)] == 2 * [ErrorCode.LIMIT_EXCEEDED]
    assert not isinstance(modest.add("n"), Error)
    a.ask(Heartbeat(acknowledged=10_000))
    assert not isinstance(b.add("n"), Error)


def test_t14_unacknowledged_replies_are_limited(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REPLIES_RECORDED_MAX", 4)
    monkeypatch.setattr(limits, "REPLIES_FREE", 2)
    (a,) = lab.world("a")
    session = a.session
    for _ in range(8):
        a.add("n")
    assert code(a.add("n")) is ErrorCode.LIMIT_EXCEEDED
    assert len(session.replies) == 4
    a.ask(Heartbeat(acknowledged=10_000))
    assert isinstance(a.add("n", request_id=5_001), Error), "this id was already acknowledged"
    assert not session.replies
    wire, _ = a.worker()
    lab.send(wire, 7, Finished(fence=a.live_fence()))  # not for workers
    assert not any(worker.replies for worker in lab.core.tables.workers.values())


def test_replies_behind_an_open_request_are_forgotten_and_its_own_is_kept(lab: Lab) -> None:
    (a,) = lab.world("a")
    session = a.session
    a.get("wanted", 60, request_id=48)
    a.get("abandoned", 60, request_id=49)
    first = [a.add("n", request_id=request_id) for request_id in (50, 51, 52, 53)]
    a.ask(Heartbeat(acknowledged=47, settled=52, pending=[48, 51]), 54)
    assert (list(session.replies), list(session.parked)) == ([51, 53], [48])
    assert a.add("n", request_id=51) == first[1]


def test_t15_waiting_arrivals_count_as_the_replies_that_they_will_get(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REPLIES_PER_RUN_MAX", 50)
    a, b, c = lab.world("a", "b", "c")
    for node in (a, b, c):
        for number in range(100):
            node.ask(Barrier(name=f"b{number}", of="count", count=9, timeout_ms=60_000))
    held = [len(node.session.parked) + len(node.session.replies) for node in (a, b, c)]
    assert held == [50, limits.REPLIES_FREE, limits.REPLIES_FREE]
    account = a.session.account
    for node in (a, b, c):
        node.lose()
    lab.advance(20)
    assert account.replies == 0


def test_t15_the_replies_of_a_run_still_count_after_a_restart(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    for _ in range(30):
        a.add("n")
    lab.restart()
    assert lab.core.tables.accounts[a.session.run_id].replies >= 30


def test_l10_waits_of_all_kinds_share_one_quota_but_each_session_may_have_one(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PARKED_PER_RUN_MAX", 3)
    a, b, _ = lab.world("a", "b", "c")
    fence = a.live_fence()
    asks: list[KvGet | Barrier | NcclGet] = [
        KvGet(fence=fence, key="k", timeout_ms=1_000),
        Barrier(fence=fence, name="x", timeout_ms=1_000),
        NcclGet(fence=fence, group="g", rank=1, nranks=2, timeout_ms=1_000),
    ]
    assert [a.ask(one) for one in asks] == [None] * 3
    assert b.ask(asks[0]) is None
    assert {code(b.ask(one)) for one in asks[:2]} == {ErrorCode.LIMIT_EXCEEDED}
