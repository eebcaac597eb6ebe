"""Running time and deadlines.

The core measures the time in which the server actually ran, so that its own stalls never expire a
client. A stopped process, a suspended machine or a starved CPU shows up as a gap between two ticks.
The excess is subtracted from all later readings, which moves every deadline by the same amount.
Redis Sentinel's TILT mode and etcd's lease extension serve the same purpose.
"""

import heapq
from collections.abc import Hashable
from typing import Generic, TypeVar

TICK_S = 0.1
"""The server calls the core at least this often. Ten wake-ups a second cost nothing measurable and
reveal a stall of a fifth of a second.
"""

STALL_S = 2 * TICK_S
"""A longer gap than this is a stall."""

WALL_STEP_S = 1.0
"""The core follows the wall clock only if that is this far off, so that durations stay exact."""

K = TypeVar("K", bound=Hashable)

STALE_MIN = 1_024
"""The heap may always hold this many stale entries, so that a small heap is rarely rebuilt."""


class RunClock:
    """Turns monotonic readings into running time, and counts the stalls."""

    __slots__ = ("_last", "_wall_offset_s", "stalled_s", "stalls")

    def __init__(self) -> None:
        self._last: float | None = None
        self._wall_offset_s = 0.0
        self.stalls = 0
        self.stalled_s = 0.0

    def advance(self, now: float) -> tuple[float, float]:
        """Return the running time and the length of the stall that just ended, or 0.

        A reading that is earlier than the last one counts as the last one.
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
        """Convert a running time to monotonic seconds, assuming no further stall."""
        return t + self.stalled_s

    def set_wall(self, now: float, wall: float) -> None:
        """Take note of the Unix time at a monotonic reading. No deadline depends on it."""
        if abs(wall - now - self._wall_offset_s) > WALL_STEP_S:
            self._wall_offset_s = wall - now

    def wall_ms(self, t: float) -> int:
        """Convert a running time to Unix time. For a time before a stall, the result is late."""
        return max(0, round((self.monotonic(t) + self._wall_offset_s) * 1000))


class Deadlines(Generic[K]):
    """One deadline for each key, in running seconds.

    Sessions postpone their deadlines all the time, so that must not touch the heap. The heap keeps
    the earliest time that was set for a key, and the true time is looked up when that comes first.
    """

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

    def set_default(self, key: K, at: float) -> None:
        if key not in self._due:
            self.set(key, at)

    def cancel(self, key: K) -> None:
        self._due.pop(key, None)

    def next(self) -> float | None:
        """The earliest deadline, or None."""
        self._settle()
        return self._heap[0][0] if self._heap else None

    def none_before(self, at: float) -> bool:
        """A cheap test that no deadline is before `at`. It may return False although none is."""
        return not self._heap or self._heap[0][0] >= at

    def pop_due(self, now: float, most: int) -> list[K]:
        """Remove and return up to `most` keys that are due, earliest first."""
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
        """Drop stale entries. Otherwise they leave only at the head, which may take years."""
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
