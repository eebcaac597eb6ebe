"""When heartbeats are due, and when their answers are overdue. Pure; times are monotonic seconds."""

import random
from collections import deque

SLOW_S = 0.15
"""With a shorter round trip a reconnect fits into the server's usual grace of 1 s."""

SAMPLES = 3
"""The round trip is the shortest of so many, since one slow answer may only mean a busy server."""


class RoundTrip:
    """How slow the link is. Hellos and heartbeats measure it: TCP's own figure ends at the first proxy."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self.slow_s = 0.0
        """The round trip, or 0 if the link is not known to be slow."""

    @property
    def slow_ms(self) -> int:
        """For the wire."""
        return round(self.slow_s * 1000)

    def measured(self, took_s: float) -> bool:
        """Take a sample. True if a heartbeat should follow now, to confirm it or to tell the server of a change."""
        self._samples.append(took_s)
        shortest_s = min(self._samples)
        if len(self._samples) == 1:
            return shortest_s >= SLOW_S
        before_s, self.slow_s = self.slow_s, shortest_s if shortest_s >= SLOW_S else 0.0
        return bool(before_s) != bool(self.slow_s)


class Heartbeats:
    """The heartbeats of one connection.

    One is due every third of the lease. Half a lease without an answer means that the connection is
    dead in one direction at least; the other half is left for a new one.
    """

    def __init__(self) -> None:
        self.due_at: float | None = None
        self.asked_at = 0.0
        """When the heartbeat was sent whose answer is waited for, or came last."""
        self._lease_s = 0.0
        self._waiting: tuple[int, float] | None = None

    def start(self, now: float, lease_s: float, rng: random.Random) -> None:
        """A connection was welcomed."""
        self._lease_s, self._waiting = lease_s, None
        # The phase is random, so that the heartbeats of a whole world do not come together.
        self.due_at = now + lease_s / 3 * rng.uniform(0.5, 1.0)

    def stop(self) -> None:
        """The connection is gone."""
        self.due_at = self._waiting = None

    @property
    def answer_s(self) -> float:
        """Patience for an answer."""
        return self._lease_s / 2

    @property
    def overdue_at(self) -> float | None:
        """When the connection must be given up if no answer comes."""
        return None if self._waiting is None else self._waiting[1] + self.answer_s

    @property
    def next_at(self) -> float | None:
        """When the session must look again: the next one is due, or patience is over."""
        overdue_at = self.overdue_at
        if self.due_at is None or overdue_at is None:
            return self.due_at
        return min(self.due_at, overdue_at)

    def sent(self, now: float, request_id: int) -> None:
        """A heartbeat was sent."""
        self.due_at = now + self._lease_s / 3
        if self._waiting is None:
            self._waiting = (request_id, now)
            self.asked_at = now

    def answered(self, request_id: int) -> bool:
        """True if the reply belongs to the heartbeat that is waited for."""
        if self._waiting is None or self._waiting[0] != request_id:
            return False
        self._waiting = None
        return True
