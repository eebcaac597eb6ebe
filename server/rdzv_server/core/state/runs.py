"""Runs and their generations.

A run is one training job. A generation is one agreed membership of a run, and a member with a rank
in it is a participant.
"""

import enum
import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
from msgspec import Struct

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.reasons import Reason
from rdzv_server.core.state.barriers import Barriers
from rdzv_server.core.state.communicators import Communicators
from rdzv_server.core.state.disconnects import RunBurst
from rdzv_server.core.state.domains import Domains
from rdzv_server.core.state.first_agents import FirstAgents
from rdzv_server.core.state.int_map import IntMap
from rdzv_server.core.state.keys import KeySpace
from rdzv_server.core.state.quotas import Quota
from rdzv_server.core.state.records import OF_GENERATION, OF_RUN, Key, StoredParticipant
from rdzv_server.core.state.sessions import Kind, Member, PendingJoin, Session
from rdzv_server.core.state.tcpstore import Store

TRACE_LINES_MAX = 64
"""This covers several generations. The memory of a run must not grow with its age."""

SCALE_UPS_KEPT = 30
"""Each doubles the delay of the next scale-up. So many make it longer than any last call."""

FLAPS_MAX = 3
"""This many flaps within one window start a hold. One or two are ordinary bad luck."""

HOLD_WINDOWS_MAX = 8
"""The longest hold, in windows: 80 minutes by default. A repaired node must get in eventually."""


class Trace:
    """The last events of a run. Internal errors include them, so that they can be reproduced."""

    __slots__ = ("_lines",)

    def __init__(self) -> None:
        self._lines: deque[tuple[float, object]] = deque(maxlen=TRACE_LINES_MAX)

    def add(self, t: float, line: object) -> None:
        """Keep an event. It is formatted only if the trace is shown."""
        self._lines.append((t, line))

    def __str__(self) -> str:
        return "\n".join(f"{t:12.3f}  {line}" for t, line in self._lines)


