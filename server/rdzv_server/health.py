"""The server's view of its own health: readiness, latencies and CPU starvation."""

import time
from collections import defaultdict

from msgspec import Struct, field

from rdzv_proto.text import visible
from rdzv_server import log
from rdzv_server.core.state import payers
from rdzv_server.core.state.clock import RunClock
from rdzv_server.core.state.histogram import Histogram

LAG_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Buckets for event loop lag. One connection may use 5 ms per turn, and 200 ms is a stall."""

COMMIT_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Buckets for commit times, from an NVMe disk to one that hangs."""

REASON_CHARS_MAX = 256
"""A reason must fit on one line of a probe's event."""

STARTED_AT = time.time_ns() / 1e9
"""The metrics are imported only at the first scrape, so they cannot take this time themselves."""

STATES = ("starting", "serving", "read_only", "standby", "shutting_down")

WINDOW_S = 5.0
"""A third of the default lease, so that the warning comes before the first late expiry."""

STALLS_MIN = 3
"""Fewer stalls in a window are a pause, such as the migration of a virtual machine."""

SHARE_MIN = 0.2
"""With this share of a window lost, the default lease of 15 s takes almost 19 s."""


class Health:
    """The state that `/readyz` and the metrics report.

    Anyone who reaches the HTTP port can read the reasons. They must not name runs, keys or secrets.
    """

    def __init__(self) -> None:
        self.started = False
        """The server has loaded its state and is listening."""
        self.stopping = False
        self.read_only = ""
        """The reason why nothing can be stored, if any."""
        self.standby = ""
        """The leader's address, if this server is a standby."""
        self.cannot_lead = ""
        """The reason why this standby cannot take over, if any."""
        self.shard: int | None = None
        """The shard that this server leads in a cluster."""

    @property
    def state(self) -> str:
        if self.stopping:
            return "shutting_down"
        if not self.started:
            return "starting"
        if self.standby:
            return "standby"
        return "read_only" if self.read_only else "serving"

    @property
    def reason(self) -> str:
        """One line that explains why the server is not serving. It is empty otherwise."""
        why = f": {self.cannot_lead}" if self.cannot_lead else ""
        text = {
            "starting": "starting: loading the stored state",
            "serving": "",
            "read_only": f"read-only: {self.read_only}",
            "standby": f"standby: {self.standby} leads{why}",
            "shutting_down": "shutting down",
        }[self.state]
        return visible(text, REASON_CHARS_MAX)


class CommitStats(Struct):
    """Commit times and failures, for the metrics."""

    latency: Histogram = field(default_factory=lambda: Histogram(COMMIT_S))
    failures: int = 0


class Starvation:
    """Sets `warning` while the server gets too little CPU time, or long requests take it.

    Stalls do not count against leases, so a server that stalls repeatedly notices dead nodes late.
    The log line for a single stall does not show that.

    Args:
        stalled_by: The time of each account's long requests. This class clears it.
    """

    def __init__(self, clock: RunClock, stalled_by: dict[str, float], now: float) -> None:
        self.warning = ""
        self._clock, self._stalled_by = clock, stalled_by
        self._logged: str | None = None
        """Who the log has blamed for the present starvation."""
        self._start = now, clock.stalls, clock.stalled_s

    def check(self, now: float) -> None:
        """Evaluate the window if it has ended. The clock must have seen `now`."""
        clock = self._clock
        began, stalls, stalled_s = self._start
        window_s, lost_s = now - began, clock.stalled_s - stalled_s
        if window_s < WINDOW_S:
            return
        self._start = now, clock.stalls, clock.stalled_s
        who = self._culprit(lost_s)
        if clock.stalls - stalls < STALLS_MIN or lost_s < SHARE_MIN * window_s:
            if self.warning:
                log.event("server_starved_no_more")
            self.warning, self._logged = "", None
            return
        cause = "long requests held the server up" if who else "the server did not run"
        advice = (  # Every client sees the warning, so only the log may name a run.
            "Its log names their sender. Stop that, or give it its own server"
            if who
            else "Raise its CPU limit, or move it to a less busy machine"
        )
        self.warning = (
            f"{cause} for {lost_s:.1f} of the last {window_s:.1f} s, so it takes "
            f"{window_s / (window_s - lost_s):.1f} times as long to notice a dead node. {advice}"
        )
        if self._logged is None or (who and who != self._logged):
            self._logged, named = who, {"sender": who} if who else {}
            log.event("server_starved", "warning", **named, text=self.warning)

    def _culprit(self, lost_s: float) -> str:
        """Name the largest sender of long requests, if those explain half of the lost time."""
        senders: defaultdict[str, float] = defaultdict(float)
        for account, spent_s in self._stalled_by.items():
            senders[payers.describe(account)] += spent_s
        self._stalled_by.clear()
        if sum(senders.values()) <= lost_s / 2:
            return ""
        return max(senders, key=senders.__getitem__)
