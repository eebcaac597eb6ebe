"""Runs the program's own code, log handlers and listeners, away from the thread that sends heartbeats.

To whom an event of the session goes: the caller who asked, a listener, or the log.
"""

import contextlib
import logging
import queue
import threading
import time
from collections.abc import Callable
from typing import Any

from rdzv.engine.latch import Latch
from rdzv.engine.reports import Reports
from rdzv.engine.revocations import Revocations
from rdzv.engine.server_list import ServerList
from rdzv.session.events import Answered, Event, SessionState, StateChanged
from rdzv_proto.messages import AnyReply, NcclRevoked, View

log = logging.getLogger("rdzv")

LINES_MAX = 1_000
"""Lines that wait for a blocked log. A client writes one every few seconds at most, so this covers an hour."""


class BackgroundLog:
    """Passes lines to the logger `rdzv` on a thread that starts with the first line.

    A handler blocks on a stopped terminal, on a full pipe, and on a lock that the program holds.
    """

    def __init__(self) -> None:
        self._lines: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._write, name="rdzv-log", daemon=True)
        self._started = threading.Lock()
        self._dropped = 0

    def log(self, level: int, text: str, *args: object, **more: Any) -> None:
        """Like `Logger.log`, but it never blocks."""
        if self._lines.qsize() >= LINES_MAX:
            self._dropped += 1
            return
        self._lines.put(lambda: log.log(level, text, *args, **more))
        if self._started.acquire(blocking=False):
            try:
                self._thread.start()
            except RuntimeError:  # The process has too many threads. The next line tries again.
                self._started.release()

    def close(self) -> None:
        """Let the thread end after the lines that it has."""
        self._lines.put(None)

    def join(self, timeout_s: float) -> None:
        """Wait for the end of the thread."""
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(timeout_s)

    def _write(self) -> None:
        told = 0
        while (write := self._lines.get()) is not None:
            with contextlib.suppress(Exception):  # A broken handler leaves no way to report it.
                write()
                if (new := self._dropped - told) and self._lines.qsize() <= 1:
                    told += new
                    log.warning("rdzv dropped %d lines because the log was blocked", new)


def call_listener(listener: Callable[[], object]) -> None:
    """Call a listener, and log what it raises."""
    try:
        listener()
    except Exception:
        log.exception("rdzv: a listener failed")


def start_listener(listener: Callable[[], object]) -> None:
    """Call a listener on a new thread, where it may block and use the client."""
    threading.Thread(
        target=call_listener, args=(listener,), name="rdzv-listener", daemon=True
    ).start()


Callback = Callable[[AnyReply], None]


class Handout:
    """Of one client.

    Args:
        targets: told which server has welcomed this client.
        on_view: called with each new view of the generation.
        reports: what people read.

    Attributes:
        callbacks: of requests without an answer, by their number.
        revocations: unique ids that were taken back.
        met: there was a first welcome, or the session is over.
    """

    def __init__(
        self, targets: ServerList, on_view: Callable[[View], None], reports: Reports
    ) -> None:
        self.callbacks: dict[int, Callback] = {}
        self.revocations = Revocations()
        self.met: Latch[bool] = Latch()
        self.on_view, self.reports = on_view, reports
        self._targets = targets

    def give(self, event: Event) -> None:
        """Hand one out. What the listeners raise is raised."""
        match event:
            case Answered():
                callback = self.callbacks.pop(event.request_id, None)
                if callback is not None:
                    callback(event.reply)
            case NcclRevoked():
                self.reports.take(time.monotonic(), event)
                self.revocations.take(event)
            case _:
                self.reports.take(time.monotonic(), event)
        if isinstance(event, View):
            self.on_view(event)
        elif isinstance(event, StateChanged) and event.state is not SessionState.SUSPENDED:
            if event.state is SessionState.CONNECTED:
                self._targets.welcomed()
            self.met.set(True)
