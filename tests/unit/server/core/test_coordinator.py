"""Tests of the core as a whole: steps, time, shutdown and the isolation of runs."""

import pytest

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.events import Broadcast, Lost, Received, Report, Send
from rdzv_server.core.rules.sessions import SOCKET_POLL_S
from tests.lab import Lab, beat_all, code, some


def test_requests_of_an_unknown_connection_are_ignored(lab: Lab) -> None:
    assert lab.core.handle(lab.now, Received(4711, 1, msg.Status())) == []
    assert lab.core.handle(lab.now, Lost(4711)) == []


def test_nothing_is_pending_on_an_empty_server() -> None:
    assert Lab().core.next_deadline() is None


def test_the_next_deadline_leaves_time_to_poll_the_sockets(lab: Lab) -> None:
    lab.node("a", lease_s=1)
    lab.now += 0.15
    lab.tick()
    due = lab.core.next_deadline()
    assert due is not None
    assert due >= lab.now + SOCKET_POLL_S


def test_shutdown_says_goodbye_to_all_and_applies_no_later_request(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    effects = lab.core.shut_down(lab.now, 500)
    (push,) = [e for e in effects if isinstance(e, Broadcast)]
    assert isinstance(push.message, msg.Goodbye)
    assert (push.message.code, push.message.retry_after_ms) == (ErrorCode.SHUTTING_DOWN, 500)
    assert set(push.conns) == {a.wire.conn, b.wire.conn}
    assert a.set("k") is None, "the next server is asked again"
    assert code(lab.send(lab.connect(), 1, msg.HelloAdmin())) is ErrorCode.SHUTTING_DOWN
    assert a.ask(msg.Heartbeat()) is not None


def test_s31_only_differences_of_the_monotonic_clock_matter() -> None:
    outcomes = []
    for start in (0.0, 1e9):
        lab = Lab()
        lab.now = start
        a, b = lab.world("a", "b")
        a.lose()
        lab.advance(1.3)
        b.join()
        outcomes.append([type(m).__name__ for _, m in b.wire.got])
    assert outcomes[0] == outcomes[1]


def test_b23_the_end_of_one_run_does_not_affect_another(lab: Lab) -> None:
    steady = [lab.node(n, run="steady").join() for n in ("a", "b")]
    fence = steady[0].live_fence()
    ends = {}
    for run in ("finished", "failed", "killed", "closed"):
        ends[run] = [lab.node(n, run=run).join() for n in ("a", "b")]
    for node in ends["finished"]:
        node.finish()
    ends["failed"][0].leave("failed", exit_code=1)
    for node in ends["killed"]:
        node.lose()
    ends["closed"][0].ask(msg.CloseRun(run="closed"))
    beat_all(lab, steady, 6)
    assert some(lab.run("steady").live).fence == fence
    assert steady[0].waiting == 0


def test_every_report_carries_run_node_and_fence(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    b.lose()
    lab.advance(1.4)
    a.join()
    a.leave("drained")
    for report in lab.reports:
        if report.event == "server_stalled":
            continue
        assert report.run == "llama", report
    (lost,) = lab.reported("node_lost")
    assert (lost.node, lost.fence) == ("b", "1000.1")
    assert lost.fields["last_heard_s_ago"] == pytest.approx(1.0, abs=0.15)


def test_requests_of_one_batch_are_steps_of_their_own() -> None:
    """The effects of one request go out before the reply to the next."""
    lab = Lab(durable=False)
    a, b = lab.world("a", "b")
    key = msg.KvAdd(fence=a.live_fence(), key="k", delta=1)
    core, conn = lab.core, a.wire.conn
    core.begin(lab.now)
    assert core.request(conn, 50, key) == msg.KvNumber(value=1, revision=1)
    assert core.outcome() == []
    assert core.request(conn, 50, key) == msg.KvNumber(value=1, revision=1), "applied once"
    assert core.request(b.wire.conn, 51, msg.Leave(kind="drained")) is None
    told = [e for e in core.outcome() if not isinstance(e, Report)]
    assert Send(b.wire.conn, 51, msg.Done()) in told
    assert any(
        isinstance(e, Send | Broadcast) and isinstance(e.message, msg.ViewChanged) for e in told
    )
    assert code(core.request(conn, 52, key)) is ErrorCode.STALE_GENERATION
    assert core.request(999, 1, key) is None, "an unknown connection"
