"""Everything the core knows, and its outbox. The rules are in the modules beside this one.

One step of the core (one event or one tick) sees one reading of the clock, `t`, and leaves its
effects in `effects`. Runs touched by a step are settled at its end, once.

What the core counts since the start, for metrics. Nothing reads it but those.
"""

import hashlib
from collections import Counter, OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import AnyPush, AnyReply, Fence, Goodbye
from rdzv_server.core import events
from rdzv_server.core.settings import Identity, Settings
from rdzv_server.core.state import records
from rdzv_server.core.state.barriers import BarrierRounds
from rdzv_server.core.state.clock import Deadlines, RunClock
from rdzv_server.core.state.communicators import SeenIds
from rdzv_server.core.state.quotas import Account, BoundedTable
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Phase, Run, keys_of_run
from rdzv_server.core.state.sessions import ConnectionState, Member, Role, Session
from rdzv_server.core.state.tcpstore import Store, StoreClient


@dataclass(slots=True)
class Totals:
    """Only ever grows."""

    generations_formed: int = 0
    generations_ended: Counter[str] = field(default_factory=Counter)
    """By kind (`Ended.kind`)."""
    rounds_released: int = 0
    rounds_failed: int = 0


FENCED_KEPT_MAX = 10_000
"""Superseded sessions of one run that are remembered, so that their processes learn why they were cut."""

TOMBSTONES_MAX = 10_000
"""Run ids whose last generation number is remembered. Evicting one raises the floor for all."""

DeadlineKey = tuple[str, str | int, int]
"""("session", id, 0), ("hello" or "idle", connection, 0), ("run" or "forget", run id, 0),
("wait", session, request), ("round", serial, 0), ("store", listener, 0),
("greet", store client's connection, 0), ("nccl", run id, number of a record)."""


@dataclass(slots=True)
class Marks:
    """The keys of the records that may have changed. `durable.saving` turns them into writes."""

    pending: dict[records.Key, None] = field(default_factory=dict)
    deferred: dict[records.Key, None] = field(default_factory=dict)
    """These changes only free space, so they wait until something else must be written."""


