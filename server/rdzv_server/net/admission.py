"""Connection limits, and which unauthenticated connection is closed first.

An *opening* is a connection whose hello has not been accepted yet. Openings get few of the
descriptors, so strangers cannot take them all. There is no quota per address, because a whole
cluster may connect from one. Its surplus waits in the listen backlog.

That backlog is a queue, so idle openings lock out all clients behind them. A flood differs from a
large job in its outcome: most of its connections never get in. During a flood, openings are evicted
quickly from the stage at which most are stuck.

TLS handshakes are the exception. An abandoned one looks just like one on a slow link, so neither is
evicted early. When they hold up the queue, they are set aside and keep their time elsewhere.
"""

import enum
import math
from collections import Counter, deque
from collections.abc import Callable, Container, Hashable, Iterable

from msgspec import Struct

RESERVE = 64
"""Descriptors kept for logs, listeners, the loop, databases, and for refusing a connection."""

UNLIMITED = 1 << 20
"""This stands for `unlimited` open files. It is the most that Linux allows by default."""

LINGER_SHARE = 1 / 16
"""This is half of the connections that the quota of one run leaves for the others."""

OPENINGS_MAX = 256
"""A hello takes one round trip, so this many openings let in thousands of clients a second. The
limit bounds what strangers can cost in memory and handshakes.
"""

OPENINGS_PER_HOST = 32
"""If an address has more openings than this, its own are evicted first."""

EVICT_AFTER_S = 2.0
"""Only a flood evicts a younger opening. An honest client on a slow network is done by then."""

JUDGED_AFTER_S = 1.0
"""Places must be scarce for this long before it counts as a flood. Clients wait in the listen
backlog meanwhile.
"""

FLOOD_LASTS_S = 5.0
"""A flood is remembered this long, so that a short pause does not earn it another second."""

STALL_S = 0.3
"""An acceptor without room checks three times in this period. A longer gap means that the server
was stalled or had room.
"""

ASIDE_MAX = 1024
"""This many TLS handshakes can be set aside. With 2 s for each, that absorbs 500 a second, which is
about as many as one core can answer."""

ASIDE_AFTER_S = 0.08
"""Handshakes are set aside when no client has got in for this long, just under an acceptor's retry.
A large job that keeps getting in is left alone, since more handshakes at once would slow them all.
"""

ABANDONED_MIN = 32
"""Setting aside begins when this many more handshakes have failed than succeeded, and ends when as
many succeed in a row. A job on busy machines also pauses, but its handshakes succeed."""

HOGS_MIN, HOGS_WITHIN_S, HOG_S = 32, 8.0, 0.25
"""A hog is an opening that fails after holding a scarce place for `HOG_S`. That is dozens of
honest ones, so successes cannot make up for many hogs. Those set aside fail only after 5 s.
"""


class Stage(enum.IntEnum):
    """How far an opening has come."""

    SILENT = 0
    """Its first message is incomplete. A client sends that at once, however far away it is."""
    SPOKE = 1
    """It has sent a hello without a ticket, as any stranger can. Its proof takes a round trip."""
    CREDIBLE = 2
    """It has shown a ticket or a proof, or needs none. A flood does not evict it early."""
    HANDSHAKE = 3
    """It has begun TLS but sent no hello. A flood does not evict it, but it can be set aside."""
    QUEUED = 4
    """Its first bytes wait for the server. They may be a member's hello, so a flood spares it."""


FLOOD_EVICT_AFTER_S = {Stage.SILENT: 0.02, Stage.SPOKE: 0.06}
"""These replace `EVICT_AFTER_S` in a flood: 256 places serve 12,800 or 4,200 connects a second."""


def capacity(nofile: int) -> int:
    """Return how many connections a limit of open files allows. Negative means unlimited."""
    return max(1, (UNLIMITED if nofile < 0 else nofile) - RESERVE)


