"""Drives the real core on the virtual clock and network, in place of `rdzv_server.net`."""

import contextlib
import hashlib
import io
import random
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial

from msgspec.structs import replace

from rdzv_proto import messages as msg
from rdzv_proto.auth import Token
from rdzv_proto.codec import SupportedVersions
from rdzv_server import log
from rdzv_server.core.coordinator import DUE_PER_STEP, Coordinator
from rdzv_server.core.events import (
    Authenticated,
    Broadcast,
    Close,
    CloseListener,
    Effect,
    ListenerFailed,
    ListenerOpened,
    Lost,
    Opened,
    OpenListener,
    Persist,
    Release,
    Report,
    Send,
    StorageTrouble,
    StoreClose,
    StoreSend,
    VersionAgreed,
)
from rdzv_server.core.settings import Identity, Settings
from rdzv_server.core.state.clock import TICK_S
from rdzv_server.net.auth import Hello
from tests.invariants.core import Monitor, check_effects, check_times
from tests.invariants.stored import check_stored
from tests.sim.disk import Disk, SimGroupCommit
from tests.sim.gate import SimGate
from tests.sim.lives import Lives
from tests.sim.net import Clock, Link, Pipe
from tests.sim.peer import Peer

WALL_MS = 1_700_000_000_000
"""The wall clock at the start of a history."""

STORED_CHECK_EVERY = 64
"""Comparing the disk with the whole state is slow, so it is done once in this many steps."""


def _log_to_closed_stream(report: Report) -> None:
    """Write a report to the real log while its stream fails. Later effects must still run."""
    closed = io.StringIO()
    closed.close()
    with contextlib.redirect_stdout(closed), contextlib.redirect_stderr(closed):
        log.write(report)