class Tables:
    """State and outbox of one server."""

    condition = events.ProcessHealth()
    """What the shell last said about the process."""

    def __init__(self, settings: Settings, identity: Identity, *, durable: bool = False) -> None:
        self.settings = settings
        self.identity = identity
        self.clock = RunClock()
        self.t = 0.0
        self.started_at: float | None = None
        self.stall_ended_at = 0.0
        """When the server last ran again after it had stood still, in running seconds."""
        self.connections: dict[int, ConnectionState] = {}
        self.tools: Counter[str] = Counter()
        """Connections of tools, by the run of their token."""
        self.sessions: dict[int, Session] = {}
        self.accounts: dict[str, Account] = {}
        """By run id, while it has sessions."""
        self.nodes: dict[tuple[str, str], Session] = {}
        """The one live session of each (run, node) (S5)."""
        self.workers: dict[tuple[str, str, bytes], Session] = {}
        self.fenced: BoundedTable[int, records.StoredFenced] = BoundedTable()
        """Superseded sessions by their id."""
        self.lost: BoundedTable[tuple[str, str], records.StoredLost] = BoundedTable()
        """The last process of a node, if its session is over (it was lost, or had left) and nobody has come since."""
        self.superseded: OrderedDict[tuple[str, str, bytes], None] = OrderedDict()
        """(run, node, incarnation) that may never come back."""
        self.runs: dict[str, Run] = {}
        self.ids_seen = SeenIds()
        """Fingerprints of unique ids; survive their generation (S18)."""
        self.tombstones: OrderedDict[str, int] = OrderedDict()
        self.generation_floor = self.listener_last = self.round_last = 0
        self.later_epoch = 0
        """The newest epoch in any fence, if that is later than the epoch in which the state began."""
        self.session_last = self.sessions_reserved = 0
        self.stores: dict[int, Store] = {}
        """By listener: of forming runs, of live generations, and of those that just ended."""
        self.store_clients: dict[int, StoreClient] = {}
        self.deadlines: Deadlines[DeadlineKey] = Deadlines()
        self.rounds: dict[int, tuple[Run, Generation | None, BarrierRounds]] = {}
        """Open barrier rounds by serial number."""
        self.dirty: dict[str, None] = {}
        self.effects: list[events.Effect] = []
        self.shutting_down = False
        self.marks = Marks(pending={("meta",): None}) if durable else None
        """What must be written; None: nothing survives a restart."""
        self.read_only = ""
        """Why nothing can be stored now."""
        self.behind = False
        """Connections wait to be accepted."""
        self.caught_up_at = float("-inf")
        """Since when none does."""
        self.totals = Totals()
        self.denied = 0
        """Attempts to get in with a wrong token, proof or certificate."""

    # --- what survives a restart --------------------------------------------------------------

    def save(self, *key: str | int) -> None:
        """This record may have changed: see `durable.saving`."""
        if self.marks is not None:
            self.marks.pending[key] = None

    def save_all(self, keys: Iterable[records.Key]) -> None:
        """So may these."""
        if self.marks is not None:
            self.marks.pending.update(dict.fromkeys(keys))

    def save_later(self, keys: Iterable[records.Key]) -> None:
        """So may these, and they can wait for something else to be written."""
        if self.marks is not None:
            self.marks.deferred.update(dict.fromkeys(keys))

    def save_hints(self, run: Run, member: Member) -> None:
        """A member changes, and with it who waits for its rank hint."""
        if self.marks is not None:
            self.save("session", member.session.id)
            for other in run.rivals.values():
                self.save("session", other.session.id)

    def next_session(self) -> int:
        """An id that no session of this epoch ever had, also across restarts."""
        self.session_last += 1
        if self.session_last > self.sessions_reserved:
            self.sessions_reserved = self.session_last + records.SESSIONS_RESERVED
            self.save("meta")
        return self.session_last

    def add_session(self, session: Session) -> None:
        """Enter a session and count it for its run."""
        self.sessions[session.id] = session
        session.account = self.accounts.setdefault(session.run_id, Account())
        session.account.sessions[session.role.value] += 1

    def drop_session(self, session: Session) -> None:
        """Remove a session and give back what it held."""
        del self.sessions[session.id]
        session.replies.clear()
        session.release_forgotten()
        session.account.sessions[session.role.value] -= 1
        if not session.account.sessions.total():
            del self.accounts[session.run_id]

    # --- outbox -----------------------------------------------------------------------------

    def push(self, session: Session, message: AnyPush) -> None:
        """Send a push if the session has a connection; pushes are never kept."""
        if session.connection is not None:
            self.effects.append(events.Send(session.connection.id, 0, message))

    def broadcast(self, sessions: list[Session], message: AnyPush) -> None:
        """Send one push to several sessions."""
        conns = tuple(s.connection.id for s in sessions if s.connection is not None)
        if conns:
            self.effects.append(events.Broadcast(conns, message))

    def answer(self, session: Session, request_id: int, message: AnyReply, *, keep: bool) -> None:
        """Answer a request, parked or not; with `keep` the reply is recorded for a retry."""
        self.settle(session, request_id, message, keep=keep)
        if session.connection is not None:
            self.effects.append(events.Send(session.connection.id, request_id, message))

    def settle(self, session: Session, request_id: int, message: AnyReply, *, keep: bool) -> None:
        """The request does not wait any more; with `keep` its reply is recorded for a retry, and stored."""
        if session.parked.pop(request_id, None) is not None:
            self.deadlines.cancel(("wait", session.id, request_id))
        if keep and session.replies.get(request_id) is not message:
            session.record(request_id, message)
            if request_id not in session.transient:
                self.save("reply", session.id, request_id)

    def release(
        self, waiting: Iterable[tuple[Session, int]], message: AnyReply, *, keep: bool
    ) -> None:
        """Give many parked requests the same answer: what `answer` does for each, encoded once. With `keep` they are
        arrivals at a barrier."""
        to = []
        for session, request_id in waiting:
            if keep:  # arrivals: their round has the one deadline, and its decision is stored with the barrier
                session.parked.pop(request_id, None)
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
        """Cut a connection and forget it; with a code, say why first."""
        goodbye = Goodbye(code=code, message=text) if code is not None else None
        self.effects.append(events.Close(connection.id, goodbye))
        self.forget_connection(connection)

    def forget_connection(self, connection: ConnectionState) -> None:
        """Remove a connection from the tables; its session goes on without it."""
        known = self.connections.pop(connection.id, None) is not None
        if known and connection.role is Role.ADMIN:
            self.tools[connection.grant.run] -= 1
            if not self.tools[connection.grant.run]:
                del self.tools[connection.grant.run]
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
        """One line for the log, and for the run's story."""
        self.effects.append(
            events.Report(event, level, run, node, "-" if fence is None else str(fence), fields)
        )
        known = self.runs.get(run)
        if known is not None:
            known.history.add(self.t, f"{event} node={node} {fields}")

    # --- tokens -----------------------------------------------------------------------------

    def session_token(self, session_id: int, run_id: str, node_id: str) -> bytes:
        """128 bits that only the server can make; proves a session on resume. Made anew each time, so
        that no list of them is kept anywhere."""
        return self._mac(f"session\0{session_id}\0{run_id}\0{node_id}")[:16]

    def worker_token(self, run_id: str, node_id: str, fence: Fence) -> bytes:
        """Lets the workers of one node attach to one generation."""
        return self._mac(f"worker\0{run_id}\0{fence}\0{node_id}")

    def _mac(self, text: str) -> bytes:
        text = f"{self.identity.epoch}\0{text}"
        # Keyed BLAKE2 is a MAC. A world needs one for each node in one step, and HMAC costs more.
        return hashlib.blake2b(text.encode(), key=self.identity.key, digest_size=32).digest()

    # --- runs -------------------------------------------------------------------------------

    def open_run(self, run_id: str) -> Run:
        """The run of that name, made if there is none.

        Raises:
            Refused: LIMIT_EXCEEDED if there are too many runs and all of them are in use.
        """
        run = self.runs.get(run_id)
        if run is None:
            if len(self.runs) >= limits.RUNS_MAX:
                self._evict_run(run_id)
            number = max(self.tombstones.pop(run_id, 0), self.generation_floor)
            run = self.runs[run_id] = Run(run_id, number, phase_at=self.t)
            self.save("tomb", run_id)
            self.save_all(keys_of_run(run))
        return run

    def use_run(self, run_id: str) -> Run:
        """The run of that name, for its own keys and barriers; made if there is none. A run without
        nodes stays for its keep time after the last use.

        Raises:
            Refused: LIMIT_EXCEEDED.
        """
        run = self.open_run(run_id)
        run.used_at = self.t
        if run.phase in (Phase.ENDED, Phase.CLOSED) and not run.members:
            self.deadlines.set(("forget", run.id, 0), self.t + self.settings.run_keep_s)
        return run

    def open_round(self, run: Run, generation: Generation | None, barrier: BarrierRounds) -> None:
        """Somebody waits in a barrier round: it has a deadline from now on."""
        self.round_last += 1
        barrier.serial = self.round_last
        self.rounds[barrier.serial] = (run, generation, barrier)
        self.deadlines.set(("round", barrier.serial, 0), self.t + barrier.timeout_s)

    def close_round(self, barrier: BarrierRounds) -> None:
        """A barrier round is over."""
        self.rounds.pop(barrier.serial, None)
        self.deadlines.cancel(("round", barrier.serial, 0))

    def forget_run(self, run: Run) -> None:
        """Drop everything about a run but its generation number. What is large goes at once: run,
        sessions and members know each other, and would wait for the collector of an idle server."""
        self.save_all(keys_of_run(run))
        self.save("tomb", run.id)
        self.save("meta")
        del self.runs[run.id]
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
        """Forget the unused run that is missed least: an ended job, else a run that only has keys, else a closed one."""
        unused = [
            r for r in self.runs.values()
            if r.phase in (Phase.ENDED, Phase.CLOSED) and not r.members and not r.has_waiters
            and (r.policy is not None or r.id not in self.accounts)
        ]  # fmt: skip
        if not unused:
            raise Refused(
                ErrorCode.LIMIT_EXCEEDED,
                f"run {for_run!r} has no place: this server already holds {limits.RUNS_MAX} runs "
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

    def fence_session(self, session: Session) -> None:
        """A superseded process may never act again, nor come back under its old incarnation."""
        lost = records.StoredLost(session.id, session.incarnation, session.token_hash)
        self._fence(session.run_id, session.node_id, lost)

    def remember_lost(self, session: Session) -> None:
        """A node's session is over; if another process comes before this one is back, that one is the node's."""
        key = (session.run_id, session.node_id)
        lost = records.StoredLost(session.id, session.incarnation, session.token_hash)
        self.lost.add(session.run_id, key, lost)
        self.save("lost", *key)
        for oldest, _ in self.lost.trim(session.run_id, FENCED_KEPT_MAX):
            self.save("lost", *oldest)

    def fence_lost_predecessor(self, run_id: str, node_id: str, incarnation: bytes) -> None:
        """A process opens a node's session: one that was lost before is superseded, or it is back."""
        lost = self.lost.remove((run_id, node_id))
        if lost is not None:
            self.save("lost", run_id, node_id)
            if lost.incarnation != incarnation:
                self._fence(run_id, node_id, lost)

    def _fence(self, run_id: str, node_id: str, old: records.StoredLost) -> None:
        fenced = records.StoredFenced(run_id, node_id, old.incarnation, old.token_hash)
        self.fenced.add(run_id, old.session, fenced)
        self.superseded[(run_id, node_id, old.incarnation)] = None
        self.save("fenced", old.session)
        for number, first in self.fenced.trim(run_id, FENCED_KEPT_MAX):
            self.superseded.pop((first.run, first.node_id, first.incarnation), None)
            self.save("fenced", number)

    def remember_id(self, seen: records.StoredSeen) -> None:
        """A unique id is taken, and never again."""
        self.save_all(("seen", number) for number in self.ids_seen.add(seen))


def hash_of(token: bytes) -> bytes:
    """Of a secret: what is kept instead of it. It has 128 random bits, so nothing slower is needed."""
    return hashlib.sha256(token).digest()
