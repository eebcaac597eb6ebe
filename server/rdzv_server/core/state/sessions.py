"""Connections, sessions and members.

A connection carries at most one session, and a session outlives its connections. A node's session
becomes a member of its run when it joins. All times are running seconds (see `clock`).
"""

import enum
import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec import Struct

from rdzv_proto import PROTOCOL_VERSION
from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING, Grant, Scope
from rdzv_server.core.state import payers
from rdzv_server.core.state.quotas import Account, LargeReply, has_content, shrunk

SCOPE_ACCOUNTS = {scope: payers.outside_runs(scope.value) for scope in Scope}
"""The accounts of tools whose tokens are for all runs."""

SAVER_SILENT_S_MAX = 60.0
"""With a long lease, a dead machine would keep its node id until the replacement has given up."""


class Role(enum.Enum):
    """The kind of client, as declared in its hello."""

    NODE = "node"
    WORKER = "worker"
    ADMIN = "admin"

    __hash__ = object.__hash__  # `Enum` hashes the name in Python; roles are looked up per request


class ConnectionState(Struct):
    """A connection that has sent a valid preamble."""

    id: int
    peer_host: str
    local_host: str
    role: Role | None = None
    """None until its hello."""
    session: Session | None = None
    grant: Grant = EVERYTHING
    names: tuple[str, ...] | None = None
    """The names in the client's certificate, or None if the server asks for no certificate."""
    protocol: int = PROTOCOL_VERSION
    key: str = ""
    """The key id of its token."""
    user: str = ""
    """The person that a tool named in its hello."""
    is_cut: bool = False
    """Its socket is gone, but the grace period of its session has not begun."""

    @property
    def tool_account(self) -> str:
        """What a tool counts for: the run of its token, or else the token's scope. So a dashboard
        cannot keep an operator out.
        """
        return self.grant.run or SCOPE_ACCOUNTS[self.grant.scope]


QUEUED_S = 2.0
"""A client that is heard this long after its last queue has got through all of it."""


class OldInput(NamedTuple):
    """Requests that have waited in the server. What is heard until then had arrived earlier."""

    heard_until: float
    arrived_at: float


