"""Runs the core in virtual time, and checks its invariants and stored records after every step.

lab = Lab()
a, b = lab.world("a", "b")
b.lose()
lab.advance(2)
assert a.ended.kind == "lost"
"""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any

from msgspec import structs

from rdzv_proto import messages as msg
from rdzv_proto import tcpstore
from rdzv_proto.errors import ErrorCode
from rdzv_server.core import events
from rdzv_server.core.coordinator import DUE_PER_STEP, Coordinator
from rdzv_server.core.settings import Identity, Settings
from rdzv_server.core.state.clock import TICK_S
from rdzv_server.core.state.runs import Run
from rdzv_server.core.state.sessions import Session
from tests.invariants import core
from tests.invariants.core import Monitor, check_effects
from tests.invariants.stored import check_restored, check_stored, save

EPOCH = 1_000
RUN = "llama"


def policy(
    min_nodes: int,
    max_nodes: int | None = None,
    *,
    join_timeout_s: float = 30,
    last_call_s: float = 2,
    node_unit: int = 1,
    below_min: str = "stop",
    worker_store: str = "rank0",
) -> msg.Policy:
    """Return a policy with timeouts that are short enough for tests."""
    assert below_min in ("stop", "wait")
    return msg.Policy(
        min_nodes=min_nodes,
        max_nodes=max_nodes or min_nodes,
        node_unit=node_unit,
        join_timeout_ms=round(join_timeout_s * 1000),
        last_call_timeout_ms=round(last_call_s * 1000),
        below_min="wait" if below_min == "wait" else "stop",
        worker_store=worker_store,
    )


def identity(epoch: int = EPOCH) -> Identity:
    return Identity("rdzv test", f"i{epoch}", epoch, hashlib.sha256(b"key").digest())


def expect[M](kind: type[M], value: object) -> M:
    """Assert that a value has this type, and return it."""
    assert isinstance(value, kind), value
    return value


def some[M](value: M | None) -> M:
    """Assert that a value is not None, and return it."""
    assert value is not None
    return value


def refused(reply: object, expected: ErrorCode | None = None) -> msg.Error:
    """Assert that a reply is an error, with the expected code if one is given, and return it."""
    assert isinstance(reply, msg.Error), reply
    assert expected is None or reply.code == expected, reply
    return reply


def code(reply: object) -> ErrorCode:
    return ErrorCode(refused(reply).code)


def value(reply: object) -> bytes | int:
    assert isinstance(reply, msg.KvValue | msg.KvNumber), reply
    return reply.value


@dataclass
class Wire:
    """Everything that the server has sent on one connection."""

    conn: int
    got: list[tuple[int, msg.AnyReply | msg.AnyPush]] = field(default_factory=list)
    closed: bool = False
    goodbye: msg.Goodbye | None = None
    goodbyes: list[ErrorCode] = field(default_factory=list)
    """The codes of all goodbyes, in order."""

    def replies(self, request_id: int) -> list[msg.AnyReply | msg.AnyPush]:
        return [m for r, m in self.got if r == request_id and r]

    def last[M](self, kind: type[M]) -> M | None:
        return next((m for _, m in reversed(self.got) if isinstance(m, kind)), None)

    def all[M](self, kind: type[M]) -> list[M]:
        return [m for _, m in self.got if isinstance(m, kind)]


class StoreWire:
    """A TCPStore client's connection, which carries raw bytes."""

    def __init__(self, lab: Lab, conn: int) -> None:
        self.lab, self.conn = lab, conn
        self.sent = b""
        """The bytes from the server that the test has not read yet."""
        self.closed = False

    def send(self, data: bytes) -> bytes:
        """Deliver bytes, and return what has come back since the last read."""
        self.lab.handle(events.StoreReceived(self.conn, data))
        while self.lab.core.store_paused(self.conn):
            self.lab.handle(events.StoreReceived(self.conn, b""))
        return self.read()

    def read(self) -> bytes:
        sent, self.sent = self.sent, b""
        return sent

    def lose(self) -> None:
        self.closed = True
        self.lab.handle(events.StoreLost(self.conn))


