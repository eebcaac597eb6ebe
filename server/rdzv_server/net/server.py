"""Connects the core to the network: passes events in and executes the effects that come out.

The core is entered at least once per tick. That is how it notices that the process was stalled.
"""

import asyncio
import contextlib
import dataclasses
import math
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from rdzv_proto import messages as msg
from rdzv_proto.codec import Codec
from rdzv_server import log
from rdzv_server.core import events
from rdzv_server.core.coordinator import Coordinator
from rdzv_server.core.durable.saving import by_run
from rdzv_server.core.rules import silence
from rdzv_server.core.rules.tcpstore import shut_out
from rdzv_server.core.settings import Identity, Settings
from rdzv_server.core.state import payers
from rdzv_server.core.state.records import key_bytes
from rdzv_server.core.state.tcpstore import SHARED
from rdzv_server.health import CommitStats, Health, Starvation
from rdzv_server.log import Throttle
from rdzv_server.net import read_only
from rdzv_server.net.accept import Reporter
from rdzv_server.net.admission import UNLIMITED, Admission
from rdzv_server.net.auth import Delays, Gate
from rdzv_server.net.backlog import (
    COPIED_BYTES_MAX,
    SMALL_BYTES_MAX,
    Backlogs,
    WriteRate,
    is_bulk,
    weight,
    write_s,
)
from rdzv_server.net.connection import Connection
from rdzv_server.net.memory import Memory
from rdzv_server.net.pacing import NAP_S, NO_RUN, SERVING_S, Debts, Pace, rest_after_tick_s
from rdzv_server.net.stream import Stream
from rdzv_server.net.tcpstore import NoPortError, StoreConnection, StoreListeners, StorePorts
from rdzv_server.net.timer import Timer
from rdzv_server.net.tls_transport import HANDSHAKES
from rdzv_server.storage.base import Lead, Stored
from rdzv_server.storage.group_commit import GroupCommit

if TYPE_CHECKING:
    from rdzv_server.net.standby import Redirector

SHUTDOWN_S = 2.0
"""Clients get this long to read that the server is going away."""

RETRY_AFTER_MS = 500
"""Clients wait this long before they reconnect. A restart takes about as long."""

HELLOS_BEHIND_S = 0.05
"""If hellos or TLS handshakes queue for longer, the server counts as behind. A returning node
queues up to four times, and the shortest default grace is 0.4 s.
"""

RETURNING_S = 5.0
"""A run's deadlines wait this long for its queued hellos, which may wait out a rest or a line."""


class Loaded(NamedTuple):
    """A core with its stored state, and the effects of its first step."""

    core: Coordinator
    effects: list[events.Effect]


def load_core(settings: Settings, identity: Identity, stored: Stored | None = None) -> Loaded:
    """Restore the core, or raise `UnreadableError`. This needs no event loop."""
    core = Coordinator(settings, identity, durable=stored is not None)
    _read_wall_clock(core)
    if stored is None or not stored.records:
        return Loaded(core, core.tick(time.monotonic()))
    effects = core.resume(time.monotonic(), stored.records)
    stored.records.clear()  # the core has its own copy now
    return Loaded(core, effects)


def _read_wall_clock(core: Coordinator) -> None:
    core.tables.clock.set_wall(time.monotonic(), time.time_ns() / 1e9)


