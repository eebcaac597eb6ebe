"""Running time and deadlines.

The core measures the time in which the server actually ran, so that its own stalls never expire a
client. A stopped process, a suspended machine or a starved CPU shows up as a gap between two ticks.
The excess is subtracted from all later readings, which moves every deadline by the same amount.
Redis Sentinel's TILT mode and etcd's lease extension serve the same purpose.
"""

import heapq
import math
from collections.abc import Callable, Hashable, Iterator

TICK_S = 0.1
"""The server calls the core at least this often. Ten wake-ups a second cost nothing measurable and
reveal a stall of a fifth of a second.
"""

STALL_S = 2 * TICK_S
"""A longer gap than this is a stall."""

WALL_STEP_S = 1.0
"""The core follows the wall clock only if that is this far off, so that durations stay exact."""


STALE_MIN = 1_024
"""The heaps may always hold this many stale entries, so that small ones are rarely rebuilt."""

OWN_PART = 0.25
"""An owner rebuilds all heaps only if it has this part of their entries. Otherwise a small run
could be made to pay for a hostile one.
"""

STALE_PER_CALL = 256
"""One call clears this many stale entries, in about a millisecond. A run can leave a million."""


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


class _Lane[K: Hashable]:
    """The deadlines of one owner."""

    __slots__ = ("front", "heap", "not_before", "owner")

    def __init__(self, owner: str) -> None:
        self.owner = owner
        self.heap: list[tuple[float, int, K]] = []
        self.not_before = -math.inf, 0
        self.front: tuple[float, int, str] | None = None
        """Its valid entry among the fronts: that of its head, unless it has given way."""


class Deadlines[K: Hashable]:
    """One deadline for each key, in running seconds.

    Sessions postpone their deadlines all the time, so that must not touch a heap. A heap keeps
    the earliest time that was set for a key, and the true time is looked up when that comes first.

    Each owner has its own heap, and another orders their fronts. So an owner can `give_way` at
    once, however many of its deadlines are due.
    """

    __slots__ = ("_due", "_entries", "_fronts", "_lanes", "_last", "_owner", "_queued", "_serial")

    def __init__(self, owner: Callable[[K], str]) -> None:
        self._owner = owner
        self._due: dict[K, float] = {}
        self._queued: dict[K, tuple[float, int, K]] = {}
        self._lanes: dict[str, _Lane[K]] = {}
        self._fronts: list[tuple[float, int, str]] = []
        self._entries = self._serial = 0
        self._last = ""
        """The owner of the last key that was due."""

    def __len__(self) -> int:
        return len(self._due)

    def get(self, key: K) -> float | None:
        return self._due.get(key)

    def set(self, key: K, at: float) -> None:
        """Set or replace the deadline of a key."""
        self._due[key] = at
        queued = self._queued.get(key)
        if queued is None or at < queued[0]:
            self._push(key, at, self._owner(key))
        if max(self._entries, len(self._fronts)) > 2 * len(self._due) + STALE_MIN:
            lane = self._lanes.get(self._owner(key))
            if lane is not None and len(lane.heap) >= OWN_PART * self._entries:
                self._compact()

    def tidy(self) -> None:
        """Do the compaction that `set` leaves out, because its caller would pay for others."""
        if max(self._entries, len(self._fronts)) > 2 * len(self._due) + STALE_MIN:
            self._compact()

    def set_default(self, key: K, at: float) -> None:
        if key not in self._due:
            self.set(key, at)

    def cancel(self, key: K) -> None:
        self._due.pop(key, None)

    def next(self) -> float | None:
        """The time of the next turn, or None. A turn may only clear stale entries."""
        self._settle(STALE_PER_CALL)
        return self._fronts[0][0] if self._fronts else None

    def none_before(self, at: float) -> bool:
        """A cheap test that no turn is before `at`. It may return False although none is."""
        return not self._fronts or self._fronts[0][0] >= at

    def first_due(self, now: float) -> str | None:
        """Return the owner whose turn it is, if any deadline is due."""
        self._settle(STALE_PER_CALL)
        return self._turn(now)

    def pop_due(self, now: float, most: int, only: str | None = None) -> Iterator[K]:
        """Remove and yield up to `most` due keys, earliest first. The caller may stop early.

        With `only`, this ends when it is another owner's turn. It also ends, and the owner gives
        way, after many stale entries.
        """
        left = STALE_PER_CALL
        for _ in range(most):
            left = self._settle(left)
            if (owner := self._turn(now)) is None or only not in (None, owner):
                return
            if not left:
                self.postpone(owner, now)
                return
            key, self._last = self._pop(self._lanes[owner]), owner
            del self._queued[key], self._due[key]
            yield key

    def give_way(self, now: float) -> None:
        """Put the owner of the last key from `pop_due` behind all others that are due by `now`."""
        self.postpone(self._last, now)

    def postpone(self, owner: str, until: float) -> None:
        """Let no deadline of an owner fall due before this time."""
        if (lane := self._lanes.get(owner)) is not None:
            self._serial += 1
            lane.not_before = max(until, lane.not_before[0]), self._serial
            self._line_up(lane)

    def _push(self, key: K, at: float, owner: str) -> None:
        self._serial += 1
        self._entries += 1
        entry = self._queued[key] = (at, self._serial, key)
        if (lane := self._lanes.get(owner)) is None:
            lane = self._lanes[owner] = _Lane(owner)
        heapq.heappush(lane.heap, entry)
        if lane.heap[0] is entry:
            self._line_up(lane)

    def _pop(self, lane: _Lane[K]) -> K:
        """Remove the head of the first lane."""
        self._entries -= 1
        heapq.heappop(self._fronts)
        _, _, key = heapq.heappop(lane.heap)
        self._line_up(lane)
        return key

    def _line_up(self, lane: _Lane[K]) -> None:
        if lane.heap:
            lane.front = (*max(lane.heap[0][:2], lane.not_before), lane.owner)
            heapq.heappush(self._fronts, lane.front)
        else:
            del self._lanes[lane.owner]
            if not self._lanes:
                self._fronts.clear()

    def _compact(self) -> None:
        """Drop stale entries. Otherwise they leave only at the head, which may take years."""
        queued = self._queued = {key: self._queued[key] for key in self._due}
        self._entries, self._fronts = len(queued), []
        for lane in list(self._lanes.values()):
            lane.heap = [entry for entry in lane.heap if queued.get(entry[2]) is entry]
            heapq.heapify(lane.heap)
            self._line_up(lane)

    def _turn(self, now: float) -> str | None:
        return self._fronts[0][2] if self._fronts and self._fronts[0][0] <= now else None

    def _settle(self, left: int) -> int:
        """Bring the first front in line with the true deadlines, clearing at most `left` entries.

        Return how many more it could have cleared. If that is 0, the front may still be stale.
        """
        while self._fronts and left:
            left -= 1
            lane = self._lanes.get(self._fronts[0][2])
            if lane is None or lane.front is not self._fronts[0]:
                heapq.heappop(self._fronts)
                continue
            at, _, key = entry = lane.heap[0]
            if self._queued.get(key) is not entry:
                self._pop(lane)  # replaced by an earlier entry
                continue
            due = self._due.get(key)
            if due == at:
                return left + 1
            del self._queued[self._pop(lane)]
            if due is not None:
                self._push(key, due, lane.owner)
        return left
