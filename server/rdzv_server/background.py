"""Runs work that may hang, such as reading a file or looking up a name, outside the event loop."""

import errno
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")


def in_thread(name: str, work: Callable[[], T]) -> Future[T]:
    """Start the work in a daemon thread. The end of the loop would wait for one of an executor.

    The result cannot be cancelled, so several callers may wait for it. It is an OSError if the
    process may have no more threads.
    """
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(work())
        except Exception as error:  # noqa: BLE001 (the caller raises it)
            result.set_exception(error)

    try:
        threading.Thread(target=run, name=name, daemon=True).start()
    except RuntimeError as error:
        result.set_exception(OSError(errno.EAGAIN, str(error)))
    return result