RESTORE_EVERY = 16
"""The lab tries a restore once in this many steps."""


class Lab:
    """A server core in virtual time."""

    def __init__(
        self,
        settings: Settings | None = None,
        epoch: int = EPOCH,
        *,
        durable: bool = True,
        due_per_step: int = DUE_PER_STEP,
    ) -> None:
        self.settings = settings or Settings()
        self.core = Coordinator(self.settings, identity(epoch), durable=durable)
        self.core.due_per_step = due_per_step
        self.stored: dict[bytes, bytes] = {}
        """The records that would survive a restart."""
        self._steps = 0
        self.monitor = Monitor()
        self.now = 100.0
        self.wires: dict[int, Wire] = {}
        self.reports: list[events.Report] = []
        self._conns = iter(range(1, 1_000_000))
        self.listeners: dict[int, int] = {}
        """The port of each open listener."""
        self.port_last = 40_000
        self.port_failure = ""
        """If set, no listener can be opened, for this reason."""
        self.asked = 0
        """The number of `OpenListener` effects so far."""
        self.avoided: frozenset[int] = frozenset()
        self.store_wires: dict[int, StoreWire] = {}
        self.tick()

    def handle(self, event: events.Event) -> None:
        self.apply(self.core.handle(self.now, event))

    def tick(self) -> None:
        self.apply(self.core.tick(self.now))

    def apply(self, effects: list[events.Effect]) -> None:
        check_effects(self.core.tables, effects)
        answers: list[events.Event] = []
        for effect in effects:
            match effect:
                case events.Persist(changes):
                    assert effect is effects[0], "an effect comes before the changes are stored"
                    save(self.stored, changes)
                case events.Send(conn, request_id, message):
                    self._deliver([(conn, request_id)], message)
                case events.Broadcast(conns, message):
                    self._deliver([(conn, 0) for conn in conns], message)
                case events.Release(to, message):
                    self._deliver(to, message)
                case events.Close(conn, goodbye):
                    self.wires[conn].closed = True
                    self.wires[conn].goodbye = goodbye
                    self.wires[conn].goodbyes += [ErrorCode(goodbye.code)] if goodbye else []
                case events.Report():
                    self.reports.append(effect)
                case events.OpenListener(listener, avoid):
                    self.avoided = avoid
                    answers.append(self._open(listener))
                case _:
                    self._apply_store(effect)
        self.monitor.check(self.core.tables)
        self._steps += 1
        if self.core.tables.marks is not None:
            check_stored(self.core.tables, self.stored)
        if self.core.tables.marks is not None and self._steps % RESTORE_EVERY == 0:
            check_restored(self.core.tables, self.stored, self.settings)
        for event in answers:
            self.handle(event)

    def _apply_store(
        self, effect: events.CloseListener | events.StoreSend | events.StoreClose
    ) -> None:
        match effect:
            case events.CloseListener(listener):
                self.listeners.pop(listener, None)
            case events.StoreSend(conn, data):
                assert not self.store_wires[conn].closed, "sent on a closed connection"
                self.store_wires[conn].sent += data
            case events.StoreClose(conn):
                self.store_wires[conn].closed = True

    def _deliver(self, to: Iterable[tuple[int, int]], message: msg.AnyReply | msg.AnyPush) -> None:
        for conn, request_id in to:
            assert not self.wires[conn].closed, "sent on a closed connection"
            self.wires[conn].got.append((request_id, message))

    def _open(self, listener: int) -> events.Event:
        assert listener not in self.listeners, "opened twice"
        self.asked += 1
        if self.port_failure:
            return events.ListenerFailed(listener, self.port_failure)
        self.port_last += 1
        self.listeners[listener] = self.port_last
        return events.ListenerOpened(listener, self.port_last)

    def advance(self, seconds: float) -> None:
        """Let time pass as the server does, with a tick every `TICK_S` and at each deadline."""
        end = self.now + seconds
        while self.now < end:
            due = self.core.next_deadline()
            step = min(end, self.now + TICK_S)
            if due is not None:
                step = min(step, max(due, self.now))
            self.now = step
            idle = step < end and self.core.quiet_until(step + TICK_S)
            effects = self.core.tick(step)
            if effects or not idle or (self._steps + 1) % RESTORE_EVERY == 0:
                self.apply(effects)
            else:  # No rule ran, so only the clock has changed.
                self._steps += 1
                core.check_times(self.core.tables)

    def stall(self, seconds: float) -> None:
        """Let time pass while the server does not run, and then tick."""
        self.now += seconds
        self.tick()

    def connect(self, peer: str = "10.0.0.9", local: str = "10.0.0.1") -> Wire:
        wire = Wire(next(self._conns))
        self.wires[wire.conn] = wire
        self.handle(events.Opened(wire.conn, peer, local))
        return wire

    def send(
        self, wire: Wire, request_id: int, message: msg.AnyRequest
    ) -> msg.AnyReply | msg.AnyPush | None:
        """Deliver a request, and return its latest reply if there is one."""
        self.handle(events.Received(wire.conn, request_id, message))
        replies = wire.replies(request_id)
        return replies[-1] if replies else None

    def lose(self, wire: Wire, reason: str = "connection closed") -> None:
        """Close a connection from the client's side."""
        wire.closed = True
        self.handle(events.Lost(wire.conn, reason))

    def store(self, port: int = 0, peer: str = "10.0.0.9", hello: bool = True) -> StoreWire:
        """Connect a TCPStore client to a store's port, or to the main port."""
        listener = next((n for n, p in self.listeners.items() if p == port), None) if port else 0
        assert listener is not None, f"port {port} is not open"
        wire = StoreWire(self, next(self._conns))
        self.store_wires[wire.conn] = wire
        self.handle(events.StoreOpened(wire.conn, listener, peer))
        if hello:
            wire.send(tcpstore.HELLO)
        return wire

    def restart(self, *, after_s: float = 1.0, fresh_epoch: int = 0) -> None:
        """Kill the server and start it again from the stored records."""
        for wire in self.wires.values():
            wire.closed = True
        self.listeners.clear()
        self.now += after_s
        self.monitor = Monitor()
        started = replace(self.core.tables.identity, fresh_epoch=fresh_epoch)
        self.core = Coordinator(self.settings, started, durable=True)
        self.apply(self.core.resume(self.now, dict(self.stored)))

    def node(self, name: str, **more: Any) -> Node:
        return Node(self, name, **more)

    def nodes(self, *names: str, **more: Any) -> list[Node]:
        return [self.node(name, **more) for name in names]

    def world(self, *names: str, rules: msg.Policy | None = None, **more: Any) -> list[Node]:
        """Form a generation of these nodes. By default the policy asks for exactly that many."""
        rules = rules or policy(len(names))
        nodes = self.nodes(*names, rules=rules, **more)
        for node in nodes:
            node.join()
        if nodes[0].joined is None:
            self.advance(rules.last_call_timeout_ms / 1000 + 0.2)
        assert all(node.joined for node in nodes), [node.error for node in nodes]
        return nodes

    def run(self, run: str = RUN) -> Run:
        return self.core.tables.runs[run]

    def admin(self) -> Wire:
        wire = self.connect()
        self.send(wire, 1, msg.HelloAdmin())
        return wire

    def status(self, run: str = RUN) -> msg.RunStatus:
        return expect(msg.Runs, self.send(self.admin(), 2, msg.ListRuns(only=run))).runs[0]

    def members(self, run: str = RUN) -> dict[str, msg.MemberStatus]:
        reply = self.send(self.admin(), 2, msg.Members(run=run))
        assert isinstance(reply, msg.MemberPage), reply
        return {m.node_id: m for m in reply.members}

    def reported(self, event: str) -> list[events.Report]:
        return [r for r in self.reports if r.event == event]


