"""The server process around the core: accepts, feeds events, executes effects, keeps the timer.

The clock is read here and nowhere else: once per batch of input. The core is entered at least once
per tick, which is how it notices that the process did not run (SEMANTICS D1).

Does what the core wants: speaks on connections, opens and closes ports, writes the log.
"""

import asyncio
import contextlib
import dataclasses
import random
import secrets
import time
import weakref
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from msgspec.structs import replace

from rdzv_proto.auth import Grant
from rdzv_proto.codec import Codec
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import AnyPush, AnyReply, AnyRequest, Error, Joined, ServerStatus, Welcome
from rdzv_server import log
from rdzv_server.core import events
from rdzv_server.core.coordinator import Coordinator
from rdzv_server.core.settings import Identity, Settings
from rdzv_server.core.state.tables import Tables
from rdzv_server.health import CommitNumbers, Health, Starvation
from rdzv_server.log import Lines
from rdzv_server.net import read_only
from rdzv_server.net.admission import UNLIMITED, Admission, Stage
from rdzv_server.net.auth import Delays, Gate
from rdzv_server.net.backlog import PACED, Backlog, Room, weight
from rdzv_server.net.connection import Connection
from rdzv_server.net.memory import Memory
from rdzv_server.net.pacing import Ends, Outbox, SlowPeers, Turns
from rdzv_server.net.stream import JOINED_BYTES_MAX, Framed, Peer
from rdzv_server.net.tcpstore import StoreConnection, StorePorts, StoreSide
from rdzv_server.net.timer import Timer
from rdzv_server.storage.base import Lead, Stored
from rdzv_server.storage.group_commit import GroupCommit

SHUTDOWN_S = 2.0
"""Clients get this long to read that the server is going away."""

READING_S = 0.01
"""How long a reading of the clock serves a turn. The process may be stopped in the middle of one, and what came
meanwhile is read in its rest: with the old reading its senders would count as silent since before the stop."""

FLUSH_AFTER_S = 0.001
"""What the requests of a turn of the loop are answered is written when the turn is over, or after this long. Written one
by one, each answer wakes who waits for it, and the server pays for that: more than for the whole request."""

RETRY_AFTER_MS = 500
"""How long clients hold off after that: a restart takes about this long."""


