"""Counts faults, and measures how long runs take to recover."""

import contextlib
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Literal

from tests.chaos.crew import Crew

Kind = Literal["loss", "return"]
"""After a `loss`, the remaining members go on. After a `return`, they may wait for a member."""

POLL_S = 0.01
STUCK_S = 30.0
"""This far exceeds a lease, a last call and any pause. A run that needs longer is stuck.

One intended wait is longer, and fails the campaign too. If a server loses its state while only
standbys are left, they keep the places of the dead free for `REJOIN_S`. Nobody can tell that those
are dead. The server's log then says "the last call is over" of a run that is full.
"""

SLOWEST_SHOWN = 5


class Meter:
    """Collects counts and times from all threads."""

    def __init__(self, stop: threading.Event, faults_max: int) -> None:
        self.stopping = stop
        self.faults: Counter[str] = Counter()
        self.times: dict[Kind, list[float]] = defaultdict(list)
        self.net_times: dict[Kind, list[float]] = defaultdict(list)
        """The same times without waits for a CPU, which are the machine's fault."""
        self.slowest: dict[Kind, list[tuple[float, str]]] = defaultdict(list)
        self.stuck: list[str] = []
        self.notes: list[str] = []
        """A log of faults and recoveries, on the same clock as the histories."""
        self.disturbances = 0
        """This changes with each overlapping fault. A recovery during one is not timed."""
        self._disturbing = 0
        self.untimed = 0
        self._faults_max = faults_max
        self._lock = threading.Lock()

    @property
    def total(self) -> int:
        return sum(self.faults.values())

    def allow(self, faults_max: int) -> None:
        """Set the limit on the total number of faults."""
        self._faults_max = faults_max

    @property
    def over(self) -> bool:
        return self.stopping.is_set() or self.total >= self._faults_max

    def fault(self, name: str) -> float:
        """Count a fault, and return the current time."""
        now = time.monotonic()
        with self._lock:
            self.faults[name] += 1
            self.notes.append(f"{now:.3f} {name}")
        return now

    @contextlib.contextmanager
    def on_top(self) -> Iterator[None]:
        """Mark the block as a fault that overlaps with others."""
        self._disturb(1)
        try:
            yield
        finally:
            self._disturb(-1)

    def _disturb(self, change: int) -> None:
        with self._lock:
            self.disturbances += 1
            self._disturbing += change

    def pause(self, seconds: float) -> None:
        """Sleep, but wake up if the campaign is stopped."""
        self.stopping.wait(seconds)

    def measure(self, crews: Sequence[Crew], since: float, kind: Kind, what: str) -> None:
        """Wait until each crew has recovered after `since`, and record how long that took."""
        before, deadline = self.disturbances, time.monotonic() + STUCK_S
        waits = {crew.run: crew.waits() for crew in crews}
        waiting = list(crews)
        while waiting and not self.stopping.is_set():
            for crew in list(waiting):
                at = crew.together(since)
                if at is not None:
                    waiting.remove(crew)
                    held_up_s = crew.held_up(waits[crew.run])
                    self._take(kind, at - since, held_up_s, f"{what} of {crew.run}", before)
            if time.monotonic() > deadline:
                if before == self.disturbances:
                    with self._lock:
                        self.stuck += [f"after {what}: {crew.describe()}" for crew in waiting]
                    return
                before, deadline = self.disturbances, time.monotonic() + STUCK_S
            self.pause(POLL_S)

    def _take(self, kind: Kind, seconds: float, held_up_s: float, what: str, before: int) -> None:
        with self._lock:
            timed = before == self.disturbances and not self._disturbing
            self.notes.append(
                f"{time.monotonic():.3f} recovered after {seconds:.3f} s ({kind}, "
                f"{held_up_s:.3f} s held up{'' if timed else ', not timed'}): {what}"
            )
            if not timed:
                self.untimed += 1
                return
            self.times[kind].append(seconds)
            self.net_times[kind].append(max(0.0, seconds - held_up_s))
            what = f"{what} ({held_up_s:.2f} s held up)"
            slowest = sorted([*self.slowest[kind], (seconds, what)], reverse=True)
            self.slowest[kind] = slowest[:SLOWEST_SHOWN]
