"""Times the job's wait for the nodes that the training network has cut off. It reads no clock."""

import math
from typing import NamedTuple


class Extent(NamedTuple):
    """How far a fault reaches."""

    cut_off: frozenset[str]
    is_widespread: bool


class Outage:
    """Lasts from a test that finds nodes cut off until the network works again.

    The ports of a switch fail and return one by one, so each change starts the wait anew. But a
    port that flaps must not hold the job forever. So a change counts only early on, and only once,
    unless it ends a widespread fault. The last ports would get no time otherwise.
    """

    def __init__(self) -> None:
        self._began_at = self._changed_at = math.inf
        self._extent: Extent | None = None
        self._changes: set[tuple[Extent | None, Extent]] = set()

    @property
    def has_begun(self) -> bool:
        return self._extent is not None

    def waited_s(self, now: float) -> float:
        return max(0.0, now - self._changed_at)

    def note(self, now: float, extent: Extent, changes_for_s: float) -> bool:
        """Return True if the wait starts anew. Changes count for so long after the first test."""
        change = self._extent, extent
        has_ebbed = self._extent and self._extent.is_widespread and not extent.is_widespread
        is_new = has_ebbed or (self._extent != extent and change not in self._changes)
        self._extent, self._began_at = extent, min(self._began_at, now)
        if not is_new or now > self._began_at + changes_for_s:
            return False
        self._changed_at = now
        self._changes.add(change)
        return True
