"""Warns when the server gets too little processor time.

Stalls do not count against any lease, so a server that stalls again and again notices dead nodes late. The line
that a single stall leaves in the log does not say that.

Whether the server serves, and if not, why: what `/readyz` and metrics say alike.

Counting durations, cheap enough to do it always.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field

from rdzv_proto.text import visible
from rdzv_server import log
from rdzv_server.core.state.clock import RunClock

LAG_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Bounds for how late the event loop is: 5 ms is a full turn of one connection (`turns`), 200 ms is what
the core calls a stall."""

COMMIT_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Bounds for commits: from an NVMe disk (below a millisecond) to one that hangs."""


class Histogram:
    """A histogram. One thread observes; any thread may read, and sees each number as it is then.

    Args:
        bounds_s: upper bounds in seconds, rising; one more bucket takes what is above.
    """

    __slots__ = ("bounds_s", "counts", "sum_s")

    def __init__(self, bounds_s: Sequence[float]) -> None:
        self.bounds_s = tuple(bounds_s)
        self.counts = [0] * (len(self.bounds_s) + 1)
        self.sum_s = 0.0

    def observe(self, duration_s: float) -> None:
        """Count one. About 0.2 µs."""
        self.counts[bisect_left(self.bounds_s, duration_s)] += 1
        self.sum_s += duration_s

    def copy(self) -> "Histogram":
        """As it is now."""
        made = Histogram(self.bounds_s)
        made.counts, made.sum_s = list(self.counts), self.sum_s
        return made

    def cumulative(self) -> list[tuple[str, float]]:
        """Bound and how many were not above it, as Prometheus wants them."""
        rows: list[tuple[str, float]] = []
        total = 0
        for bound, count in zip((*map(str, self.bounds_s), "+Inf"), self.counts, strict=True):
            total += count
            rows.append((bound, total))
        return rows


REASON_CHARS_MAX = 256
"""One line that people read in a probe's event."""

STATES = ("starting", "serving", "read_only", "standby", "shutting_down")
"""All that `state` can be."""


class Health:
    """Set by whoever knows; read by the HTTP side. Starts as `starting`.

    The reasons are shown to anybody who can reach the HTTP port: no names of runs, keys or secrets.
    """

    def __init__(self) -> None:
        self.started = False
        """It listens, and what was stored has been read."""
        self.stopping = False
        self.read_only = ""
        """Why nothing can be stored now; empty: it can."""
        self.standby = ""
        """Who leads, where another server does; empty: this one."""
        self.cannot_lead = ""
        """Why this standby cannot take over; empty: it can."""

    @property
    def state(self) -> str:
        """One of `STATES`."""
        if self.stopping:
            return "shutting_down"
        if not self.started:
            return "starting"
        if self.standby:
            return "standby"
        return "read_only" if self.read_only else "serving"

    @property
    def reason(self) -> str:
        """Why it does not serve, in one line; empty if it does."""
        why = f": {self.cannot_lead}" if self.cannot_lead else ""
        said = {
            "starting": "starting: what was stored is being read",
            "serving": "",
            "read_only": f"read-only: {self.read_only}",
            "standby": f"standby: {self.standby} leads{why}",
            "shutting_down": "shutting down",
        }[self.state]
        return visible(said, REASON_CHARS_MAX)


@dataclass
class CommitNumbers:
    """For metrics."""

    latency: Histogram = field(default_factory=lambda: Histogram(COMMIT_S))
    failures: int = 0

    def took(self, seconds: float) -> None:
        """A commit was made."""
        self.latency.observe(seconds)


WINDOW_S = 5.0
"""A third of the default lease, so that the warning comes before the first late expiry."""

STALLS_MIN = 3
"""Fewer stalls in a window are a pause, such as the migration of a virtual machine."""

SHARE_MIN = 0.2
"""With this share of a window lost, the default lease of 15 s takes almost 19 s."""


class Starvation:
    """Judges the stalls of one window of time after the other.

    Args:
        clock: counts the stalls.
        now: monotonic seconds.

    Attributes:
        warning: for the operator. It is empty if the last window was fine.
    """

    def __init__(self, clock: RunClock, now: float) -> None:
        self.warning = ""
        self._clock = clock
        self._start = now, clock.stalls, clock.stalled_s

    def check(self, now: float) -> None:
        """Judge the window if it is over. The clock must have seen `now`."""
        clock = self._clock
        began, stalls, stalled_s = self._start
        window_s, lost_s = now - began, clock.stalled_s - stalled_s
        if window_s < WINDOW_S:
            return
        self._start = now, clock.stalls, clock.stalled_s
        before, self.warning = self.warning, ""
        if clock.stalls - stalls >= STALLS_MIN and lost_s >= SHARE_MIN * window_s:
            self.warning = (
                f"the server did not run for {lost_s:.1f} of the last {window_s:.1f} s, so it takes "
                f"{window_s / (window_s - lost_s):.1f} times as long to notice a dead node. Raise its CPU "
                "limit, or move it to a less busy machine"
            )
        if self.warning and not before:
            log.event("server_starved", "warning", text=self.warning)
        elif before and not self.warning:
            log.event("server_starved_no_more")
