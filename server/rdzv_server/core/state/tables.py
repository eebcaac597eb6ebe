"""All state of the core, and the effects of the current step.

A step handles one event or one tick. It sees one reading of the clock, `t`, and appends to
`effects`. Each run that it touched is settled once, at the end.

The rules decide what happens. The methods here keep the tables consistent with each other and
within their size limits, which includes evicting old entries.
"""

import hashlib
from collections import Counter, OrderedDict
from collections.abc import Iterable

from msgspec import Struct, field

from rdzv_proto import limits
from rdzv_proto.auth import Scope
from rdzv_proto.bounds import cut
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import AnyPush, AnyReply, Fence, Goodbye
from rdzv_server.core import events
from rdzv_server.core.settings import Identity, Settings
from rdzv_server.core.state import records
from rdzv_server.core.state.barriers import BarrierRounds
from rdzv_server.core.state.clock import Deadlines, RunClock
from rdzv_server.core.state.communicators import SeenIds
from rdzv_server.core.state.disconnects import ServerBurst
from rdzv_server.core.state.histogram import Histogram
from rdzv_server.core.state.history import Histories
from rdzv_server.core.state.keys import KeySpace
from rdzv_server.core.state.quotas import Account, BoundedTable
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.refused_nodes import RefusedCertificates, RefusedNodes
from rdzv_server.core.state.runs import Generation, Phase, Run, keys_of_run
from rdzv_server.core.state.sessions import ConnectionState, Member, Role, Session
from rdzv_server.core.state.tcpstore import Store, StoreClient

FENCED_KEPT_MAX = 10_000
"""Each run keeps this many fenced sessions, so that their processes learn what happened."""

TOMBSTONES_MAX = 10_000
"""This many forgotten runs keep their generation number. Evicting one raises the floor for all."""

RESTART_PHASES = ("noticed", "gathered", "workers_up", "total")

RESTART_S = (
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    20.0,
    40.0,
    60.0,
    120.0,
    300.0,
    600.0,
    1800.0,
)
"""Buckets from the pause of an elastic run to the default timeout of `init_process_group`."""

CLEANED_UP_PER_STEP = 2_000
"""A tick also ends after this many waits, replies and ranks of what has expired. One session can
have thousands, and each costs up to 30 µs. A timeout whose error is costly counts as several.
"""

SEARCHED_PER_CLEANUP = 32
"""A look at this many barriers or communicators takes about as long as one such cleanup."""

DeadlineKey = tuple[str, str | int, int]
"""One of ("session", id, 0), ("hello" or "idle", connection, 0), ("run" or "forget", run id, 0),
("wait", session, request), ("round", serial, 0), ("store" or "wake", listener, 0), ("greet",
store connection, 0), ("history", run id, 0) and ("nccl", run id, serial of an attempt).
("run", run id, 1) settles a large run after disconnects.
"""


ANY_RUN = ""
"""The next write of any run takes along what is deferred under this name."""


class Marks(Struct):
    """The keys of the records that may have changed. `durable.saving` turns them into writes."""

    pending: dict[records.Key, None] = field(default_factory=dict)
    deferred: dict[str, dict[records.Key, None]] = field(default_factory=dict)
    """These deletions only free space, so they wait until their run must write something else. Once
    its last session is gone, they wait under `ANY_RUN`.
    """
    acknowledged: dict[str, dict[records.Key, None]] = field(default_factory=dict)
    """Acknowledgements wait too. Heartbeats mark them for free, so they have their own queue, and
    do not stand in the way of deletions.
    """


class Accepting(Struct):
    """The state of the accept backlog, in which disconnected nodes may be waiting."""

    behind: bool = False
    """True while connections wait to be accepted."""
    behind_since: float = float("-inf")
    spared: dict[int, None] = field(default_factory=dict)
    """The sessions whose deadlines were extended for that reason."""
    caught_up_at: float = float("-inf")
    """The time at which the backlog last became empty."""


class Totals(Struct):
    """Counters since the start of the server. Only the metrics read them."""

    generations_formed: int = 0
    generations_ended: Counter[str] = field(default_factory=Counter)
    """By kind (`Ended.kind`)."""
    rounds_released: int = 0
    rounds_failed: int = 0
    restarts: dict[str, Histogram] = field(
        default_factory=lambda: {phase: Histogram(RESTART_S) for phase in RESTART_PHASES}
    )


