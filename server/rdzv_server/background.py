"""Runs work that may hang, such as reading a file or looking up a name, outside the event loop."""

import asyncio
import contextlib
import errno
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future

VERIFIER_THREAD = "rdzv-certificate"
"""The name of a thread that checks a stranger's certificates, which may take a minute."""


def in_thread[T](name: str, work: Callable[[], T]) -> Future[T]:
    """Start the work in a daemon thread. The end of the loop would wait for one of an executor.

    The result cannot be cancelled, so several callers may wait for it. It is an OSError if the
    process may have no more threads.
    """
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()
    try:
        threading.Thread(target=_run, args=(work, result), name=name, daemon=True).start()
    except RuntimeError as error:
        result.set_exception(OSError(errno.EAGAIN, str(error)))
    return result


def _run[T](work: Callable[[], T], result: Future[T]) -> None:
    try:
        result.set_result(work())
    except Exception as error:  # noqa: BLE001 (the caller raises it)
        # The error keeps its frames. If their variables led back to it, the cycle would stay in
        # memory with all that they hold, because the server almost never collects old garbage.
        traceback.clear_frames(error.__traceback__)
        result.set_exception(error)
        del work, result


class SingleFlight[T]:
    """Work that is repeated, but never twice at once. A hang then costs only one thread."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._result: Future[T] | None = None

    @property
    def _running(self) -> bool:
        return self._result is not None and not self._result.done()

    def run(self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Start the work in a thread, or wait for the one that is still at it."""
        if self._result is None or not self._running:
            self._result = in_thread(self._name, work)
        return asyncio.wrap_future(self._result)

    async def refresh(self, work: Callable[[], T], wait_s: float) -> None:
        """Renew an answer that the caller has. If that is slow or fails, the last one will do."""
        if not self._running:
            with contextlib.suppress(OSError):
                await asyncio.wait_for(self.run(work), wait_s)