class Flaps(Struct):
    """Holds newcomers back to protect a healthy job from nodes that come and go.

    A flap is a newcomer that is gone again within the flap window. Flaps are counted for the whole
    run, because a restarted pod may have a new id, name and address each time.
    """

    held_until: float = -math.inf
    hold_s: float = 0.0
    """Length of the last hold."""
    count: int = 0
    """Flaps that led to the last hold."""
    _last_node: str = ""
    _last_generation: int = 0
    _times: list[float] = msgspec.field(default_factory=list)

    def note(self, now: float, window_s: float, generation: int, node: str) -> bool:
        """Count a flap. Returns True if a hold starts.

        Nodes that leave during one generation cost the job one restart, so they count as one flap.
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
        """Describe the hold in whole minutes, since each new text is pushed to waiting nodes."""
        minutes = max(1, math.ceil(round(self.held_until - now) / 60))
        return (
            f"newcomers are held back for up to {minutes} min: {self.count} times a node joined "
            f"and was soon gone again, last {self._last_node}; see that node's log"
        )


class Tally(NamedTuple):
    """The number of living, unfinished nodes of each kind.

    A `ready` node has a pending join on a live connection. An `awaited` node has not rejoined yet,
    or is a suspect. A `prior` node had a rank in the last generation. A `warming` node is starting
    its elastic workers, and no world waits for it.
    """

    ready_prior: int = 0
    ready_new: int = 0
    awaited_prior: int = 0
    awaited_new: int = 0
    warming: int = 0

    @property
    def ready(self) -> int:
        return self.ready_prior + self.ready_new

    @property
    def awaited(self) -> int:
        return self.awaited_prior + self.awaited_new

    @property
    def possible(self) -> int:
        """The largest possible world if no further node appears."""
        return self.ready + self.awaited + self.warming


class Seat(Struct, frozen=True, gc=False):
    """A place in the last generation. A node that comes back gets it again."""

    node_id: str
    name: str
    domain: str = ""


Participant = StoredParticipant


class Gone(NamedTuple):
    """A node that has left its run."""

    node: str = ""
    at: float = -math.inf
    loss: str = ""
    """The reason code, if it was lost."""


class Generation(Struct):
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
    barriers: Barriers = msgspec.field(default_factory=Barriers)
    seats: tuple[Seat, ...] = ()
    """The next generation derives its ranks from these."""
    store: Store | None = None
    """The workers' store, if the server serves it."""
    served: bool = False
    """It formed with a store. This flag survives a restart of the server; the store does not."""
    store_port: int = 0
    launches: tuple[msg.Launch, ...] = ()
    """The different launches of the participants."""
    allocation: msg.Allocation | None = None
    unanswered: dict[int, PendingJoin] = msgspec.field(default_factory=dict)
    """The joins of participants that have not been told their ranks yet, by session id."""
    compared: set[int] = msgspec.field(default_factory=set)
    """The standbys, by `order`, whose hosts were compared with those of all participants."""
    finished: set[int] = msgspec.field(default_factory=set)
    """Session ids of participants whose work is done."""
    interrupted: set[int] = msgspec.field(default_factory=set)
    """Those of them that were then killed. Not stored, since a next job is the safer guess."""
    probes: dict[int, msg.MasterProbe] = msgspec.field(default_factory=dict)
    """Each node's latest probe of MASTER_ADDR and MASTER_PORT, by session id."""
    worker_pids: dict[int, dict[str, int]] = msgspec.field(default_factory=dict)
    """By session id: each worker's rank by its process id, a text as in `IntMap`."""
    workers_reported: int = 0
    """Entries of all nodes in `worker_pids`."""
    worker_world: int = 0
    """The number of workers on all nodes, or 0 until a node reports it."""
    elastic: bool = False
    """Its workers survive a change of generation, so its end is a pause and not a restart."""
    starting: set[int] = msgspec.field(default_factory=set)
    """Session ids of participants whose workers are not up yet. It is not stored."""
    ended: msg.Ended | None = None
    communicators: Communicators = msgspec.field(default_factory=Communicators)
    previous: msg.Fence | None = None
    """The last generation before it that may have trained. It is not stored."""
    trained: bool = True
    """False for an elastic generation until its workers are up. It has written no checkpoint."""
    shares_state: bool = False
    """All its elastic workers have the state. A restart forgets this, but assumes `trained`."""
    _incarnations: frozenset[bytes] = frozenset()
    _by_host: dict[str, set[int]] = msgspec.field(default_factory=dict)

    def on_host(self, name: str) -> set[int]:
        """Return the session ids of the participants with this name. It takes constant time."""
        if not self._by_host:
            for one in self.participants:
                self._by_host.setdefault(one.name, set()).add(one.session_id)
        return self._by_host.get(name) or set()

    def had(self, incarnation: bytes) -> bool:
        """Return True if this process was a participant. Thousands may ask in one step."""
        if not self._incarnations:
            self._incarnations = frozenset(p.incarnation for p in self.participants)
        return incarnation in self._incarnations

    @property
    def live(self) -> bool:
        return self.ended is None

    @property
    def usable(self) -> bool:
        """True while its keys work. They outlast a successful end for the agents' exit barrier."""
        return self.ended is None or self.ended.kind == "finished"


class Phase(enum.Enum):
    """The stage of a run's life. `rules.phases` has the transitions."""

    FORMING = "forming"
    LAST_CALL = "last_call"
    LIVE = "live"
    CLOSED = "closed"
    ENDED = "ended"


_FORMING = (Phase.FORMING, Phase.LAST_CALL)


