"""The server's log: one line per event on stderr, as logfmt or JSON.

Every text is escaped and shortened here, so a client can neither forge a line nor make it huge.

Logging never blocks and never raises, although terminals close and disks fill up or hang. The
server replaces `sys.stdout` and `sys.stderr` with streams that queue text for a thread, and counts
the lines that are lost. That also covers what libraries print. O_NONBLOCK would not work: files
ignore it, and it would affect the user's terminal.
"""

import atexit
import io
import json
import math
import os
import select
import signal
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from queue import Empty, SimpleQueue
from typing import Literal

from msgspec import Struct

from rdzv_proto.text import visible
from rdzv_server.core.events import Report

QUEUED_BYTES_MAX = 4 << 20
"""This holds two lines for each node of the largest job. Further lines are dropped."""

BLOCKED_S = 1.0
"""A write that takes longer counts as blocked. A reader that is only busy comes back sooner."""

RETRY_S = 10.0
"""A log that has failed is tried again this often. A quiet server may have no line for hours."""

DRAIN_S = 2.0
"""The exit waits this long for queued lines. Docker allows 10 s for the whole shutdown."""

THROTTLE_S = 1.0
"""A port scan must not fill the disk."""

TEXT_CHARS_MAX = 512
"""One value has room for a sentence with three names of the maximum length."""

CROWD_LINES_MAX = 16
"""This many nodes of a crowd get their own line. More would bury the lines that matter."""

CROWD_GAP_S, CROWD_S_MAX = 1.0, 10.0
"""A pause ends a crowd, so that a straggler is named. A long one is summed up in parts."""

RUN_LINES_MAX, RUN_LINES_S = 200, 60.0
"""A run gets this many lines of each event in this time. One tenant must not fill the disk, and
nobody reads more of the same.
"""

_ROUTINE = frozenset(
    ("node_joined", "connection_lost", "node_resumed", "node_finished", "node_left")
)
_MILESTONES = frozenset(("generation_formed", "generation_ended", "run_ended"))
"""These come after the line about the crowd that led to them."""

Format = Literal["text", "json"]
_FIRST = ("timestamp", "level", "event", "run", "node", "fence")
LEVELS = {"debug": 0, "info": 1, "warning": 2, "error": 3}

_format: Format = "text"
_level = "info"

_failed = 0
"""Counts the lines that were lost because formatting or queueing them raised."""


class Output(io.TextIOBase):
    """A text stream that a thread writes to a descriptor.

    Args:
        fd: the descriptor. It stays open.

    Attributes:
        lost: how many lines could not be written.
        on_gap: the thread calls it with the number of missing lines when writing may work again.
    """

    encoding = "utf-8"

    def __init__(self, fd: int) -> None:
        self.lost = 0
        self.on_gap: Callable[[int], None] = lambda lines: None
        self._fd = fd
        self._queue: SimpleQueue[bytes | None] = SimpleQueue()
        self._queued_bytes = 0
        # Reentrant, because a finalizer may print a warning in the middle of `write`.
        self._counting = threading.RLock()
        self._error = ""
        self._writing_since: float | None = None
        self._mid_line = False
        self._thread = threading.Thread(target=self._work, name=f"rdzv-output-{fd}", daemon=True)
        self._thread.start()

    @property
    def trouble(self) -> str:
        """Why lines are not being written. It is empty if they are."""
        since = self._writing_since
        if since is not None and time.monotonic() - since > BLOCKED_S:
            return "it is not being read, or its disk hangs"
        return self._error

    def writable(self) -> bool:
        return True

    def write(self, text: str) -> int:
        """Queue the text, or count its lines as lost if the queue is full."""
        data = text.encode(self.encoding, "backslashreplace")
        with self._counting:
            if self._queued_bytes + len(data) > QUEUED_BYTES_MAX:
                self.lost += data.count(b"\n")
            elif data:
                self._queued_bytes += len(data)
                self._queue.put(data)
        return len(text)

    def finish(self, timeout_s: float) -> None:
        """Wait for the thread to write the queued text and exit."""
        self._queue.put(None)
        self._thread.join(timeout_s)

    def _work(self) -> None:
        # With `stty tostop`, a write from the background would stop the whole process.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        reported = offered = 0
        while True:
            try:
                batch = [self._queue.get(timeout=RETRY_S if self._error else None)]
            except Empty:  # The line about the gap is the next try. Its own loss does not count.
                self.on_gap(offered := self.lost - reported)
                continue
            # Write in batches, because a busy event loop releases the GIL only every 5 ms.
            batch += [self._queue.get() for _ in range(self._queue.qsize())]
            data = b"".join(filter(None, batch))
            self._writing_since = time.monotonic()
            rest = self._write_out(data)
            self._writing_since = None
            with self._counting:
                self._queued_bytes -= len(data)
                if rest:
                    self.lost += rest.count(b"\n") - bool(offered)
                else:
                    reported += offered
                gap, offered = self.lost - reported, 0
            if None in batch:
                return
            if gap and not rest:
                reported += gap
                self.on_gap(gap)

    def _write_out(self, data: bytes) -> bytes:
        """Return the part that could not be written."""
        try:
            if self._error and self._mid_line:
                self._write_some(b"\n")  # the failure cut a line off
            while data:
                data = data[self._write_some(data) :]
        except OSError as error:
            self._error = error.strerror or repr(error)
        else:
            self._error = ""
        return data

    def _write_some(self, data: bytes) -> int:
        while True:
            try:
                count = os.write(self._fd, data)
            except BlockingIOError:  # the parent process made the descriptor non-blocking
                poll = select.poll()
                poll.register(self._fd, select.POLLOUT)
                poll.poll()
            else:
                self._mid_line = not data.endswith(b"\n", 0, count)
                return count


