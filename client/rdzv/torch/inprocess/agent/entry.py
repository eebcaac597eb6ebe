"""Decides how long a new world waits for workers that are still busy in the old one."""

import math
from typing import NamedTuple


class Limit(NamedTuple):
    """A time, and the setting that a user would raise."""

    seconds: float
    setting: str

    def __str__(self) -> str:
        return f"{self.seconds:g} s ({self.setting})"


class EntryDeadline:
    """Serves one group of workers. They get the long limit while either flag is set."""

    def __init__(self) -> None:
        self.is_needed = False
        """These workers have the state, and no others have brought it into the new world."""
        self.is_cut_short = False
        """A newcomer has ended the world at any point. Busy workers are not to blame for that."""
        self.at = self._since = math.inf

    @property
    def is_running(self) -> bool:
        return self._since < math.inf

    def start(self, now: float) -> None:
        """Another world gives no more time to workers that have not entered the last one."""
        self._since = min(self._since, now)

    def stop(self) -> None:
        self.at = self._since = math.inf

    def exceeded(self, now: float, short: Limit, long: Limit) -> Limit | None:
        """Return the limit that is over. The short one counts from when the long one lapses."""
        if self.is_needed or self.is_cut_short:
            self.at = self._since + long.seconds
            return long if now >= self.at else None
        if self.is_running:
            self.at = min(self.at, now + short.seconds)
        return short if now >= self.at else None
