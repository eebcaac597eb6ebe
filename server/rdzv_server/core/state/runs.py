"""Protects a healthy job from nodes that come and go.

A flap is a newcomer that is gone again within the flap window after it was let in. Flaps are counted for the run and
not for the node, because a restarted pod may have a new id, name and address each time.

Connections of one run that broke together: then it is the network or a proxy, not the nodes.

Counting is O(1) for each, since they may be thousands, and what takes the server itself a while to notice
still belongs together.

The last transitions of a run, so that a report of a fault is also its reproduction.
"""

import enum
import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec import Struct

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_server.core.state.barriers import Barriers
from rdzv_server.core.state.communicators import Communicators
from rdzv_server.core.state.keys import KeySpace
from rdzv_server.core.state.quotas import Quota
from rdzv_server.core.state.records import OF_GENERATION, OF_RUN, Key
from rdzv_server.core.state.sessions import (
    Kind,
    Member,
    Session,
)
from rdzv_server.core.state.tcpstore import Store

HISTORY_LINES_MAX = 64
"""Enough for several generations; a run's memory must not grow with its age."""


class History:
    """A bounded list of (running time, sentence)."""

    __slots__ = ("_lines",)

    def __init__(self) -> None:
        self._lines: deque[tuple[float, str]] = deque(maxlen=HISTORY_LINES_MAX)

    def add(self, t: float, line: str) -> None:
        """Add a transition."""
        self._lines.append((t, line))

    def __str__(self) -> str:
        return "\n".join(f"{t:12.3f}  {line}" for t, line in self._lines)


TOGETHER_S = 0.1
"""Connections that break within this time of the first one broke for one reason."""

NEXT_S = 0.03
"""So did those that the server notices within this time of the one before: thousands of ends that came in one
moment are read one by one, between the hellos of those who are back already."""

TOGETHER_MIN = 3
"""Two broken connections are still more likely two dead nodes."""


@dataclass(slots=True)
class Disconnects:
    """The last ones."""

    _began: float = float("-inf")
    _last: float = float("-inf")
    _away: dict[int, None] = field(default_factory=dict)
    _new: dict[int, None] = field(default_factory=dict)
    reported: bool = False
    """It was found to be the network, and that was reported."""

    def __len__(self) -> int:
        """Those who are away."""
        return len(self._away)

    @property
    def away(self) -> list[int]:
        """Session ids, those that are back left out."""
        return list(self._away)

    def add(self, session_id: int, now: float) -> None:
        """A connection broke."""
        if now - self._began > TOGETHER_S and now - self._last > NEXT_S:
            self._began, self.reported = now, False
            self._away.clear()
            self._new.clear()
        self._last = now
        self._away[session_id] = self._new[session_id] = None

    def remove(self, session_id: int) -> None:
        """The session has a connection again, or is over."""
        self._away.pop(session_id, None)
        self._new.pop(session_id, None)

    def take_new(self) -> list[int]:
        """It is the network: session ids of those who are away and were not found to be so before. There may be
        some from a moment in between in which too few were away."""
        found = list(self._new)
        self._new.clear()
        return found

    def is_network(self, members: int) -> bool:
        """More than half of a run's members, and not just a few, are away since the same moment."""
        return len(self._away) >= TOGETHER_MIN and 2 * len(self._away) > members


FLAPS_MAX = 3
"""Flaps within one window that start a hold. One or two are ordinary bad luck with a replacement."""

HOLD_WINDOWS_MAX = 8
"""The longest hold, in windows. A repaired node must get in eventually: after 80 minutes by default."""


@dataclass(slots=True)
class Flaps:
    """The recent flaps of one run, and the hold on newcomers that follows from them."""

    held_until: float = -math.inf
    hold_s: float = 0.0
    """Length of the last hold."""
    count: int = 0
    """Flaps that led to the last hold."""
    _last_node: str = ""
    _last_generation: int = 0
    _times: list[float] = field(default_factory=list)

    def note(self, now: float, window_s: float, generation: int, node: str) -> bool:
        """Count a flap. Returns True if a hold starts.

        Nodes that go during one generation cost the job one restart, so they count as one flap.
        """
        if generation == self._last_generation:
            return False
        self._last_generation, self._last_node = generation, node
        self._times = [at for at in self._times[1 - FLAPS_MAX :] if now - at < window_s] + [now]
        if self.holds(now):  # the node was let in before the hold, or the job needed it
            return False
        if now < self.held_until + window_s:
            self.hold_s = min(2 * self.hold_s, HOLD_WINDOWS_MAX * window_s)
            self.count += 1
        elif len(self._times) == FLAPS_MAX:
            self.hold_s, self.count = window_s, FLAPS_MAX
        else:
            return False
        self.held_until = now + self.hold_s
        return True

    def holds(self, now: float) -> bool:
        """True while newcomers must wait, unless the job is below its minimum without them."""
        return now < self.held_until

    def explain(self, now: float) -> str:
        """Describe the hold. It counts whole minutes, since each change of the text is pushed to all who wait."""
        minutes = max(1, math.ceil(round(self.held_until - now) / 60))
        return (
            f"newcomers are held back for up to {minutes} min: {self.count} times a node joined and "
            f"was soon gone again, last {self._last_node}; see that node's log"
        )