class Node:
    """One agent. It sends its hello when it is created."""

    def __init__(
        self,
        lab: Lab,
        name: str,
        *,
        rules: msg.Policy | None = None,
        run: str = RUN,
        node_id: str = "",
        incarnation: int = 1,
        lease_s: float = 5,
        peer: str = "10.0.0.9",
        local: str = "10.0.0.1",
        hint: int | None = None,
        expected: tuple[str, ...] = (),
        domain: str = "",
        hello: bool = True,
    ) -> None:
        self.lab, self.name, self.run, self.hint = lab, name, run, hint
        self.rules = rules or policy(2)
        self.node_id = node_id or name
        self.incarnation = hashlib.sha256(f"{self.node_id}{incarnation}".encode()).digest()[:16]
        self.lease_s, self.peer, self.local = lease_s, peer, local
        self.expected, self.domain = list(expected), domain
        self.attempt = 0
        self.wires: list[Wire] = []
        self.ids = iter(range(1, 1_000_000))
        self.join_id = 0
        self.welcome: msg.Welcome | None = None
        self.refused: msg.Error | None = None
        self.fence: msg.Fence | None = None
        if hello:
            self.hello()

    def hello(self, resume: msg.Resume | None = None) -> Node:
        """Open a connection and say hello."""
        self.attempt += 1
        self.wire = self.lab.connect(self.peer, self.local)
        self.wires.append(self.wire)
        hello = msg.HelloNode(
            run=self.run,
            node_id=self.node_id,
            name=self.name,
            incarnation=self.incarnation,
            attempt=self.attempt,
            lease_ms=round(self.lease_s * 1000),
            resume=resume,
            domain=self.domain,
        )
        reply = self.ask(hello)
        if isinstance(reply, msg.Welcome):
            self.welcome, self.refused = reply, None
        else:
            self.refused = refused(reply)
        return self

    @property
    def resume_proof(self) -> msg.Resume:
        assert self.welcome is not None
        return msg.Resume(self.welcome.epoch, self.welcome.session, self.welcome.token)

    def resume(self) -> Node:
        """Resume the session on a new connection."""
        return self.hello(self.resume_proof)

    def ask(
        self, message: msg.AnyRequest, request_id: int | None = None
    ) -> msg.AnyReply | msg.AnyPush | None:
        return self.lab.send(self.wire, request_id or next(self.ids), message)

    def join(self, *, last: msg.Fence | None = None, again: bool = True, **more: Any) -> Node:
        """Send a join. With `again` it names the last generation, as a rejoining agent does."""
        if self.joined is not None:
            self.fence = self.joined.fence
        if last is None and again:
            last = self.fence
        self.join_id = next(self.ids)
        join = msg.Join(
            policy=self.rules, last=last, rank_hint=self.hint, expected_nodes=self.expected, **more
        )
        self.ask(join, self.join_id)
        return self

    def leave(self, kind: str = "finished", **more: Any) -> None:
        assert kind in ("finished", "failed", "drained")
        self.ask(msg.Leave(kind=kind, **more))  # type: ignore[arg-type]

    def finish(self) -> None:
        self.ask(msg.Finished(fence=self.live_fence()))

    def lose(self) -> None:
        self.lab.lose(self.wire)

    def beat(self) -> None:
        self.ask(msg.Heartbeat())

    def replies(self, request_id: int) -> list[msg.AnyReply | msg.AnyPush]:
        """Return the answers to one request, from all connections that the node has had."""
        return [m for wire in self.wires for m in wire.replies(request_id)]

    @property
    def answer(self) -> msg.AnyReply | msg.AnyPush | None:
        """The reply to the latest join."""
        replies = self.replies(self.join_id)
        return replies[-1] if replies else None

    @property
    def joined(self) -> msg.Joined | None:
        answer = self.answer
        return answer if isinstance(answer, msg.Joined) else None

    @property
    def error(self) -> msg.Error | None:
        answer = self.answer
        return answer if isinstance(answer, msg.Error) else None

    @property
    def code(self) -> ErrorCode | None:
        return None if self.error is None else ErrorCode(self.error.code)

    @property
    def assignment(self) -> msg.Joined:
        """The reply to the latest join, which must have succeeded."""
        return expect(msg.Joined, self.answer)

    def refusal(self, expected: ErrorCode | None = None) -> str:
        """Assert that the latest join was refused, and return the message."""
        return refused(self.answer, expected).message

    @property
    def rank(self) -> int:
        return self.assignment.group_rank

    @property
    def session(self) -> Session:
        return self.lab.core.tables.sessions[some(self.welcome).session]

    @property
    def ended(self) -> msg.Ended:
        return some(self.view.ended)

    @property
    def view(self) -> msg.View:
        """The view that a client would hold: the latest push, unless an assignment is newer."""
        push = self.wire.last(msg.ViewChanged)
        view = msg.View() if push is None else push.view
        joined = self.wire.last(msg.Joined)
        if joined is not None and (view.fence is None or view.fence < joined.fence):
            return msg.View(fence=joined.fence)
        return view

    @property
    def ended_kind(self) -> str:
        """The kind of its generation's end, or an empty string while that is live."""
        return "" if self.view.ended is None else self.view.ended.kind

    @property
    def waiting(self) -> int:
        return self.view.waiting

    @property
    def notices(self) -> list[str]:
        return [n.message for n in self.wire.all(msg.Notice)]

    @property
    def progress(self) -> msg.Progress | None:
        return self.wire.last(msg.Progress)

    def live_fence(self) -> msg.Fence:
        return self.assignment.fence

    def set(self, key: str, value: bytes = b"v", fence: msg.Fence | None = None) -> object:
        return self.ask(msg.KvSet(fence=fence or self.live_fence(), key=key, value=value))

    def add(self, key: str, delta: int = 1, request_id: int | None = None) -> object:
        return self.ask(msg.KvAdd(fence=self.live_fence(), key=key, delta=delta), request_id)

    def get(self, key: str, timeout_s: float = 0, request_id: int | None = None) -> object:
        ask = msg.KvGet(fence=self.live_fence(), key=key, timeout_ms=round(timeout_s * 1000))
        return self.ask(ask, request_id)

    def wait(self, *keys: str, timeout_s: float = 10, request_id: int | None = None) -> object:
        ask = msg.KvWait(
            fence=self.live_fence(), keys=list(keys), timeout_ms=round(timeout_s * 1000)
        )
        return self.ask(ask, request_id)

    def meet(
        self, name: str = "b", timeout_s: float = 10, request_id: int | None = None, **more: Any
    ) -> object:
        """Arrive at a barrier of this generation's nodes."""
        options: dict[str, Any] = {"timeout_ms": round(timeout_s * 1000)} | more
        ask = msg.Barrier(fence=self.live_fence(), name=name, **options)
        return self.ask(ask, request_id)

    def worker(
        self, rank: int = 0, token: bytes | None = None, **changes: Any
    ) -> tuple[Wire, object]:
        """Attach a training process, and return its connection and the reply to its hello."""
        assert self.joined is not None
        wire = self.lab.connect()
        hello = msg.HelloWorker(
            run=self.run,
            node_id=self.node_id,
            fence=self.joined.fence,
            rank=rank,
            worker_token=token or self.joined.worker_token,
            incarnation=hashlib.sha256(f"w{rank}".encode()).digest()[:16],
        )
        return wire, self.lab.send(wire, 1, structs.replace(hello, **changes))


def beat_all(lab: Lab, nodes: list[Node], seconds: float, every: float = 1.0) -> None:
    """Let time pass with heartbeats."""
    for _ in range(max(1, round(seconds / every))):
        for node in nodes:
            node.beat()
        lab.advance(min(every, seconds))
