"""Follows the integers in the script's dicts, which are the only sign of its position.

A script that counts only epochs begins the current one again in each world. If a collective fails
at its end, the steps before that are no progress, and the job would go round for ever. And a rank
that has skipped batches alone would pass its position on to all others.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

DEPTH_MAX, ENTRIES_MAX = 3, 1000
"""Counters are near the top. A dict may also hold a vocabulary, or itself."""

Path = tuple[object, ...]


class Laps:
    """Compares where two worlds have ended: after how many steps, and with which counters."""

    def __init__(self) -> None:
        self.dicts: Sequence[object] = ()
        """The script's dicts in this world."""
        self._steps = 0
        self._counters: dict[Path, int] = {}

    def repeats(self, steps: int) -> bool:
        """Any thread may ask. Without counters, nothing shows that the script went back."""
        counters = self._read()
        return bool(counters) and (steps, counters) == (self._steps, self._counters)

    def jumped(self) -> bool:
        """True if the state of another rank has moved this one ahead.

        Ranks may stand on both sides of an epoch's end, where a counter of batches returns to 0.
        """
        old = self._counters
        moves = [new - old[path] for path, new in self._read().items() if new and old.get(path)]
        return any(move > 0 for move in moves) and any(abs(move) > 1 for move in moves)

    def note_end(self, steps: int) -> None:
        self._steps, self._counters, self.dicts = steps, self._read(), ()

    def _read(self) -> dict[Path, int]:
        return dict(_integers(dict(enumerate(self.dicts)), ()))


def _integers(value: object, path: Path) -> Iterator[tuple[Path, int]]:
    if type(value) is int:
        yield path, value
    elif isinstance(value, dict) and len(path) <= DEPTH_MAX:
        for key, inner in list(islice(dict.items(value), ENTRIES_MAX)):
            yield from _integers(inner, (*path, key))