class Silence(Struct):
    """What the core knows about whether nodes can reach it."""

    reached: bool = False
    """A node has connected since the server started."""
    since: float | None = None
    """The time since which the server is cut off, if it is."""
    heard_at: float = float("-inf")
    """When a node was last heard before that."""
    ended_at: float = float("-inf")
    """The end of the last silence that was long enough for an outage."""
    exchanged_at: float = float("-inf")
    """The network is known to have worked in both directions at this time."""
    checked_at: float = -1.0
    doubted_at: float = -1.0
    """The time of the last check that doubted the heartbeats of long leases."""
    lease_s: float = float("inf")
    """The silence ends when a session with this lease could have been heard."""
    disconnects: ServerBurst = field(default_factory=ServerBurst)


class Tables:
    """The state of one server, and its pending effects."""

    # Python's fast access to attributes ends at 30 of them. Every request needs these.
    __slots__ = (
        "__dict__", "accounts", "clock", "connections", "deadlines", "dirty", "effects", "identity",
        "marks", "nodes", "read_only", "runs", "sessions", "settings", "shutting_down", "t",
        "waking",
    )  # fmt: skip

    health = events.ProcessHealth()
    """The health of the process, as last reported to the core."""

    cleaned_up = 0
    """The work that the deadlines of this tick have caused. See `CLEANED_UP_PER_STEP`."""
    read_only_at = writable_at = float("-inf")
    """The times at which the storage last failed, and last recovered."""
    was_read_only_s = 0.0
    """The sum of the failures that have ended."""
    runs_kept_until = 0.0
    """Until then no run is forgotten, because a failure has kept its clients out."""
    thawing_until = 0.0
    """Until then, a connection that closes may be one that its client gave up during a stall."""
    crowded_until = 0.0
    """After such a stall, thousands of clients may need this long to replace their connections."""

    def __init__(self, settings: Settings, identity: Identity, *, durable: bool = False) -> None:
        self.settings = settings
        self.identity = identity
        self.silence = Silence()
        self.clock = RunClock()
        self.t = 0.0
        self.started_at: float | None = None
        self.stall_ended_at = float("-inf")
        """The running time at which the last stall ended."""
        self.connections: dict[int, ConnectionState] = {}
        self.tools, self.viewers = Counter[str](), Counter[str]()
        """The number of admin connections by their account: all, and those that may only read."""
        self.sessions: dict[int, Session] = {}
        self.accounts: dict[str, Account] = {}
        """A run id has an account while it has sessions."""
        self.nodes: dict[tuple[str, str], Session] = {}
        """The one live session of each (run, node)."""
        self.workers: dict[tuple[str, str, bytes], Session] = {}
        self.fenced: BoundedTable[int, records.StoredFenced] = BoundedTable()
        """Superseded sessions by their id."""
        self.lost: BoundedTable[tuple[str, str], records.StoredLost] = BoundedTable()
        """The last process of each (run, node) whose session ended, until it has a successor."""
        self.superseded: set[tuple[str, str, bytes]] = set()
        """The (run, node, incarnation) of each fenced session. It may never come back."""
        self.runs: dict[str, Run] = {}
        self.histories, self.ids_seen = Histories(), SeenIds()
        self.refused, self.strangers = RefusedNodes(), RefusedNodes()
        self.refused_certificates = RefusedCertificates()
        self.tombstones: OrderedDict[str, int] = OrderedDict()
        self.generation_floor = self.listener_last = self.round_last = 0
        self.later_epoch = 0
        """The newest epoch in any fence, if it is later than the one in which the state began."""
        self.session_last = self.sessions_reserved = 0
        self.stores: dict[int, Store] = {}
        """The stores of forming, live and just ended generations, by listener."""
        self.store_clients: dict[int, StoreClient] = {}
        self.deadlines: Deadlines[DeadlineKey] = Deadlines(self._run_of)
        self.rounds: dict[int, tuple[Run, Generation | None, BarrierRounds]] = {}
        """Open barrier rounds by serial number."""
        self.waking: dict[str, KeySpace] = {}
        """The runs whose last write has left waits due. See `events.WakeMore`."""
        self.dirty: dict[str, None] = {}
        self.effects: list[events.Effect] = []
        self.shutting_down = False
        self.marks = Marks(pending={("meta",): None}) if durable else None
        """None if the server stores nothing."""
        self.read_only = ""
        """The reason why the storage takes no writes. It is empty while the storage works."""
        self.accepting, self.totals = Accepting(), Totals()
        self.denied = 0
        """The number of failed authentications."""

    @property
    def wall_ms(self) -> int:
        return self.clock.wall_ms(self.t)

    def _run_of(self, key: DeadlineKey) -> str:
        """Return the run whose turn a deadline uses. Those of connections belong to no run."""
        kind, name, _ = key
        if isinstance(name, str):
            return name
        if kind in ("wait", "session") and name in self.sessions:
            return self.sessions[name].run_id
        if kind in ("store", "wake") and name in self.stores:
            return self.stores[name].run_id
        return self.rounds[name][0].id if kind == "round" and name in self.rounds else ""

    def note_search(self, count: int) -> None:
        """Count a walk through this many items as work of the tick."""
        self.cleaned_up += count // SEARCHED_PER_CLEANUP

    # --- what survives a restart ----------------------------------------------------------------

    def save(self, *key: str | int) -> None:
        """Mark a record as possibly changed."""
        if self.marks is not None:
            self.marks.pending[key] = None

    def save_all(self, keys: Iterable[records.Key]) -> None:
        if self.marks is not None:
            self.marks.pending.update(dict.fromkeys(keys))

    def save_later(self, run_id: str, keys: Iterable[records.Key]) -> None:
        """Mark records whose deletion can wait for the run's next write."""
        if self.marks is not None and (marked := dict.fromkeys(keys)):
            self.marks.deferred.setdefault(run_id, {}).update(marked)

    def save_acknowledgement(self, session: Session) -> None:
        if self.marks is not None:
            queue = self.marks.acknowledged.setdefault(session.run_id, {})
            queue["acknowledged", session.id] = None

    def save_hints(self, member: Member) -> None:
        """Mark a member as changed, and the one that would inherit its rank hint."""
        if self.marks is not None:
            self.save("session", member.session.id)
            if member.heirs:
                self.save("session", member.heirs[0].session.id)

    # --- sessions -------------------------------------------------------------------------------

    @property
    def read_only_s(self) -> float:
        """For how long the storage has failed since the server started."""
        return self.was_read_only_s + (self.t - self.read_only_at if self.read_only else 0.0)

    def next_session(self) -> int:
        """Return a session id that is unique in this epoch, even across restarts."""
        self.session_last += 1
        if self.session_last > self.sessions_reserved:
            self.sessions_reserved = self.session_last + records.SESSIONS_RESERVED
            self.save("meta")
        return self.session_last

    def add_session(self, session: Session) -> None:
        """Add a session and charge it to its run."""
        self.sessions[session.id] = session
        if session.run_id not in self.accounts:
            self.accounts[session.run_id] = Account()
        session.account = self.accounts[session.run_id]
        session.account.sessions[session.role.value] += 1

    def drop_session(self, session: Session) -> None:
        """Remove a session and free its share of the run's quota."""
        del self.sessions[session.id]
        self.accepting.spared.pop(session.id, None)
        session.replies.clear()
        session.account.parked -= len(session.parked)
        session.parked.clear()
        session.release_forgotten()
        session.account.sessions[session.role.value] -= 1
        if not session.account.sessions.total():
            del self.accounts[session.run_id]
            if self.marks is not None:
                self.save_later(ANY_RUN, self.marks.deferred.pop(session.run_id, ()))
                self.marks.acknowledged.pop(session.run_id, None)

    # --- effects --------------------------------------------------------------------------------

    def push(self, session: Session, message: AnyPush) -> None:
        """Send a push if the session has a connection; pushes are never kept."""
        if session.connection is not None:
            self.effects.append(events.Send(session.connection.id, 0, message))

    def broadcast(
        self, sessions: list[Session], message: AnyPush, *, latest: bool = False, audience: str = ""
    ) -> None:
        """Push to sessions of one run. With `latest`, only the newest of this kind and for this
        `audience` must arrive.
        """
        conns = tuple(s.connection.id for s in sessions if s.connection is not None)
        if conns:
            topic = (sessions[0].run_id, message.op + audience) if latest else None
            self.effects.append(events.Broadcast(conns, message, topic))

    def answer(self, session: Session, request_id: int, message: AnyReply, *, keep: bool) -> None:
        """Answer a request, parked or not. With `keep`, record the reply for a retry."""
        self.settle(session, request_id, message, keep=keep)
        if session.connection is not None:
            self.effects.append(events.Send(session.connection.id, request_id, message))

    def settle(self, session: Session, request_id: int, message: AnyReply, *, keep: bool) -> None:
        """Unpark a request without sending its reply. With `keep`, record and store the reply."""
        if session.unpark(request_id):
            self.deadlines.cancel(("wait", session.id, request_id))
        if keep and session.replies.get(request_id) is not message:
            session.record(request_id, message)
            if request_id not in session.transient:
                self.save("reply", session.id, request_id)

    def release(
        self, waiting: Iterable[tuple[Session, int]], message: AnyReply, *, keep: bool
    ) -> None:
        """Answer many parked requests with one message, which is encoded only once.

        `keep` is only for arrivals at a barrier.
        """
        to = []
        for session, request_id in waiting:
            if keep:  # The round has the deadline, and the barrier stores the decision.
                session.unpark(request_id)
                session.record(request_id, message, apart=True)
            else:
                self.settle(session, request_id, message, keep=False)
            if session.connection is not None:
                to.append((session.connection.id, request_id))
        if to:
            self.effects.append(events.Release(tuple(to), message))

    def close(
        self, connection: ConnectionState, code: ErrorCode | None = None, text: str = ""
    ) -> None:
        """Close and forget a connection. With a code, send a goodbye first."""
        goodbye = Goodbye(code=code, message=text) if code is not None else None
        self.effects.append(
            events.Close(connection.id, goodbye, connection.role not in (None, Role.ADMIN))
        )
        self.forget_connection(connection)

    def count_tool(self, connection: ConnectionState, change: int) -> None:
        account, only_reads = connection.tool_account, connection.grant.scope is Scope.READ
        for counts in (self.tools, self.viewers) if only_reads else (self.tools,):
            counts[account] += change
            if not counts[account]:
                del counts[account]

    def forget_connection(self, connection: ConnectionState) -> None:
        """Remove a connection from the tables; its session outlives it."""
        known = self.connections.pop(connection.id, None) is not None
        if known and connection.role is Role.ADMIN:
            self.count_tool(connection, -1)
        for kind in ("hello", "idle"):
            self.deadlines.cancel((kind, connection.id, 0))
        if connection.session is not None and connection.session.connection is connection:
            connection.session.connection = None

    def report(
        self,
        event: str,
        *,
        level: events.Level = "info",
        run: str = "-",
        node: str = "-",
        fence: Fence | None = None,
        **fields: str | float,
    ) -> None:
        """Add a line to the log and to the trace of the run."""
        for name, value in fields.items():
            if isinstance(value, str) and len(value) > limits.TEXT_CHARS_MAX:  # No quota counts it.
                fields[name] = cut(value, limits.TEXT_CHARS_MAX)
        line = events.Report(event, level, run, node, "-" if fence is None else str(fence), fields)
        self.effects.append(line)
        known = self.runs.get(run)
        if known is not None:
            known.trace.add(self.t, line)

    # --- tokens ---------------------------------------------------------------------------------

    def session_token(self, session_id: int, run_id: str, node_id: str) -> bytes:
        """Derive the secret that proves a session on resume, so that it need not be kept."""
        return self._mac(f"session\0{session_id}\0{run_id}\0{node_id}")[:16]

    def worker_token(self, run_id: str, node_id: str, fence: Fence) -> bytes:
        """Derive the secret that lets the workers of one node attach to one generation."""
        return self._mac(f"worker\0{run_id}\0{fence}\0{node_id}")

    def _mac(self, text: str) -> bytes:
        text = f"{self.identity.epoch}\0{text}"
        # Keyed BLAKE2 is a MAC. A world needs one for each node in one step, and HMAC costs more.
        return hashlib.blake2b(text.encode(), key=self.identity.key, digest_size=32).digest()

    # --- runs -----------------------------------------------------------------------------------

    def open_run(self, run_id: str) -> Run:
        """Find or create a run. If the table is full, evict an unused run or raise `Refused`."""
        run = self.runs.get(run_id)
        if run is None:
            if len(self.runs) >= limits.RUNS_MAX:
                self._evict_run(run_id)
            # A gap in the numbers tells a suspended node that the job has gone on without it.
            number = self.tombstones.pop(run_id, self.generation_floor)
            run = self.runs[run_id] = Run(run_id, number, phase_at=self.t)
            self.save("tomb", run_id)
            self.save_all(keys_of_run(run))
        return run

    def use_run(self, run_id: str) -> Run:
        """Open a run for its own keys or barriers. If it has no nodes, its keep time restarts."""
        run = self.open_run(run_id)
        run.used_at = self.t
        if run.phase in (Phase.ENDED, Phase.CLOSED) and not run.members:
            self.deadlines.set(("forget", run.id, 0), self.t + self.settings.run_keep_s)
        return run

    def open_round(self, run: Run, generation: Generation | None, barrier: BarrierRounds) -> None:
        """Register a barrier round and start its deadline."""
        self.round_last += 1
        barrier.serial = self.round_last
        self.rounds[barrier.serial] = (run, generation, barrier)
        self.deadlines.set(("round", barrier.serial, 0), self.t + barrier.timeout_s)

    def close_round(self, barrier: BarrierRounds) -> None:
        self.rounds.pop(barrier.serial, None)
        self.deadlines.cancel(("round", barrier.serial, 0))

    def forget_run(self, run: Run) -> None:
        """Drop everything about a run except its generation number and its history.

        Keys and barriers are cleared at once. Runs, sessions and members form reference cycles, and
        an idle server may not collect garbage for a long time.
        """
        self.save_all(keys_of_run(run))
        self.save("tomb", run.id)
        self.save("meta")
        del self.runs[run.id]
        self.keep_history(run.id)
        self.refused.forget_run(run.id)
        self.strangers.forget_run(run.id)
        run.kv.clear()
        run.barriers.clear()
        if run.generation is not None:
            run.generation.kv.clear()
            run.generation.barriers.clear()
        for kind in ("run", "forget"):
            self.deadlines.cancel((kind, run.id, 0))
        if run.number:
            self.tombstones[run.id] = run.number
        while len(self.tombstones) > TOMBSTONES_MAX:
            name, number = self.tombstones.popitem(last=False)
            self.save("tomb", name)
            self.generation_floor = max(self.generation_floor, number)

    def _evict_run(self, for_run: str) -> None:
        """Forget an unused run. Prefer an ended job, then one with only keys, then a closed one."""
        unused = [
            r for r in self.runs.values()
            if r.phase in (Phase.ENDED, Phase.CLOSED) and not r.members and not r.has_waiters
            and (r.policy is not None or r.id not in self.accounts)
        ]  # fmt: skip
        if not unused:
            raise Refused(
                ErrorCode.LIMIT_EXCEEDED,
                f"no room for run {for_run!r}: this server already holds {limits.RUNS_MAX} runs "
                "that are in use",
                "Wait until a run ends, or use another server.",
            )
        run = min(
            unused,
            key=lambda r: (r.phase is Phase.CLOSED, r.policy is None, max(r.phase_at, r.used_at)),
        )
        if run.policy is None or run.phase is Phase.CLOSED:
            self.report(
                "run_evicted", level="warning", run=run.id, keys=len(run.kv),
                text=f"forgotten before its keep time: the server holds {limits.RUNS_MAX} runs",
            )  # fmt: skip
        self.forget_run(run)

    def touch(self, run: Run) -> None:
        """Have the run settled at the end of this step."""
        self.dirty[run.id] = None
        self.save("run", run.id)

    # --- what outlives a run --------------------------------------------------------------------

    def keep_history(self, run_id: str) -> None:
        """Set the deadline for the history of a forgotten run."""
        if (history := self.histories.of_run.get(run_id)) is not None:
            age_s = max(0, self.wall_ms - history.newest.at_ms) / 1000
            left_s = max(0.0, self.settings.history_keep_s - age_s)
            self.deadlines.set(("history", run_id, 0), self.t + left_s)

    def fence_session(self, session: Session) -> None:
        """Record that a process was superseded, so that its incarnation can never come back."""
        lost = records.StoredLost(session.id, session.incarnation, session.token_hash)
        self._fence(session.run_id, session.node_id, lost)

    def remember_lost(self, session: Session) -> None:
        """Record that a node's session ended. Its process may return until it is replaced."""
        key = (session.run_id, session.node_id)
        lost = records.StoredLost(session.id, session.incarnation, session.token_hash)
        self.lost.add(session.run_id, key, lost)
        self.save("lost", *key)
        for oldest, _ in self.lost.trim(session.run_id, FENCED_KEPT_MAX):
            self.save("lost", *oldest)

    def fence_lost_predecessor(self, run_id: str, node_id: str, incarnation: bytes) -> None:
        """Fence the lost process of a node, unless that same process is now coming back."""
        lost = self.lost.remove((run_id, node_id))
        if lost is not None:
            self.save("lost", run_id, node_id)
            if lost.incarnation != incarnation:
                self._fence(run_id, node_id, lost)

    def _fence(self, run_id: str, node_id: str, old: records.StoredLost) -> None:
        fenced = records.StoredFenced(run_id, node_id, old.incarnation, old.token_hash)
        self.fenced.add(run_id, old.session, fenced)
        self.superseded.add((run_id, node_id, old.incarnation))
        self.save("fenced", old.session)
        for number, first in self.fenced.trim(run_id, FENCED_KEPT_MAX):
            self.superseded.discard((first.run, first.node_id, first.incarnation))
            self.save("fenced", number)

    def remember_id(self, seen: records.StoredSeen) -> None:
        """Record that a unique id was used."""
        self.save_all(("seen", number) for number in self.ids_seen.add(seen))


def hash_of(token: bytes) -> bytes:
    """Hash a secret for storage. It has 128 random bits, so a fast hash is enough."""
    return hashlib.sha256(token).digest()
