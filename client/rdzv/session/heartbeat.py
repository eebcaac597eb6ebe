"""Schedules heartbeats and measures their round trip. Times are monotonic seconds."""

import math
import random
from collections import deque

from rdzv_proto.limits import HEARTBEATS_PER_LEASE

SLOW_S = 0.15
"""With a shorter round trip a reconnect fits into the server's usual grace of 1 s."""

INTERVAL_S_MAX = 30.0
"""Two heartbeats prove to the server that its network works. A leader waits only two minutes for
that proof before it steps down, however long the lease is.
"""

DOUBT_S = 7.5
"""A client with a long lease looks for a new leader this often while its own is silent. The default
lease waits as long. After `INTERVAL_S_MAX`, that fits into the minute that a request waits.
"""

SEARCH_S = 15.0
"""That search blocks for a few seconds for each server, so it must begin this long before the
connection is given up anyway.
"""

SAMPLES = 3
"""Use the shortest of this many samples, since one slow reply may only mean a busy server."""


class RoundTrip:
    """Measures the link with hellos and heartbeats. TCP's own estimate ends at the first proxy."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self.slow_s = 0.0
        """The round trip, or 0 if the link is not known to be slow."""

    @property
    def slow_ms(self) -> int:
        return round(self.slow_s * 1000)

    def measured(self, took_s: float) -> bool:
        """Add a sample. Return True if a heartbeat should confirm it or report a change now."""
        self._samples.append(took_s)
        shortest_s = min(self._samples)
        if len(self._samples) == 1:
            return shortest_s >= SLOW_S
        before_s, self.slow_s = self.slow_s, shortest_s if shortest_s >= SLOW_S else 0.0
        return bool(before_s) != bool(self.slow_s)


class Heartbeats:
    """The heartbeat schedule of one connection.

    A heartbeat is due every third of the lease, or sooner if that is long. After half a lease
    without a reply the connection is considered dead, which leaves time to open a new one.
    """

    def __init__(self) -> None:
        self.due_at: float | None = None
        self.asked_at = 0.0
        """When the most recently awaited heartbeat was sent."""
        self._lease_s = 0.0
        self._waiting: tuple[int, float] | None = None
        self.doubted_at = -math.inf
        self.silent_since = math.inf
        """When the awaited reply was asked for. Unlike the wait, it outlasts its connection."""

    def start(self, now: float, lease_s: float, rng: random.Random) -> None:
        self._lease_s, self._waiting, self.silent_since = lease_s, None, math.inf
        # A random phase keeps the nodes of a job from sending their heartbeats together.
        self.due_at = now + self._interval_s * rng.uniform(0.5, 1.0)

    def stop(self) -> None:
        self.due_at = self._waiting = None

    @property
    def _interval_s(self) -> float:
        return min(self._lease_s / HEARTBEATS_PER_LEASE, INTERVAL_S_MAX)

    @property
    def answer_s(self) -> float:
        return self._lease_s / 2

    @property
    def overdue_at(self) -> float | None:
        """The time at which the connection is given up if no reply arrives."""
        return None if self._waiting is None else self._waiting[1] + self.answer_s

    @property
    def next_at(self) -> float | None:
        overdue_at = self.overdue_at
        if self.due_at is None or overdue_at is None:
            return self.due_at
        return min(self.due_at, overdue_at)

    def take_doubt(self, now: float) -> bool:
        """Return True each time that the client should look whether its server has a successor."""
        if self._waiting is None or now < max(self._waiting[1], self.doubted_at) + DOUBT_S:
            return False
        self.doubted_at = now
        return now < self._waiting[1] + self.answer_s - SEARCH_S

    def sent(self, now: float, request_id: int) -> None:
        self.due_at = now + self._interval_s
        if self._waiting is None:
            self._waiting = (request_id, now)
            self.asked_at = self.silent_since = now

    def held_up(self, now: float) -> None:
        """The reply waits behind a message that is still arriving, so the connection works."""
        if self._waiting is not None:
            self._waiting, self.silent_since = (self._waiting[0], now), now

    def answered(self, request_id: int) -> bool:
        """Return True if this is the reply to the awaited heartbeat."""
        if self._waiting is None or self._waiting[0] != request_id:
            return False
        self._waiting, self.silent_since = None, math.inf
        return True