@dataclass(slots=True)
class Run:
    """One training job's rendezvous."""

    id: str
    number: int
    """The last generation number. It carries over from earlier jobs with the same run id."""
    phase: Phase = Phase.ENDED
    phase_at: float = 0.0
    policy: msg.Policy | None = None
    policy_from: str = ""
    """The node that set the policy. A refusal names it."""
    members: dict[str, Member] = field(default_factory=dict)
    workers: dict[int, Session] = field(default_factory=dict)
    workers_by_rank: dict[tuple[msg.Fence | None, str], dict[int, Session]] = field(
        default_factory=dict
    )
    """The same sessions by generation and rank, oldest first. Timeouts use it to name ranks."""
    joins: dict[str, Member] = field(default_factory=dict)
    """Members whose join waits, in order of arrival."""
    tally: list[int] = field(default_factory=lambda: [0] * len(Kind))
    """Members by kind; kept in step by `roster.recount`."""
    domains: Domains = field(default_factory=Domains)
    """Kept in step in the same way."""
    hints: IntMap[Member] = field(default_factory=IntMap)
    """The holder of each rank hint."""
    contested: dict[str, Member] = field(default_factory=dict)
    """Connected members whose rank hint others wait for."""
    ready_names: dict[str, int] = field(default_factory=dict)
    """The number of ready members with each name or node id."""
    expected_ready: int = 0
    """The number of `expected` names that are ready."""
    expected: dict[str, None] = field(default_factory=dict)
    """The names or node ids that the joins listed as expected."""
    allocation: msg.Allocation | None = None
    """The scheduler's list. It is stored with each generation. Until then, joins bring it."""
    allocated: dict[str, None] | None = None
    """Its names, once they were needed."""
    generation: Generation | None = None
    """The live generation, or the last one."""
    store: Store | None = None
    """The workers' store of the generation that forms next."""
    last_ended: msg.Ended | None = None
    """The end of the last generation. It is kept while the next one is live."""
    formed: int = 0
    """The number of generations that the current job has formed."""
    beyond_copy: msg.Fence | None = None
    """The state is an old copy, and the nodes know of this later generation."""
    elastic_launches: tuple[msg.Launch, ...] = ()
    """The launches of the current job whose workers are known to be elastic."""
    warm_up_in_doubt: bool = False
    """A join has other arguments, and no node with the state has returned to this server yet."""
    trained_until: float | None = None
    """The end of the last generation that trained, or of a save after that, in any job."""
    saving: dict[int, float] = field(default_factory=dict)
    """The sessions whose stopping workers may write a checkpoint, and until when."""
    stopping: dict[str, Member] = field(default_factory=dict)
    """The members that have said that they are about to leave."""
    suspects: dict[str, Member] = field(default_factory=dict)
    """The awaited members that have no connection."""
    forming_at: float = 0.0
    min_met_at: float | None = None
    read_only_s: float = 0.0
    """The server's `read_only_s`, as far as this run's waits have allowed for it."""
    seen: dict[str, None] = field(default_factory=dict)
    """The node ids of the current job. A new one restarts the join timeout of the others."""
    renewed_at: float = 0.0
    renewals: int = 0
    departed: list[str] = field(default_factory=list)
    """Sentences about nodes of the last generation that cannot come back (failed or finished)."""
    departed_order: int = 0
    """If too few nodes are left, the members with an `order` up to this fail with the run."""
    failure: str = ""
    """Their error. It is kept so that it does not change as they are refused one by one."""
    due_order: int = 0
    """The successors with an `order` up to this wait only for their turn to enter the next job."""
    portion_at: float | None = None
    """When the last portion of them entered."""
    disconnects: RunBurst = field(default_factory=RunBurst)
    newcomer_at: float | None = None
    """The time at which the first newcomer to the live generation arrived."""
    newcomer_last_at: float = 0.0
    announced: int = 0
    """The number of newcomers that were announced to the participants."""
    drains: dict[str, msg.DrainStatus] = field(default_factory=dict)
    """By name or node id. They outlast members and jobs, since a drained host may start again."""
    drains_announced: int = 0
    """The number of drained participants for which all participants were asked to rejoin."""
    drain_reason: str = ""
    """The sentence of that announcement."""
    announced_at: float = 0.0
    broke_meanwhile: tuple[Reason, str] | None = None
    """The first loss or failure during a planned change."""
    outcome: tuple[Reason, str] | None = None
    """The cause to record if the nodes that are gathering now never form a generation."""
    last_gone: Gone = field(default_factory=Gone)
    """The last node that left during a gathering."""
    scale_ups: deque[float] = field(default_factory=lambda: deque(maxlen=SCALE_UPS_KEPT))
    flaps: Flaps = field(default_factory=Flaps)
    arrivals: int = 0
    reason: str = ""
    """The reason for the last quorum decision, or for the end of the run."""
    ends_at: float | None = None
    """The end of the last call or of the join timeout, while nodes wait for a generation."""
    waiting_for: list[str] = field(default_factory=list)
    """The missing nodes at the last report of progress."""
    progress_at: float | None = None
    progress_sent: object = None
    """What the waiting nodes last heard. It is reset for one that may have missed it, because
    nothing else tells a node that it stands by.
    """
    warned: set[str] = field(default_factory=set)
    trace: Trace = field(default_factory=Trace)
    store_quota: Quota | None = None
    """The workers' stores of all generations share this. It is created with the first store."""
    quota: Quota = field(
        default_factory=lambda: Quota(limits.KV_BYTES_PER_RUN_MAX, limits.KV_KEYS_PER_RUN_MAX)
    )
    """The key spaces of the run and of its generation share this."""
    spares: dict[str, Member] = field(default_factory=dict)
    """Spares and former standbys, so that counting them does not visit all members."""
    successors: dict[str, Member] = field(default_factory=dict)
    """Members that wait for the next job, for the same reason."""
    list_holder: Member | None = None
    """Only this successor keeps the next job's lists of nodes, because a copy can take 3 MB."""
    first_agents: FirstAgents = field(default_factory=FirstAgents)
    kv: KeySpace = field(init=False)
    """The run's own keys. They outlive its generations and end with the job (`keys.drop_old`)."""
    closed_fence: msg.Fence | None = None
    """The last generation before a close. Its agents stay out after the run is reopened."""
    closed_order: int = 0
    """So do the agents that were members then, which are those up to this `order`."""
    kv_over: bool = False
    """The job finished or was closed. Its keys last only while its nodes are still there."""
    kv_abandoned: bool = False
    """All nodes left before the job finished. Its keys are kept in case one of those processes
    returns, unless `kv_over` is also set.
    """
    kv_in_doubt: bool = False
    """A repair has ended the job's generation. Its keys go once none of its nodes is there."""
    returned_at: float = 0.0
    """When one of the job's nodes last came back to this server."""
    seated_until: float | None = None
    """One of the participants that departed since the server started may have lived until then."""
    barriers: Barriers = field(default_factory=Barriers)
    """The barriers that wait for a count of clients and belong to no generation."""
    used_at: float = 0.0
    """The time of the last request for the run's own keys or barriers."""

    def __post_init__(self) -> None:
        self.kv = KeySpace(self.quota)

    @property
    def counts(self) -> Tally:
        return Tally(*self.tally[: Kind.ASIDE])

    @property
    def loses_a_node(self) -> bool:
        """True if a working participant is about to leave."""
        return bool(self.stopping) and any(member.is_working for member in self.stopping.values())

    @property
    def is_stopping(self) -> bool:
        """True if all of them are, as after a cancel."""
        return self.loses_a_node and not any(self.staying())

    def staying(self) -> Iterator[Member]:
        """Yield the working participants that have not said that they are about to leave."""
        if len(self.stopping) < len(self.members):  # After a cancel, thousands ask every second.
            yield from (
                m for m in self.members.values() if m.is_working and m.stopping_since is None
            )

    @property
    def leaving(self) -> int:
        """The number of drained nodes whose workers may still be running."""
        return self.tally[Kind.LEAVES_NEXT] + self.tally[Kind.LEAVES_NOW]

    def drain_of(self, member: Member) -> msg.DrainStatus | None:
        """Return the drain of a member's id or name. If both have one, the more urgent counts."""
        if not self.drains:
            return None
        by_id, by_name = self.drains.get(member.node_id), self.drains.get(member.name)
        return by_name if by_id is None or (by_name is not None and by_name.now) else by_id

    def worker(self, rank: int, fence: msg.Fence | None) -> Session | None:
        """Return the oldest session of the worker with this global rank, if there is one."""
        return next(iter(self.workers_by_rank.get((fence, str(rank)), {}).values()), None)

    def add_worker(self, session: Session) -> None:
        self.workers[session.id] = session
        self.workers_by_rank.setdefault((session.fence, str(session.rank)), {})[session.id] = (
            session
        )

    def drop_worker(self, session: Session) -> None:
        if self.workers.pop(session.id, None) is not None:
            key = (session.fence, str(session.rank))
            del self.workers_by_rank[key][session.id]
            if not self.workers_by_rank[key]:
                del self.workers_by_rank[key]

    @property
    def participant_away(self) -> bool:
        """True if a participant would miss a request to rejoin. Its workers would then crash when
        the others stop theirs, and that counts against torchrun's --max-restarts.
        """
        return any(member.seat is not None for member in self.suspects.values())

    @property
    def has_waiters(self) -> bool:
        """True if a request waits for a key or at a barrier, in the run or in its generation."""
        generation = self.generation
        inside = generation is not None and (
            generation.kv.waiters() or generation.barriers.waiting()
        )
        return bool(self.kv.waiters() or self.barriers.waiting() or inside)

    @property
    def asked_to_rejoin(self) -> bool:
        """True while a newcomer or a drain is announced to the participants."""
        return bool(self.announced or self.drains_announced)

    @property
    def shown_phase(self) -> str:
        """A run that no node has joined is `idle`, until somebody closes it."""
        return (
            "idle" if self.policy is None and self.phase is not Phase.CLOSED else self.phase.value
        )

    @property
    def forming(self) -> bool:
        return self.phase in _FORMING

    @property
    def live(self) -> Generation | None:
        generation = self.generation
        return generation if generation is not None and generation.ended is None else None

    @property
    def elastic(self) -> bool:
        """True if the workers of the current job keep running when the generation changes."""
        return self.formed > 0 and self.generation is not None and self.generation.elastic

    @property
    def fence(self) -> msg.Fence | None:
        """The fence of the live generation, or of the last one."""
        return None if self.generation is None else self.generation.fence

    @property
    def seats(self) -> tuple[Seat, ...]:
        """The seats of the current job's last generation."""
        return self.generation.seats if self.generation is not None and self.formed else ()