class Server:
    """One server process.

    Args:
        settings: for the core.
        identity: of this start.
        store_ports: where workers' stores may listen.
        tcpstore: TCPStore clients are served at the main port too.
        gate: asks every client for a proof; None: nobody has to prove anything.
        admission: the books of all connections; by default nothing is limited.
        stored: where state is kept, and what was there; None: it ends with the process.
        health: told whether state can be stored.
        lead: that this server leads; when it ends, nothing more is said to anybody. By default for ever.
        lines: about what comes from outside, for the log.
    """

    def __init__(
        self,
        settings: Settings,
        identity: Identity,
        store_ports: StorePorts | None = None,
        *,
        tcpstore: bool = False,
        gate: Gate | None = None,
        admission: Admission | None = None,
        stored: Stored | None = None,
        health: Health | None = None,
        lead: Lead | None = None,
        lines: Lines | None = None,
    ) -> None:
        self.version = identity.version
        self.tcpstore = tcpstore
        self.gate = gate
        self._backlogs: weakref.WeakValueDictionary[tuple[str, bool], Backlog] = (
            weakref.WeakValueDictionary()
        )
        self.turns = Turns()
        self.laggards = SlowPeers(self.later)
        self._delays = Delays(random.Random(secrets.token_bytes(8)))  # nosec B311 (jitter only)
        self._admission = admission or Admission(UNLIMITED, UNLIMITED)
        settings = dataclasses.replace(settings, connections_max=self._admission.connections_max)
        self._core = Coordinator(settings, identity, durable=stored is not None)
        # This may raise, so it comes before any thread or timer is started.
        if stored is not None and stored.records:
            first = self._core.resume(time.monotonic(), stored.records)
            stored.records.clear()  # they are state now, and need not be there twice
        else:
            first = self._core.tick(time.monotonic())
        self._health = health or Health()
        self._lead = lead or Lead()
        self.lines = lines or Lines()
        self.commits = CommitNumbers()
        store = None if stored is None else stored.store
        self._ledger = GroupCommit(store, self._execute_and_flush, self._trouble, self.commits.took)
        self._connections: dict[int, Connection] = {}
        self._unopened: set[Connection] = set()
        """Without their preamble."""
        self._doer = Doer(self, self._core, self._connections, self._admission)
        self.stores = StoreSide(self, self._core, self._admission, store_ports or StorePorts())
        self._sockets = 0
        self._next_conn = 0
        self._going_on = False
        """Connections wait for the next turn."""
        self._in_turn, self._read_at = False, 0.0
        """Input of this turn of the loop has come already; when the clock was read for it."""
        self._loop = asyncio.get_running_loop()
        self.outbox = Outbox(self._loop.call_soon)
        self.flush_at = 0.0
        """When what is queued is written though the turn goes on, in monotonic seconds."""
        self._ends = Ends(self._loop.call_soon, self.now, self.lost)
        self._timer = Timer(self._core, self._tick)
        self._starvation = Starvation(self.tables.clock, time.monotonic())
        self.requests = 0
        """Read from all connections."""
        self._empty = asyncio.Event()
        self._empty.set()
        self._stopped = False
        if stored is not None and (stored.unsaved or stored.full):
            self._execute(
                [events.Persist(stored.unsaved)]
            )  # on a full disk it fails until there is room
        self._execute(first)
        self._timer.arm()

    @property
    def tables(self) -> Tables:
        """Of the core, to be looked at only."""
        return self._core.tables

    def protocol(self) -> Connection:
        """A new connection's end."""
        return Connection(self, self.next_conn())

    def next_conn(self) -> int:
        """A connection's number, never used before."""
        self._next_conn += 1
        return self._next_conn

    async def shut_down(self, resign: Callable[[], Awaitable[None]] | None = None) -> None:
        """Tell everyone, give them a moment to read it, and cut what is left.

        Args:
            resign: called when everything is stored.
        """
        self._execute(self._core.shut_down(time.monotonic(), RETRY_AFTER_MS))
        self.flush()
        await self._ledger.close()
        if resign is not None:
            await resign()
        for connection in list(self._connections.values()):
            connection.finish()
        self.stores.close_all()
        await self._emptied()
        self._stopped = True
        self._timer.stop()

    async def abandon(self) -> None:
        """Another server leads: say nothing more, to anybody, and drop everybody (S30)."""
        self._go_silent()
        await self._emptied()

    async def _emptied(self) -> None:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._empty.wait(), SHUTDOWN_S)

    def _go_silent(self) -> None:
        if self._stopped:
            return
        self._stopped = True
        self._ledger.abandon()
        for connection in (*self._connections.values(), *self._unopened):
            connection.abort()
        self._connections.clear()
        self.stores.close_all()
        self._timer.stop()

    def _leads(self, now: float) -> bool:
        """Whether anything may still be said."""
        if self._lead.lapsed(now):
            self._go_silent()
            return False
        return True

    # --- from connections ---------------------------------------------------------------------

    def connected(self, connection: Connection) -> asyncio.TimerHandle:
        """A socket was accepted; returns the timer of its preamble."""
        self.count(1)
        self._unopened.add(connection)
        patience_s = self._core.tables.settings.hello_timeout_s
        return self._loop.call_later(patience_s, connection.expect_preamble)

    def opened(self, connection: Connection) -> None:
        """A good preamble came."""
        self._unopened.discard(connection)
        self._connections[connection.conn] = connection
        self.handle(events.Opened(connection.conn, connection.peer_host, connection.local_host))

    def begin(self) -> float:
        """Requests came. They are done at one time if they are read in one short turn of the loop, and
        the timer is looked at once, when they are through. Returns monotonic seconds."""
        now = time.monotonic()
        if not self._in_turn or now >= self._read_at + READING_S:
            self._read_at = now
            if self._leads(now):
                self._core.begin(now)
        if not self._in_turn:
            self._in_turn = True
            self._loop.call_soon(self._turn_over)
        return now

    def received(self, connection: Connection, request_id: int, message: AnyRequest) -> None:
        """A request came."""
        reply = self._core.request(connection.conn, request_id, message, not self._ledger.clean)
        if reply is None:
            if effects := self._core.outcome():
                if not connection.greeted and self.tables.read_only:
                    self._welcome_back(effects)
                self._execute(effects)
                if type(message) in PACED or type(effects[0]) is events.Send:
                    self._charge(connection, effects)
        elif connection.greeted:  # most of the time
            connection.answer(request_id, reply)
        else:
            self._doer.answer_hello(connection, request_id, reply)

    def payer(self, connection: Connection) -> str | None:
        """Whose share of the time it uses; None until the core has accepted its hello."""
        return self._core.payer(connection.conn)

    def advanced(self, connection: Connection, stage: Stage) -> None:
        """A connection has come closer to its welcome."""
        self._admission.advanced(connection, stage)

    def backlog_of(self, peer: Connection | StoreConnection) -> Backlog | None:
        """The backlog of its run's sessions or stores; None for a tool, and before a hello."""
        client = self.tables.store_clients.get(peer.conn)
        run = self._core.run_of(peer.conn) if client is None else client.store.run_id
        if not run:
            return None
        key = (run, client is None)
        backlog = self._backlogs.get(key)
        if backlog is None:
            share = self.turns.share(run) if client is None else peer.share
            backlog = self._backlogs[key] = Backlog(self, share)
        return backlog

    def _charge(self, peer: Peer, effects: list[events.Effect]) -> None:
        if not self._ledger.clean and peer.backlog is not None:
            self._ledger.charge(peer.backlog, weight(effects))

    def identified(
        self, connection: Connection, grant: Grant, names: tuple[str, ...] | None
    ) -> None:
        """The sender of a hello proved who he is."""
        self.handle(events.Authenticated(connection.conn, grant, names))

    def behind(self, behind: bool) -> None:
        """Connections wait to be accepted, or none does any more."""
        self.handle(events.AcceptBacklog(behind))
        self._timer.arm()

    def alive(self, connection: Connection) -> None:
        """The peer takes what it is sent."""
        self.handle(events.PeerActive(connection.conn))

    def denied(self) -> None:
        """Somebody could not."""
        self.handle(events.AuthFailed())

    def delay_of_refusal_s(self, connection: Connection) -> float:
        """How late the next refusal of that address is."""
        return self._delays.next_s(connection.peer_host, time.monotonic())

    def lost(self, connection: Connection, reason: str) -> None:
        """The connection is gone, or is being closed by the shell."""
        if self._connections.pop(connection.conn, None) is not None:
            self.handle(events.Lost(connection.conn, reason))
            self.flush()

    def disconnected(self, connection: Connection, reason: str) -> None:
        """The socket is closed."""
        self._admission.closed(connection)
        self._unopened.discard(connection)
        self.count(-1)
        if connection.conn in self._connections:
            self._ends.add(connection, reason)

    def refused(self, connection: Peer, event: str, text: str) -> None:
        """Something from outside that nobody asked for: at most one line a second of each kind."""
        self.lines.tell(event, "warning", {"peer": connection.peer, "reason": text})

    def flush(self) -> None:
        """Write everything queued, one call per connection; then look at the timer."""
        self.outbox.flush()
        self._timer.arm()
        self.flush_at = time.monotonic() + FLUSH_AFTER_S

    now = staticmethod(time.monotonic)
    """Monotonic seconds."""

    def next_turn(self, connection: Framed | StoreConnection | Room) -> None:
        """The connection has more to do than this turn allows."""
        self.turns.wait(connection.share, connection)
        if not self._going_on:
            self._going_on = True
            self._loop.call_soon(self._go_on)

    def _go_on(self) -> None:
        self._going_on = self.turns.go_on()
        if self._going_on:
            self._loop.call_soon(self._go_on)

    def _turn_over(self) -> None:
        self._in_turn = False
        self.turns.next()
        self.flush()

    def later(self, delay_s: float, action: Callable[[], None]) -> None:
        """Run an action after a while."""
        self._loop.call_later(delay_s, action)

    def count(self, change: int) -> None:
        """So many sockets more, or fewer."""
        self._sockets += change
        if self._sockets:
            self._empty.clear()
        else:
            self._empty.set()

    def handed_over(self, connection: Connection, store: StoreConnection) -> None:
        """It turned out to be a TCPStore client's: its socket is counted there from now on."""
        self._admission.handed_over(connection, store)
        self._unopened.discard(connection)
        self.count(-1)

    # --- effects and time ---------------------------------------------------------------------

    def handle(self, event: events.Event, cause: Peer | None = None) -> None:
        """Tell the core. Effects that wait for a commit count against the run of `cause`."""
        now = time.monotonic()
        if self._leads(now):
            effects = self._core.handle(now, event)
            self._execute(effects)
            if effects and cause is not None:
                self._charge(cause, effects)

    def _execute(self, effects: list[events.Effect]) -> None:
        """Do effects as soon as what they rest on is safe: at once, mostly."""
        if effects:
            self._ledger.take(effects)

    def _execute_and_flush(self, effects: list[events.Effect]) -> None:
        if not self._leads(time.monotonic()):
            return
        self._doer.do(effects)
        if not self._in_turn:
            self.flush()

    def _trouble(self, why: str) -> None:
        """Nothing can be stored, or it can be again."""
        self.commits.failures += bool(why) and not self._health.read_only
        self._health.read_only = why
        self.handle(events.StorageTrouble(why))
        if why:
            log.event(
                "storage_failed", "error", reason=why, text="nothing is acknowledged until it works"
            )
            self._answer_tools(why)
            for effects in self._ledger.waiting():
                self._welcome_back(effects)
        else:
            log.event("storage_works_again", "warning")

    def _welcome_back(self, effects: list[events.Effect]) -> None:
        """A client that resumes its session must not wait for the storage: it would give up, and end its job."""

        def resuming(conn: int) -> bool:
            connection = self._connections.get(conn)
            return connection is not None and connection.resuming and not connection.greeted

        if answers := read_only.take_answers(effects, resuming, self.tables.read_only):
            self._execute_and_flush(answers)

    def _answer_tools(self, why: str) -> None:
        """A tool that asked just before the trouble was known must not wait for its end."""
        for send in self._ledger.withdraw(self._core.answers_look):
            message = send.message
            if isinstance(message, ServerStatus):
                message = replace(message, read_only=why)
            self._execute_and_flush([events.Send(send.conn, send.request_id, message)])

    def _tick(self, now: float) -> None:
        """A deadline is due."""
        if self._leads(now):
            self._execute(self._core.tick(now))
            self._starvation.check(now)
            condition = events.ProcessHealth(log.lost(), log.trouble(), self._starvation.warning)
            if condition != self.tables.condition:
                self.handle(condition)
            self.flush()


