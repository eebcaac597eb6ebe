"""One request and its reply, for a thread that waits: beneath the calls that block, and the admin's."""

import asyncio
import contextlib
import threading
from collections.abc import Callable
from typing import Any, TypeVar

from rdzv import operations
from rdzv.engine.engine import Engine
from rdzv.engine.latch import acquire
from rdzv.operations import expect, overtime_s, unanswered
from rdzv_proto import messages as msg

R = TypeVar("R", bound=msg.Message)


class Waiter:
    """Holds one thread until its reply is there.

    A bare lock: waking through an Event costs a second lock and often a second switch of threads.
    Waiting can be interrupted by signals.
    """

    __slots__ = ("_gate", "reply")

    def __init__(self) -> None:
        self.reply: msg.AnyReply | None = None
        self._gate = threading.Lock()
        self._gate.acquire()

    def take(self, reply: msg.AnyReply) -> None:
        """The reply is there. Called once, by whichever thread has it."""
        self.reply = reply
        self._gate.release()

    def wait(self, timeout_s: float | None) -> bool:
        """Wait for it; False if it did not come in time. None waits for ever."""
        return acquire(self._gate, timeout_s)


class Calls:
    """Sends requests through an engine and blocks for their replies."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine

    def ask(
        self, message: msg.AnyRequest, kind: type[R], timeout_s: float | None, slack_s: float = 0.0
    ) -> R:
        """One request and its reply.

        Args:
            message: the request.
            kind: the reply it must get.
            timeout_s: patience; None waits as long as the server lets it wait.
            slack_s: see `overtime_s`.

        Raises:
            RdzvError: the server refused, or no answer came in time.
        """
        self.engine.check_may_block()
        waiter = Waiter()
        call = self.engine.submit(message, waiter.take)
        try:
            answered = waiter.wait(timeout_s)
            if not answered and timeout_s is not None:
                waiter.wait(overtime_s(self.engine.session, timeout_s, slack_s))
            if waiter.reply is None:
                raise unanswered(message, self.engine.session, timeout_s, call.request_id)
        except BaseException:
            self.engine.forget(call)
            raise
        return expect(waiter.reply, kind)


def _call_soon(loop: asyncio.AbstractEventLoop, call: Callable[..., object], *args: Any) -> None:
    """From the engine's thread; a loop that was closed meanwhile has nobody waiting."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(call, *args)


class AsyncCalls:
    """Sends requests through an engine and awaits their replies."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine

    async def ask(
        self, message: msg.AnyRequest, kind: type[R], timeout_s: float | None, slack_s: float = 0.0
    ) -> R:
        """One request and its reply; cancelling it is safe.

        Raises:
            RdzvError: the server refused, or no answer came in time.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[msg.AnyReply] = loop.create_future()

        def resolve(reply: msg.AnyReply) -> None:
            if not future.done():
                future.set_result(reply)

        def take(reply: msg.AnyReply) -> None:
            _call_soon(loop, resolve, reply)

        def give_up() -> None:
            if not future.done():
                error = operations.unanswered(message, session, timeout_s, call.request_id)
                future.set_exception(error)

        def expire(waited_s: float) -> None:
            more_s = operations.overtime_s(session, waited_s, slack_s)
            timers.append(loop.call_later(more_s, give_up))

        session = self.engine.session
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
