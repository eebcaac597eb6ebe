"""The table of messages: every request, reply and push of the protocol.

The codec, the reference page and the golden frames all come from these classes. Fields are never
removed, renamed or given another meaning. A new field has a default, and senders may omit it, so
existing frames stay the same byte for byte. Both sides ignore unknown fields. Durations are integer
milliseconds, because a float can be NaN and a wall clock can jump.
"""

from typing import Annotated, ClassVar, Literal

import msgspec
from msgspec import Meta

from rdzv_proto import limits

PRINTABLE = r"^[^\x00-\x1f\x7f-\x9f\u2028\u2029]*\Z"
"""Names and texts end up in logs and on terminals, so they may not contain control characters. The
pattern ends in `\\Z` because `$` also matches before a final line break.
"""

ANY_SHARD = -1

Name = Annotated[str, Meta(min_length=1, max_length=limits.NAME_CHARS_MAX, pattern=PRINTABLE)]
BarrierName = Annotated[str, Meta(min_length=1, max_length=limits.NAME_CHARS_MAX)]
"""A `Name` without the pattern check, which would be a tenth of the cost of each arrival. The
server checks the pattern once, when the barrier is created.
"""
OptionalName = Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX, pattern=PRINTABLE)]
Text = Annotated[str, Meta(max_length=limits.TEXT_CHARS_MAX, pattern=PRINTABLE)]
Key = Annotated[str, Meta(min_length=1, max_length=limits.KEY_CHARS_MAX)]
Prefix = Annotated[str, Meta(max_length=limits.KEY_CHARS_MAX)]
Keys = Annotated[list[Key], Meta(min_length=1, max_length=limits.KEYS_PER_REQUEST_MAX)]
Value = Annotated[bytes, Meta(max_length=limits.VALUE_BYTES_MAX)]
Ms = Annotated[int, Meta(ge=0, le=limits.DURATION_MS_MAX)]
Count = Annotated[int, Meta(ge=0, le=limits.GENERATION_MAX)]
Nodes = Annotated[int, Meta(ge=1, le=limits.MEMBERS_PER_RUN_MAX)]
Incarnation = Annotated[bytes, Meta(min_length=16, max_length=16)]
Token = Annotated[bytes, Meta(min_length=16, max_length=64)]
Proof = Annotated[bytes, Meta(min_length=32, max_length=32)]
KeyId = Annotated[bytes, Meta(min_length=8, max_length=8)]
Port = Annotated[int, Meta(ge=0, le=65535)]
Ranks = Annotated[list[Count], Meta(max_length=limits.MEMBERS_PER_RUN_MAX)]
RankCount = Annotated[int, Meta(ge=0, le=limits.RANKS_MAX)]
NodeNames = Annotated[list[Name], Meta(min_length=1, max_length=limits.DRAINS_PER_RUN_MAX)]
ProtocolVersion = Annotated[int, Meta(ge=0, le=limits.PROTOCOL_VERSION_MAX)]
Shard = Annotated[int, Meta(ge=0, le=limits.SHARDS_MAX - 1)]
WantedShard = Annotated[int, Meta(ge=ANY_SHARD, le=limits.SHARDS_MAX - 1)]
Shards = Annotated[int, Meta(ge=1, le=limits.SHARDS_MAX)]
WorkerStage = Literal["ordinary", "stopped", "starting", "ready"]


# --- parts ------------------------------------------------------------------------------------