_NOT_LET_IN = (ErrorCode.UNAUTHENTICATED, ErrorCode.NOT_PERMITTED)


class Doer:
    """Executes effects.

    Args:
        server: whose ports and events these are.
        core: whose effects these are.
        connections: by number.
        admission: the books of all connections.
    """

    def __init__(
        self,
        server: "Server",
        core: Coordinator,
        connections: dict[int, Connection],
        admission: Admission,
    ) -> None:
        self._server, self._core = server, core
        self._connections = connections
        self._admission = admission
        self._memory = Memory()

    def do(self, effects: list[events.Effect]) -> None:
        """One after the other."""
        answers: list[events.ListenerOpened | events.ListenerFailed] = []
        for effect in effects:
            if type(effect) is events.Send and type(effect.message) is Joined:
                # Every node of a world gets its own, and other runs must not wait for their encoding.
                if (to := self._connections.get(effect.conn)) is not None:
                    to.send_lazily(partial(to.codec.encode, effect.request_id, effect.message))
                continue
            match effect:
                case events.Send() | events.Broadcast() | events.Release() | events.Close():
                    self._speak(effect)
                case events.Persist():
                    pass  # the ledger has it
                case events.StoreSend() | events.StoreClose() | events.CloseListener():
                    self._server.stores.execute(effect)
                case events.OpenListener(listener):
                    answers.append(self._server.stores.listen(listener))
                case events.Report():
                    log.write(effect)
                    if effect.event == "run_forgotten":
                        self._memory.freed()
        for event in answers:
            self._server.handle(event)

    def _speak(
        self, effect: events.Send | events.Broadcast | events.Release | events.Close
    ) -> None:
        match effect:
            case events.Send(conn, request_id, message):
                connection = self._connections.get(conn)
                if connection is None:
                    return
                if connection.greeted:
                    self._send(connection, request_id, message)
                else:
                    self.answer_hello(connection, request_id, message)
            case events.Broadcast(conns, push):
                self._send_to_all(push, conns)
            case events.Release(to, reply):
                self._send_tails(reply, to)
            case events.Close(conn, goodbye):
                connection = self._connections.pop(conn, None)
                if connection is not None:
                    connection.goodbye(goodbye)

    def answer_hello(
        self, connection: Connection, request_id: int, message: AnyReply | AnyPush
    ) -> None:
        """What goes to a connection that was not welcomed yet."""
        match message:
            case Welcome():
                message = connection.welcome(message, self._core.run_of(connection.conn))
                self._admission.greeted(connection)
            case Error() if message.code in _NOT_LET_IN:
                connection.deny(request_id, connection.proved(message))
                return
            case Error() if message.code == ErrorCode.SERVER_BUSY:
                self._server.refused(connection, "connection_quota", message.message)
                self._send(connection, request_id, connection.proved(message))
                connection.finish()  # it must not keep the descriptor that it was refused
                return
            case Error():
                message = connection.proved(message)
            case _:
                pass
        self._send(connection, request_id, message)

    @staticmethod
    def _send(connection: Connection, request_id: int, message: AnyReply | AnyPush) -> None:
        """A push that the version of the connection does not have is not sent."""
        if request_id or connection.codec.has(type(message)):
            connection.answer(request_id, message)

    def _send_tails(self, reply: AnyReply, to: Iterable[tuple[int, int]]) -> None:
        """A large tail is shared by all who get it in the same version."""
        tails: dict[Codec, bytes] = {}
        for conn, number in to:
            connection = self._connections.get(conn)
            if connection is None:
                continue
            codec = connection.codec
            if (tail := tails.get(codec)) is None:
                tail = tails[codec] = codec.encode_tail(reply)
            if len(tail) < JOINED_BYTES_MAX:
                connection.send(codec.frame(number, tail))
            else:
                connection.send(codec.head(number, tail))
                connection.send(tail)

    def _send_to_all(self, push: AnyPush, conns: Iterable[int]) -> None:
        """Encoded once for each version; nothing where it does not have that push."""
        frames: dict[Codec, bytes] = {}
        for conn in conns:
            connection = self._connections.get(conn)
            if connection is None:
                continue
            codec = connection.codec
            if (frame := frames.get(codec)) is None:
                frame = codec.encode(0, push) if codec.has(type(push)) else b""
                frames[codec] = frame
            if frame:
                connection.send(frame)
