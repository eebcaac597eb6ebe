"""The thread that owns the socket: calls, callbacks and its end, against a server in this process."""

import threading
import time
from collections.abc import Callable

import pytest

from rdzv.engine.engine import Engine
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.kit.wait import until
from tests.unit.client.driver import JOIN
from tests.unit.client.fake_server import FENCE, PATIENCE_S, FakeServer
from tests.unit.client.inbox import Inbox, engine_to, new_engine

GET = msg.KvGet(fence=FENCE, key="k")


@pytest.mark.parametrize(
    "ask",
    [
        lambda engine: engine.wait_connected(PATIENCE_S),
        lambda engine: engine.submit(GET, Inbox()),
        lambda engine: engine.start(),
    ],
    ids=["wait_connected", "submit", "start"],
)
def test_it_connects_when_it_is_first_asked_for_something_and_once(
    server: FakeServer, ask: Callable[[Engine], object]
) -> None:
    server.values["k"] = b"v"
    made = new_engine(server.address)
    try:
        assert not made.running, "no thread yet that could look up a name"
        together(lambda: ask(made), 5)
        assert made.wait_connected(PATIENCE_S)
        server.wait_for(msg.HelloNode)
        assert len(server.peers) == 1
    finally:
        made.stop()


def together(call: Callable[[], object], times: int) -> None:
    """Call it on so many threads at once."""
    threads = [threading.Thread(target=call) for _ in range(times)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(PATIENCE_S)


def test_patience_counts_from_the_first_call(monkeypatch: pytest.MonkeyPatch) -> None:
    made = new_engine("127.0.0.1:1", connect_timeout_s=60.0)
    ahead_s = 3600.0
    monkeypatch.setattr("rdzv.engine.engine.time", Clock(ahead_s))
    try:
        made.start()
        until(lambda: made.session.last_error != "no attempt yet", PATIENCE_S, "an attempt")
        since = made.session.reconnect.away_since
        assert since >= time.monotonic() + ahead_s - PATIENCE_S
        assert made.session.reconnect.give_up_at == since + 60.0
        assert made.session.failure is None
    finally:
        made.stop()


class Clock:
    """Of a program that did something else first."""

    def __init__(self, ahead_s: float) -> None:
        self._ahead_s = ahead_s

    def monotonic(self) -> float:
        return time.monotonic() + self._ahead_s


def test_one_that_was_never_asked_ends_without_a_thread_and_fails_what_comes_later(
    server: FakeServer,
) -> None:
    made = new_engine(server.address)
    made.stop("enough")
    made.stop()
    inbox = Inbox()
    made.submit(GET, inbox)
    reply = inbox.wait()
    assert isinstance(reply, msg.Error)
    assert (reply.code, reply.message) == (ErrorCode.CONNECTION_LOST, "enough")
    assert made.wait_connected(0)
    assert not made.running
    assert made._wake_in.fileno() == made._wake_out.fileno() == -1
    assert server.peers == []


def test_a_reply_goes_to_its_callback_once(server: FakeServer) -> None:
    server.values["k"] = b"v"
    with engine_to(server.address) as made:
        first, second = Inbox(), Inbox()
        made.submit(GET, first)
        made.submit(JOIN, second)
        assert first.wait() == msg.KvValue(value=b"v")
        assert isinstance(second.wait(), msg.Joined)
    assert len(first.replies) == len(second.replies) == 1


def test_what_is_submitted_before_there_is_a_connection_is_sent_when_there_is(
    server: FakeServer,
) -> None:
    gate = threading.Event()
    server.values["k"] = b"v"
    welcome = server.welcome

    def wait_then_welcome(hello: msg.HelloNode) -> msg.AnyReply:
        gate.wait(PATIENCE_S)
        return welcome(hello)

    server.on(msg.HelloNode, wait_then_welcome)
    with engine_to(server.address) as made:
        inbox = Inbox()
        made.submit(GET, inbox)
        server.wait_for(msg.HelloNode)
        assert not made.wait_connected(0)
        gate.set()
        assert made.wait_connected(PATIENCE_S)
        assert inbox.wait() == msg.KvValue(value=b"v")


def test_a_reply_that_nobody_wants_any_more_is_not_delivered(server: FakeServer) -> None:
    server.on(msg.KvGet, None)
    with engine_to(server.address) as made:
        made.wait_connected(PATIENCE_S)
        unwanted, wanted = Inbox(), Inbox()
        call = made.submit(GET, unwanted)
        server.wait_for(msg.KvGet)
        made.forget(call)
        until(lambda: not made._callbacks, PATIENCE_S, "the thread has dropped it")
        server.peers[-1].send(call.request_id, msg.KvValue(value=b"late"))
        made.submit(JOIN, wanted)
        wanted.wait()
        assert made._callbacks == {}, "nothing is kept for it either"
    assert unwanted.replies == []


def test_stop_fails_what_is_pending_closes_the_connection_and_ends_the_thread(
    server: FakeServer,
) -> None:
    server.on(msg.Join, None)
    with engine_to(server.address) as made:
        inbox = Inbox()
        made.submit(JOIN, inbox)
        server.wait_for(msg.Join)
        made.stop("enough")
        reply = inbox.wait()
        assert isinstance(reply, msg.Error)
        assert (reply.code, reply.message) == (ErrorCode.CONNECTION_LOST, "enough")
        assert server.peers[-1].gone.wait(PATIENCE_S)
        until(lambda: not made.running, PATIENCE_S, "end of the thread")


def test_stop_may_be_called_again_and_by_several_threads(server: FakeServer) -> None:
    with engine_to(server.address) as made:
        made.wait_connected(PATIENCE_S)
        together(made.stop, 5)
        made.stop()
        assert not made.running


def test_stop_may_be_called_from_a_callback(
    server: FakeServer, caplog: pytest.LogCaptureFixture
) -> None:
    with engine_to(server.address) as made:
        made.submit(JOIN, lambda reply: made.stop())
        until(lambda: not made.running, PATIENCE_S, "end of the thread")
    assert caplog.records == []


def test_a_caller_is_not_held_while_the_engines_thread_is_busy(server: FakeServer) -> None:
    busy, gate = threading.Event(), threading.Event()

    def block(view: msg.View) -> None:
        busy.set()
        gate.wait(PATIENCE_S)

    server.values["k"] = b"v"
    with engine_to(server.address, on_view=block) as made:
        made.wait_connected(PATIENCE_S)
        server.push(msg.ViewChanged(view=msg.View(fence=FENCE)))
        assert busy.wait(PATIENCE_S)
        made.submit(GET, Inbox())
        assert not server.all(msg.KvGet)
        gate.set()
        server.wait_for(msg.KvGet)


def test_after_stop_a_request_is_answered_at_once(server: FakeServer) -> None:
    with engine_to(server.address) as made:
        made.stop()
        inbox = Inbox()
        made.submit(JOIN, inbox)
        assert isinstance(inbox.replies[0], msg.Error)


def test_a_request_too_large_is_refused_in_the_callers_thread(server: FakeServer) -> None:
    with engine_to(server.address) as made:
        with pytest.raises(ValueError, match="exceed the limit"):
            made.submit(msg.KvSet(fence=FENCE, key="k", value=bytes(2 << 20)), Inbox())
        inbox = Inbox()
        made.submit(JOIN, inbox)
        inbox.wait()
        assert len(server.peers) == 1


def test_a_server_that_does_not_read_blocks_nobody_and_misses_nothing(server: FakeServer) -> None:
    gate = threading.Event()

    def slow(ask: msg.KvSet) -> msg.Done:
        gate.wait(PATIENCE_S)
        return msg.Done()

    server.on(msg.KvSet, slow)
    with engine_to(server.address) as made:
        made.wait_connected(PATIENCE_S)
        value = bytes(1 << 20)
        inboxes = [Inbox() for _ in range(16)]
        for number, inbox in enumerate(inboxes):
            made.submit(msg.KvSet(fence=FENCE, key=f"k{number}", value=value), inbox)
        assert all(not inbox.replies for inbox in inboxes)
        gate.set()
        for inbox in inboxes:
            assert inbox.wait() == msg.Done()
    assert [m.key for m in server.all(msg.KvSet)] == [f"k{number}" for number in range(16)]


def test_the_own_address_on_the_connection_is_known(server: FakeServer) -> None:
    with engine_to(server.address) as made:
        made.wait_connected(PATIENCE_S)
        assert made.local_host == "127.0.0.1"


def test_views_reach_the_listener_and_can_be_read_at_any_time(server: FakeServer) -> None:
    seen: list[msg.View] = []
    with engine_to(server.address, on_view=seen.append) as made:
        assert made.view == msg.View()
        inbox = Inbox()
        made.submit(JOIN, inbox)
        inbox.wait()
        ended = msg.View(fence=FENCE, waiting=1, ended=msg.Ended(kind="lost", reason="b"))
        server.push(msg.ViewChanged(view=ended))
        until(lambda: len(seen) == 2, PATIENCE_S, "two views")
        assert seen == [msg.View(fence=FENCE), ended]
        assert made.view == ended