class Fence(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """Identifies a generation as `[epoch, generation]`. Later ones always compare greater."""

    epoch: Count
    """Grows after a restart if the server has lost its state or may have an old copy of it."""
    generation: Count
    """Grows with each generation of the run."""

    def __str__(self) -> str:
        return f"{self.epoch}.{self.generation}"


class Interface(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A network interface that a node uses, as `[use, name, address]`. Only tools read it."""

    use: OptionalName
    """`host` if it has `Address.host`; `nccl` or `gloo` if their `*_SOCKET_IFNAME` selects it."""
    name: OptionalName
    """Its name, or the setting if that matches no interface."""
    address: OptionalName
    """Its address with the prefix length, as in `10.0.0.3/24`. Empty if there is no match."""


class Address(msgspec.Struct, frozen=True, omit_defaults=True):
    """The address at which other nodes can reach a node."""

    host: OptionalName = ""
    """IP literal or name; empty if the node advertises none."""
    port: Port = 0
    explicit: bool = False
    """The user set this host with `--local-addr`, so it is passed on unchanged."""
    interfaces: Annotated[list[Interface], Meta(max_length=limits.INTERFACES_MAX)] = []

    def __hash__(self) -> int:
        return hash((self.host, self.port))  # Programs use members as keys, and a list has no hash.


class Resume(msgspec.Struct, frozen=True):
    """Proof that a new connection belongs to an older session."""

    epoch: Count
    session: Count
    token: Token


class Ticket(msgspec.Struct, frozen=True):
    """Shows in the first frame that the sender probably has a token. It can be replayed, so it
    grants no access. A flooded server waits longer for the proof of a client that has one.
    """

    key: KeyId
    scope: Literal["read", "join", "admin"]
    run: OptionalName
    mac: Proof
    """HMAC-SHA256 of `rdzv auth 1 ticket` under the token's secret."""


class Policy(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The settings of a run. The first join sets them."""

    min_nodes: Nodes
    max_nodes: Nodes
    node_unit: Nodes = 1
    """A world consists of segments of this many nodes. Each segment lies within one domain."""
    worker_store: OptionalName = "rank0"
    """The host of the workers' store: `rank0`, or `server` (see `Joined.store_port`)."""
    owner: Text = ""
    """The server ignores this field. `Join.launch` has replaced it."""
    join_timeout_ms: Ms = 600_000
    """How long a join waits for `min_nodes`. With 0 it gives up at once."""
    last_call_timeout_ms: Ms = 30_000
    """How long the server waits for more nodes once `min_nodes` have joined."""
    below_min: Literal["stop", "wait"] = "stop"
    """If a node reports a failure and fewer than `min_nodes` remain, the rest stop or wait."""
    reconnect_grace_ms: Ms | None = None
    """How long a node whose connection closed may take to come back, at most its lease. The default
    is the server's setting, or less in an elastic run.
    """


class Launch(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The user and command that started a node. It tells two jobs under one run id apart."""

    user: OptionalName = ""
    script: OptionalName = ""
    """Absolute path of the training script."""
    arguments: Annotated[bytes, Meta(max_length=32)] = b""
    """A digest of the script's arguments. The server compares it but never shows it."""
    job: OptionalName = ""
    """The scheduler's job id; empty without a scheduler."""
    step: OptionalName = ""
    """The step within that job, if the scheduler has steps."""
    spare: bool = False
    """The user declared this node a spare of the job that has this run id."""
    exclusive: bool = False
    """The user gave no run id, so the node may only meet nodes that run the same command."""
    folder: OptionalName = ""
    """The working directory, which gives relative paths their meaning."""
    opaque: bool = False
    """The command has parts that cannot be compared, such as a function or a dictionary."""
    calls_elastic: bool = False
    """The script's own text calls `elastic()`. If that changes, the script has been edited."""
    unread: bool = False
    """The script is no file that the agent could read, so `calls_elastic` says nothing."""
    missing: bool = False
    """The script does not exist or cannot start, so the workers will fail at once."""
    wraps_elastic: bool = False
    """The script is a wrapper. Each script that its text or arguments name calls `elastic()`."""


class Allocation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The nodes that a scheduler gave to a job. They are used only to name the missing ones."""

    source: Name
    """The variable that lists them."""
    me: Name
    """The name of the sender in that list."""
    size: Nodes
    nodes: Annotated[str, Meta(max_length=limits.HOSTLIST_CHARS_MAX, pattern=PRINTABLE)] = ""
    """The list, as in `gpu-[01-04],login`. If it is long, most nodes leave it out."""


class Ended(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The reason why a generation ended. Only the first reason is kept."""

    kind: OptionalName
    """`lost`, `failed`, `drained`, `rejoined`, `replaced`, `scale_up`, `closed`, `finished`,
    `server_restarted`, and on the client side also `session_lost`, `fenced`, `disconnected` and
    `superseded`.
    """
    reason: Text
    """One sentence that names the node, the cause and the time."""
    node_id: OptionalName = ""
    exit_code: int | None = None
    """Exit code of the worker that failed, where it is known."""


class View(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a generation as a participant or worker sees it. It is always sent whole, so the
    next push makes up for a lost one.
    """

    fence: Fence | None = None
    """The latest generation that this session took part in, if any."""
    waiting: Count = 0
    """Nodes that would enter or leave if the participants rejoined now; positive after an end."""
    reason: Text = ""
    """One sentence about the waiting nodes, while the generation is live."""
    ended: Ended | None = None
    draining: bool = False
    """An operator wants a participant of the live generation to leave now."""


class MemberStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One row of a run's member table."""

    node_id: Name
    name: Name
    state: OptionalName
    """`joining`, `participant`, `standby`, `idle` (has not rejoined yet), `finished`, `suspect`, or
    `warming` (its elastic workers are starting).
    """
    group_rank: int | None = None
    incarnation_age_ms: Ms = 0
    """The time since the server first saw this process."""
    heard_ms_ago: Ms = 0
    address: Address = Address()
    peer: OptionalName = ""
    """Address of the node's connection as the server sees it."""
    client: OptionalName = ""
    """The software name and version from the node's hello."""
    protocol: ProtocolVersion = 0
    """The agreed version, or 0 if the node has not reconnected since the server started."""
    domain: OptionalName = ""
    """The domain from the node's hello."""
    drained: bool = False
    """An operator has drained the node, so it gets no rank in later generations."""


class HistoryEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One change in the life of a run. A duration is absent until its phase is complete."""

    number: Count
    """Counts the entries of this run id, from 1."""
    event: OptionalName
    """`start`, `restart`, `end`, or `action` for something that an operator did."""
    at_ms: Count
    """The server's wall clock when it learned of the change, as Unix time."""
    code: OptionalName
    """One of the reason codes."""
    reason: Text
    node: OptionalName = ""
    """The node that caused the change."""
    pause: bool = False
    """The run is elastic, and at least one node's workers paused instead of restarting."""
    noticed_ms: Ms = 0
    """From the last sign of life of a lost node until `at_ms`."""
    gathered_ms: Ms | None = None
    """From `at_ms` until the next generation formed."""
    held_by: OptionalName = ""
    """What the gathering waited for last: a survivor that was `stopping` its workers, a new node
    that was `arriving`, a node that was `leaving`, an `undrain`, or the end of the `last_call`.
    """
    last_node: OptionalName = ""
    """That node."""
    median_ms: Ms | None = None
    """From `at_ms` until half of the nodes had joined."""
    workers_up_ms: Ms | None = None
    """From the forming of the generation until all its nodes had reported their workers as up."""
    last_up: OptionalName = ""
    """The node that reported last."""
    generation: Count = 0
    """The generation that formed."""
    nodes: Count = 0
    """Its size."""
    added: list[OptionalName] = []
    """Up to 8 nodes that entered in a restart."""
    removed: list[OptionalName] = []
    """Up to 8 nodes that dropped out."""
    last_code: OptionalName = ""
    """At an end, the reason code for the last node that went, if that one was lost. It becomes
    `NodeRefused` if a lost node turns out to be alive, but is refused for its credentials.
    """


class RefusedNode(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node that was kept out of a run in the last hour, and has not joined since."""

    run: Name
    node: Name
    """If authentication failed, the run and the node are only what the peer claimed."""
    peer: OptionalName
    code: int
    """The code of its last error."""
    reason: Text
    count: Count = 1
    age_ms: Ms = 0


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Why a run is in its state. Its lists are whole only if one run was asked for."""

    code: OptionalName = ""
    """One of the reason codes."""
    change: HistoryEntry | None = None
    """The latest start, restart or end."""
    age_ms: Ms = 0
    """The time since that change began, the next restart was announced, or the run was closed."""
    left_ms: Ms | None = None
    """The time until the last call ends, or else until the first node gives up."""
    ready: Count = 0
    """The nodes that have joined and wait for a rank."""
    late: list[OptionalName] = []
    """The members that hold the run up. The code says how. After an end, those that still save."""
    late_count: Count = 0
    missing: list[OptionalName] = []
    """The nodes that should be members and are not."""
    missing_count: Count = 0
    missing_from: OptionalName = ""
    """The source of those names."""
    refused: list[RefusedNode] = []
    similar: list[Text] = []
    """A sentence about each run that looks like another part of this job."""
    recent_restarts: Count = 0
    """Unplanned restarts in the job's last ten minutes, and pauses that waited for new workers."""


class RunStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One row of the list of runs."""

    run: Name
    phase: OptionalName
    """`forming`, `last_call`, `live`, `closed`, `ended`, or `idle` if no node has joined yet."""
    phase_age_ms: Ms = 0
    fence: Fence | None = None
    """The live generation, or the last one."""
    policy: Policy | None = None
    members: Count = 0
    participants: Count = 0
    standbys: Count = 0
    finished: Count = 0
    waiting_for: list[OptionalName] = []
    """Names of nodes that are missing, as far as they are known (at most 8)."""
    reason: Text = ""
    """The quorum decision's reason, or how the run ended."""
    ended: Ended | None = None
    """How the last generation ended, once one has."""
    changing: bool = False
    """The run is live, but not for long: a newcomer or a drain is due, or a node is leaving."""
    diagnosis: Diagnosis | None = None
    elastic: bool = False
    """The workers keep running when nodes come and go."""


class Message(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The base of all messages. They never form reference cycles, so they opt out of the GC."""

    op: ClassVar[str]


class Request(Message, frozen=True, kw_only=True):
    """A message from a client. Its request id is positive and unique within the session."""

    answer: ClassVar[str]
    """The `op` of the reply if the request succeeds. Otherwise the reply is `error`."""
    recorded: ClassVar[bool] = False
    """The server keeps the reply until it is acknowledged, so a retry is not executed twice."""
    carries_values: ClassVar[bool] = False
    """The request has values or long lists, and may exceed the size limit of control frames."""


class Reply(Message, frozen=True, kw_only=True):
    """The server's answer to a request. It carries that request's id."""


class Push(Message, frozen=True, kw_only=True):
    """A message that the server sends on its own. Its request id is 0."""


# --- opening a session ------------------------------------------------------------------------


class HelloNode(Request, frozen=True, kw_only=True):
    """First frame of a launcher or agent. Opens a session, or resumes one."""

    op = "hello_node"
    answer = "welcome"
    run: Name
    node_id: Name
    """Unique within the run. A new incarnation with the same id replaces the older process, unless
    the id ends in `-` and the first six hex digits of SHA-256(`rdzv node id ` + the older
    incarnation).
    """
    name: Name
    """The name shown to people, usually the host name. The first world is ranked in its order."""
    incarnation: Incarnation
    """Random bytes that each process picks once."""
    attempt: Count = 0
    """Counts this process's connections, so that a late one cannot displace a newer one."""
    lease_ms: Ms = limits.DEFAULT_LEASE_MS
    """How long this node may be silent before it counts as lost. The server may change it."""
    resume: Resume | None = None
    client: OptionalName = ""
    """Software name and version, for status and logs."""
    protocol_max: ProtocolVersion = 0
    """The client's newest protocol version, or 0 if it supports only the version of this frame."""
    ticket: Ticket | None = None
    script: OptionalName = ""
    """If set, this process does not replace a connected node that runs another script."""
    domain: OptionalName = ""
    """The node's rack, switch or NVLink domain. The nodes of a domain get consecutive ranks."""


class HelloWorker(Request, frozen=True, kw_only=True):
    """First frame of a training process: attaches to its agent's node and generation."""

    op = "hello_worker"
    answer = "welcome"
    run: Name
    node_id: Name
    fence: Fence
    rank: Count
    """Global rank of the worker."""
    worker_token: Token
    """The token from the agent's `joined`."""
    incarnation: Incarnation
    attempt: Count = 0
    lease_ms: Ms = limits.DEFAULT_LEASE_MS
    resume: Resume | None = None
    client: OptionalName = ""
    protocol_max: ProtocolVersion = 0
    ticket: Ticket | None = None


class HelloAdmin(Request, frozen=True, kw_only=True):
    """First frame of a tool that inspects the server and belongs to no run."""

    op = "hello_admin"
    answer = "welcome"
    client: OptionalName = ""
    protocol_max: ProtocolVersion = 0
    ticket: Ticket | None = None
    user: OptionalName = ""
    """The person behind the tool, as `USER@HOST`. The server records it, but cannot verify it."""
    run: OptionalName = ""
    """In a cluster with shards, the tool wants the leader of this run."""
    shard: WantedShard | None = None
    """Without `run`, it wants the leader of this shard, or any leader for -1. A cluster with shards
    refuses a tool that gives neither, because that would take one shard's runs for all.
    """


class Authenticate(Request, frozen=True, kw_only=True):
    """Answers a challenge with proof that the client knows a token. The token is never sent."""

    op = "authenticate"
    answer = "welcome"
    key: KeyId
    """The id of the master token that the client's token comes from."""
    scope: Literal["read", "join", "admin"]
    run: OptionalName = ""
    """The run that the token is limited to, or empty for all runs."""
    nonce: Proof
    """Random bytes that are never reused."""
    proof: Proof


class Welcome(Reply, frozen=True, kw_only=True):
    """The session is open. From now on both sides use the protocol version of this frame."""

    op = "welcome"
    server: OptionalName
    """Software name and version."""
    instance: OptionalName
    """A random id that the server picks at start. It tells two servers at one address apart."""
    epoch: Count
    session: Count = 0
    """0 for a tool, which has no session to resume."""
    token: bytes = b""
    """The secret that a later `resume` of this session needs."""
    resumed: bool = False
    lease_ms: Ms = 0
    """The lease that the server granted. The client sends at least three heartbeats in each."""
    challenge: bytes = b""
    """If set, the session is not open yet, the other fields are empty, and the client must send
    `authenticate`.
    """
    proof: Proof | None = None
    """In the reply to `authenticate`, this proves that the server knows the token too."""
    observed_host: OptionalName = ""
    """The client's own address as the server sees it."""
    view: View | None = None
    shard: Shard = 0
    """The shard that this server leads. It knows nothing about the runs of other shards."""
    shards: Shards = 1
    """The number of shards in its cluster."""
    failover: bool = False
    """The session is in shared state, so another server can take it over."""


class Heartbeat(Request, frozen=True, kw_only=True):
    """Renews the lease. Any other request renews it as well."""

    op = "heartbeat"
    answer = "alive"
    acknowledged: Count = 0
    """Replies to all request ids up to this one have arrived: the server may forget them."""
    settled: Count = 0
    """Up to this request id, the client waits only for the requests in `pending` and retries no
    others. The server may forget the other replies and cancel the other waits for keys.
    """
    pending: Annotated[list[Count], Meta(max_length=limits.PENDING_MAX)] = []
    round_trip_ms: Ms = 0
    """The round-trip time of a slow link, or 0. The server allows for it after a disconnect."""


class Alive(Reply, frozen=True, kw_only=True):
    """Confirms a heartbeat."""

    op = "alive"


# --- membership -------------------------------------------------------------------------------


class Join(Request, frozen=True, kw_only=True):
    """Join the run's next generation. The reply comes when one has formed with this node in it."""

    op = "join"
    answer = "joined"
    recorded = True
    carries_values = True
    policy: Policy
    last: Fence | None = None
    """The last generation that the caller was in, if any. If it is the live one, this join ends it.
    If it is older, the server repeats its reply for the live one.
    """
    rank_hint: Count | None = None
    """The preferred position among the nodes (`--rdzv-conf=rank=K`)."""
    address: Address = Address()
    """This becomes MASTER_ADDR and MASTER_PORT if the node gets group rank 0."""
    expected_nodes: Annotated[list[Name], Meta(max_length=limits.EXPECTED_NODES_MAX)] = []
    """Names or node ids: the first last call ends early once all of them have joined."""
    launch: Launch | None = None
    """A node from another launch is refused if the run is full. Without this field it stands by."""
    timeout_ms: Ms | None = None
    """How long this join waits, even as a standby. The default is the run's `join_timeout_ms`."""
    allocation: Allocation | None = None
    workers: WorkerStage = "ordinary"
    """`ordinary` workers start once the generation has formed. So do `stopped` ones, but the node
    accepts WARM_UP_FIRST. A node whose elastic workers are `starting` stays a member but gets no
    rank. It joins again when they are `ready`.
    """
    reason: Text = ""
    """Why a participant joins again, if it knows more than the server."""
    stood_by: Count = 0
    """The caller was a standby beside this many participants when the server lost its session.
    The first generation keeps their places free.
    """
    stood_by_for: Fence | None = None
    """Their generation. If it or a later one has finished, the caller must not repeat the job."""
    stands_by_for: Fence | None = None
    """The last `progress` named this before the caller reconnected. It shows a server on an old
    backup that the caller is no participant any more.
    """


class Joined(Reply, frozen=True, kw_only=True):
    """A generation has formed and this session is in it."""

    op = "joined"
    fence: Fence
    group_rank: Count
    world_size: Nodes
    """Number of participants (nodes, not workers)."""
    digest: bytes
    """A digest of the member table, so that two members can check that they agree."""
    reason: Text
    """The quorum decision in one sentence."""
    master: Address = Address()
    """Address of group rank 0."""
    master_reason: Text = ""
    """Why this address was chosen."""
    worker_token: bytes = b""
    """Lets this node's training processes attach to this generation."""
    store_port: Port = 0
    """The port of the TCPStore that the server hosts for this generation's workers, on the address
    that this client connected to. With 0, worker 0 hosts the store.
    """
    elastic: bool = False
    """All participants have elastic workers that are already running."""
    idle_ms: Ms | None = None
    """In an elastic generation, the time since the job last trained, if it ever did. A worker that
    is older than this may have loaded an outdated checkpoint.
    """
    previous: Fence | None = None
    """In an elastic generation, the last one before it that may have trained, if the server knows
    that. Numbers alone say little after the server has run on other state for a while.
    """


class Finished(Request, frozen=True, kw_only=True):
    """Report that this node's work is done. If it leaves now, that does not count as a loss."""

    op = "finished"
    answer = "done"
    recorded = True
    fence: Fence


class Leave(Request, frozen=True, kw_only=True):
    """Leave the run in an orderly way."""

    op = "leave"
    answer = "done"
    recorded = True
    kind: Literal["finished", "failed", "drained"]
    """`failed` may stop the others (see `Policy.below_min`). After `drained` they continue."""
    detail: Text = ""
    exit_code: int | None = None
    unproven: bool = False
    """Its workers never got past their first steps. In a running elastic job, it fails alone."""
    saved: bool = False
    """Its `saving` ends too. If that came first, a world could form with this node still there."""


class CloseRun(Request, frozen=True, kw_only=True):
    """End the run for all members. The server refuses joins until it forgets the run."""

    op = "close_run"
    answer = "done"
    recorded = True
    run: Name
    detail: Text = ""


class Done(Reply, frozen=True, kw_only=True):
    """The request succeeded."""

    op = "done"
    revision: Count = 0
    """The key's new revision, if the request wrote a key."""


# --- what operators do ------------------------------------------------------------------------


class Drain(Request, frozen=True, kw_only=True):
    """Keep nodes out of the run's later generations. They stand by until `undrain`."""

    op = "drain"
    answer = "acted"
    carries_values = True
    run: Name
    nodes: NodeNames
    """Names or node ids."""
    now: bool = False
    """Ask the participants to rejoin, as for a newcomer, instead of waiting for another change."""
    force: bool = False
    """Accept nodes that the run does not know, and a drain that leaves it too few."""
    detail: Text = ""
    dry_run: bool = False
    """Answer or refuse as usual, but change nothing."""


class Undrain(Request, frozen=True, kw_only=True):
    """Let drained nodes get ranks again."""

    op = "undrain"
    answer = "acted"
    carries_values = True
    run: Name
    nodes: NodeNames
    dry_run: bool = False


class ReopenRun(Request, frozen=True, kw_only=True):
    """Let a closed run accept joins again. The next one begins a new job."""

    op = "reopen_run"
    answer = "acted"
    run: Name
    detail: Text = ""


class Acted(Reply, frozen=True, kw_only=True):
    """An operator's request succeeded."""

    op = "acted"
    effect: Text
    """Says what happens to the run."""


# --- KV of a generation or of a run -------------------------------------------------------------


class KvSet(Request, frozen=True, kw_only=True):
    """Set a key."""

    op = "kv_set"
    answer = "done"
    recorded = True
    carries_values = True
    fence: Fence | None = None
    """Selects the keys of a generation. Without it, any key request uses the keys of the run."""
    key: Key
    value: Value


class KvGet(Request, frozen=True, kw_only=True):
    """Get a key, and wait for it if it does not exist yet."""

    op = "kv_get"
    answer = "kv_value"
    fence: Fence | None = None
    key: Key
    timeout_ms: Ms = 0
    """With 0 the request does not wait."""


class KvWait(Request, frozen=True, kw_only=True):
    """Wait until all keys exist."""

    op = "kv_wait"
    answer = "done"
    carries_values = True
    fence: Fence | None = None
    keys: Keys
    timeout_ms: Ms = 0


class KvAdd(Request, frozen=True, kw_only=True):
    """Add to a decimal counter. A missing key counts as 0. A retry does not add again."""

    op = "kv_add"
    answer = "kv_number"
    recorded = True
    fence: Fence | None = None
    key: Key
    delta: int


class KvMultiGet(Request, frozen=True, kw_only=True):
    """Get several keys, and wait until all of them exist."""

    op = "kv_multi_get"
    answer = "kv_values"
    carries_values = True
    fence: Fence | None = None
    keys: Keys
    timeout_ms: Ms = 0


class KvMultiSet(Request, frozen=True, kw_only=True):
    """Set several keys in one step. `keys` and `values` are of equal length."""

    op = "kv_multi_set"
    answer = "done"
    recorded = True
    carries_values = True
    fence: Fence | None = None
    keys: Keys
    values: Annotated[list[Value], Meta(max_length=limits.KEYS_PER_REQUEST_MAX)]


class KvCheck(Request, frozen=True, kw_only=True):
    """Ask which of these keys are missing."""

    op = "kv_check"
    answer = "kv_missing"
    carries_values = True
    fence: Fence | None = None
    keys: Keys


class KvCas(Request, frozen=True, kw_only=True):
    """Set a key if it has the expected value or revision. A retry gets the first result."""

    op = "kv_cas"
    answer = "kv_swapped"
    recorded = True
    carries_values = True
    fence: Fence | None = None
    key: Key
    value: Value
    expected: Value | None = None
    """The required value. If absent, the key must not exist. Ignored if `revision` is given."""
    revision: Count | None = None
    """The required revision. With 0 the key must not exist."""


class KvAppend(Request, frozen=True, kw_only=True):
    """Append to a key's value. A missing key counts as empty. A retry does not append again."""

    op = "kv_append"
    answer = "kv_number"
    recorded = True
    carries_values = True
    fence: Fence | None = None
    key: Key
    value: Value


class KvDelete(Request, frozen=True, kw_only=True):
    """Delete keys. The reply counts those that existed."""

    op = "kv_delete"
    answer = "kv_number"
    recorded = True
    carries_values = True
    fence: Fence | None = None
    keys: Keys


class KvCount(Request, frozen=True, kw_only=True):
    """Count the keys that begin with a prefix."""

    op = "kv_count"
    answer = "kv_number"
    fence: Fence | None = None
    prefix: Prefix = ""


class KvList(Request, frozen=True, kw_only=True):
    """List one page of the keys that begin with a prefix, in order."""

    op = "kv_list"
    answer = "kv_page"
    fence: Fence | None = None
    prefix: Prefix = ""
    after: Prefix = ""
    """Start after this key."""
    values: bool = False
    """Include the values."""


class KvEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One key in a page."""

    key: str
    revision: Count
    value_bytes: Count = 0
    value: bytes | None = None
    """Present if the request asked for values."""


class KvPage(Reply, frozen=True, kw_only=True):
    """One page of keys."""

    op = "kv_page"
    entries: list[KvEntry] = []
    more: bool = False
    revision: Count = 0
    """The number of changes to the whole key space so far."""


class KvMissing(Reply, frozen=True, kw_only=True):
    """The missing keys, in the order of the request."""

    op = "kv_missing"
    keys: list[str] = []


class KvSwapped(Reply, frozen=True, kw_only=True):
    """The result of a compare-and-set, and the key's current state."""

    op = "kv_swapped"
    swapped: bool = False
    value: bytes | None = None
    """Absent if the key does not exist."""
    revision: Count = 0


class KvValue(Reply, frozen=True, kw_only=True):
    """The value of one key."""

    op = "kv_value"
    value: bytes
    revision: Count = 0
    """The number of the change that set this value. Each key space counts its own changes."""


class KvValues(Reply, frozen=True, kw_only=True):
    """The values, in the order of the keys asked for."""

    op = "kv_values"
    values: list[bytes]


class KvNumber(Reply, frozen=True, kw_only=True):
    """The counter after an addition, the length after an append, or a number of keys."""

    op = "kv_number"
    value: int
    revision: Count = 0
    """The key's new revision, if the request wrote a key."""


# --- barriers ---------------------------------------------------------------------------------


class Barrier(Request, frozen=True, kw_only=True):
    """Wait until all members of a barrier round have arrived. The server numbers the rounds."""

    op = "barrier"
    answer = "released"
    recorded = True
    carries_values = True
    fence: Fence | None = None
    """The generation. It is absent with `of="count"`, whose rounds belong to the run."""
    name: BarrierName
    """Like all names, it may not contain control characters."""
    of: Literal["nodes", "workers", "count"] = "nodes"
    """The members are nodes (by group rank), workers (by rank), or any `count` callers."""
    members: Ranks = []
    """The ranks that take part, or empty for all."""
    count: RankCount = 0
    """The number of members, for `of="count"` and for `of="workers"` without `members`."""
    round: Count | None = None
    """The round number, starting at 1. The default is the caller's next round."""
    payload: Value | None = None
    """Every member receives this with the release."""
    vote: bool | None = None
    """The round commits if every member votes yes."""
    timeout_ms: Ms
    """The time starts at the first arrival, and the first caller's value applies to all."""


class Released(Reply, frozen=True, kw_only=True):
    """All members have arrived."""

    op = "released"
    round: Count
    members: list[Count] = []
    """The ranks in the order of `payloads`. Omitted if they are simply 0, 1, 2 and so on."""
    payloads: list[bytes | None] = []
    """One per member, by rank (by arrival with `of="count"`). Omitted if there are no payloads."""
    committed: bool | None = None
    """True if every member voted yes. Absent if no member voted."""
    against: list[Count] = []
    """The members that did not vote yes."""


# --- NCCL unique ids --------------------------------------------------------------------------


class NcclGet(Request, frozen=True, kw_only=True):
    """Get a communicator's unique ids. The reply may ask this rank to mint (create) some first."""

    op = "nccl_get"
    answer = "nccl_ids"
    fence: Fence
    group: Name
    """Names the communicator within its generation."""
    rank: RankCount
    """The caller's rank in the communicator."""
    nranks: Annotated[int, Meta(ge=1, le=limits.RANKS_MAX)]
    n_ids: Annotated[int, Meta(ge=1, le=limits.NCCL_IDS_MAX)] = 1
    minter: RankCount | None = None
    """The rank that mints all ids. By default the first rank of each block mints one."""
    attempt: Count | None = None
    """The attempt number, starting at 0. The default is the caller's next attempt."""
    version: Count = 0
    """This rank's `ncclGetVersion`. With 0 it is not compared."""
    timeout_ms: Ms
    """How long to wait for the ids."""
    init_timeout_ms: Ms = 300_000
    """How long the ranks may take to get ready once the ids exist. The first caller sets it."""


class NcclIds(Reply, frozen=True, kw_only=True):
    """The ids, or a request to mint some."""

    op = "nccl_ids"
    attempt: Count
    mint: list[Count] = []
    """Indices of the ids that this rank must mint and `nccl_put`; then it asks again."""
    ids: list[bytes] = []
    version: Count = 0
    """NCCL version of the ranks, as far as it is known."""


class NcclPut(Request, frozen=True, kw_only=True):
    """Submit an id that this rank was asked to mint."""

    op = "nccl_put"
    answer = "done"
    recorded = True
    fence: Fence
    group: Name
    attempt: Count
    rank: RankCount
    index: Count
    id: Annotated[bytes, Meta(max_length=limits.FRAME_BYTES_MAX_HELLO)]


class NcclReady(Request, frozen=True, kw_only=True):
    """Report that this rank has created its communicator."""

    op = "nccl_ready"
    answer = "done"
    recorded = True
    fence: Fence
    group: Name
    attempt: Count
    rank: RankCount


class NcclFail(Request, frozen=True, kw_only=True):
    """Report that this rank could not mint an id or create its communicator."""

    op = "nccl_fail"
    answer = "done"
    recorded = True
    fence: Fence
    group: Name
    attempt: Count
    rank: RankCount
    reason: Text = ""


# --- what agents report -----------------------------------------------------------------------


class MasterProbe(Request, frozen=True, kw_only=True):
    """Report whether this node can reach MASTER_ADDR and MASTER_PORT of its generation."""

    op = "master_probe"
    answer = "done"
    recorded = True
    fence: Fence
    master: Address
    error: Text = ""
    """The error, or empty on success."""
    refused: bool = False
    """The host refused the connection. That is normal until worker 0 has opened its store."""
    after_ms: Ms = 0
    """The time since the generation formed."""


class WorkersStarted(Request, frozen=True, kw_only=True):
    """Report this node's worker processes, so that the server can map store clients to ranks."""

    op = "workers_started"
    answer = "done"
    recorded = True
    carries_values = True
    fence: Fence
    ranks: Ranks
    """Global ranks."""
    pids: Ranks
    """Process ids, in the same order."""
    world_size: Count = 0
    """The number of workers on all nodes, or 0 if unknown."""


class WorkersUp(Request, frozen=True, kw_only=True):
    """Report that all workers of this node have connected to their store, for the history."""

    op = "workers_up"
    answer = "done"
    fence: Fence
    elastic: bool = False
    """All workers of the generation are elastic, and this node's have the training state."""


class Saving(Request, frozen=True, kw_only=True):
    """Report that this node's workers are stopping, and may write a checkpoint.

    Meanwhile a generation forms only if one of its nodes has the training state. The report
    outlasts a `leave` without `saved`, and a restart of the server, but not the session.
    """

    op = "saving"
    answer = "done"
    for_ms: Ms
    """How long they may take. With 0 and without `leaves`, they have exited."""
    leaves: bool = False
    """The node is about to leave the job, so its place becomes free. Every agent reports its
    stop signal in this way. While elastic workers still train, it gives a `for_ms` of 0.
    """


# --- looking at the server --------------------------------------------------------------------


class Status(Request, frozen=True, kw_only=True):
    """Ask for the server's status."""

    op = "status"
    answer = "server_status"


class ServerStatus(Reply, frozen=True, kw_only=True):
    """The server's version, health and counters."""

    op = "server_status"
    server: OptionalName
    protocol: Count
    """The newest version that the server supports."""
    instance: OptionalName
    epoch: Count
    state: OptionalName
    """Where state is kept: `memory`, `sqlite` or `etcd`."""
    uptime_ms: Ms = 0
    stalls: Count = 0
    """How often the server itself was stalled. That time does not count against any lease."""
    stalled_ms: Ms = 0
    connections: Count = 0
    sessions: Count = 0
    runs: Count = 0
    """The number of runs that the caller may see."""
    denied: Count = 0
    """Connection attempts with a wrong token, proof or certificate."""
    read_only: Text = ""
    """The reason why the server cannot store changes now. Until it can, it acknowledges none."""
    leader: Text = ""
    """This server's address if it leads a cluster (`etcd`), otherwise empty."""
    protocol_min: ProtocolVersion = 0
    """The oldest version that the server supports, or 0 if `protocol` is the only one."""
    log_lost: Count = 0
    """The number of log lines that could not be written."""
    log_trouble: Text = ""
    """The reason why the log cannot be written now."""
    starved: Text = ""
    """A warning that the server gets too little CPU time to notice dead nodes promptly."""
    damaged: bool = False
    """The database needs a repair."""
    now_ms: Count = 0
    """The server's wall clock, as Unix time. It can be off by a second."""
    refused: list[RefusedNode] = []
    """Up to 8 nodes that were refused for runs without members."""
    cut_off_ms: Ms = 0
    """For how long the server has blamed its own network, because it hears no node."""
    reload_failing: bool = False
    """A changed file of tokens, certificates or the like is not in force."""


class ListRuns(Request, frozen=True, kw_only=True):
    """List one page of the runs, sorted by name."""

    op = "list_runs"
    answer = "runs"
    after: OptionalName = ""
    """Start after this name."""
    only: OptionalName = ""
    """List only this run."""
    past_ms: Ms = 0
    """Include forgotten runs whose history ended within this time."""


class Runs(Reply, frozen=True, kw_only=True):
    """One page of the runs."""

    op = "runs"
    runs: list[RunStatus] = []
    more: bool = False


class Members(Request, frozen=True, kw_only=True):
    """List one page of a run's members: participants in rank order, then the others."""

    op = "members"
    answer = "member_page"
    run: Name
    offset: Count = 0
    fence: Fence | None = None
    """List only the participants that this generation formed with, even if they have left."""


class MemberPage(Reply, frozen=True, kw_only=True):
    """One page of a run's member table."""

    op = "member_page"
    fence: Fence | None = None
    """The live generation that `group_rank` belongs to."""
    members: list[MemberStatus] = []
    total: Count = 0
    last_generation: Count = 0
    """Without `fence`: the number of the last generation before the server forgot the run."""


class ShowGeneration(Request, frozen=True, kw_only=True):
    """Ask for the barriers, keys, store and communicators of a run's generation."""

    op = "show_generation"
    answer = "generation_status"
    run: Name


class BarrierStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An open barrier round."""

    name: Name
    of: OptionalName
    round: Count
    arrived: Count
    needed: Count
    missing: list[OptionalName] = []
    """At most 8, by rank and node."""
    age_ms: Ms = 0
    left_ms: Ms = 0


class StoreStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a workers' store that the server hosts."""

    port: Port
    clients: Count = 0
    world_size: Count = 0
    """The number of workers, or 0 if unknown."""
    ranks: list[Count] = []
    """The ranks of the connected clients, where they are known."""
    missing: list[OptionalName] = []
    """Up to 8 workers that are known not to have connected."""
    keys: Count = 0
    value_bytes: Count = 0


class CommunicatorStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An NCCL communicator whose ids pass through the server. The ids are never shown."""

    name: Text
    via: OptionalName
    """Always `broker`. Ids that pass through a TCPStore are not tracked."""
    state: OptionalName
    """`open`, `minting`, `published`, `spent` or `failed`."""
    attempt: Count = 0
    minter: OptionalName = ""
    """The rank that mints the id."""
    fetched: Count = 0
    ready: Count = 0
    needed: Count = 0
    """The number of ranks, or 0 if unknown."""
    missing: list[OptionalName] = []
    """Up to 8 ranks that have not fetched an id or are not ready."""
    age_ms: Ms = 0
    reason: Text = ""
    """Why it failed."""


class ProbeStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of one node's attempt to reach MASTER_ADDR and MASTER_PORT."""

    node: OptionalName
    error: Text = ""
    """The error, or empty on success."""
    after_ms: Ms = 0
    refused: bool = False
    """As in `master_probe`."""


class DrainStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A drained name or node id. Its node may be absent."""

    node: Name
    by: Text
    """The operator, the token and the reason."""
    now: bool = False


class GenerationStatus(Reply, frozen=True, kw_only=True):
    """The details of a run's generation. Long lists are cut."""

    op = "generation_status"
    fence: Fence | None = None
    master: Address = Address()
    master_reason: Text = ""
    barriers: list[BarrierStatus] = []
    store: StoreStatus | None = None
    store_lost: bool = False
    """The server hosted the workers' store, and a restart of the server ended it."""
    communicators: list[CommunicatorStatus] = []
    probes: list[ProbeStatus] = []
    keys: Count = 0
    """The number of keys of the generation."""
    run_keys: Count = 0
    value_bytes: Count = 0
    """The size of the keys and values in all key spaces of the run."""
    drains: list[DrainStatus] = []


class ShowHistory(Request, frozen=True, kw_only=True):
    """List one page of a run's history, which the server keeps for longer than the run."""

    op = "show_history"
    answer = "history_page"
    run: Name
    before: Count = 0
    """List only entries with a lower number. With 0 the page begins at the newest."""


class HistoryPage(Reply, frozen=True, kw_only=True):
    """One page of a run's history, newest first."""

    op = "history_page"
    entries: list[HistoryEntry] = []
    more: bool = False
    now_ms: Count = 0
    """The server's wall clock, as Unix time."""


# --- errors and pushes ------------------------------------------------------------------------


class Error(Reply, frozen=True, kw_only=True):
    """The request was refused; see the table of errors for its code."""

    op = "error"
    code: int
    message: str
    """Says what happened, to which node, where and since when."""
    action: str = ""
    """Advice for the person who reads the error."""
    retry_after_ms: Ms = 0
    """With POLICY_MISMATCH: the other job may be dead. Repeat the join after this time."""
    same_launch: bool = False
    """With RUN_FINISHED: the launch that finished was certainly this node's own."""
    proof: Proof | None = None
    """As in `welcome`, when a hello is refused after a good `authenticate`."""


class ViewChanged(Push, frozen=True, kw_only=True):
    """The session's view, each time it changes."""

    op = "view"
    view: View


class Progress(Push, frozen=True, kw_only=True):
    """Reports progress to every node that waits in a join, at most once a second."""

    op = "progress"
    joined: Count
    min_nodes: Nodes
    max_nodes: Nodes
    left_ms: Ms | None = None
    """The time until the wait ends. It is absent for a standby, which has no deadline."""
    waiting_for: list[OptionalName] = []
    """Names of missing nodes as far as they are known (at most 8)."""
    reason: Text = ""
    standby: bool = False
    stands_by_for: Fence | None = None
    """The live generation, or the one after it if the node waits for the next job of this run."""


class Notice(Push, frozen=True, kw_only=True):
    """A warning for the log of the client."""

    op = "notice"
    message: Text


class NcclRevoked(Push, frozen=True, kw_only=True):
    """Ids that this session fetched are no longer usable. Abort the communicator's init."""

    op = "nccl_revoked"
    fence: Fence
    group: Name
    attempt: Count
    code: int
    message: str


class Goodbye(Push, frozen=True, kw_only=True):
    """The last frame on a connection. It says why the server closes it."""

    op = "goodbye"
    code: int
    message: str
    retry_after_ms: Ms = 0
    leader: Text = ""
    """With NOT_LEADER: the leader as HOST:PORT, or empty if there is none yet."""
    proof: Proof | None = None
    """As in `welcome`, when a standby server answers a good `authenticate` with NOT_LEADER."""
    leaderless: bool = False
    """With NOT_LEADER: etcd confirms that there is no leader, and `message` says why this server
    cannot take over. No session expires meanwhile, so a client that has one keeps waiting.
    """


AnyRequest = (
    HelloNode | HelloWorker | HelloAdmin | Authenticate | Heartbeat | Join | Finished | Leave
    | Drain | Undrain | ReopenRun
    | CloseRun | KvSet | KvGet | KvWait | KvAdd | KvMultiGet | KvMultiSet | KvCheck | KvCas
    | KvAppend | KvDelete | KvCount | KvList | Barrier | NcclGet | NcclPut | NcclReady | NcclFail
    | MasterProbe | WorkersStarted | Status | ListRuns | Members | ShowGeneration
    | WorkersUp | ShowHistory | Saving
)  # fmt: skip
AnyReply = (
    Welcome | Alive | Joined | Done | Acted | KvValue | KvValues | KvNumber | KvMissing | KvSwapped
    | KvPage | Released | NcclIds | ServerStatus | Runs | MemberPage | GenerationStatus | Error
    | HistoryPage
)  # fmt: skip
AnyPush = ViewChanged | Progress | Notice | NcclRevoked | Goodbye

REQUESTS: dict[str, type[AnyRequest]] = {t.op: t for t in AnyRequest.__args__}
REPLIES: dict[str, type[AnyReply]] = {t.op: t for t in AnyReply.__args__}
PUSHES: dict[str, type[AnyPush]] = {t.op: t for t in AnyPush.__args__}