@dataclass(slots=True)
class Session:
    """The server's view of one node or worker process."""

    id: int
    role: Role
    run_id: str
    node_id: str
    name: str
    incarnation: bytes
    lease_s: float
    opened_at: float
    client: str = ""
    domain: str = ""
    connection: ConnectionState | None = None
    attempt: int = 0
    heard_at: float = 0.0
    sampled_at: float = -math.inf
    """An earlier value of `arrived_at`."""
    old_input: OldInput | None = None
    queued_at: float = -math.inf
    """When its requests last had to wait in the server."""
    first_host: str = ""
    """The address from which it was opened. Unlike the next two, it survives a restart."""
    peer_host: str = ""
    local_host: str = ""
    grant: Grant = EVERYTHING
    """The rights of its last connection."""
    protocol: int = 0
    """The version of its last connection, or 0 if it has had none since the server started."""
    dropped_at: float | None = None
    """The time at which it lost its connection and became a suspect."""
    locked_out: bool = False
    """Since then, its own process was refused for its credentials."""
    cut_off: bool = False
    """It is kept beyond its lease, because the server hears nobody at all."""
    was_cut_off: bool = False
    """It was kept in that way, and has not returned since."""
    joining_until: float = -math.inf
    """Its join was put off, and it will ask again before then. So it is no mere key client."""
    stored_again_at: float = float("-inf")
    """The start of the extra lease that it got when the storage recovered."""
    round_trip_s: float = 0.0
    """The round trip time that the client reported in its last heartbeat."""
    returned_at: float = -math.inf
    """The time of its last return from a network fault or a server restart."""
    recover_until: float = 0.0
    """Until this time, a closed connection does not mean that the process died. It is set after a
    network fault or a server restart, when refused clients retry only every two seconds.
    """
    expiring_since: float | None = None
    """The time at which a tick found it overdue. It expires after one more poll of the sockets."""
    token_hash: bytes = b""
    """The hash of the secret that proves this session. The secret itself is not kept."""
    worker_hashes: tuple[tuple[int, bytes], ...] = ()
    """The generation number and the hash of the worker token, for the node's last generations."""
    replies: dict[int, msg.AnyReply] = field(default_factory=dict)
    """Replies by request id. They are kept for a retry until the client acknowledges them."""
    transient: set[int] = field(default_factory=set)
    """Recorded replies that are not stored with the session. `Joined` replies are rebuilt after a
    restart, and barrier decisions are stored with their barrier.
    """
    large: dict[int, LargeReply] = field(default_factory=dict)
    """The recorded replies whose bytes count against the account."""
    account: Account = field(init=False)
    """Shared by all sessions of the run; set by `Tables.add_session`."""
    counted_replies: int = 0
    """Its part of `Account.replies`. Most sessions have few replies, and are never counted."""
    acknowledged: int = 0
    parked: dict[int, type[msg.AnyRequest]] = field(default_factory=dict)
    """The types of the requests that wait for an answer, by request id."""
    member: Member | None = None
    fence: msg.Fence | None = None
    """The generation a worker is attached to."""
    rank: int = 0
    """Global rank of a worker."""
    saving_ms: int = 0
    """The time that its stopping workers were given. A restart of the server begins it anew."""
    process_name: str = ""
    """Its name in communicators, once it has one. All its ranks share this text."""

    @property
    def suspect(self) -> bool:
        """True while the session has no connection."""
        return self.dropped_at is not None

    @property
    def arrived_at(self) -> float:
        """When it last got through to the server. A request may be heard long after that."""
        if (old := self.old_input) is None or self.heard_at > old.heard_until:
            return self.heard_at
        return min(self.heard_at, old.arrived_at)

    @property
    def is_queued(self) -> bool:
        """Time alone ends no queue, because a busy server may take long to return to it."""
        return self.heard_at < self.queued_at + QUEUED_S

    def may_be_dead(self, now: float) -> bool:
        """A machine that loses power closes no connection. It only misses its heartbeats."""
        return self.suspect or now - self.heard_at >= self.lease_s / 2

    def may_still_save(self, now: float) -> bool:
        """False once a stopping process has exited or died. A server restart proves neither."""
        has_hung_up = self.suspect and self.seen_since_start
        return not has_hung_up and now - self.heard_at < min(self.lease_s / 2, SAVER_SILENT_S_MAX)

    @property
    def is_local(self) -> bool:
        """True on the server's own host. Debian's 127.0.1.1 is reached from 127.0.0.1."""
        return self.peer_host == self.local_host or self.peer_host.startswith("127.")

    @property
    def seen_since_start(self) -> bool:
        """False for a restored session whose process may have left while the server was down."""
        return self.protocol != 0

    def park(self, request_id: int, kind: type[msg.AnyRequest]) -> None:
        self.account.parked += request_id not in self.parked
        self.parked[request_id] = kind

    def unpark(self, request_id: int) -> bool:
        """Return False if the request was not waiting."""
        if self.parked.pop(request_id, None) is None:
            return False
        self.account.parked -= 1
        self.parked = shrunk(self.parked)
        return True

    def record(self, request_id: int, reply: msg.AnyReply, *, apart: bool = False) -> None:
        """Keep a reply for a retry. With `apart`, it is not stored with the session."""
        self.replies[request_id] = reply = (
            self.account.fitted(reply) if type(reply) is msg.Error else reply
        )
        if apart or type(reply) is msg.Joined:
            self.transient.add(request_id)
        if request_id in self.large:
            self.account.release(self.large.pop(request_id))
        if isinstance(reply, LargeReply) and has_content(reply):
            self.large[request_id] = reply
            self.account.hold(reply)

    def reply_keys(self, request_ids: Iterable[int]) -> Iterator[tuple[str, int, int]]:
        """Yield the record keys of those replies that are stored with the session."""
        return (("reply", self.id, one) for one in request_ids if one not in self.transient)

    def count_replies(self) -> None:
        """Charge the run for the recorded replies, and for those that waiting requests will get."""
        count = len(self.replies) + sum(kind.recorded for kind in self.parked.values())
        self.account.replies += count - self.counted_replies
        self.counted_replies = count

    def release_forgotten(self) -> None:
        """Free the quota of replies that are no longer recorded."""
        if self.counted_replies > len(self.replies):
            self.count_replies()
        for request_id in [one for one in self.large if one not in self.replies]:
            self.account.release(self.large.pop(request_id))
        self.large = shrunk(self.large)


