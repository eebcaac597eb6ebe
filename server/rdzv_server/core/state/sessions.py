"""The data of the core: connections, sessions, members, generations, runs. No rules live here.

How they hang together: a *connection* carries at most one *session*; a session outlives its
connections. A node's session that has joined is a *member* of its *run*. A member with a rank in the
live *generation* is a *participant*. All times are running seconds (`clock.py`).
"""

import enum
from dataclasses import dataclass, field

from rdzv_proto import PROTOCOL_VERSION
from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING, Grant
from rdzv_server.core.state.quotas import Account, LargeReply, has_content


class Role(enum.Enum):
    """What a connection said it is."""

    NODE = "node"
    WORKER = "worker"
    ADMIN = "admin"

    __hash__ = object.__hash__  # `Enum` hashes the name in Python; roles are looked up per request


@dataclass(slots=True)
class ConnectionState:
    """One TCP connection that sent a good preamble."""

    id: int
    peer_host: str
    local_host: str
    role: Role | None = None
    """None until its hello."""
    session: "Session | None" = None
    grant: Grant = EVERYTHING
    """What it may do."""
    names: tuple[str, ...] | None = None
    """Whom its certificate is for; none: it was not asked for one."""
    protocol: int = PROTOCOL_VERSION
    """Version that is spoken on it."""


@dataclass(slots=True)
class Session:
    """A node's or worker's standing with the server; survives its connections."""

    id: int
    role: Role
    run_id: str
    node_id: str
    name: str
    incarnation: bytes
    lease_s: float
    opened_at: float
    client: str = ""
    connection: ConnectionState | None = None
    attempt: int = 0
    heard_at: float = 0.0
    peer_host: str = ""
    local_host: str = ""
    grant: Grant = EVERYTHING
    """Of the last connection."""
    protocol: int = 0
    """Version that was spoken on it; 0: there was none since the server was started."""
    dropped_at: float | None = None
    """Since when there is no connection: the session is under suspicion."""
    stored_again_at: float = float("-inf")
    """The start of the lease that it got because the storage had recovered."""
    round_trip_s: float = 0.0
    """Of a slow link, from its last heartbeat."""
    recover_until: float = 0.0
    """Until then a closed connection is no sign of death: most of the run's broke together, or the server
    was restarted, and clients that were turned away meanwhile try again only every two seconds."""
    expiring_since: float | None = None
    """When a tick found its time up; one more look at the sockets decides (S33)."""
    token_hash: bytes = b""
    """Of the secret that proves this session; the secret itself is nowhere."""
    worker_hashes: tuple[tuple[int, bytes], ...] = ()
    """Numbers of this node's last generations, and hashes of the tokens with which its workers attach to them."""
    replies: dict[int, msg.AnyReply] = field(default_factory=dict)
    """Recorded replies by request id, until acknowledged (S23)."""
    transient: set[int] = field(default_factory=set)
    """Of these, the ones that are not stored: assignments, which are made anew, and decisions of barriers, which are
    stored with the barrier."""
    large: dict[int, LargeReply] = field(default_factory=dict)
    """The recorded replies whose bytes count against the account."""
    account: Account = field(init=False)
    """Shared by all sessions of the run; set by `Tables.add_session`."""
    acknowledged: int = 0
    parked: dict[int, type[msg.AnyRequest]] = field(default_factory=dict)
    """Ids of requests that wait for their answer, and what they are."""
    member: "Member | None" = None
    fence: msg.Fence | None = None
    """The generation a worker is attached to."""
    rank: int = 0
    """Global rank of a worker."""

    @property
    def suspect(self) -> bool:
        """Without a connection right now."""
        return self.dropped_at is not None

    def record(self, request_id: int, reply: msg.AnyReply, *, apart: bool = False) -> None:
        """Keep a reply for a retry; with `apart` it is stored somewhere else, if at all."""
        self.replies[request_id] = reply
        if apart or type(reply) is msg.Joined:
            self.transient.add(request_id)
        if request_id in self.large:
            self.account.release(self.large.pop(request_id))
        if isinstance(reply, LargeReply) and has_content(reply):
            self.large[request_id] = reply
            self.account.hold(reply)

    def release_forgotten(self) -> None:
        """Give back the room of replies that are no longer recorded."""
        for request_id in [one for one in self.large if one not in self.replies]:
            self.account.release(self.large.pop(request_id))


class Kind(enum.IntEnum):
    """What a member is to the quorum decision; every member is exactly one of these."""

    READY_PRIOR = 0
    READY_NEW = 1
    AWAITED_PRIOR = 2
    AWAITED_NEW = 3
    ASIDE = 4
    """Finished, or its rank hint is in conflict: not counted."""


READY = (Kind.READY_PRIOR, Kind.READY_NEW)


@dataclass(slots=True)
class PendingJoin:
    """A join that waits for its generation."""

    request_id: int
    since: float
    address: msg.Address
    last: msg.Fence | None = None
    """The last generation that the node says it was in."""
    launch: msg.Launch | None = None
    timeout_s: float | None = None
    """The caller's own timeout, which replaces the run's."""
    hurried: bool = False
    """That timeout has ended the last call."""
    deferred: msg.Join | None = None
    """The request of a successor. It is judged when the live generation has finished."""


@dataclass(slots=True, eq=False)
class Member:
    """A node with a live session in a run."""

    session: Session
    order: int
    """Arrival in the run; smaller came earlier."""
    join: PendingJoin | None = None
    seat: int | None = None
    """Group rank in the run's last generation."""
    hint: int | None = None
    """Wished order among the nodes."""
    rival: "Member | None" = None
    """A suspect that holds the same hint; the join waits until that is settled."""
    finished: bool = False
    kind: Kind = Kind.ASIDE
    gave_up: bool = False
    """Its join ran into its own timeout. Nobody waits for it until it joins again."""
    admitted_at: float | None = None
    """When it was announced or let in as a newcomer. Nodes of the first world have none."""
    successor: bool = False
    """It belongs to the next job under this run id, and waits for the live generation to finish."""
    restarted: bool = False
    """It came in place of a finished agent of its host, with an equal launch."""

    @property
    def node_id(self) -> str:
        """Of its session."""
        return self.session.node_id

    @property
    def name(self) -> str:
        """Of its session."""
        return self.session.name

    @property
    def ready(self) -> bool:
        """Could be in a world formed now."""
        return self.kind in READY
