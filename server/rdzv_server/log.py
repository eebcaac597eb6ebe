"""Standard output and standard error that never block and never raise.

A terminal closes, a pipe loses its reader, a disk fills up or hangs. So the server replaces `sys.stdout` and
`sys.stderr` with streams that only queue text, and a thread for each does the writing. That covers the log, the READY
line, and whatever asyncio, `warnings` or a library prints. O_NONBLOCK would not do: files ignore it, and it would
also change the terminal of the shell that started the server.

Structured logs on stderr: one line per event, with run, node and fence on each.

Everything a client may have written is escaped and cut here, whatever its message allowed, and quoted by
the renderer: a line cannot be forged, and none is endless (T16).

Writing a line never raises, and in the server it never blocks (`output`). Lines that are lost are counted.

At most so many log lines per second from the outside world.
"""

import atexit
import io
import json
import os
import select
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from datetime import datetime, timezone
from queue import SimpleQueue
from typing import Literal

from rdzv_proto.text import visible
from rdzv_server.core.events import Report

QUEUED_BYTES_MAX = 4 << 20
"""About 20,000 lines, which is what the largest job logs when it starts. Further lines are dropped."""

BLOCKED_S = 1.0
"""A write that takes longer counts as blocked. A reader that is only busy comes back sooner."""

DRAIN_S = 2.0
"""How long the exit waits for queued lines. The whole shutdown must fit into the 10 s that Docker allows."""


class Output(io.TextIOBase):
    """A text stream that a thread writes to a descriptor.

    Args:
        fd: the descriptor. It stays open.

    Attributes:
        lost: how many lines could not be written.
        on_gap: the thread calls it with the number of missing lines when writing works again.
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
            return "nobody reads it, or its disk hangs"
        return self._error

    def writable(self) -> bool:
        """It always takes text."""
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
        """Let the thread write what is queued and end. Wait at most so long for it."""
        self._queue.put(None)
        self._thread.join(timeout_s)

    def _work(self) -> None:
        # With `stty tostop`, a write from the background would stop the whole process.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        reported = 0
        while True:
            # A busy event loop gives up the GIL only every 5 ms, so one line for each write would fall behind.
            batch = [self._queue.get()]
            batch += [self._queue.get() for _ in range(self._queue.qsize())]
            data = b"".join(filter(None, batch))
            self._writing_since = time.monotonic()
            rest = self._write_out(data)
            self._writing_since = None
            with self._counting:
                self._queued_bytes -= len(data)
                self.lost += rest.count(b"\n")
                gap = self.lost - reported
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
    # If a standard descriptor is closed, the next file or socket would get its number, and the log with it.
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


TEXT_CHARS_MAX = 512
"""Of one value: a sentence of ours with three names of the longest kind."""

Format = Literal["text", "json"]
_FIRST = ("timestamp", "level", "event", "run", "node", "fence")
LEVELS = {"debug": 0, "info": 1, "warning": 2, "error": 3}

_format: Format = "text"
_level = "info"

_failed = 0
"""Counts the lines that were lost because formatting or queueing them raised."""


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
    """Write an event that is told only when somebody looks closely; costs next to nothing otherwise."""
    if _level == "debug":
        event(name, "debug", **fields)


def write(report: Report) -> None:
    """Write a report of the core."""
    about = {"run": report.run, "node": report.node, "fence": report.fence}
    _line(report.event, report.level, {**about, **report.fields})


def event(name: str, level: str = "info", **fields: object) -> None:
    """Write an event of the shell itself."""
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
        now = datetime.now(timezone.utc).isoformat().replace("+00:00", "Z")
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


LINE_S = 1.0
"""A port scan must not fill the disk."""


class Limiter:
    """Lets one line through per `LINE_S` and counts the others."""

    def __init__(self) -> None:
        self._next = 0.0
        self._held = 0

    def pass_at(self, now: float) -> int | None:
        """None: keep quiet. Otherwise the number of lines that were held back before this one."""
        if now < self._next:
            self._held += 1
            return None
        held, self._held, self._next = self._held, 0, now + LINE_S
        return held


class Lines:
    """Lines about what comes from outside: one a second of each event, and how many there would have been."""

    def __init__(self) -> None:
        self._limiters: dict[str, Limiter] = {}
        self.told: Counter[str] = Counter()
        """Events that `tell` was given, let through or not."""

    def tell(self, name: str, level: str, fields: Mapping[str, object]) -> None:
        """A line for the log, at most one a second of each event."""
        self.told[name] += 1
        held = self._limiters.setdefault(name, Limiter()).pass_at(time.monotonic())
        if held is not None:
            more = {"suppressed": held} if held else {}
            event(name, level, **fields, **more)


def say_migrated(versions: tuple[int, int] | None, records: int) -> None:
    """That records were brought forward, if they were."""
    if versions is not None:
        text = "a server that knows only the older schema refuses it from now on"
        event("state_migrated", was=versions[0], now=versions[1], records=records, text=text)