@enum.unique
class Kind(enum.IntEnum):
    """The way in which the quorum decision counts a member. See `runs.Tally`."""

    READY_PRIOR = 0
    READY_NEW = 1
    AWAITED_PRIOR = 2
    AWAITED_NEW = 3
    WARMING = 4
    ASIDE = 5
    """Not counted, for example because it has finished or its rank hint is in conflict."""
    LEAVES_NEXT = 6
    """Drained, but its workers may still be running. Once it has rejoined, it is `ASIDE`."""
    LEAVES_NOW = 7
    """The same, and the participants are asked to rejoin for it."""


READY = (Kind.READY_PRIOR, Kind.READY_NEW)
LEAVING = (Kind.LEAVES_NEXT, Kind.LEAVES_NOW)
STOPPING = (Kind.AWAITED_PRIOR, *LEAVING)


class PendingJoin(Struct):
    """A join that waits for its generation."""

    request_id: int
    since: float
    address: msg.Address
    last: msg.Fence | None = None
    """The node's last generation, as the node reports it."""
    launch: msg.Launch | None = None
    timeout_s: float | None = None
    """The caller's own timeout, which replaces the run's."""
    hurried: bool = False
    """That timeout has ended the last call."""
    workers: msg.WorkerStage = "ordinary"
    warmed_up: bool = False
    """It has replaced a join whose workers were starting."""
    stood_by: int = 0
    """The size of the world that ran without this node when the server lost its session."""


@dataclass(slots=True, eq=False)
class Member:
    """A node with a live session in a run."""

    session: Session
    order: int
    """Its position in the order of arrival."""
    join: PendingJoin | None = None
    seat: int | None = None
    """Group rank in the run's last generation."""
    hint: int | None = None
    """The position among the nodes that it asked for."""
    drained_hint: int | None = None
    """A drained member does not hold its hint, but gets it back when it is undrained."""
    was_undrained: bool = False
    """Another launch may have taken its place meanwhile. It then stands by, as it did before."""
    rival: Member | None = None
    """A suspect that holds the same hint; the join waits until that is settled."""
    heirs: tuple[Member, ...] = ()
    """The members whose rival it is, in their order."""
    has_state: bool = False
    """Its elastic workers have reported the training state since they started."""
    finished: bool = False
    kind: Kind = Kind.ASIDE
    gave_up: bool = False
    """Its join reached its own timeout, or its job failed. It counts again when it rejoins."""
    admitted_at: float | None = None
    """The time at which it was announced or admitted as a newcomer. None in the first world."""
    read_only_s: float = 0.0
    """For how long the storage had failed by then."""
    connecting: bool = False
    """An elastic job has paused for it, and its workers do not have the state yet."""
    on_trial: bool = False
    """It has had no state since it came into an elastic job, so its failure is not the job's."""
    came_late: bool = False
    """It came into a running elastic job, and all workers have not restarted since."""
    stopping_since: float | None = None
    """It has said then that it leaves as soon as its workers have exited."""
    successor: bool = False
    """It belongs to the next job under this run id, and waits for the current one to end."""
    missed: msg.Fence | None = None
    """This generation finished before the standby had repeated its join to a restarted server."""
    listed_as: str = ""
    """Its name in the scheduler's list."""
    drain: msg.DrainStatus | None = None
    """The entry of `Run.drains` that covers it."""
    deferred: msg.Join | None = None
    """A successor's request. It is stored, because the job may change before it is repeated."""
    wants: msg.Policy | None = None
    """A survivor asked for these settings, and keeps asking until the other survivors agree."""
    first_on_host: bool = False
    """It is certainly the first agent that its host started for this launch."""
    sort_key: str = ""
    """Its `quorum.name_key`, if that was computed in advance."""
    node_id: str = field(init=False)
    name: str = field(init=False)

    def __post_init__(self) -> None:
        self.node_id, self.name = self.session.node_id, self.session.name

    @property
    def is_working(self) -> bool:
        """True if it had a rank in the last generation, and has not finished."""
        return self.seat is not None and not self.finished

    def may_be_going(self, now: float) -> bool:
        """True if its replacement may be here already, and should wait instead of being refused."""
        return self.stopping_since is not None or self.session.may_be_dead(now)

    @property
    def stored_hint(self) -> int | None:
        """The hint that survives a restart. One that waits for a rival comes with its join."""
        return self.drained_hint if self.drain or self.rival else self.hint

    @property
    def warm(self) -> bool:
        """True if it waits with elastic workers that are ready."""
        return self.join is not None and self.join.workers == "ready"

    @property
    def ready(self) -> bool:
        """True if it could be part of a world that forms now."""
        return self.kind in READY