class SimServer:
    """A series of server processes. The invariants are checked after every step.

    `lost` is called when a session expires, with its incarnation and whether it had unread bytes.
    `spoken` returns the protocol versions of the n-th start. Without a `disk` a crash loses all
    state, and without `tokens` any client is admitted.
    """

    def __init__(
        self,
        clock: Clock,
        trace: Callable[[str], None],
        lost: Callable[[bytes, bool], None],
        rng: random.Random,
        *,
        disk: Disk | None = None,
        tokens: Iterable[Token] = (),
        settings: Settings | None = None,
        spoken: Callable[[int], SupportedVersions],
        due_per_step: int = DUE_PER_STEP,
    ) -> None:
        self._due_per_step = due_per_step
        self._spoken_by = spoken
        self.agreed: Counter[int] = Counter()
        """The number of connections for each protocol version."""
        self._clock, self._trace, self._node_lost = clock, trace, lost
        self.disk = disk
        self._settings = settings or Settings()
        self._gate = SimGate(rng, list(tokens))
        self._starts = 0
        self.peers: dict[int, Peer] = {}
        self._next_conn = 0
        self.stalled_until = 0.0
        self.log_fails_until = 0.0
        self._stalls: list[tuple[float, float]] = []
        """The start and end of each stall."""
        self._missed: list[tuple[bytes, Callable[[], None]]] = []
        """Input that waits in the kernel during a stall, with the sender's incarnation."""
        self.met: dict[bytes, int] = {}
        """The order in which the processes that the server remembers got their sessions."""
        self.met_by_start: list[dict[bytes, int]] = []
        """`met` of every start, because a frozen process may read an earlier server's reply."""
        self.met_by_epoch: dict[int, dict[bytes, int]] = {}
        """`met` of the last start of each epoch."""
        self._hellos = 0
        self._incarnations: dict[str, bytes] = {}
        """The latest process that held each node id."""
        self.epochs: list[int] = []
        self.first_epoch: dict[int, int] = {}
        """Maps each epoch to the epoch in which the server's state was created."""
        self.wall_ahead_ms = 0
        """The offset of the wall clock. Faults make it jump."""
        self.lives = Lives()
        self._steps = 0
        self._timer = 0
        """The number of the active timer. All earlier ones are cancelled."""
        self._fires_at: float | None = None
        self.up = False
        self.start()

    def start(self) -> None:
        """Start a server process from what the disk holds."""
        self._starts += 1
        self._spoken = self._spoken_by(self._starts)
        stored = {} if self.disk is None else dict(self.disk.stored)
        if not stored:
            self.epochs.append(self._new_epoch())
        key = hashlib.sha256(b"sim%d" % self._starts).digest()
        identity = Identity("sim", f"i{self._starts}", self.epoch, key, self._new_epoch())
        self.first_epoch[identity.fresh_epoch] = self.epoch
        self.core = Coordinator(self._settings, identity, durable=self.disk is not None)
        self.core.due_per_step = self._due_per_step
        self.monitor = Monitor()
        self.group_commit = SimGroupCommit(self._clock, self.disk, self._do, self._trouble)
        self._ports: dict[int, int] = {}
        self._asked = 0
        self.up = True
        effects = self.core.resume(self._clock.now, stored) if stored else []
        self.lives.resumed(self.core.tables.runs)
        self._apply(effects)
        self._remember_processes()

    def _remember_processes(self) -> None:
        tables = self.core.tables
        known = {session.incarnation for session in tables.sessions.values()}
        known |= {lost.incarnation for lost in tables.lost.values()}
        known |= {incarnation for _, _, incarnation in tables.superseded}
        self.met = {one: order for one, order in self.met.items() if one in known}
        self.met_by_start.append(self.met)
        self.met_by_epoch[self.epoch] = self.met

    def _new_epoch(self) -> int:
        return max(1, WALL_MS + round(self._clock.now * 1000) + self.wall_ahead_ms)

    @property
    def epoch(self) -> int:
        return self.epochs[-1]

    # Faults

    def crash(self) -> None:
        self.up = False
        self._timer, self._fires_at = self._timer + 1, None
        self.group_commit.crash()
        for peer in list(self.peers.values()):
            peer.link.reset()
        self.peers.clear()

    def stall(self, seconds: float) -> None:
        """Stop the process for a while. Input waits in the kernel."""
        now = self._clock.now
        if now >= self.stalled_until:
            self._stalls.append((now, now))
        self.stalled_until = max(self.stalled_until, now + seconds)
        self._stalls[-1] = (self._stalls[-1][0], self.stalled_until)
        self._clock.at(self.stalled_until, self._wake)

    def ran_s(self, since: float) -> float:
        """Return how long the server has run since then, without its stalls."""
        now = self._clock.now
        stood_s = sum(max(0.0, min(end, now) - max(begin, since)) for begin, end in self._stalls)
        return now - since - stood_s

    def _wake(self) -> None:
        if self._clock.now < self.stalled_until:
            return
        # The timer fires before the sockets are read. That is the worst order.
        self._tick()
        missed, self._missed = self._missed, []
        for _, action in missed:
            if self.up:
                action()

    def restart(self) -> None:
        if not self.up:
            self.start()

    def heal(self) -> None:
        if self.disk is not None:
            self.disk.full_until = self.disk.hangs_until = self.disk.unanswered_until = 0.0
        self.restart()
        if self._clock.now < self.stalled_until:
            self.stalled_until = self._clock.now
            self._stalls[-1] = (self._stalls[-1][0], self.stalled_until)
            self._wake()

    def _trouble(self, why: str) -> None:
        self._apply(self.core.handle(self._clock.now, StorageTrouble(why)))

    # Input from the network

    def accept(self, down: Pipe, rng: random.Random, incarnation: bytes) -> Link:
        """Open a connection to the client at the end of `down`."""
        self._next_conn += 1
        conn = self._next_conn
        up = Pipe(self._clock, rng, partial(self.received, conn), partial(self.lost, conn))
        link = Link(up, down)
        self.peers[conn] = Peer(link, incarnation, self._spoken)
        self._enter(b"", lambda: self._opened(conn))
        return link

    def received(self, conn: int, data: bytes) -> None:
        peer = self.peers.get(conn)
        if peer is not None:
            self._enter(peer.incarnation, lambda: self._received(conn, data))

    def lost(self, conn: int, reason: str) -> None:
        self._enter(b"", lambda: self._lost(conn, reason))

    def _enter(self, whose: bytes, action: Callable[[], None]) -> None:
        if self._clock.now < self.stalled_until:
            self._missed.append((whose, action))
        elif self.up:
            action()

    def _opened(self, conn: int) -> None:
        if conn in self.peers:
            self._apply(self.core.handle(self._clock.now, Opened(conn, "10.0.0.1", "10.0.0.1")))

    def _received(self, conn: int, data: bytes) -> None:
        peer = self.peers.get(conn)
        if peer is None or not self.up:
            return
        self.core.begin(self._clock.now)
        for request_id, message, body in peer.requests(data):
            self._trace(f"server <- {conn} {request_id} {message.op}")
            if isinstance(message, Hello):
                version = peer.agree(message, body)
                self.agreed[version] += 1
                self._apply(self.core.handle(self._clock.now, VersionAgreed(conn, version)))
            told = self._gate.admit(conn, message, body)
            if isinstance(told, Authenticated):
                self._apply(self.core.handle(self._clock.now, told))
                self._request(conn, request_id, self._gate.hello(conn))
            elif isinstance(told, msg.Welcome | msg.Error):
                peer.say(request_id, told)
            else:
                self._request(conn, request_id, told)
            if conn not in self.peers:
                break

    def _request(self, conn: int, request_id: int, message: msg.AnyRequest) -> None:
        reply = self.core.request(conn, request_id, message, not self.group_commit.clean)
        run_id = self.core.run_of(conn) or None  # a tick looks at all runs
        if isinstance(message, msg.HelloNode):
            holder = self.core.tables.nodes.get((message.run, message.node_id))
            if holder is not None:
                self._incarnations[message.node_id] = holder.incarnation
                if holder.incarnation == message.incarnation:
                    self._hellos += 1
                    self.met.setdefault(message.incarnation, self._hellos)
        if reply is None:
            self._apply(self.core.outcome(), run_id)
            return
        if isinstance(reply, msg.Alive):
            self.monitor.check(self.core.tables, run_id)
            self._say(conn, request_id, reply)
        else:
            self._apply([Send(conn, request_id, reply)], run_id, at_once=True)

    def _lost(self, conn: int, reason: str) -> None:
        """The core may have closed it already, with the close still waiting for a commit."""
        self.peers.pop(conn, None)
        self._gate.gone(conn)
        if self.up:
            self._apply(self.core.handle(self._clock.now, Lost(conn, reason)))

    # Timers and effects

    def _arm(self) -> None:
        """Set the timer to the next deadline, at most one tick ahead, as the real server does."""
        now = self._clock.now
        if self._fires_at is not None and self.core.quiet_until(self._fires_at):
            return
        due = self.core.next_deadline()
        at = now + TICK_S if due is None else min(now + TICK_S, due)
        if self._fires_at is None or at < self._fires_at:
            self._timer, self._fires_at = self._timer + 1, at
            number = self._timer
            self._clock.at(at, lambda: self._fire(number))

    def _fire(self, number: int) -> None:
        if number != self._timer:
            return
        self._fires_at = None
        if self._clock.now >= self.stalled_until:  # Otherwise `_wake` ticks.
            self._tick()

    def _tick(self) -> None:
        if not self.up:
            return
        tables = self.core.tables
        due = tables.deadlines.next()
        idle = due is None or tables.clock.monotonic(due) > self._clock.now
        effects = self.core.tick(self._clock.now)
        if idle and not effects:  # Only the time has changed since the last check.
            check_times(tables)
            self._arm()
        else:
            self._apply(effects)

    def _apply(
        self, effects: list[Effect], only: str | None = None, *, at_once: bool = False
    ) -> None:
        tables = self.core.tables
        check_effects(tables, effects, only)
        self.monitor.check(tables, only)
        dropped = [e.run for e in effects if isinstance(e, Report) and e.event == "keys_dropped"]
        self.lives.note(tables.runs, dropped)
        for effect in effects:  # Do it now: after the commit, the node may have a new process.
            if isinstance(effect, Report) and effect.event == "node_lost":
                self._lost_node(self._incarnations[effect.node])
        if at_once:
            self._do(effects)
        else:
            self.group_commit.take(effects)
        self._steps += 1
        if (
            self.disk is not None
            and self._steps % STORED_CHECK_EVERY == 0
            and self.group_commit.clean
        ):
            check_stored(tables, self.disk.stored)
        self._arm()

    def _lost_node(self, incarnation: bytes) -> None:
        whole = {p.incarnation for p in self.peers.values() if p.link.up.empty}
        unread = any(whose == incarnation for whose, _ in self._missed) and incarnation in whole
        self._node_lost(incarnation, unread)

    def _do(self, effects: list[Effect]) -> None:
        asked: list[int] = []
        for effect in effects:
            match effect:
                case Send() | Broadcast() | Release() | Close():
                    self._speak(effect)
                case Report():
                    self._trace(f"report {effect.event} {effect.node} {effect.fields}")
                    if self._clock.now < self.log_fails_until:
                        _log_to_closed_stream(effect)
                case OpenListener(listener):
                    asked.append(listener)
                case CloseListener(listener):
                    self._ports.pop(listener, None)
                case StoreSend() | StoreClose():
                    raise AssertionError("no simulated agent has TCPStore clients")
                case Persist():
                    raise AssertionError("Persist must be the first effect")
        for listener in asked:
            self._listen(listener)

    def _speak(self, effect: Send | Broadcast | Release | Close) -> None:
        match effect:
            case Send(conn, request_id, message):
                self._say(conn, request_id, self._welcome(conn, message))
            case Broadcast(conns, push):
                for conn in conns:
                    self._say(conn, 0, push)
            case Release(to, reply):
                for conn, request_id in to:
                    self._say(conn, request_id, reply)
            case Close(conn, goodbye):
                if goodbye is not None:
                    self._say(conn, 0, goodbye)
                peer = self.peers.pop(conn, None)
                if peer is not None:
                    peer.link.down.close("closed by the server")

    def _welcome(
        self, conn: int, message: msg.AnyReply | msg.AnyPush
    ) -> msg.AnyReply | msg.AnyPush:
        """Add the server's proof if the client authenticated."""
        if not isinstance(message, msg.Welcome | msg.Error):
            return message
        proof = self._gate.proof(conn, welcomed=isinstance(message, msg.Welcome))
        return message if proof is None else replace(message, proof=proof)

    def _listen(self, listener: int) -> None:
        """Open a port for a workers' store. Every fourth attempt fails."""
        self._asked += 1
        if self._asked % 4 == 0:
            event: ListenerOpened | ListenerFailed = ListenerFailed(listener, "no port is free")
        else:
            self._ports[listener] = 40_000 + self._asked
            event = ListenerOpened(listener, self._ports[listener])
        self._trace(f"listener {event}")
        self._apply(self.core.handle(self._clock.now, event))

    def _say(self, conn: int, request_id: int, message: msg.AnyReply | msg.AnyPush) -> None:
        peer = self.peers.get(conn)
        if peer is not None:
            peer.say(request_id, message)
