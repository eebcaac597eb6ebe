"""Bursts of broken connections.

If most connections break together, the network or a proxy failed and the nodes are alive. There may
be thousands, so each one is counted in constant time.
"""

import math
from collections.abc import Callable, Iterable

from msgspec import Struct, field

BURST_S = 0.1
"""Connections that break within this time of the first one have a common cause."""

BURST_GAP_S = 0.03
"""A burst goes on while each disconnect follows the last within this time. The server reads
thousands of them one by one, between the hellos of nodes that are already back.
"""

BURST_GAP_S_EACH, BURST_GAP_S_MAX = 0.001, 0.5
"""A large burst keeps the proxy and the server busy, so its gaps may grow with its size."""

BURST_MIN = 3
"""Two broken connections are still more likely two dead nodes."""


class Burst(Struct):
    """The sessions that lost their connections together, and have not come back."""

    began: float = -math.inf
    _last: float = -math.inf
    _away: set[int] = field(default_factory=set)
    _new: dict[int, None] = field(default_factory=dict)
    _fault: tuple[float, float] = (math.inf, -math.inf)
    """The beginning and the end of the last burst that was blamed on the network."""

    def __len__(self) -> int:
        return len(self._away)

    def remove(self, session_id: int) -> None:
        """Stop counting a session that has resumed or ended."""
        self._away.discard(session_id)
        self._new.pop(session_id, None)

    def blame_network(self) -> list[int]:
        """Return the sessions that are away and that no earlier call returned."""
        self._fault = self.began, self._last
        found = list(self._new)
        self._new.clear()
        return found

    def explains(self, dropped_at: float) -> bool:
        """True if a connection broke together with those that the network has cut."""
        return self._fault[0] - BURST_GAP_S_MAX <= dropped_at <= self._fault[1] + BURST_GAP_S_MAX

    def _is_most_of(self, nodes: int) -> bool:
        return len(self._away) >= BURST_MIN and 2 * len(self._away) > nodes

    def _is_over(self, now: float, gap_s: float = BURST_GAP_S) -> bool:
        gap_s = max(gap_s, min(BURST_GAP_S_EACH * len(self._away), BURST_GAP_S_MAX))
        return now - self.began > BURST_S and now - self._last > gap_s

    def _count(self, session_id: int, now: float) -> None:
        self._last = now
        self._away.add(session_id)
        self._new[session_id] = None


class ServerBurst(Burst):
    """The latest burst among the nodes of all runs."""

    _absent: set[int] = field(default_factory=set)
    """The nodes that have lost their connection, in this burst or earlier."""
    _queued: set[int] = field(default_factory=set)
    """The connected nodes that have a queue of requests."""

    def add(self, session_id: int, now: float) -> None:
        """Count a broken connection. After a pause, it starts a new burst."""
        if self._is_over(now):
            self.began = now
            self._away.clear()
            self._new.clear()
        self._count(session_id, now)

    def note_restored(self, session_ids: Iterable[int]) -> None:
        """After a restart of the server, no node has a connection yet."""
        self._absent.update(session_ids)

    def note_absent(self, session_id: int) -> None:
        self._absent.add(session_id)
        self._queued.discard(session_id)

    def note_queue(self, session_id: int) -> None:
        """The end of this connection would wait behind its requests, so it may be broken too."""
        if session_id not in self._absent:
            self._queued.add(session_id)

    def end_queues(self, is_queued: Callable[[int], bool]) -> None:
        self._queued = set(filter(is_queued, self._queued))

    def remove(self, session_id: int) -> None:
        super().remove(session_id)
        self._absent.discard(session_id)
        self._queued.discard(session_id)

    def is_network(self, nodes: int) -> bool:
        """True if the burst covers most of the nodes that were connected when it began."""
        return self._is_most_of(nodes - len(self._absent) - len(self._queued) + len(self))


class RunBurst(Burst):
    """The latest burst among a run's members, with those that are away since an earlier fault."""

    reported: bool = False
    """This burst was logged as a network fault."""

    def add(self, session_id: int, now: float, everybody: ServerBurst) -> None:
        """Count a broken connection. A time in which other runs lost theirs is no pause, and nor
        is a short one after a fault of the network.
        """
        goes_on = everybody.began <= self._last or everybody.explains(self._last)
        if self._is_over(now, BURST_GAP_S_MAX if goes_on else BURST_GAP_S):
            self.began, self.reported = now, False
            self._away.difference_update(self._new)
            self._new.clear()
        self._count(session_id, now)

    def is_network(self, members: int) -> bool:
        """True if the burst covers more than half of the members, and more than a few."""
        return self._is_most_of(members)

    def follows(self, dropped_at: float) -> bool:
        """True if a connection broke just before those that the network has cut."""
        return self.explains(dropped_at) and dropped_at < self._fault[0]
