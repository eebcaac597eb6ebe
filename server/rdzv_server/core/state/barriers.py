"""Barrier rounds as data: who must come, who is there, what was decided.

A round is named (scope, name, number). It is decided once, for all of its members alike, and the
decision is kept for those who have not had it yet: a retry, or a member that comes too late (S14, S17).
A member's next arrival after a decision counts for the next round, however slow the others are to read
the release (S15). The rules of asking are in `barriers`.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice

import msgspec

from rdzv_proto import limits
from rdzv_proto.messages import Error, Released
from rdzv_server.core.state.quotas import bytes_of
from rdzv_server.core.state.sessions import Session

ARRIVAL_BYTES = 400
DECISION_BYTES = 500
MEMBER_BYTES = 100
"""Memory of an arrival and of a decision without their payloads, and of one member in a set or table."""


@dataclass(frozen=True, slots=True)
class Terms:
    """What the members of a round must agree on."""

    of: str
    """`nodes`, `workers` or `count`."""
    needed: int
    members: frozenset[int] | None = None
    """Ranks; None: all from 0 to `needed`, or (`count`) anybody."""

    def includes(self, member: int) -> bool:
        """True if that member takes part."""
        if self.members is not None:
            return member in self.members
        return self.of == "count" or member < self.needed

    def ranks(self) -> Iterator[int]:
        """All who take part; none can be named with `count`."""
        if self.members is not None:
            yield from sorted(self.members)
        elif self.of != "count":
            yield from range(self.needed)

    def size(self) -> int:
        """The memory that the list of members takes."""
        return MEMBER_BYTES * len(self.members or ())

    def __str__(self) -> str:
        if self.of == "count":
            return f"any {self.needed}"
        return (
            f"{self.of} {sorted(self.members)}" if self.members else f"all {self.needed} {self.of}"
        )


class Arrival(msgspec.Struct, frozen=True):
    """A member that is there."""

    member: int
    """Its rank; its session id with `count`."""
    session: Session
    request_id: int
    payload: bytes | None
    vote: bool | None


def arrival_bytes(arrival: Arrival) -> int:
    """The memory that an arrival takes while it waits."""
    return ARRIVAL_BYTES + len(arrival.payload or b"")


@dataclass(slots=True)
class Usage:
    """The memory that the barriers of one generation, or of a run, take together."""

    open_bytes: int = 0
    history_bytes: int = 0


@dataclass(frozen=True, slots=True)
class RoundResult:
    """How a round ended, for all its members."""

    round: int
    terms: Terms
    reply: Released | Error
    answered: tuple[tuple[int, int], ...] = ()
    """(session id, request id) of those that waited for it."""
    size: int = field(init=False)
    """The memory that it takes."""

    def __post_init__(self) -> None:
        members = self.terms.size() + MEMBER_BYTES * len(self.answered)
        object.__setattr__(self, "size", DECISION_BYTES + members + bytes_of(self.reply))


@dataclass(slots=True, eq=False)
class BarrierRounds:
    """All rounds of one name."""

    name: str
    where: str
    """Run and generation, for texts."""
    round: int = 1
    """The open round, or the next one."""
    terms: Terms | None = None
    """Of the open round; None while nobody is there."""
    arrivals: dict[int, Arrival] = field(default_factory=dict)
    payload_bytes: int = 0
    began_at: float = 0.0
    timeout_s: float = 0.0
    serial: int = 0
    """Of the open round; names its deadline."""
    decisions: deque[RoundResult] = field(
        default_factory=lambda: deque(maxlen=limits.BARRIER_ROUNDS_KEPT)
    )
    had: dict[int, int] = field(default_factory=dict)
    """The last round whose decision a member has had. Empty with `count`, where no decision is owed to anybody."""
    usage: Usage = field(default_factory=Usage)
    """Shared with the other barriers of its owner from `Barriers.add` on."""

    @property
    def complete(self) -> bool:
        """Everybody is there."""
        return self.terms is not None and len(self.arrivals) == self.terms.needed

    def missing(self, most: int) -> list[int]:
        """The lowest ranks that have not come. Never all of them: one small request can name a million."""
        ranks = () if self.terms is None else self.terms.ranks()
        return list(islice((rank for rank in ranks if rank not in self.arrivals), most))

    def owed(self, member: int) -> RoundResult | None:
        """The oldest decision that this member takes part in and has not had."""
        decisions, had = self.decisions, self.had.get(member, 0)
        if not decisions or decisions[-1].round <= had:
            return None  # most of the time
        for decision in decisions:
            if decision.round > had and decision.terms.includes(member):
                return decision
        return None

    def decision(self, number: int) -> RoundResult | None:
        """Of one round, if it is still kept."""
        return next((d for d in self.decisions if d.round == number), None)

    def decide(self, reply: Released | Error) -> list[Arrival]:
        """Close the open round; returns those who wait for it."""
        assert self.terms is not None, "a decision on a round that is not open"
        answered = tuple((a.session.id, a.request_id) for a in self.arrivals.values())
        self.keep(RoundResult(self.round, self.terms, reply, answered))
        if self.terms.of != "count":
            self.note_had(self.arrivals, self.round)
        self.round += 1
        return self.take()

    def keep(self, decision: RoundResult) -> None:
        """Add the newest decision. The oldest one makes way if there are too many."""
        if len(self.decisions) == self.decisions.maxlen:
            self.usage.history_bytes -= self.decisions[0].size
        self.decisions.append(decision)
        self.usage.history_bytes += decision.size

    def note_had(self, members: Iterable[int], number: int) -> None:
        """These members have had the decision of that round."""
        before = len(self.had)
        self.had.update(dict.fromkeys(members, number))
        self.usage.history_bytes += MEMBER_BYTES * (len(self.had) - before)

    def forget_oldest(self) -> RoundResult:
        """Drop the oldest decision, and the members that have had no later one."""
        before = self.history_size()
        oldest = self.decisions.popleft()
        self.had = {member: had for member, had in self.had.items() if had > oldest.round}
        self.usage.history_bytes += self.history_size() - before
        return oldest

    def history_size(self) -> int:
        """The memory that past rounds take."""
        return MEMBER_BYTES * len(self.had) + sum(decision.size for decision in self.decisions)

    def cost(self, arrival: Arrival) -> int:
        """The memory that one more arrival adds. The first one brings the terms."""
        terms = 0 if self.arrivals or self.terms is None else self.terms.size()
        return terms + arrival_bytes(arrival)

    def enter(self, arrival: Arrival) -> None:
        """Count a member; a newer arrival of it replaces the older one."""
        if arrival.member in self.arrivals:
            self.withdraw(arrival.member)
        self.usage.open_bytes += self.cost(arrival)
        self.arrivals[arrival.member] = arrival
        self.payload_bytes += len(arrival.payload or b"")

    def withdraw(self, member: int) -> None:
        """It does not count any more, if it did."""
        old = self.arrivals.pop(member, None)
        if old is not None:
            self.payload_bytes -= len(old.payload or b"")
            self.usage.open_bytes -= self.cost(old)

    def take(self) -> list[Arrival]:
        """Empty the open round without a decision."""
        if self.arrivals and self.terms is not None:
            held = self.terms.size() + ARRIVAL_BYTES * len(self.arrivals) + self.payload_bytes
            self.usage.open_bytes -= held
        arrivals = list(self.arrivals.values())
        self.arrivals.clear()
        self.terms = None
        self.payload_bytes = 0
        return arrivals


class Barriers:
    """The barriers of one generation, or of a run."""

    __slots__ = ("_by_name", "usage")

    def __init__(self) -> None:
        self._by_name: dict[str, BarrierRounds] = {}
        self.usage = Usage()

    def __len__(self) -> int:
        return len(self._by_name)

    def find(self, name: str) -> BarrierRounds | None:
        """The barrier of that name, if it is known."""
        return self._by_name.get(name)

    def make_way(self) -> BarrierRounds | None:
        """Remove the one that has been idle longest, if there are as many as there may be.

        Raises:
            OverflowError: all are in use.
        """
        if len(self._by_name) < limits.BARRIER_NAMES_MAX:
            return None
        idle = next((b for b in self._by_name.values() if not b.arrivals), None)
        if idle is None:
            raise OverflowError
        self.usage.history_bytes -= idle.history_size()
        return self._by_name.pop(idle.name)

    def add(self, barrier: BarrierRounds) -> None:
        """Enter a new one, or one that was stored."""
        barrier.usage = self.usage
        self.usage.history_bytes += barrier.history_size()
        self._by_name[barrier.name] = barrier

    def used(self, barrier: BarrierRounds) -> None:
        """A round was decided: it is the last one to make way."""
        if self._by_name.pop(barrier.name, None) is not None:
            self._by_name[barrier.name] = barrier

    def trim(self, current: BarrierRounds) -> list[tuple[BarrierRounds, RoundResult]]:
        """Forget decisions until the history fits its quota, and return them.

        The barrier that has been idle longest goes first. The newest decision of `current` always stays.
        """
        gone: list[tuple[BarrierRounds, RoundResult]] = []
        for barrier in self._by_name.values():
            while len(barrier.decisions) > (1 if barrier is current else 0):
                if self.usage.history_bytes <= limits.BARRIER_HISTORY_BYTES_MAX:
                    return gone
                gone.append((barrier, barrier.forget_oldest()))
        return gone

    def clear(self) -> None:
        """Forget all of them, with their decisions and payloads."""
        self._by_name.clear()
        self.usage = Usage()

    def all(self) -> list[BarrierRounds]:
        """Every barrier that is remembered."""
        return list(self._by_name.values())

    def waiting(self) -> list[BarrierRounds]:
        """Those with somebody in the open round."""
        return [barrier for barrier in self._by_name.values() if barrier.arrivals]
