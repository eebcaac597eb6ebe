"""Sends one request and waits for its reply, in a thread or in a coroutine."""

import contextlib
import threading
import time
from collections.abc import Callable
from typing import Any
lazy import asyncio  # Loading it would add a sixth to the time of `rdzv status`.

from rdzv.engine.engine import Call, Engine
from rdzv.engine.latch import acquire
from rdzv.errors import RequestTimeout
from rdzv.operations import CONNECT_S, OPERATION_S, expect
from rdzv_proto import messages as msg


class BlockedCall:
    """Blocks one thread until its reply arrives. Signals can interrupt the wait.

    It uses a bare lock, because an Event costs a second lock and often a second thread switch.
    """

    __slots__ = ("_gate", "reply")

    def __init__(self) -> None:
        self.reply: msg.AnyReply | None = None
        self._gate = threading.Lock()
        self._gate.acquire()

    def take(self, reply: msg.AnyReply) -> None:
        """Deliver the reply. This is called once, from any thread."""
        self.reply = reply
        self._gate.release()

    def wait(self, timeout_s: float | None) -> bool:
        return acquire(self._gate, timeout_s)


class Calls:
    """Sends requests through an engine and blocks for their replies."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine

    def ask[R: msg.Message](
        self,
        message: msg.AnyRequest,
        kind: type[R],
        timeout_s: float | None = OPERATION_S,
        slack_s: float = 0.0,
    ) -> R:
        """Return the reply, or raise an RdzvError. For `slack_s`, see `_overtime_s`."""
        self.engine.check_may_block()
        waiter = BlockedCall()
        call = self.engine.submit(message, waiter.take)
        try:
            answered = waiter.wait(timeout_s)
            if not answered and timeout_s is not None:
                waiter.wait(_overtime_s(self.engine, timeout_s, slack_s))
            if waiter.reply is None:
                raise _timeout(self.engine, call, timeout_s, slack_s)
        except BaseException:
            self.engine.forget(call)
            raise
        return expect(waiter.reply, kind)


def call_soon(loop: asyncio.AbstractEventLoop, call: Callable[..., object], *args: Any) -> None:
    """Schedule a call from another thread. If the loop is closed, nothing is waiting for it."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(call, *args)


class AsyncCalls:
    """Sends requests through an engine and awaits their replies."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine

    async def ask[R: msg.Message](
        self,
        message: msg.AnyRequest,
        kind: type[R],
        timeout_s: float | None = OPERATION_S,
        slack_s: float = 0.0,
    ) -> R:
        """Like `Calls.ask`. It is safe to cancel."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[msg.AnyReply] = loop.create_future()

        def resolve(reply: msg.AnyReply) -> None:
            if not future.done():
                future.set_result(reply)

        def take(reply: msg.AnyReply) -> None:
            call_soon(loop, resolve, reply)

        def give_up() -> None:
            if not future.done():
                error = _timeout(self.engine, call, timeout_s, slack_s)
                future.set_exception(error)

        def expire(waited_s: float) -> None:
            more_s = _overtime_s(self.engine, waited_s, slack_s)
            timers.append(loop.call_later(more_s, give_up))

        call = self.engine.submit(message, take)
        timers = [] if timeout_s is None else [loop.call_later(timeout_s, expire, timeout_s)]
        try:
            reply = await future
        except BaseException:
            self.engine.forget(call)
            raise
        finally:
            for timer in timers:
                timer.cancel()
        return expect(reply, kind)


def _overtime_s(engine: Engine, timeout_s: float, slack_s: float) -> float:
    """Return how long to keep waiting after a timeout that the server enforces too.

    The server's error names what was missing, but it can only arrive over a connection. A timeout
    of 0 means "do not wait for other clients", and still needs a reply.
    """
    if engine.connected or timeout_s == 0:
        return slack_s
    return min(slack_s, max(0.0, CONNECT_S - timeout_s))


def _timeout(engine: Engine, call: Call, timeout_s: float | None, slack_s: float) -> RequestTimeout:
    op, is_join = call.message.op, isinstance(call.message, msg.Join)
    text = f"{op}: no answer from {engine.where} for {timeout_s:g} s"
    action = "Check that the server is running and reachable, then join again." if is_join else ""
    age_s = time.monotonic() - engine.reports.connected_at
    if not engine.connected:
        text += f"; there is no connection (last error: {engine.last_error})"
    elif engine.session.queues(call.request_id):
        text += "; it was never sent, because hundreds of earlier calls are still waiting"
    elif slack_s and age_s < (timeout_s or 0):  # The server is well, but it counts from then.
        text = (
            f"{op}: still waiting for other clients after {timeout_s:g} s; "
            f"the connection to {engine.where} is only {age_s:.0f} s old"
        )
        if is_join and (progress := engine.reports.progress.text):
            text += f" ({progress})"
        action = f"Check the other clients, or wait longer. `rdzv status {engine.run}` shows them."
    return RequestTimeout(text, action)
