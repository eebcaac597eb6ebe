"""Follows the integers in the script's dicts, which are the only sign of its position.

A script that counts only epochs begins the current one again in each world. If a collective fails
at its end, the steps before that are no progress, and the job would go round for ever. And a rank
that has skipped batches alone would pass its position on to all others.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import NamedTuple

DEPTH_MAX, ENTRIES_MAX = 3, 1000
"""Counters are near the top. A dict may also hold a vocabulary, or itself."""

Path = tuple[object, ...]


class Jump(NamedTuple):
    """The state of another rank has moved a counter of this one."""

    text: str
    is_position: bool
    """No other counter of steps or batches shows that the ranks were together."""


class Laps:
    """Compares where two worlds have ended: after how many steps, and with which counters."""

    def __init__(self) -> None:
        self._dicts: Sequence[object] = ()
        self._steps = 0
        self._first: dict[Path, int] = {}
        self._last: dict[Path, int] = {}

    def begin(self, dicts: Sequence[object]) -> Jump | None:
        """Follow the dicts of a new world, and return the jump if they have moved ahead.

        Ranks may stand on both sides of an epoch's end, where a counter of batches returns to 0.
        A number that this rank never changes, such as the best step of rank 0, is no position.
        """
        self._dicts, first, last = dicts, self._first, self._last
        self._first = now = self._read()
        grown = {path: last[path] - first[path] for path in last if path in first and path in now}
        wrapped = {path for path in grown if not last[path] and (self._steps or grown[path])}
        moves = {one: now[one] - last[one] for one in grown if now[one] and one not in wrapped}
        far = [path for path in moves if abs(moves[path]) > 1 and (grown[path] or not self._steps)]
        if not far or max(moves.values()) <= 0:
            return None
        agreed = (abs(move) <= 1 and grown[path] >= self._steps > 0 for path, move in moves.items())
        return Jump(f"{far[0][-1]!r} from {last[far[0]]} to {now[far[0]]}", not any(agreed))

    @property
    def has_moved(self) -> bool:
        """True if a counter has changed in this world."""
        return bool(self._dicts) and self._read() != self._first

    def repeats(self, steps: int) -> bool:
        """Any thread may ask. Without counters, nothing shows that the script went back."""
        counters = self._read()
        return bool(counters) and (steps, counters) == (self._steps, self._last)

    def end(self, steps: int) -> None:
        self._steps, self._last, self._dicts = steps, self._read(), ()

    def _read(self) -> dict[Path, int]:
        return {path: value for path, value in leaves(self._dicts) if type(value) is int}


def leaves(dicts: Sequence[object]) -> Iterator[tuple[Path, object]]:
    """Yield the values in these dicts, and in the dicts inside them."""
    for number, one in enumerate(dicts):
        yield from _leaves(one, (number,))


def _leaves(value: object, path: Path) -> Iterator[tuple[Path, object]]:
    if isinstance(value, dict) and len(path) <= DEPTH_MAX:
        for key, inner in list(islice(dict.items(value), ENTRIES_MAX)):
            yield from _leaves(inner, (*path, key))
    else:
        yield path, value
