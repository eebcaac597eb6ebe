"""Measures a server from outside: its memory, its CPU time and its log."""

import contextlib
import json
import math
import os
import re
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.kit.server import Server
from tests.kit.wait import until

MIB = 1 << 20
_TICKS = os.sysconf("SC_CLK_TCK")


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile, or 0 if there are no values."""
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1] if values else 0.0


def cpu_s(pid: int) -> float:
    """Return the user and system CPU time that a process has used."""
    with open(f"/proc/{pid}/stat") as file:
        fields = file.read().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS


def waited_s(pid: int) -> float:
    """Return how long the threads of a process were runnable but had to wait for a CPU."""
    seconds = 0.0
    with contextlib.suppress(OSError):  # The process or a thread has ended.
        for path in Path(f"/proc/{pid}/task").glob("*/schedstat"):
            seconds += int(path.read_text().split()[1]) / 1e9
    return seconds


class CpuShare:
    """The share of one core that a server has used since this object was created."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._at, self._used = time.monotonic(), cpu_s(server.pid)

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._at

    @property
    def of_a_core(self) -> float:
        return (cpu_s(self._server.pid) - self._used) / max(1e-9, self.elapsed_s)


def rss_mib(server: Server) -> float:
    return server.rss_bytes() / MIB


def rss_peak_mib(server: Server) -> float:
    with open(f"/proc/{server.pid}/status") as file:
        found = re.search(r"VmHWM:\s+(\d+) kB", file.read())
    assert found
    return int(found[1]) / 1024


def rss_returns(server: Server, before_mib: float, timeout_s: float = 60.0) -> float:
    """Wait until the server's memory is within a tenth of what it was before (L9)."""
    until(
        lambda: rss_mib(server) <= 1.1 * before_mib,
        timeout_s,
        lambda: f"memory is back at {before_mib:.1f} MiB and a tenth: {rss_mib(server):.1f} MiB",
    )
    return rss_mib(server)


def descriptors(server: Server) -> int:
    """Count the open file descriptors of the server."""
    return len(os.listdir(f"/proc/{server.pid}/fd"))


_PAIR = re.compile(r'([A-Za-z_][\w.]*)=("(?:[^"\\]|\\.)*"|[^\s"=]*)(?: |\Z)')

UNSEEN = re.compile(
    "[\x00-\x1f\x7f-\x9f\u00ad\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb"
    "\U000e0000-\U000e007f]"
)
"""Control characters, invisible characters and those that change the direction of text."""


def logfmt(line: str) -> dict[str, str]:
    """Parse strict logfmt, in which every character belongs to a pair and no key repeats."""
    found: dict[str, str] = {}
    at = 0
    while at < len(line):
        pair = _PAIR.match(line, at)
        if pair is None:
            raise ValueError(f"no pair at {at}: {line!r}")
        if pair[1] in found:
            raise ValueError(f"{pair[1]} twice: {line!r}")
        found[pair[1]] = pair[2]
        at = pair.end()
    return found


def parsed(server: Server, form: str = "text") -> list[dict[str, str]]:
    """Parse the whole log. Like a log collector, split it at line feeds only."""
    lines = server.log.split("\n")
    assert lines.pop() == "", "the last line is whole"
    if form == "text":
        return [logfmt(line) for line in lines]
    rows = [json.loads(line) for line in lines]
    assert all(isinstance(row, dict) for row in rows)
    return rows


def most_in_a_second(server: Server, event: str) -> int:
    """Return the largest number of lines that an event has in one calendar second."""
    seconds = re.findall(r'timestamp="?(.{19})', "\n".join(server.log_lines(event)))
    return max(Counter(seconds).values(), default=0)


@contextlib.contextmanager
def log_grows_slowly(server: Server, event: str, lines_per_s: float = 1.0) -> Iterator[None]:
    """Check the rate of an event during the block, allowing one extra line at each end."""
    began, before = time.monotonic(), len(server.log_lines(event))
    yield
    took_s, lines = time.monotonic() - began, len(server.log_lines(event)) - before
    assert lines <= lines_per_s * took_s + 2, f"{lines} lines {event} in {took_s:.1f} s"
