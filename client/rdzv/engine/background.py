"""Runs work that may block away from the engine's thread, so that it cannot stop heartbeats."""

import _thread
import contextlib
import logging
import queue
import threading
from collections.abc import Callable
from typing import Any

from rdzv.engine.latch import Latch

log = logging.getLogger("rdzv")

WriteLine = Callable[..., None]
"""`Logger.log`, or that of a `BackgroundLog`."""

LINES_MAX = 1_000
"""The backlog of a blocked log. At one line every few seconds, this covers an hour."""


class Refresher:
    """Renews something that the caller already has, from a source that may hang."""

    def __init__(self, name: str, work: Callable[[], None]) -> None:
        self._name, self._work = name, work
        self._thread: threading.Thread | None = None

    def run(self, wait_s: float) -> bool:
        """Return False if the work is not done in time. While it hangs, it is not started again."""
        if self._thread is not None and self._thread.is_alive():
            return False
        self._thread = threading.Thread(target=self._work, name=self._name, daemon=True)
        with contextlib.suppress(RuntimeError):  # No thread can be started, as during an exit.
            self._thread.start()
            self._thread.join(wait_s)
        return not self._thread.is_alive()


class LazyThread:
    """A daemon thread that any thread may start, any number of times. It runs once."""

    def __init__(self, name: str, work: Callable[[], None]) -> None:
        self._running: Latch[bool] = Latch()
        self._thread = threading.Thread(target=self._main, args=(work,), name=name, daemon=True)
        self._started = threading.Lock()

    def start(self) -> None:
        if not self._started.acquire(blocking=False):
            return
        if threading.get_ident() == threading.main_thread().ident:
            # A signal handler that raises inside `Thread.start` kills the new thread.
            try:
                _thread.start_new_thread(self._start_here, ())
            except RuntimeError:
                self._started.release()
        else:
            self._start_here()

    def _start_here(self) -> None:
        try:
            self._thread.start()
        except RuntimeError:  # The process has too many threads. The next call tries again.
            self._started.release()

    def join(self, timeout_s: float) -> None:
        """Wait for its end, if it was started."""
        may_wait = self._started.locked() and self._thread is not threading.current_thread()
        if may_wait and self._running.wait(timeout_s):
            self._thread.join(timeout_s)

    def _main(self, work: Callable[[], None]) -> None:
        self._running.set(True)
        work()


class BackgroundLog:
    """Passes lines to the logger `rdzv` on a thread that starts with the first line.

    A handler blocks on a stopped terminal, on a full pipe, and on a lock that the program holds.
    """

    def __init__(self) -> None:
        self._lines: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = LazyThread("rdzv-log", self._write)
        self._dropped = 0

    def log(self, level: int, text: str, *args: object, **more: Any) -> None:
        """Like `Logger.log`, but it never blocks."""
        if self._lines.qsize() >= LINES_MAX:
            self._dropped += 1
            return
        self._lines.put(lambda: log.log(level, text, *args, **more))
        self._thread.start()

    def close(self) -> None:
        """Let the thread exit once it has written the backlog."""
        self._lines.put(None)

    def join(self, timeout_s: float) -> None:
        self._thread.join(timeout_s)

    def _write(self) -> None:
        reported = 0
        while (write := self._lines.get()) is not None:
            with contextlib.suppress(Exception):  # A broken handler leaves no way to report it.
                write()
                if (new := self._dropped - reported) and self._lines.qsize() <= 1:
                    reported += new
                    log.warning("rdzv dropped %d lines because the log was blocked", new)


def call_listener(listener: Callable[[], object]) -> None:
    """Call a listener and log its exception, if any."""
    try:
        listener()
    except Exception:
        log.exception("rdzv: a listener failed")


def start_listener(listener: Callable[[], object]) -> None:
    """Call a listener on a new thread, where it may block and use the client."""
    threading.Thread(
        target=call_listener, args=(listener,), name="rdzv-listener", daemon=True
    ).start()
