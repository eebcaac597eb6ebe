"""Barriers, their open rounds and their past decisions.

A round is decided once, with the same result for all members. The decision is kept for retries and
for members that arrive too late. After a member has received a decision, its next arrival counts
for the next round, however slow the others are.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice

import msgspec
from msgspec import Struct

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Error, Released
from rdzv_server.core.state.int_map import IntMap
from rdzv_server.core.state.quotas import bytes_of
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.sessions import Session

ARRIVAL_BYTES = 400
DECISION_BYTES = 500
MEMBER_BYTES = 100
"""The memory of an arrival and of a decision without payloads, and of one member in a table."""


class Terms(Struct, frozen=True):
    """The parameters on which all members of a round must agree."""

    of: str
    """`nodes`, `workers` or `count`."""
    needed: int
    members: tuple[int, ...] | None = None
    """None means all ranks below `needed`, or any clients with `count`. They are sorted, and not a
    set, because a client could choose ranks that collide in it.
    """

    def includes(self, member: int) -> bool:
        if self.members is not None:
            at = bisect_left(self.members, member)
            return self.members[at : at + 1] == (member,)
        return self.of == "count" or member < self.needed

    def ranks(self) -> Iterator[int]:
        """Yield the ranks that take part. A `count` barrier has none."""
        if self.members is not None:
            yield from self.members
        elif self.of != "count":
            yield from range(self.needed)

    def size(self) -> int:
        """The memory that the list of members takes."""
        return MEMBER_BYTES * len(self.members or ())

    def __str__(self) -> str:
        if self.of == "count":
            return f"any {self.needed}"
        return f"{self.of} {list(self.members)}" if self.members else f"all {self.needed} {self.of}"


class Arrival(msgspec.Struct, frozen=True):
    """A member that waits in the open round."""

    member: int
    """Its rank, or its session id with `count`."""
    session: Session
    request_id: int
    payload: bytes | None
    vote: bool | None


def arrival_bytes(arrival: Arrival) -> int:
    return ARRIVAL_BYTES + len(arrival.payload or b"")


class Usage(Struct):
    """The memory that the barriers of one generation, or of a run, take together."""

    open_bytes: int = 0
    history_bytes: int = 0


@dataclass(frozen=True, slots=True)
class RoundResult:
    """The decision on one round."""

    round: int
    terms: Terms
    reply: Released | Error
    answered: tuple[tuple[int, int], ...] = ()
    """The (session id, request id) of each arrival that it answered."""
    size: int = field(init=False)
    """Its estimated memory use in bytes."""

    def __post_init__(self) -> None:
        members = self.terms.size() + MEMBER_BYTES * len(self.answered)
        object.__setattr__(self, "size", DECISION_BYTES + members + bytes_of(self.reply))


class BarrierRounds(Struct, eq=False):
    """All rounds of one name."""

    name: str
    where: str
    """The run and generation, as error messages name them."""
    round: int = 1
    """The open round, or the next one."""
    terms: Terms | None = None
    """None while no round is open."""
    arrivals: IntMap[Arrival] = msgspec.field(default_factory=IntMap)
    payload_bytes: int = 0
    began_at: float = 0.0
    timeout_s: float = 0.0
    serial: int = 0
    """Identifies the deadline of the open round."""
    decisions: deque[RoundResult] = msgspec.field(default_factory=deque)
    had: dict[str, int] = msgspec.field(default_factory=dict)
    """The last round whose decision each member has received. It stays empty with `count`.
    The ranks are texts, for the reason given in `IntMap`.
    """
    usage: Usage = msgspec.field(default_factory=Usage)
    """`Barriers.add` replaces this with the counter that all barriers of its owner share."""

    @property
    def complete(self) -> bool:
        return self.terms is not None and len(self.arrivals) == self.terms.needed

    def missing(self, most: int) -> list[int]:
        """Return the lowest missing ranks. One small request can name a million."""
        ranks = () if self.terms is None else self.terms.ranks()
        return list(islice((rank for rank in ranks if rank not in self.arrivals), most))

    def owed(self, member: int) -> RoundResult | None:
        """Return the oldest decision that includes this member and that it has not received."""
        decisions, had = self.decisions, self.had.get(str(member), 0)
        if not decisions or decisions[-1].round <= had:
            return None  # the common case
        for decision in decisions:
            if decision.round > had and decision.terms.includes(member):
                return decision
        return None

    def decision(self, number: int) -> RoundResult | None:
        """Return the decision on a round, if it is still kept."""
        return next((d for d in self.decisions if d.round == number), None)

    def decide(self, reply: Released | Error) -> list[Arrival]:
        """Close the open round and return its arrivals."""
        assert self.terms is not None, "a decision on a round that is not open"
        answered = tuple((a.session.id, a.request_id) for a in self.arrivals.values())
        self.keep(RoundResult(self.round, self.terms, reply, answered))
        if self.terms.of != "count":
            self.note_had(self.arrivals, self.round)
        self.round += 1
        return self.take()

    def keep(self, decision: RoundResult) -> None:
        self.decisions.append(decision)
        self.usage.history_bytes += decision.size

    def note_had(self, members: Iterable[int], number: int) -> None:
        """Record that these members have received the decision on round `number`."""
        before = len(self.had)
        self.had.update(dict.fromkeys(map(str, members), number))
        self.usage.history_bytes += MEMBER_BYTES * (len(self.had) - before)

    def forget_oldest(self) -> RoundResult:
        """Drop the oldest decision, and the members that have received no later one."""
        before = self.history_size()
        oldest = self.decisions.popleft()
        self.had = {member: had for member, had in self.had.items() if had > oldest.round}
        self.usage.history_bytes += self.history_size() - before
        return oldest

    def history_size(self) -> int:
        """The memory that past rounds take."""
        return MEMBER_BYTES * len(self.had) + sum(decision.size for decision in self.decisions)

    def is_droppable(self) -> bool:
        """One step may have to store all its unacknowledged replies again, so they must be small.

        The rounds of a large history go one by one instead, when others need their room.
        """
        return not self.arrivals and self.history_size() <= limits.BARRIER_PAYLOADS_BYTES_MAX

    def cost(self, arrival: Arrival) -> int:
        """The memory that one more arrival adds. The first one brings the terms."""
        terms = 0 if self.arrivals or self.terms is None else self.terms.size()
        return terms + arrival_bytes(arrival)

    def enter(self, arrival: Arrival) -> None:
        """Add an arrival. It replaces an older one of the same member."""
        if arrival.member in self.arrivals:
            self.withdraw(arrival.member)
        self.usage.open_bytes += self.cost(arrival)
        self.arrivals[arrival.member] = arrival
        self.payload_bytes += len(arrival.payload or b"")

    def withdraw(self, member: int) -> None:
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
        return self._by_name.get(name)

    def make_room(self, where: str) -> BarrierRounds | None:
        """Evict and return the least recently used idle barrier if the table is full.

        Raises `Refused` if it is full and no barrier is idle.
        """
        if len(self._by_name) < limits.BARRIER_NAMES_MAX:
            return None
        idle = next((b for b in self._by_name.values() if b.is_droppable()), None)
        if idle is None:
            raise Refused(ErrorCode.LIMIT_EXCEEDED, f"{len(self)} barriers of {where} are in use")
        self.usage.history_bytes -= idle.history_size()
        return self._by_name.pop(idle.name)

    def add(self, barrier: BarrierRounds) -> None:
        barrier.usage = self.usage
        self.usage.history_bytes += barrier.history_size()
        self._by_name[barrier.name] = barrier

    def used(self, barrier: BarrierRounds) -> None:
        """Mark a barrier as the most recently used one."""
        if self._by_name.pop(barrier.name, None) is not None:
            self._by_name[barrier.name] = barrier

    def trim(self, current: BarrierRounds) -> Iterator[tuple[BarrierRounds, RoundResult]]:
        """Evict and yield the surplus decisions of `current`, and more until the history fits.

        The least recently used barrier goes first. The newest decision of `current` always stays.
        """
        while len(current.decisions) > limits.BARRIER_ROUNDS_KEPT:
            self.usage.history_bytes -= current.decisions[0].size
            yield current, current.decisions.popleft()
        if self.usage.history_bytes <= limits.BARRIER_HISTORY_BYTES_MAX:
            return
        for barrier in self._by_name.values():
            while len(barrier.decisions) > (1 if barrier is current else 0):
                yield barrier, barrier.forget_oldest()
                if self.usage.history_bytes <= limits.BARRIER_HISTORY_BYTES_MAX:
                    return

    def clear(self) -> None:
        self._by_name.clear()
        self.usage = Usage()

    def all(self) -> list[BarrierRounds]:
        return list(self._by_name.values())

    def waiting(self) -> list[BarrierRounds]:
        """Return the barriers that have an open round."""
        return [barrier for barrier in self._by_name.values() if barrier.arrivals]