class _Opening(Struct):
    host: str
    since: float
    abort: Callable[[], None]
    stage: Stage = Stage.SILENT
    ticket: Hashable = None
    """The ticket that makes it credible, if any."""
    is_aside: bool = False


class Admission:
    """Counts the connections of this process. Any hashable object can stand for a connection.

    Methods ignore entries that they do not know, because an entry can be evicted at any time.
    """

    def __init__(self, connections_max: int, openings_max: int | None = None) -> None:
        self.connections_max = connections_max
        quarter = max(1, min(OPENINGS_MAX, connections_max // 4))
        self.openings_max = quarter if openings_max is None else openings_max
        self.evicted = self.turned_away = 0
        self._connections: set[object] = set()
        self._lingering: set[object] = set()
        self._openings: dict[object, _Opening] = {}
        """The oldest comes first."""
        self._aside: dict[object, _Opening] = {}
        self._aside_max = min(ASIDE_MAX, connections_max // 4 - self.openings_max)
        self._abandoned = 0
        self._hogs = deque([-math.inf] * HOGS_MIN, HOGS_MIN)
        """When the last ones were last known to hold a scarce place."""
        self._is_hogged = False
        self._blocked_since: float | None = None
        """Connections have been waiting since then, and no client has got in."""
        self._by_host: Counter[str] = Counter()
        self._greedy: set[str] = set()
        """Addresses with more than `OPENINGS_PER_HOST`."""
        self._waiting: dict[Callable[[], None], None] = {}
        self._by_stage: Counter[Stage] = Counter()
        self._by_ticket: Counter[Hashable] = Counter()
        self._pressed_at = self._judged_at = self._flood_until = float("-inf")
        self._balance = 0
        """Openings that got in since `_judged_at`, minus those that ended otherwise."""

    @property
    def connections(self) -> int:
        return len(self._connections)

    @property
    def openings(self) -> int:
        return len(self._openings) + len(self._aside)

    @property
    def full(self) -> bool:
        return len(self._connections) >= self.connections_max

    @property
    def scarce(self) -> bool:
        """True if the free descriptors may be needed for hellos."""
        return len(self._connections) + self.openings_max >= self.connections_max

    @property
    def crowded(self) -> bool:
        return len(self._openings) >= self.openings_max

    def opened(self, entry: object, host: str, now: float, abort: Callable[[], None]) -> None:
        """Count a new connection from `host` as an opening. `abort` is called to evict it."""
        self._connections.add(entry)
        self._openings[entry] = _Opening(host, now, abort)
        self._by_stage[Stage.SILENT] += 1
        self._by_host[host] += 1
        if self._by_host[host] > OPENINGS_PER_HOST:
            self._greedy.add(host)

    def advanced(self, entry: object, stage: Stage, ticket: Hashable = None) -> None:
        """Move an opening on. One ticket protects half of the places, since it may be the flood."""
        opening = self._openings.get(entry)
        if opening is None:
            return
        self._release_ticket(opening)
        if stage is Stage.CREDIBLE and ticket is not None:
            left = self.connections_max - len(self._connections) + len(self._openings)
            if 2 * self._by_ticket[ticket] >= min(self.openings_max, left):
                stage = Stage.SPOKE
            else:
                self._by_ticket[ticket] += 1
                opening.ticket = ticket
        self._by_stage[opening.stage] -= 1
        self._by_stage[stage] += 1
        opening.stage = stage

    def queued(self, entry: object, waits: bool) -> None:
        """Note whether the first input of an opening is waiting for its turn."""
        before, after = (Stage.SILENT, Stage.QUEUED) if waits else (Stage.QUEUED, Stage.SILENT)
        if (opening := self._openings.get(entry)) is not None and opening.stage is before:
            self.advanced(entry, after)

    def _release_ticket(self, opening: _Opening) -> None:
        ticket, opening.ticket = opening.ticket, None
        if ticket is not None and (left := self._by_ticket.pop(ticket) - 1):
            self._by_ticket[ticket] = left

    def pressed(self, now: float) -> bool:
        """Note that a connection finds no room, and return True if openings may be evicted.

        The first call returns False. After a stall of the server all openings are old, but their
        hellos may just be unread.
        """
        recently_pressed, self._pressed_at = now - self._pressed_at < STALL_S, now
        if recently_pressed and now - self._judged_at < JUDGED_AFTER_S:
            return True
        failing = self._balance <= -self.openings_max and now - self._judged_at < FLOOD_LASTS_S
        if not recently_pressed and failing:
            return False  # A flood must not wipe out its record by hanging up for a moment.
        if recently_pressed:
            stuck = sum(
                one.since <= self._judged_at and one.stage in FLOOD_EVICT_AFTER_S
                for one in self._openings.values()
            )
            self._flood_until = now + FLOOD_LASTS_S if self._balance < stuck else now
        self._judged_at, self._balance = now, 0
        return recently_pressed

    def flooded(self, now: float) -> bool:
        """True while places are scarce and most openings never get in."""
        return now < self._flood_until

    def hogged(self, now: float) -> bool:
        """True if many openings have lately held scarce places in vain, however many got in."""
        return now - self._hogs[0] < HOGS_WITHIN_S

    def hold(self, holder: object) -> None:
        """Count another descriptor, such as a store's port, until `closed` is called."""
        self._connections.add(holder)

    def greeted(self, entry: object) -> None:
        """End an opening because its hello was accepted."""
        opening = self._aside.pop(entry, None) or self._drop_opening(entry, 1)
        if opening is not None:
            if opening.stage is not Stage.SILENT:  # store clients need no handshake
                self._blocked_since = self._blocked_since if self._is_hogged else None
                self._abandoned = max(0, self._abandoned - 1)
            self._notify()

    def handed_over(self, old: object, new: object) -> None:
        """Count a connection under a new entry, and no longer as an opening."""
        if old in self._connections:
            self._connections.remove(old)
            self._connections.add(new)
            self.greeted(old)

    def may_linger(self, entry: object) -> bool:
        """Return True if a connection that belongs to no run any more may stay open for a while."""
        if len(self._lingering) < self.connections_max * LINGER_SHARE:
            self._lingering.add(entry)
        return entry in self._lingering

    def closed(self, entry: object) -> None:
        self._lingering.discard(entry)
        if entry in self._connections:
            self._connections.remove(entry)
            self._count_failure(self._aside.pop(entry, None) or self._drop_opening(entry, -1))
            self._notify()

    def evict(self, now: float, among: Container[object] | None = None) -> bool:
        """Abort the `victim`, if there is one. Its descriptor counts until `closed` is called."""
        if self.full and 4 * max(self._by_ticket.values(), default=0) > 3 * len(self._openings):
            for entry, opening in self._openings.items():  # It got its share when there was room.
                self.advanced(entry, opening.stage, opening.ticket)
        chosen = self.victim(now, among)
        if chosen is None:
            return self.full and self._evict_aside(now)
        abort = self._openings[chosen].abort
        self._count_failure(self._drop_opening(chosen, -1))
        self.evicted += 1
        abort()
        self._notify()
        return True

    def victim(self, now: float, among: Container[object] | None = None) -> object | None:
        """Return the oldest opening whose time is up, preferring addresses that have too many."""
        chosen = None
        for entry, opening in self._openings.items():
            if now - opening.since <= EVICT_AFTER_S:
                break
            if among is not None and entry not in among:
                continue
            greedy = opening.host in self._greedy
            if chosen is None or greedy:
                chosen = entry
            if greedy or not self._greedy:
                break
        if chosen is None and among is None and (self.flooded(now) or self.full):
            chosen = self._victim_of_flood(now)
            if chosen is None and self.full:  # It would turn a client away instead.
                return self._oldest_idle(now)
        return chosen

    def _oldest_idle(self, now: float) -> object | None:
        for entry, opening in self._openings.items():
            if now - opening.since > FLOOD_EVICT_AFTER_S.get(opening.stage, math.inf):
                return entry
        return None

    def _victim_of_flood(self, now: float) -> object | None:
        stage = max(FLOOD_EVICT_AFTER_S, key=self._by_stage.__getitem__)
        if 4 * self._by_stage[stage] < len(self._openings):
            return None  # credible clients hold most places, and the rest may just be unread
        # Other addresses are spared only if the greedy ones hold enough places to keep the queue
        # moving.
        spare = 4 * sum(self._by_host[host] for host in self._greedy) > 3 * len(self._openings)
        # A mixed flood would otherwise park half of its connections at the other stage.
        stuck = {
            one: after_s
            for one, after_s in FLOOD_EVICT_AFTER_S.items()
            if 8 * self._by_stage[one] >= len(self._openings)
        }
        young_s = min(stuck.values())
        for entry, opening in self._openings.items():
            if (age_s := now - opening.since) <= young_s:
                break
            if age_s > stuck.get(opening.stage, math.inf) and (
                opening.host in self._greedy or (opening.stage is stage and not spare)
            ):
                return entry
        return None

    def set_aside(self, now: float, queued: Iterable[object] = ()) -> list[object]:
        """Free the places of handshakes that hold up waiting connections, and return those.

        The `queued` ones wait for the server. More of them would only make all of them time out.
        """
        if self._blocked_since is None:
            self._blocked_since = now
        since = self._blocked_since
        self._is_hogged = self.hogged(now)
        if now - since < ASIDE_AFTER_S or not (self._is_hogged or self._abandoned >= ABANDONED_MIN):
            return []
        self._blocked_since = None
        moved, kept = [], set(queued)
        for entry, opening in list(self._openings.items()):
            if opening.stage is Stage.HANDSHAKE and opening.since <= since and entry not in kept:
                # Ages are taken at `since`, so that a stall of the server evicts no handshake.
                if len(self._aside) >= self._aside_max and not self._evict_aside(since):
                    break
                self._drop_opening(entry, 0)
                self._aside[entry], opening.is_aside = opening, True
                moved.append(entry)
        return moved

    def _evict_aside(self, now: float) -> bool:
        oldest = next(iter(self._aside), None)
        if oldest is None or now - self._aside[oldest].since <= EVICT_AFTER_S:
            return False
        self.evicted += 1
        self._count_failure(self._aside[oldest])
        self._aside.pop(oldest).abort()
        return True

    def _count_failure(self, opening: _Opening | None) -> None:
        """A handshake that completes but leads to no accepted hello has wasted its place too."""
        if opening is None:
            return
        if opening.is_aside or self._pressed_at - opening.since > HOG_S:
            self._hogs.append(max(opening.since, self._pressed_at))
        if opening.stage is not Stage.SILENT:
            self._abandoned += 1
            if self._abandoned >= ABANDONED_MIN:
                self._abandoned = 2 * ABANDONED_MIN

    def when_room(self, callback: Callable[[], None]) -> None:
        """Call back once when there is room. The callback must not accept a connection itself."""
        self._waiting[callback] = None

    def forget(self, callback: Callable[[], None]) -> None:
        self._waiting.pop(callback, None)

    def _drop_opening(self, entry: object, outcome: int) -> _Opening | None:
        opening = self._openings.pop(entry, None)
        if opening is None:
            return None
        self._balance += outcome
        self._release_ticket(opening)
        self._by_stage[opening.stage] -= 1
        self._by_host[opening.host] -= 1
        if self._by_host[opening.host] <= OPENINGS_PER_HOST:
            self._greedy.discard(opening.host)
        if not self._by_host[opening.host]:
            del self._by_host[opening.host]
        return opening

    def _notify(self) -> None:
        if self._waiting and not self.full and not self.crowded:
            waiting, self._waiting = self._waiting, {}
            for callback in waiting:
                callback()
