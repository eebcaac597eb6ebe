"""The engine's calls, callbacks, log lines and shutdown."""

import logging
import re
import socket
import threading
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from rdzv.engine import reports
from rdzv.engine.engine import Engine
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.kit.wait import until
from tests.ports import free_port
from tests.unit.client.driver import JOIN
from tests.unit.client.fake_server import FENCE, PATIENCE_S, FakeServer
from tests.unit.client.kit import Inbox, engine_to, new_engine, submit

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
def test_the_first_use_connects_exactly_once(
    server: FakeServer, ask: Callable[[Engine], object]
) -> None:
    server.values["k"] = b"v"
    engine = new_engine(server.address)
    try:
        assert not engine.running, "no thread yet that could look up a name"
        together(lambda: ask(engine), 5)
        assert engine.wait_connected(PATIENCE_S)
        server.wait_for(msg.HelloNode)
        assert len(server.peers) == 1
    finally:
        engine.stop()


def together(call: Callable[[], object], times: int) -> None:
    threads = [threading.Thread(target=call) for _ in range(times)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(PATIENCE_S)


def test_the_connect_timeout_starts_at_the_first_call(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = new_engine("127.0.0.1:1", connect_timeout_s=60.0)
    ahead_s = 3600.0
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + ahead_s)
    monkeypatch.setattr("rdzv.engine.engine.time", clock)
    try:
        engine.start()
        until(lambda: engine.session.last_error != "no attempt yet", PATIENCE_S, "an attempt")
        since = engine.session.reconnect.away_since
        assert since >= time.monotonic() + ahead_s - PATIENCE_S
        looked_up_s = engine.session.reconnect.looked_up_s
        assert engine.session.reconnect.give_up_at == since + 60.0 + looked_up_s
        assert engine.session.failure is None
    finally:
        engine.stop()


def test_an_unused_engine_stops_without_a_thread(server: FakeServer) -> None:
    engine = new_engine(server.address)
    engine.stop("enough")
    engine.stop()
    reply = submit(engine, GET).wait()
    assert isinstance(reply, msg.Error)
    assert (reply.code, reply.message) == (ErrorCode.CONNECTION_LOST, "enough")
    assert engine.wait_connected(0)
    assert not engine.running
    assert engine._wake_in.fileno() == engine._wake_out.fileno() == -1
    assert server.peers == []


def test_a_reply_goes_to_its_callback_once(server: FakeServer) -> None:
    server.values["k"] = b"v"
    with engine_to(server.address) as engine:
        first, second = Inbox(), Inbox()
        engine.submit(GET, first)
        engine.submit(JOIN, second)
        assert first.wait() == msg.KvValue(value=b"v")
        assert isinstance(second.wait(), msg.Joined)
    assert len(first.replies) == len(second.replies) == 1


def test_an_early_request_is_sent_after_the_welcome(server: FakeServer) -> None:
    gate = threading.Event()
    server.values["k"] = b"v"
    welcome = server.welcome

    def wait_then_welcome(hello: msg.HelloNode) -> msg.AnyReply:
        gate.wait(PATIENCE_S)
        return welcome(hello)

    server.on(msg.HelloNode, wait_then_welcome)
    with engine_to(server.address) as engine:
        inbox = submit(engine, GET)
        server.wait_for(msg.HelloNode)
        assert not engine.wait_connected(0)
        gate.set()
        assert engine.wait_connected(PATIENCE_S)
        assert inbox.wait() == msg.KvValue(value=b"v")


def test_a_forgotten_call_gets_no_reply(server: FakeServer) -> None:
    server.on(msg.KvGet, None)
    with engine_to(server.address) as engine:
        engine.wait_connected(PATIENCE_S)
        unwanted, wanted = Inbox(), Inbox()
        call = engine.submit(GET, unwanted)
        server.wait_for(msg.KvGet)
        engine.forget(call)
        until(lambda: not engine._callbacks, PATIENCE_S, "the thread has dropped it")
        server.peers[-1].send(call.request_id, msg.KvValue(value=b"late"))
        engine.submit(JOIN, wanted)
        wanted.wait()
        assert engine._callbacks == {}, "nothing is kept for it either"
    assert unwanted.replies == []


def test_stop_fails_pending_calls_and_closes_everything(engine: Engine, server: FakeServer) -> None:
    server.on(msg.Join, None)
    inbox = submit(engine, JOIN)
    server.wait_for(msg.Join)
    engine.stop("enough")
    reply = inbox.wait()
    assert isinstance(reply, msg.Error)
    assert (reply.code, reply.message) == (ErrorCode.CONNECTION_LOST, "enough")
    assert server.peers[-1].gone.wait(PATIENCE_S)
    until(lambda: not engine.running, PATIENCE_S, "end of the thread")


def test_stop_may_be_called_again_and_by_several_threads(
    engine: Engine, server: FakeServer
) -> None:
    together(engine.stop, 5)
    engine.stop()
    assert not engine.running


def test_stop_may_be_called_from_a_callback(
    server: FakeServer, caplog: pytest.LogCaptureFixture
) -> None:
    with engine_to(server.address) as engine:
        engine.submit(JOIN, lambda reply: engine.stop())
        until(lambda: not engine.running, PATIENCE_S, "end of the thread")
    assert caplog.records == []


def test_a_caller_is_not_held_while_the_engines_thread_is_busy(server: FakeServer) -> None:
    busy, gate = threading.Event(), threading.Event()

    def block(view: msg.View) -> None:
        busy.set()
        gate.wait(PATIENCE_S)

    server.values["k"] = b"v"
    with engine_to(server.address, on_view=block) as engine:
        engine.wait_connected(PATIENCE_S)
        server.push(msg.ViewChanged(view=msg.View(fence=FENCE)))
        assert busy.wait(PATIENCE_S)
        engine.submit(GET, Inbox())
        assert not server.all(msg.KvGet)
        gate.set()
        server.wait_for(msg.KvGet)


def test_after_stop_a_request_is_answered_at_once(engine: Engine, server: FakeServer) -> None:
    engine.stop()
    inbox = submit(engine, JOIN)
    assert isinstance(inbox.replies[0], msg.Error)


def test_a_slow_server_blocks_no_caller_and_loses_no_request(server: FakeServer) -> None:
    gate = threading.Event()

    def slow(ask: msg.KvSet) -> msg.Done:
        gate.wait(PATIENCE_S)
        return msg.Done()

    server.on(msg.KvSet, slow)
    with engine_to(server.address) as engine:
        engine.wait_connected(PATIENCE_S)
        value = bytes(1 << 20)
        inboxes = [Inbox() for _ in range(16)]
        for number, inbox in enumerate(inboxes):
            engine.submit(msg.KvSet(fence=FENCE, key=f"k{number}", value=value), inbox)
        assert all(not inbox.replies for inbox in inboxes)
        gate.set()
        for inbox in inboxes:
            assert inbox.wait() == msg.Done()
    assert [m.key for m in server.all(msg.KvSet)] == [f"k{number}" for number in range(16)]


def test_views_reach_the_listener_and_can_be_read_at_any_time(server: FakeServer) -> None:
    seen: list[msg.View] = []
    with engine_to(server.address, on_view=seen.append) as engine:
        assert engine.view == msg.View()
        submit(engine, JOIN).wait()
        ended = msg.View(fence=FENCE, waiting=1, ended=msg.Ended(kind="lost", reason="b"))
        server.push(msg.ViewChanged(view=ended))
        until(lambda: len(seen) == 2, PATIENCE_S, "two views")
        assert seen == [msg.View(fence=FENCE), ended]
        assert engine.view == ended


# --- logging and internal errors --------------------------------------------------------------


def test_notices_and_progress_are_logged(
    server: FakeServer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="rdzv")
    with engine_to(server.address) as engine:
        engine.wait_connected(PATIENCE_S)
        server.push(msg.Notice(message="give each job its own id"))
        server.push(msg.Progress(joined=1, min_nodes=2, max_nodes=2, left_ms=30_000))
        until(lambda: len(caplog.records) == 2, PATIENCE_S, "two lines")
        engine.end_join()
        assert engine.reports.progress.due_at is None
    notice, line = caplog.records[:2]
    assert (notice.levelname, notice.getMessage()) == (
        "WARNING", "rdzv[llama] give each job its own id",
    )  # fmt: skip
    assert (line.levelname, line.getMessage()) == (
        "INFO", "rdzv[llama] 1/2 nodes joined · 30 s left",
    )  # fmt: skip


def test_an_unchanged_progress_line_is_repeated_while_the_wait_lasts(
    server: FakeServer, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reports, "REPEAT_S", 0.02)
    caplog.set_level(logging.INFO, logger="rdzv")
    with engine_to(server.address) as engine:
        engine.wait_connected(PATIENCE_S)
        server.push(msg.Progress(joined=1, min_nodes=2, max_nodes=2))
        until(lambda: len(caplog.records) >= 3, PATIENCE_S, "three lines")
    assert {r.getMessage() for r in caplog.records} == {"rdzv[llama] 1/2 nodes joined"}


def test_waiting_nodes_are_logged_until_the_generation_ends(
    server: FakeServer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="rdzv")
    seen: list[msg.View] = []
    with engine_to(server.address, on_view=seen.append) as engine:
        engine.wait_connected(PATIENCE_S)
        for view in (
            msg.View(fence=FENCE),
            msg.View(fence=FENCE, waiting=1, reason="node c came"),
            msg.View(fence=FENCE, waiting=1, ended=msg.Ended(kind="lost", reason="b")),
        ):
            server.push(msg.ViewChanged(view=view))
        until(lambda: len(seen) == 3, PATIENCE_S, "three views")
    assert caplog.messages == ["rdzv[llama] node c came"]


def test_an_internal_error_is_logged_and_fails_all_calls(
    server: FakeServer, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(reply: msg.AnyReply) -> None:
        raise ZeroDivisionError("oops")

    server.on(msg.KvGet, None)
    with engine_to(server.address) as engine:
        engine.wait_connected(PATIENCE_S)
        inbox = submit(engine, GET)
        engine.submit(JOIN, broken)
        reply = inbox.wait()
        assert isinstance(reply, msg.Error)
        assert re.fullmatch(
            r"internal error of the rdzv client library: ZeroDivisionError: oops "
            r"\(test_engine\.py:\d+\)",
            reply.message,
        )
        assert reply.action.startswith("Please report it")
    assert server.peers[-1].gone.wait(PATIENCE_S)
    assert "please report it" in caplog.text
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_view_listener_that_raises_fails_all_calls(server: FakeServer) -> None:
    def broken(view: msg.View) -> None:
        raise ZeroDivisionError

    server.on(msg.KvGet, None)
    with engine_to(server.address, on_view=broken) as engine:
        engine.wait_connected(PATIENCE_S)
        inbox = submit(engine, GET)
        server.push(msg.ViewChanged(view=msg.View(fence=FENCE)))
        until(lambda: inbox.replies or not engine.running, PATIENCE_S, "an end")
        engine.stop()
        assert inbox.replies


def test_a_replayed_view_never_overwrites_a_newer_one(server: FakeServer) -> None:
    newer = msg.View(fence=FENCE, waiting=1)
    seen: list[msg.View] = []
    received = threading.Event()

    def listener(view: msg.View) -> None:
        if threading.current_thread() is threading.main_thread():
            if not received.is_set():
                server.push(msg.ViewChanged(view=newer))
                assert received.wait(PATIENCE_S)
            seen.append(view)
        else:
            seen.append(view)
            received.set()

    with engine_to(server.address, on_view=listener) as engine:
        engine.wait_connected(PATIENCE_S)
        engine.replay_view()
        assert seen == [newer, msg.View(), newer]


@pytest.mark.parametrize("dead_first", [False, True])
def test_a_slow_first_lookup_does_not_use_up_the_connect_timeout(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, dead_first: bool
) -> None:
    look_up, lost_s = socket.getaddrinfo, [0.0]

    def slowly(*given: Any, **more: Any) -> object:
        lost_s[0] = 3600
        return look_up(*given, **more)

    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + lost_s[0])
    monkeypatch.setattr(socket, "getaddrinfo", slowly)
    for module in ("engine", "resolver"):
        monkeypatch.setattr(f"rdzv.engine.{module}.time", clock)
    dead = f"127.0.0.1:{free_port()}," * dead_first
    engine = new_engine(dead + server.address, connect_timeout_s=60.0)
    try:
        assert engine.wait_connected(PATIENCE_S)
        assert engine.session.failure is None
    finally:
        engine.stop()