class Tally(NamedTuple):
    """How many living, unfinished nodes there are of each kind.

    `ready` nodes hold a join on a live connection; `awaited` ones are alive but do not (not rejoined
    yet, or their connection is under suspicion). `prior` nodes had a rank in the last generation.
    """

    ready_prior: int = 0
    ready_new: int = 0
    awaited_prior: int = 0
    awaited_new: int = 0

    @property
    def ready(self) -> int:
        """Nodes that can be in a world formed now."""
        return self.ready_prior + self.ready_new

    @property
    def awaited(self) -> int:
        """Nodes that may still come."""
        return self.awaited_prior + self.awaited_new

    @property
    def possible(self) -> int:
        """Nodes that could be in the next world at best, if no further one appears."""
        return self.ready + self.awaited


class Seat(Struct, frozen=True, gc=False):
    """One place of the last generation, so that whoever comes back can be put there again."""

    node_id: str
    name: str


class Participant(Struct, frozen=True, gc=False):
    """A row of a generation's member table. Never changes once the generation has formed."""

    node_id: str
    name: str
    session_id: int
    incarnation: bytes
    address: msg.Address


@dataclass(slots=True)
class Generation:
    """One agreed membership."""

    fence: msg.Fence
    participants: tuple[Participant, ...]
    """By group rank."""
    rank_of: dict[int, int]
    """Session id to group rank."""
    digest: bytes
    reason: str
    master: msg.Address
    master_reason: str
    formed_at: float
    kv: KeySpace
    barriers: Barriers = field(default_factory=Barriers)
    seats: tuple[Seat, ...] = ()
    """Who sat where, for the next world's ranks."""
    store: Store | None = None
    """The workers' store, if the server serves it."""
    served: bool = False
    """It had one when it formed; the store itself ends with the server."""
    launches: tuple[msg.Launch, ...] = ()
    """The different launches of the participants."""
    finished: set[int] = field(default_factory=set)
    """Session ids of participants whose work is done."""
    probes: dict[int, msg.MasterProbe] = field(default_factory=dict)
    """By session id: the last word of each node on MASTER_ADDR and MASTER_PORT."""
    worker_pids: dict[int, dict[int, int]] = field(default_factory=dict)
    """By session id: process id to global rank of the node's workers."""
    workers_reported: int = 0
    """Entries of all nodes in `worker_pids`."""
    worker_world: int = 0
    """Number of workers of all nodes together; 0: no node has told."""
    ended: msg.Ended | None = None
    communicators: Communicators = field(default_factory=Communicators)
    """Unique ids of its communicators."""

    @property
    def live(self) -> bool:
        """Not ended."""
        return self.ended is None

    @property
    def usable(self) -> bool:
        """Its KV still answers: live, or ended in success (agents meet once more at the exit)."""
        return self.ended is None or self.ended.kind == "finished"


class Phase(enum.Enum):
    """Where a run is."""

    FORMING = "forming"
    LAST_CALL = "last_call"
    LIVE = "live"
    CLOSED = "closed"
    ENDED = "ended"