def keys_of_run(run: Run) -> Iterator[Key]:
    """Yield the keys of all stored records of a run."""
    yield ("run", run.id)
    yield ("expected", run.id)
    yield from (("drain", run.id, node) for node in run.drains)
    yield from keys_of_space(run.id, OF_RUN, run.kv, run.barriers)
    if run.generation is not None:
        yield from keys_of_generation(run, run.generation)


def keys_of_generation(run: Run, generation: Generation) -> Iterator[Key]:
    yield ("generation", run.id)
    yield ("end", run.id)
    yield from keys_of_space(run.id, OF_GENERATION, generation.kv, generation.barriers)
    for name, group in generation.communicators.groups.items():
        yield from ((kind, run.id, *rest) for kind, *rest in group.parts(name))


def keys_of_values(run_id: str, scope: int, kv: KeySpace) -> Iterator[Key]:
    yield ("revision", run_id, scope)
    for name in kv.names():
        yield ("key", run_id, scope, name)


def keys_of_space(run_id: str, scope: int, kv: KeySpace, barriers: Barriers) -> Iterator[Key]:
    """Yield the record keys for the values and barriers of a run or of its generation."""
    yield from keys_of_values(run_id, scope, kv)
    for barrier in barriers.all():
        yield ("barrier", run_id, scope, barrier.name)
        for decision in barrier.decisions:
            yield ("decision", run_id, scope, barrier.name, decision.round)