def install() -> None:
    """Replace both streams for the rest of the process. Call it before any file is opened."""
    # If a standard descriptor is closed, the next socket would get its number and the log.
    while (fd := os.open(os.devnull, os.O_RDONLY)) <= 2:
        pass
    os.close(fd)
    sys.stderr, sys.stdout = Output(2), Output(1)
    atexit.register(drain)


def drain(timeout_s: float = DRAIN_S) -> None:
    """Write what is queued, within the time given. The process is about to end."""
    deadline = time.monotonic() + timeout_s
    for stream in (sys.stderr, sys.stdout):
        if isinstance(stream, Output):
            stream.finish(max(0.0, deadline - time.monotonic()))


def set_up(form: Format, level: str) -> None:
    """Configure the log of this process. The `text` format is logfmt."""
    global _format
    _format = form
    set_level(level)
    if isinstance(sys.stderr, Output):
        sys.stderr.on_gap = _report_gap


def set_level(level: str) -> None:
    global _level
    _level = level


def level() -> str:
    return _level


def debug(name: str, **fields: object) -> None:
    """Write a debug event. At other levels this costs almost nothing."""
    if _level == "debug":
        event(name, "debug", **fields)


def write(report: Report) -> None:
    """Write a report of the core."""
    if LEVELS[report.level] >= LEVELS[_level]:
        about = {"run": report.run, "node": report.node, "fence": report.fence}
        _line(report.event, report.level, {**about, **report.fields})


def event(name: str, level: str = "info", **fields: object) -> None:
    """Write an event that does not come from the core."""
    _line(name, level, {"run": "-", "node": "-", "fence": "-", **fields})


def lost() -> int:
    """How many lines could not be written since the process started."""
    return _failed + (sys.stderr.lost if isinstance(sys.stderr, Output) else 0)


def trouble() -> str:
    """Why the log cannot be written now. It is empty if it can."""
    return sys.stderr.trouble if isinstance(sys.stderr, Output) else ""


def _line(name: str, level: str, fields: dict[str, object]) -> None:
    global _failed
    try:
        if LEVELS[level] < LEVELS[_level]:
            return
        now = datetime.now(UTC).isoformat().replace("+00:00", "Z")
        fields.update(event=name, level=level, timestamp=now)
        for key, value in fields.items():
            if isinstance(value, str):
                fields[key] = visible(value, TEXT_CHARS_MAX)
        line = json.dumps(fields, default=repr) if _format == "json" else _logfmt(fields)
        sys.stderr.write(line + "\n")
    except Exception:  # noqa: BLE001 (the caller still has replies to send)
        _failed += 1


def _logfmt(fields: dict[str, object]) -> str:
    keys = [key for key in _FIRST if fields[key] is not None]
    keys += [key for key in fields if key not in _FIRST]
    return " ".join(_pair(key, fields[key]) for key in keys)


def _pair(key: str, value: object) -> str:
    if isinstance(value, bool):
        return key if value else f"{key}=false"
    text = "" if value is None else str(value)
    if " " in text or "=" in text or '"' in text:
        text = '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return f"{key}={text}".replace("\n", "\\n")