class Server:
    """Serves clients, and acts as the `Host` of its connections.

    Args:
        tcpstore: serve TCPStore clients on the main port too.
        gate: authenticates clients. Without it, all clients are let in.
        admission: limits connections. By default there is no limit.
        stored: the storage and its contents. Without it, state ends with the process.
        health: is updated when the storage fails or recovers.
        lead: this server's leadership. When it ends, the server sends nothing more.
        throttle: the rate-limited log for events that clients can cause.
    """

    def __init__(
        self,
        loaded: Loaded,
        store_ports: StorePorts | None = None,
        *,
        tcpstore: bool = False,
        gate: Gate | None = None,
        admission: Admission | None = None,
        stored: Stored | None = None,
        health: Health | None = None,
        lead: Lead | None = None,
        throttle: Throttle | None = None,
        commits: CommitStats | None = None,
    ) -> None:
        self._tcpstore = tcpstore
        self.gate = gate
        self.redirector: Redirector | None = None
        """With shards, this takes the clients of the other leaders."""
        self.delays = Delays(random.Random(secrets.token_bytes(8)))  # nosec B311 (jitter only)
        self.admission = admission or Admission(UNLIMITED, UNLIMITED)
        self.report: Reporter = (throttle or Throttle()).report
        self._health = health or Health()
        self._lead = lead or Lead()

        self.core, self.tables = loaded.core, loaded.core.tables
        room = self.admission.connections_max
        self.tables.settings = dataclasses.replace(self.tables.settings, connections_max=room)

        self.damaged: Callable[[], bool] = lambda: False
        """Tests if the database needs a repair."""
        self.reload_failing: Callable[[], bool] = lambda: False
        """Tests if a changed file is not in force."""
        self._is_cut_off = False
        self.out_of_reach: Callable[[], None] = lambda: None
        """Is called in every tick while another server should try to serve the nodes."""
        self._timer, self._debts = Timer(self.core, self._tick), Debts()
        loop = asyncio.get_running_loop()
        self.pace = Pace(loop.call_soon, loop.call_later, self._begin, self._timer.arm)
        self.backlogs = Backlogs(self.pace)
        self._write_rate = WriteRate(self.pace) if self.tables.settings.leader else None
        self.commits = commits or CommitStats()
        store = None if stored is None else stored.store
        took = self.commits.latency.observe
        self._group_commit = GroupCommit(
            store, self._execute, self._trouble, took, self.backlogs.hold_bulk, self.pace.flush
        )
        self._starvation = Starvation(self.tables.clock, self.pace.stalled_by, time.monotonic())
        self._memory, self._crowds = Memory(), log.Crowds()

        self._accepted = 0
        """The number of connections so far, which is also the id of the last."""
        self._streams: dict[int, Stream] = {}
        """All open sockets, of both protocols."""
        self._connections: dict[int, Connection] = {}
        """The rdzv connections that the core knows."""
        self._listeners = StoreListeners(
            store_ports or StorePorts(), self._store_protocol, self.admission, self.report,
            self._shut_out,
        )  # fmt: skip
        self._empty = asyncio.Event()
        self._empty.set()
        self._stopped = self._accepts_wait = False
        self._notice_at = math.inf
        """When to tell the nodes that the storage has failed."""

        self._start(loaded, stored)

    def _start(self, loaded: Loaded, stored: Stored | None) -> None:
        if stored is not None:
            self._group_commit.resume(stored.bundled)
        if stored is not None and (stored.unsaved or stored.full):
            # On a full disk, this commit keeps failing until there is room.
            self._group_commit.take([events.Persist(stored.unsaved)])
        self._group_commit.take(loaded.effects)
        self._timer.arm()

    @property
    def requests(self) -> int:
        return self.pace.requests

    def protocol(self) -> Connection:
        self._accepted += 1
        return Connection(self, self._accepted)

    def _store_protocol(self, listener: int) -> StoreConnection:
        self._accepted += 1
        return StoreConnection(self, self._accepted, listener)

    def _shut_out(self, listener: int, host: str) -> bool:
        is_stranger = shut_out(self.tables, listener, host)
        if self.tables.effects:
            self._store(self.core.outcome())
        return is_stranger

    def behind(self, behind: bool) -> None:
        """Tell the core whether connections are waiting to be accepted."""
        self._accepts_wait = behind
        self._report_backlog()
        self._timer.arm()

    def _report_backlog(self) -> None:
        """A node must not be declared lost while its connection or its hello waits here."""
        queued_s = max(self.pace.behind_s(NO_RUN), self.pace.behind_s(HANDSHAKES))
        behind = self._accepts_wait or queued_s > HELLOS_BEHIND_S
        if behind != self.tables.accepting.behind:
            self.handle(events.AcceptBacklog(behind))

    # --- stopping -----------------------------------------------------------------------------

    async def shut_down(self, resign: Callable[[], Awaitable[None]] | None = None) -> None:
        """Say goodbye to all clients and close. `resign` is called when everything is stored."""
        self._group_commit.take(self.core.shut_down(time.monotonic(), RETRY_AFTER_MS))
        self.pace.flush()
        await self._group_commit.close()
        if resign is not None:
            await resign()
        for connection in list(self._connections.values()):
            connection.finish()
        self._close_stores()
        await self._wait_closed()
        self._stopped = True
        self._timer.stop()

    async def abandon(self) -> None:
        """Drop all clients without a goodbye, because another server may be the leader."""
        self._go_silent()
        await self._wait_closed()

    def _close_stores(self) -> None:
        self._listeners.close_all()
        for stream in list(self._streams.values()):
            if isinstance(stream, StoreConnection):
                stream.finish()

    async def _wait_closed(self) -> None:
        self._crowds.flush()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._empty.wait(), SHUTDOWN_S)

    def _go_silent(self) -> None:
        if self._stopped:
            return
        self._stopped = True
        self._group_commit.abandon()
        for stream in list(self._streams.values()):
            if isinstance(stream, Connection):
                stream.abort()
        self._close_stores()
        self._connections.clear()
        self._timer.stop()

    # --- events: see `Host` -------------------------------------------------------------------

    def connected(self, stream: Stream) -> None:
        self._streams[stream.conn] = stream
        self._empty.clear()

    def disconnected(self, stream: Stream, reason: str) -> None:
        self.admission.closed(stream)
        self._streams.pop(stream.conn, None)
        if not self._streams:
            self._empty.set()
        # Its wait may have thousands of keys. Until this step, it still counts for its run.
        if isinstance(stream, StoreConnection) and stream.conn in self.tables.store_clients:
            self.pace.spend_later(stream.share, partial(self._store_lost, stream.conn))
        if (connection := self._connections.get(stream.conn)) is None:
            return
        self._count_abandoned(connection)
        if run := self.core.run_of(connection.conn):  # Other runs cannot wait for its turn.
            self.handle(events.SocketClosed(connection.conn))
        # A paused node must keep its lease, and not only its grace. So the core keeps a dead
        # link, which it closes when the session resumes or expires.
        if not connection.keeps_lease:
            self.pace.spend_later(self.pace.presence(run), partial(self.lost, connection, reason))

    def opened(self, connection: Connection) -> None:
        self._connections[connection.conn] = connection
        self.handle(events.Opened(connection.conn, connection.peer_host, connection.local_host))

    def lost(self, connection: Connection, reason: str) -> None:
        if self._connections.pop(connection.conn, None) is not None:
            self.handle(events.Lost(connection.conn, reason))
            self.pace.flush()

    def _store_lost(self, conn: int) -> None:
        if not self._stopped:
            self.handle(events.StoreLost(conn))
            self.pace.flush()

    def shared_store(self, conn: int) -> Stream | None:
        return StoreConnection(self, conn, SHARED) if self._tcpstore else None

    def note_old_input(self, stream: Stream) -> None:
        if self.core.run_of(stream.conn):  # A crowd of strangers must not cost system calls.
            self.core.note_old_input(stream.conn, stream.sample_silence_s())

    def received(self, connection: Connection, request_id: int, message: msg.AnyRequest) -> None:
        commit = self._group_commit
        reply = self.core.request(connection.conn, request_id, message, not commit.clean)
        if reply is not None:
            connection.answer(request_id, reply)
        elif effects := self.core.outcome():
            payer = self.core.payer(connection.conn)
            if not commit.clean and read_only.is_mere_refusal(bool(payer), message, effects):
                self._execute(effects)
                return
            if not connection.greeted and self.tables.read_only:
                self._bypass_storage(effects)
            commit.take(effects)
            if not commit.clean:
                for close in (one for one in effects if isinstance(one, events.Close)):
                    self._count_abandoned(self._connections.get(close.conn))
                self._hasten_closes(effects)
                if payer is not None:  # A reply that waits for an earlier commit holds memory too.
                    self._charge(payer, effects, message)
        if self.tables.waking:
            self._wake_in_portions(connection)

    def _hasten_closes(self, effects: list[events.Effect]) -> None:
        """No quota counts a connection whose end waits for a commit, so only a few may wait.

        An abort reveals nothing. Its client reconnects, and hears the reason then.
        """
        for one in effects:
            if isinstance(one, events.Close | events.StoreClose) and one.conn in self._streams:
                stream = self._streams[one.conn]
                has_last_words = isinstance(one, events.StoreClose) or one.goodbye is not None
                if not (has_last_words and self.admission.may_linger(stream)):
                    self._connections.pop(one.conn, None)
                    stream.abort()

    def _count_abandoned(self, connection: Connection | None) -> None:
        """Count a new client that hangs up or is replaced before its welcome."""
        if connection and connection.backlog and not (connection.greeted or connection.resumes):
            self._group_commit.charge(connection.backlog.abandoned, 1)

    def _charge(
        self, run: str, effects: list[events.Effect], cause: msg.AnyRequest | None = None
    ) -> bool:
        """Charge a run for effects that wait for a commit. Return True if it writes too fast."""
        backlog, size = self.backlogs.of(run, self.pace.share(run)), weight(effects)
        if backlog is None:
            return False
        self._group_commit.charge(backlog, size)
        if cause is not None and is_bulk(cause):
            self._group_commit.charge(backlog.bulk, size)
        if self._write_rate is None or not self._write_rate.charge(run, backlog, effects):
            return False
        text = "its requests wait, so that it does not fill etcd; keep large data elsewhere"
        self.report("write_rate", "warning", {"run": run, "text": text})
        return True

    def _wake_in_portions(self, connection: Connection) -> None:
        run, backlog = self.core.run_of(connection.conn), connection.backlog
        if run in self.tables.waking and backlog is not None and not backlog.held:
            portion = partial(self.handle, events.WakeMore(run), connection)
            backlog.hold(portion, lambda: run in self.tables.waking and not self._stopped)

    def handle(self, event: events.Event, cause: Stream | None = None) -> None:
        now, commit = time.monotonic(), self._group_commit
        if self._lead.lapsed(now):
            self._go_silent()
        elif effects := self.core.handle(now, event):
            self._store(effects)
            if not commit.clean and cause is not None and cause.backlog is not None:
                answers = [one for one in effects if not isinstance(one, events.Persist)]
                commit.charge(cause.backlog.unstored, weight(answers))

    def _store(self, effects: list[events.Effect]) -> None:
        """Commit what no request has caused. A run that writes too fast also loses time."""
        written, commit = effects[0], self._group_commit
        if not commit.clean or isinstance(written, events.Persist):
            self._execute(read_only.take_store_answers(effects))
        if not commit.clean:
            self._execute(read_only.take_idle_closes(effects))
        if effects:
            commit.take(effects)
        if not commit.clean:
            self._hasten_closes(effects)
        if isinstance(written, events.Persist):
            for run, changes in by_run(self.tables, written.changes).items():
                if self._charge(run, [events.Persist(changes)]):
                    self.core.postpone(run, write_s(changes))

    # --- time and storage ---------------------------------------------------------------------

    def _begin(self, now: float) -> None:
        if self._lead.lapsed(now):
            self._go_silent()
            return
        self.pace.urgent_since = self._lead.renew_at
        self.core.begin(now)
        if self.tables.effects:  # A heartbeat must not queue behind the report of a stall.
            self._store(self.core.outcome())

    def _tick(self, now: float) -> None:
        if self._lead.lapsed(now):
            self._go_silent()
            return
        _read_wall_clock(self.core)
        until = time.monotonic() + SERVING_S
        served = {run := self.core.first_due(now)}
        self._serve_deadlines(now, run)
        while time.monotonic() < until and (run := self.core.first_due(now)) not in (None, *served):
            served.add(run)
            self._serve_deadlines(now, run)
        self._report_backlog()  # An expiry takes two ticks, so this is early enough.
        self._starvation.check(now)
        self._crowds.flush(now)
        health = events.ProcessHealth(
            log.lost(),
            log.trouble(),
            self._starvation.warning,
            self.damaged(),
            self.reload_failing(),
        )
        if health != self.tables.health:
            self.handle(health)
        if self.gate is not None and (removed := self.gate.removed()):
            self.handle(events.TokensRemoved(removed))
        if now >= self._notice_at:
            self._notice_at = math.inf
            nodes = (one.connection for one in self.tables.sessions.values() if one.member)
            conns = (one.id for one in nodes if one is not None)
            self._broadcast(
                read_only.notice(self.tables.read_only), filter(self._is_greeted, conns)
            )
        self.pace.flush()
        was_cut_off, self._is_cut_off = self._is_cut_off, silence.is_outage(self.tables)
        if self._is_cut_off and not was_cut_off:  # It must know of a full etcd before it resigns.
            self._group_commit.begin_trial()
        if silence.out_of_reach(self.tables):
            self.out_of_reach()

    def _serve_deadlines(self, now: float, run: str | None) -> None:
        """Do one run's part of a tick. If it costs too much, its next deadlines wait."""
        if run and 0 < self.pace.behind_s(payers.beside(run, "presence")) < RETURNING_S:
            self.core.postpone(run, NAP_S)
        began = self.pace.cpu()
        if effects := self.core.tick(now, run):
            self._store(effects)
        if run and any(other != run for other in self.tables.runs):  # It may only have sessions.
            spent_s = self.pace.cpu() - began
            self.core.postpone(run, rest_after_tick_s(self._debts, run, spent_s, now))

    async def try_storing(self) -> None:
        """Jobs that only train cause no commit, so a failure of the storage would not show."""
        await self._group_commit.try_storing()

    def _trouble(self, why: str) -> None:
        """Handle a failure of the storage, or its recovery if `why` is empty."""
        self.commits.failures += bool(why) and not self._health.read_only
        self._health.read_only = why
        due_at = min(self._notice_at, time.monotonic() + read_only.NOTICE_AFTER_S)
        self._notice_at = due_at if why else math.inf
        self.handle(events.StorageTrouble(why))
        if why:
            log.event(
                "storage_failed", "error", reason=why, text="nothing is acknowledged until it works"
            )
            for effects in self._group_commit.waiting():
                self._bypass_storage(effects)
        else:
            log.event("storage_works_again", "warning")

    def _is_greeted(self, conn: int) -> bool:
        return conn in self._connections and self._connections[conn].greeted

    def _bypass_storage(self, effects: list[events.Effect]) -> None:
        """Take out and send the answers that must not wait for a failed storage."""

        def resuming(conn: int) -> bool:
            connection = self._connections.get(conn)
            return bool(connection and connection.resumes and not connection.greeted)

        def is_loss_stored(conn: int) -> bool:
            resume = self._connections[conn].resumes
            assert resume is not None, "a loss without a session"
            if resume.epoch != self.tables.identity.epoch:
                return is_stored(key_bytes(("meta",)))
            is_hidden = resume.session in self.tables.sessions  # It belongs to another run.
            return is_hidden or is_stored(key_bytes(("session", resume.session)))

        is_stored, for_tool = self._group_commit.is_stored, self.core.answers_query
        why = self.tables.read_only
        if answers := read_only.take_answers(effects, resuming, is_loss_stored, for_tool, why):
            self._execute(answers)

    # --- effects ------------------------------------------------------------------------------

    def _execute(self, effects: list[events.Effect]) -> None:
        """Execute effects in order. The changes that they depend on are stored."""
        if self._lead.lapsed(now := time.monotonic()):
            self._go_silent()
            return
        results: list[events.Event] = []
        for effect in effects:
            match effect:
                case events.Report():
                    self._log(now, effect)
                case events.Send():
                    self._send(effect)
                case events.Broadcast() | events.Release() | events.Close():
                    self._to_clients(effect)
                case events.StoreSend() | events.StoreClose():
                    self._to_store_client(effect)
                case events.OpenListener(listener, avoid):
                    results.append(self._listen(listener, avoid))
                case events.CloseListener(listener):
                    self._listeners.close(listener)
                case events.Persist():
                    pass  # the group commit has handled it
        for event in results:
            self.handle(event)
        if not (self.pace.in_turn or self._group_commit.releasing):
            self.pace.flush()

    def _log(self, now: float, report: events.Report) -> None:
        self._crowds.write(now, report)
        if report.event == "run_forgotten":
            self._memory.freed()

    def _send(self, send: events.Send) -> None:
        connection, message = self._connections.get(send.conn), send.message
        # A push is left out if the connection's protocol version does not have it.
        if connection is not None and (send.request_id or connection.codec.has(type(message))):
            connection.answer(send.request_id, message)

    def _to_clients(self, effect: events.Broadcast | events.Release | events.Close) -> None:
        match effect:
            case events.Broadcast(conns, push):
                self._broadcast(push, conns)
            case events.Release(to, reply):
                self._release(reply, to)
            case events.Close(conn, goodbye):
                connection = self._connections.pop(conn, None)
                if connection is not None:
                    connection.goodbye(goodbye)

    def _release(self, reply: msg.AnyReply, to: Iterable[tuple[int, int]]) -> None:
        """Send one reply to many requests. It is encoded once for each protocol version."""
        tails: dict[Codec, bytes] = {}
        for conn, request_id in to:
            connection = self._connections.get(conn)
            if connection is None:
                continue
            codec = connection.codec
            if (tail := tails.get(codec)) is None:
                tail = tails[codec] = codec.encode_tail(reply)
            if len(tail) <= COPIED_BYTES_MAX:
                connection.send(codec.frame(request_id, tail))
            elif isinstance(reply, msg.Error):  # No limit holds back the requests that cause these.
                connection.answer(request_id, reply)
            else:
                connection.send(codec.head(request_id, tail))
                connection.send_shared(tail)

    def _broadcast(self, push: msg.AnyPush, conns: Iterable[int]) -> None:
        """Send a push, encoded once for each protocol version that has it."""
        frames: dict[Codec, bytes] = {}
        for conn in conns:
            connection = self._connections.get(conn)
            if connection is None:
                continue
            codec = connection.codec
            if (frame := frames.get(codec)) is None:
                frame = frames[codec] = codec.encode(0, push) if codec.has(type(push)) else b""
            if frame:
                connection.send(frame)

    def _to_store_client(self, effect: events.StoreSend | events.StoreClose) -> None:
        stream = self._streams.get(effect.conn)
        if stream is None:
            return
        if isinstance(effect, events.StoreClose):
            stream.finish(linger=not self.admission.scarce)
        elif len(effect.data) > SMALL_BYTES_MAX:
            stream.send_counted(effect.data)
        else:
            stream.send(effect.data)

    def _listen(
        self, listener: int, avoid: frozenset[int]
    ) -> events.ListenerOpened | events.ListenerFailed:
        try:
            return events.ListenerOpened(listener, self._listeners.open(listener, avoid))
        except NoPortError as error:
            return events.ListenerFailed(listener, str(error))
