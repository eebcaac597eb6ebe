"""Deadlines by key: setting one again replaces it, and moving one later costs O(1).

A heartbeat moves its session's deadline; with thousands of sessions that must not touch a heap.
So the heap keeps the earliest time ever asked for each key and looks up the true one when it fires.

Time in which the server ran. Stalls are taken out, so they are charged to nobody (S32).

Everything in the core reckons in this time. A stopped process, a suspended machine or a starved
core shows as a gap between two entries into the core, which the shell enters at least once per
tick. The excess of such a gap is subtracted from all later readings, which moves every deadline by
the same amount. Redis Sentinel's TILT mode and etcd's lease extension serve the same end.
"""

import heapq
from collections.abc import Hashable
from typing import Generic, TypeVar

TICK_S = 0.1
"""The shell enters the core at least this often. Ten wake-ups a second cost nothing measurable and
make a stall of a fifth of a second visible."""

STALL_S = 2 * TICK_S
"""A longer gap than this is a stall."""


class RunClock:
    """Turns monotonic readings into running time.

    Attributes:
        stalls: gaps seen so far.
        stalled_s: their sum, in seconds.
    """

    __slots__ = ("_last", "stalled_s", "stalls")

    def __init__(self) -> None:
        self._last: float | None = None
        self.stalls = 0
        self.stalled_s = 0.0

    def advance(self, now: float) -> tuple[float, float]:
        """Take a reading.

        Args:
            now: monotonic seconds; an earlier reading than the last one counts as the last one.

        Returns:
            Running time in seconds, and the length of the stall that just ended (0 if none).
        """
        stall = 0.0
        if self._last is None:
            self._last = now
        elif now > self._last:
            gap = now - self._last
            self._last = now
            if gap > STALL_S:
                stall = gap - TICK_S
                self.stalls += 1
                self.stalled_s += stall
        return self._last - self.stalled_s, stall

    def monotonic(self, t: float) -> float:
        """When a running time will be reached, in monotonic seconds, if no stall comes between."""
        return t + self.stalled_s


K = TypeVar("K", bound=Hashable)

STALE_MIN = 1_024
"""Cancelled and replaced entries that the heap may always hold, so that a small heap is rarely rebuilt."""


class Deadlines(Generic[K]):
    """A set of (key, time). Times are running seconds."""

    __slots__ = ("_due", "_heap", "_queued", "_serial")

    def __init__(self) -> None:
        self._due: dict[K, float] = {}
        self._queued: dict[K, tuple[float, int]] = {}
        self._heap: list[tuple[float, int, K]] = []
        self._serial = 0

    def __len__(self) -> int:
        return len(self._due)

    def set(self, key: K, at: float) -> None:
        """Set or replace the deadline of a key."""
        self._due[key] = at
        queued = self._queued.get(key)
        if queued is None or at < queued[0]:
            self._push(key, at)
            if len(self._heap) > 2 * len(self._due) + STALE_MIN:
                self._compact()

    def cancel(self, key: K) -> None:
        """Forget a key; unknown keys are fine."""
        self._due.pop(key, None)

    def next(self) -> float | None:
        """The earliest deadline, or None."""
        self._settle()
        return self._heap[0][0] if self._heap else None

    def none_before(self, at: float) -> bool:
        """True if it is certain, without a closer look, that `next` is not before a time."""
        return not self._heap or self._heap[0][0] >= at

    def pop_due(self, now: float, most: int) -> list[K]:
        """Remove and return up to `most` keys whose deadline is at or before `now`, earliest first."""
        found: list[K] = []
        while len(found) < most:
            self._settle()
            if not self._heap or self._heap[0][0] > now:
                break
            _, _, key = heapq.heappop(self._heap)
            del self._queued[key]
            del self._due[key]
            found.append(key)
        return found

    def _push(self, key: K, at: float) -> None:
        self._serial += 1
        self._queued[key] = (at, self._serial)
        heapq.heappush(self._heap, (at, self._serial, key))

    def _compact(self) -> None:
        """Drop stale entries. They leave by themselves only at the head, and a client may ask for ten years."""
        self._queued = {key: self._queued[key] for key in self._due}
        self._heap = [(at, serial, key) for key, (at, serial) in self._queued.items()]
        heapq.heapify(self._heap)

    def _settle(self) -> None:
        """Bring the head of the heap in line with the true deadlines."""
        while self._heap:
            at, serial, key = self._heap[0]
            if self._queued.get(key) != (at, serial):
                heapq.heappop(self._heap)  # replaced by an earlier entry
                continue
            due = self._due.get(key)
            if due == at:
                return
            heapq.heappop(self._heap)
            del self._queued[key]
            if due is not None:
                self._push(key, due)