def _report_gap(lines: int) -> None:
    event("log_lines_lost", "error", lines=lines, text="the log could not be written for a while")


class Throttle:
    """Counts events that strangers can cause, and logs each kind at most once per interval."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._suppressed: Counter[str] = Counter()
        self._next_at: dict[str, float] = {}

    def report(self, name: str, level: str, fields: Mapping[str, object]) -> None:
        self.counts[name] += 1
        now = time.monotonic()
        if now < self._next_at.get(name, 0.0):
            self._suppressed[name] += 1
            return
        self._next_at[name] = now + THROTTLE_S
        if suppressed := self._suppressed.pop(name, 0):
            fields = {**fields, "suppressed": suppressed}
        event(name, level, **fields)

    def report_unhandled(self, _loop: object, context: Mapping[str, object]) -> None:
        """Log an exception that reached the event loop, with the innermost frame first."""
        fields = {"text": f"internal error: {context['message']}"}
        if isinstance(error := context.get("exception"), BaseException):
            frames = [
                f"{os.path.basename(frame.f_code.co_filename)}:{line} {frame.f_code.co_name}"
                for frame, line in traceback.walk_tb(error.__traceback__)
            ]
            # The repr of some exceptions holds the whole input, which may be secret.
            fields["reason"] = f"{type(error).__name__}: {error}"
            fields["stack"] = ", ".join(reversed(frames))
        self.report("internal_error", "error", fields)


class _Crowd(Struct):
    first_at: float
    last_at: float
    last: Report
    count: int = 0


class Crowds:
    """Writes the core's reports, with one line for many nodes of a run that do the same.

    Below the level `debug`, it also limits the lines that each run can cause.
    """

    def __init__(self) -> None:
        self._of_run: dict[str, dict[str, _Crowd]] = {}
        self._written: Counter[tuple[str, str, str]] = Counter()
        """The lines of each run, event and level that were due since `_counted_from`."""
        self._counted_from = -math.inf

    def write(self, now: float, report: Report) -> None:
        if report.event in _ROUTINE and report.fields.get("kind", "finished") == "finished":
            if _level == "info" and self._count(now, report) > CROWD_LINES_MAX:
                return
        elif report.event in _MILESTONES:
            self._sum_up(now, report.run)
        if self._has_room(now, report.run, report.event, report.level):
            write(report)

    def flush(self, now: float = math.inf) -> None:
        """Sum up the crowds that have ended by now, or that have lasted long."""
        for run, crowds in list(self._of_run.items()):
            quiet = all(now >= one.last_at + CROWD_GAP_S for one in crowds.values())
            if quiet or any(now >= one.first_at + CROWD_S_MAX for one in crowds.values()):
                self._sum_up(now, run)
        if now >= self._counted_from + RUN_LINES_S:
            written, self._written = self._written, Counter()
            for (run, name, level), count in written.items():
                if count > RUN_LINES_MAX:
                    event("more_lines", level, run=run, what=name, count=count - RUN_LINES_MAX)

    def _has_room(self, now: float, run: str, name: str, level: str) -> bool:
        if _level == "debug" or LEVELS[level] < LEVELS[_level]:
            return True
        if not self._written:
            self._counted_from = now
        self._written[run, name, level] += 1
        return self._written[run, name, level] <= RUN_LINES_MAX

    def _count(self, now: float, report: Report) -> int:
        crowds = self._of_run.setdefault(report.run, {})
        if (crowd := crowds.get(report.event)) is None:
            crowd = crowds[report.event] = _Crowd(now, now, report)
        crowd.last_at, crowd.last = now, report
        crowd.count += 1
        return crowd.count

    def _sum_up(self, now: float, run: str) -> None:
        for name, crowd in self._of_run.pop(run, {}).items():
            if crowd.count > CROWD_LINES_MAX and self._has_room(now, run, "more_nodes", "info"):
                event(
                    "more_nodes", run=run, fence=crowd.last.fence, what=name,
                    count=crowd.count - CROWD_LINES_MAX, last=crowd.last.node,
                    within_s=round(crowd.last_at - crowd.first_at, 3),
                )  # fmt: skip


def log_migration(versions: tuple[int, int] | None, records: int) -> None:
    """Log a schema migration, if there was one."""
    if versions is not None:
        text = "servers that support only the older schema can no longer read this state"
        event("state_migrated", was=versions[0], now=versions[1], records=records, text=text)