@dataclass(slots=True)
class Run:
    """One training job's rendezvous."""

    id: str
    number: int
    """Generation number used last; carried over from earlier lives of the same id."""
    phase: Phase = Phase.ENDED
    phase_at: float = 0.0
    policy: msg.Policy | None = None
    policy_from: str = ""
    """Who fixed the policy: node id, for the text of a refusal."""
    members: dict[str, Member] = field(default_factory=dict)
    workers: dict[int, Session] = field(default_factory=dict)
    workers_by_rank: dict[tuple[msg.Fence | None, int], dict[int, Session]] = field(
        default_factory=dict
    )
    """The same sessions by generation and rank, oldest first. Timeouts look ranks up to name them."""
    joins: dict[str, Member] = field(default_factory=dict)
    """Members whose join waits, in order of arrival."""
    tally: list[int] = field(default_factory=lambda: [0] * len(Kind))
    """Members by kind; kept in step by `roster.recount`."""
    hints: dict[int, Member] = field(default_factory=dict)
    """Who holds which rank hint."""
    rivals: dict[str, Member] = field(default_factory=dict)
    """Members whose rank hint a suspect holds."""
    ready_names: dict[str, int] = field(default_factory=dict)
    """How often each name or node id occurs among the ready members."""
    expected_ready: int = 0
    """How many names of `expected` are among these."""
    expected: dict[str, None] = field(default_factory=dict)
    """Names or node ids that the nodes said to wait for."""
    generation: Generation | None = None
    """The live generation, or the last one."""
    store: Store | None = None
    """The workers' store of the generation that forms next."""
    last_ended: msg.Ended | None = None
    """How the last generation ended; stays while the next one lives."""
    formed: int = 0
    """Generations of this life of the run."""
    forming_at: float = 0.0
    min_met_at: float | None = None
    seen: dict[str, None] = field(default_factory=dict)
    """Node ids met in this life; a new one renews the patience of the others' joins."""
    renewed_at: float = 0.0
    renewals: int = 0
    departed: list[str] = field(default_factory=list)
    """Sentences about nodes of the last generation that cannot come back (failed or finished)."""
    departed_order: int = 0
    """Members that arrived up to here share the fate of the run if too few are left."""
    disconnects: Disconnects = field(default_factory=Disconnects)
    """Connections that broke within the last moments."""
    newcomer_at: float | None = None
    """When the first newcomer to the live generation came."""
    newcomer_last_at: float = 0.0
    announced: int = 0
    """Newcomers the participants were told of."""
    scale_ups: deque[float] = field(default_factory=deque)
    flaps: Flaps = field(default_factory=Flaps)
    arrivals: int = 0
    reason: str = ""
    """Of the last decision, or how the run ended."""
    reason_at: float = 0.0
    progress_at: float | None = None
    progress_sent: object = None
    warned: set[str] = field(default_factory=set)
    history: History = field(default_factory=History)
    store_quota: Quota | None = None
    """Of the workers' stores of all its generations; made with the first one."""
    quota: Quota = field(
        default_factory=lambda: Quota(limits.KV_BYTES_PER_RUN_MAX, limits.KV_KEYS_PER_RUN_MAX)
    )
    """What all key spaces of the run may hold together."""
    spares: dict[str, Member] = field(default_factory=dict)
    """Members that have joined as spares, so that counting them does not visit all members."""
    kv: KeySpace = field(init=False)
    """The keys of the run itself: they outlive its generations, and end with the job (`keys.drop_old`)."""
    kv_over: bool = False
    """The job finished or was closed. Its keys last only while its nodes are still there."""
    kv_abandoned: bool = False
    """All nodes went before the job finished. Its keys are kept in case one of those processes returns."""
    barriers: Barriers = field(default_factory=Barriers)
    """Rounds of any so many clients."""
    used_at: float = 0.0
    """When its keys or barriers were last asked for."""

    def __post_init__(self) -> None:
        self.kv = KeySpace(self.quota)

    @property
    def counts(self) -> Tally:
        """For the quorum decision."""
        return Tally(*self.tally[: Kind.ASIDE])

    def worker(self, rank: int, fence: msg.Fence | None) -> Session | None:
        """The training process with a global rank of a generation, if it ever attached."""
        return next(iter(self.workers_by_rank.get((fence, rank), {}).values()), None)

    def add_worker(self, session: Session) -> None:
        """Enter the session of a training process."""
        self.workers[session.id] = session
        self.workers_by_rank.setdefault((session.fence, session.rank), {})[session.id] = session

    def drop_worker(self, session: Session) -> None:
        """Remove the session of a training process, if it is there."""
        if self.workers.pop(session.id, None) is not None:
            key = (session.fence, session.rank)
            del self.workers_by_rank[key][session.id]
            if not self.workers_by_rank[key]:
                del self.workers_by_rank[key]

    @property
    def has_waiters(self) -> bool:
        """Somebody waits for a key or at a barrier: of the run itself, or of a generation that ended well."""
        generation = self.generation
        inside = generation is not None and (
            generation.kv.waiters() or generation.barriers.waiting()
        )
        return bool(self.kv.waiters() or self.barriers.waiting() or inside)

    @property
    def forming(self) -> bool:
        """Joins are being collected."""
        return self.phase in (Phase.FORMING, Phase.LAST_CALL)

    @property
    def live(self) -> Generation | None:
        """The live generation, if there is one."""
        generation = self.generation
        return generation if generation is not None and generation.ended is None else None

    @property
    def fence(self) -> msg.Fence | None:
        """Of the live generation, or of the last one."""
        return None if self.generation is None else self.generation.fence

    @property
    def seats(self) -> tuple[Seat, ...]:
        """Places of the last generation of this life."""
        return self.generation.seats if self.generation is not None and self.formed else ()


def keys_of_run(run: Run) -> Iterator[Key]:
    """All records of one run."""
    yield ("run", run.id)
    yield from keys_of_space(run.id, OF_RUN, run.kv, run.barriers)
    if run.generation is not None:
        yield from keys_of_generation(run, run.generation)


def keys_of_generation(run: Run, generation: Generation) -> Iterator[Key]:
    """All records of a run's generation."""
    yield ("generation", run.id)
    yield ("end", run.id)
    yield from keys_of_space(run.id, OF_GENERATION, generation.kv, generation.barriers)
    for name in generation.communicators.groups:
        yield ("nccl", run.id, name)


def keys_of_space(run_id: str, scope: int, kv: KeySpace, barriers: Barriers) -> Iterator[Key]:
    """Keys and barriers of a run or of its generation."""
    yield ("revision", run_id, scope)
    for name in kv.names():
        yield ("key", run_id, scope, name)
    for barrier in barriers.all():
        yield ("barrier", run_id, scope, barrier.name)
        for decision in barrier.decisions:
            yield ("decision", run_id, scope, barrier.name, decision.round)
