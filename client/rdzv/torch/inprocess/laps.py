"""Notices a world that has only repeated the one before.

A script that counts only epochs begins the current one again in each world. If a collective fails
at its end, the steps before that are no progress, and the job would go round for ever.
"""

from collections.abc import Mapping, Sequence
from typing import Any


class Laps:
    """Compares where two worlds have ended: after how many steps, and with which counters."""

    def __init__(self) -> None:
        self.dicts: Sequence[Mapping[Any, Any]] = ()
        """The script's dicts in this world."""
        self._last: tuple[int, list[int]] = (0, [])

    def repeats(self, steps: int) -> bool:
        """Any thread may ask. Without counters, nothing shows that the script went back."""
        counters = self._counters()
        return bool(counters) and (steps, counters) == self._last

    def note_end(self, steps: int) -> None:
        self._last, self.dicts = (steps, self._counters()), ()

    def _counters(self) -> list[int]:
        plain = (list(dict.values(one)) for one in self.dicts if isinstance(one, dict))
        return [value for values in plain for value in values if type(value) is int]
