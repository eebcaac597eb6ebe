"""The one thread that owns the socket: it drives the sans-IO session for both client classes.

Heartbeats, reconnects and pushes happen here, so they do not depend on what the caller's thread or
event loop is doing. Only this thread changes the session, and callers share no lock with it: they put
their requests into a queue. A signal handler or a finalizer can run between any two steps of a caller.
It may take minutes, raise, or use the client itself, and none of that may stop the heartbeats.

Clients in a forked child: none of them works there, and none keeps a connection of its parent open.
"""

import contextlib
import logging
import os
import random
import selectors
import socket
import threading
import time
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from rdzv import endpoint
from rdzv.credentials import Credentials
from rdzv.endpoint import Endpoint
from rdzv.engine import epochs, tls, transport
from rdzv.engine.dispatch import BackgroundLog, Callback, Handout
from rdzv.engine.latch import Latch
from rdzv.engine.reports import Reports
from rdzv.engine.server_list import ServerList
from rdzv.engine.tls import ClientAccess, DistrustError
from rdzv.engine.transport import Transport
from rdzv.options import NodeOptions
from rdzv.session.events import Event
from rdzv.session.session import ClientSession
from rdzv.session.wire import Hello
from rdzv_proto.auth import Grant, Scope
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import AnyRequest, Error, HelloAdmin, HelloNode, View, Welcome

ACTION = "Make a new client in this process."


class Owned(Protocol):
    """What belongs to the process that made it."""

    def forked(self) -> None:
        """This process is a child of the one that made it."""


_owned: "weakref.WeakSet[Owned]" = weakref.WeakSet()
_sockets: "weakref.WeakSet[socket.socket]" = weakref.WeakSet()


def tell(one: Owned) -> None:
    """Let it know when this process is forked, in the child, as long as it lives."""
    _owned.add(one)


def close_in_child(sock: socket.socket) -> None:
    """Have a forked child close its copy, which would otherwise hide the parent's death from the server."""
    _sockets.add(sock)


def reason() -> str:
    """Why an inherited client does not work."""
    return f"this client belongs to the process from which process {os.getpid()} was forked"


def _after_fork() -> None:
    for sock in list(_sockets):
        sock.close()  # This sends nothing, so the parent's TLS goes on.
    for one in list(_owned):
        one.forked()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)

IDLE_S = 5.0
"""Longest sleep of the thread; only a bound on what a bug could cost."""

STOP_S = 2.0
"""`stop` waits this long for the thread; it may sit in a name lookup."""

INTERNAL = "internal error of the rdzv client library"
"""Begins what is said of a fault of our own."""

FAULT = f"rdzv[%s] {INTERNAL}; please report it"

REPORT = "Please report it, with the traceback that is logged under the name rdzv."


@dataclass(slots=True)
class Call:
    """A request on its way from a caller to the engine's thread."""

    message: AnyRequest
    callback: Callback
    request_id: int = 0
    """0 until the session has the request."""
    forgotten: bool = False


class Engine:
    """Connection and session of one client.

    Args:
        hello: how to introduce itself.
        endpoints: servers, tried in turn; one that stands by names the one that leads.
        access: what to show them, and what to demand of them.
        connect_timeout_s: patience before the first contact.
        reconnect_timeout_s: patience after a contact was lost.
        on_view: called with each new view of the generation.
    """

    def __init__(
        self,
        hello: Hello,
        endpoints: Sequence[Endpoint],
        access: ClientAccess,
        *,
        connect_timeout_s: float,
        reconnect_timeout_s: float,
        on_view: Callable[[View], None] = lambda view: None,
    ) -> None:
        self.run = "-" if isinstance(hello, HelloAdmin) else hello.run
        self.endpoints = list(endpoints)
        self.session = ClientSession(
            hello,
            random.Random(os.urandom(8)),  # nosec B311 (jitter only)
            time.monotonic(),
            connect_timeout_s=connect_timeout_s,
            reconnect_timeout_s=reconnect_timeout_s,
            where=endpoint.show(self.endpoints),
        )
        self.local_host = self.remote_host = ""
        """Addresses of both ends of the present connection, or of the last one."""
        self._access = access
        self._inbox: deque[Call | Callable[[], None]] = deque()
        self._connection: Transport | None = None
        self._targets = ServerList(self.endpoints)
        self._survey_due = len(self.endpoints) > 1 and isinstance(hello, HelloNode)
        self._epochs: dict[Endpoint, int] = {}
        """What the survey found."""
        self._closed: Latch[Error] = Latch()
        """Why this process has closed the client."""
        self._ended = False
        """The thread hands out nothing any more."""
        self._owner: Latch[threading.Thread | object] = Latch()
        """Who drives the session: the first thread that was started, or a `stop` that came before it."""
        self._turned_at = self._due_at = float("inf")
        """When the last turn of the thread began, and when the next one must begin."""
        self.log = BackgroundLog()
        reports = Reports(self.run, self.session.where, self.log.log)
        self.handout = Handout(self._targets, on_view, reports)
        self._wake_out, self._wake_in = socket.socketpair()
        for end in (self._wake_out, self._wake_in):
            end.setblocking(False)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._wake_out, selectors.EVENT_READ)
        self._interest = 0
        tell(self)

    def start(self) -> None:
        """Begin to connect; what is asked of an engine first does it. Until then a program may add to its environment:
        `getaddrinfo` reads that on our thread, and dies when it moves (setenv(3): MT-unsafe; glibc before 2.41)."""
        if not self._owner.is_set():
            # Several callers may get here at once. All threads but the first end immediately.
            threading.Thread(target=self._main, name="rdzv", daemon=True).start()
            self._owner.wait(STOP_S)

    @property
    def running(self) -> bool:
        """Whether the thread is alive."""
        owner = self._owner.value
        return isinstance(owner, threading.Thread) and owner.is_alive()

    @classmethod
    def of_node(
        cls,
        options: NodeOptions,
        server: str | None,
        credentials: Credentials,
        on_view: Callable[[View], None],
    ) -> "Engine":
        """The engine of a node, with its settings."""
        return cls(
            options.hello(),
            endpoint.find(server),
            ClientAccess(credentials, Grant(Scope.JOIN, options.run)),
            connect_timeout_s=options.connect_timeout_s,
            reconnect_timeout_s=options.reconnect_timeout_s,
            on_view=on_view,
        )

    # --- for the clients ----------------------------------------------------------------------

    @property
    def view(self) -> View:
        """The newest view; reading it costs nothing and never blocks."""
        return self.session.cache.view

    @property
    def where(self) -> str:
        """The endpoint, for messages."""
        return self.session.where

    @property
    def welcome(self) -> Welcome | None:
        """The latest welcome, or None if no server has admitted this client yet."""
        return self.session.welcome

    @property
    def connected(self) -> bool:
        return self.session.connected_now

    @property
    def lease_s(self) -> float:
        return self.session.lease_s

    @property
    def protocol_version(self) -> int:
        return self.session.wire.version

    def tell_view(self) -> None:
        """Call the listener with the newest view: for a generation that was made just now. Again, if there is a newer
        one: the thread may have told that meanwhile, and what is told last is what holds."""
        told: View | None = None
        while told is not (newest := self.view):
            told = newest
            self.handout.on_view(told)

    @property
    def failure(self) -> Error | None:
        """Why the client does not work any more."""
        return self.session.failure or self._closed.value

    @property
    def closed(self) -> bool:
        """Whether this process has closed the client."""
        return self._closed.is_set()

    def submit(self, message: AnyRequest, callback: Callback) -> Call:
        """Send a request. The callback gets its reply exactly once, on any thread, and must not block.

        Raises:
            ValueError: the request is too large for a frame.
        """
        message = self.session.check(message)
        if not self._owner.is_set():
            self.start()
        call = Call(message, callback)
        try:
            self._post(call)
        except BaseException:  # A signal handler raised.
            self.forget(call)
            raise
        return call

    def forget(self, call: Call) -> None:
        """The caller does not wait for this reply any more. A request that was not sent yet is dropped."""
        call.forgotten = True
        self._post(call)

    def tell(self, message: AnyRequest) -> None:
        """Send a request whose reply does not matter, unless the server never knew this client.

        The process may be about to exit, so this waits until a connection has taken the request.
        """
        message = self.session.check(message)
        written: Latch[bool] = Latch()

        def write() -> None:
            if self.session.welcome is not None:
                self.session.enqueue(message)
                self._send()
            written.set(True)

        self._post(write)
        if self.session.connected_now and self.failure is None and not self._on_own_thread():
            written.wait(STOP_S)

    def check_may_block(self) -> None:
        """Raise RuntimeError on the engine's own thread, which would wait for itself."""
        if self._on_own_thread():
            raise RuntimeError(
                "this call would block the thread of the rdzv client itself. The garbage collector "
                "can run a __del__ method on that thread: make the call outside of __del__"
            )

    def wait_connected(self, timeout_s: float | None) -> bool:
        """Wait for the first welcome, or for the end of the session; True on one of them."""
        self.check_may_block()
        self.start()
        return self.handout.met.wait(timeout_s)

    def stop(self, reason: str = "closed by this process") -> None:
        """End the session and the thread. Safe to call twice and from any thread."""
        self._ask_to_stop(reason)
        if self._on_own_thread():
            return
        if isinstance(thread := self._owner.value, threading.Thread):
            thread.join(STOP_S)
        self._fail_the_rest()
        self.log.join(STOP_S)

    def stop_with(self, user: object) -> None:
        """Stop when `user` is garbage."""
        finalizer = weakref.finalize(user, self._ask_to_stop, "the program dropped this client")
        finalizer.atexit = False  # The program's exit handlers may still want to leave the run.

    def _ask_to_stop(self, reason: str) -> None:
        self._closed.set(Error(code=ErrorCode.CONNECTION_LOST, message=reason))
        self._owner.set(me := object())
        if self._owner.value is me:
            self._end()
        else:
            self._wake()

    def _on_own_thread(self) -> bool:
        owner = self._owner.value
        mine = isinstance(owner, threading.Thread) and owner.ident == threading.get_ident()
        return mine and not self._ended  # A later thread can get the same number.

    def _post(self, item: Call | Callable[[], None]) -> None:
        self._inbox.append(item)
        if self._ended or (self._closed.is_set() and not self.running):
            self._fail_the_rest()
        else:
            self._wake()

    # --- the thread ---------------------------------------------------------------------------

    def _main(self) -> None:
        self._owner.set(threading.current_thread())
        if self._owner.value is not threading.current_thread():
            return
        try:
            self.session.reconnect.begin(time.monotonic())
            while not self._closed.is_set():
                self._turn_once()
            self._take_inbox()
        except Exception as fault:  # noqa: BLE001 (it is logged, and every caller gets it)
            self._give_up(fault)
        finally:
            self._end()

    def _end(self) -> None:
        closed = self._closed.value
        self.session.close(INTERNAL if closed is None else closed.message)
        self._close_socket()
        self._dispatch(self.session.events())
        self._fail_the_rest()
        self.log.close()
        for end in (self._selector, self._wake_out, self._wake_in):
            end.close()

    def _turn_once(self) -> None:
        now = time.monotonic()
        if now > self._due_at:
            self.session.ran_late(now, now - self._due_at, now - self._turned_at)
        self.session.tick(now)
        if self.session.wants_disconnect and self._connection is not None:
            self._close_socket()
            self.session.disconnected(now, self.session.last_error)
        attempt_at = self.session.reconnect.attempt_at
        self._take_inbox()
        until = now + IDLE_S
        for at in (self.session.next_deadline(), self.handout.reports.due_at):
            if at is not None and at < until:
                until = at
        self._turned_at, self._due_at = now, until
        # Handed out last: a caller that wakes up finds this thread asleep, not holding the GIL.
        if not self._dispatch(self.session.events()):
            return
        if self._connection is None and attempt_at is not None and now >= attempt_at:
            self._due_at = float("inf")
            self._connect()
        else:
            self._wait(until - now)
            self.handout.reports.tick(time.monotonic())

    def _take_inbox(self) -> None:
        """Give the session what callers have posted so far, and send what it has."""
        for _ in range(len(self._inbox)):
            try:
                item = self._inbox.popleft()
            except IndexError:  # `stop` did not wait any longer and took the rest.
                break
            if not isinstance(item, Call):
                item()
            elif not item.forgotten:
                item.request_id = self.session.enqueue(item.message)
                self.handout.callbacks[item.request_id] = item.callback
            elif self.handout.callbacks.pop(item.request_id, None) is not None:
                self.session.forget(item.request_id)
        self._send()

    def _wait(self, pause_s: float) -> None:
        """Sleep until there is input, a wake-up or a deadline; then read."""
        connection = self._connection
        if connection is not None and connection.interest != self._interest:
            self._interest = connection.interest
            self._selector.modify(connection.sock, self._interest)
        for key, mask in self._selector.select(min(max(0.0, pause_s), IDLE_S)):
            if key.fileobj is self._wake_out:
                self._take_inbox()  # First: the server can work while this thread does the rest.
                with contextlib.suppress(BlockingIOError):
                    self._wake_out.recv(4096)
            elif connection is not None and connection.readable(mask):
                self._read(connection)

    def _read(self, connection: Transport) -> None:
        """Read before anything is judged: an answer may be waiting in the kernel."""
        try:
            data = connection.receive()
        except OSError as error:
            self._lost(transport.reason(error), error)
        else:
            self.session.received(time.monotonic(), data)

    def _lost(self, reason: str, error: Exception) -> None:
        """A connection, or an attempt at one, has ended."""
        session, now = self.session, time.monotonic()
        if session.wants_disconnect:
            reason = session.last_error
        elif self._connection is not None and not session.connected_now:
            reason = self._access.hint(reason, error)
        self._close_socket()
        if isinstance(error, DistrustError):
            session.distrusted(now, reason, tls.ACTION)
        else:
            session.disconnected(now, reason)

    def _connect(self) -> None:
        """One attempt: resolve the name afresh, try its addresses in turn."""
        if (welcome := self.session.welcome) is not None:
            self._targets.related(
                one for one, epoch in self._epochs.items() if epoch == welcome.epoch
            )
        elif self._survey_due:
            self._epochs = found = epochs.fetch(self.endpoints, self._access)
            self._survey_due = not found
            if conflict := epochs.conflict(found):
                self.session.close(conflict, epochs.ACTION)
                return
        to = self._targets.next(self.session.reconnect)
        patience_s = self.session.reconnect.attempt_s
        handshake_s = self.session.reconnect.handshake_s(time.monotonic(), self.session.lease_s)
        self.session.connecting()
        try:
            token = self._access.token()  # before the server's patience for a hello begins
            sock = transport.connect(to, patience_s, self._access.tls, handshake_s, self._targets)
        except (OSError, ValueError) as error:
            self._lost(f"{to}: {transport.reason(error)}", error)
            return
        if self._closed.is_set():
            sock.close()
            return
        self._connection = Transport(sock, self._access.tls)
        self._interest = selectors.EVENT_READ
        self._selector.register(sock, self._interest)
        self.local_host, self.remote_host = transport.hosts(sock)
        prover = self._access.prover(token, sock)
        doubtful = self._targets.doubtful
        self.session.connected(
            time.monotonic(), prover, doubtful=doubtful, familiar=self._targets.familiar
        )
        self._send()

    def _send(self) -> None:
        """Write what the session has, as far as the socket takes it."""
        data = self.session.data_to_send()
        if self._connection is not None:
            self._connection.send(data)

    def _close_socket(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            self._selector.unregister(connection.sock)
            connection.close()

    def _wake(self) -> None:
        with contextlib.suppress(OSError):
            self._wake_in.send(b"\0")

    # --- events -------------------------------------------------------------------------------

    def _dispatch(self, events: list[Event]) -> bool:
        """Hand out every one of them, whatever the handling of another does: there is a caller
        waiting behind each. False: one failed, and the session is over."""
        good = True
        for event in events:
            try:
                self.handout.give(event)
            except Exception as fault:  # noqa: BLE001 (it is logged, and every caller gets it)
                self._give_up(fault)
                good = False
        return good

    def _give_up(self, fault: Exception) -> None:
        """Nothing that is kept here can be trusted any more. What it was is in the error too: many
        programs show no log of their libraries."""
        self.log.log(logging.ERROR, FAULT, self.run, exc_info=fault)
        last = traceback.extract_tb(fault.__traceback__)[-1]
        where = f"{os.path.basename(last.filename)}:{last.lineno}"
        what = f"{type(fault).__name__}: {fault} ({where})"
        self.session.close(f"{INTERNAL}: {what}", REPORT)

    def _fail_the_rest(self) -> None:
        """Answer all who still wait, without the thread. Several threads may do this at once."""
        failure = self.failure
        assert failure is not None, "an engine ends for a reason"
        self._ended = True
        self.handout.met.set(True)
        with contextlib.suppress(KeyError):
            while True:
                self.handout.callbacks.popitem()[1](failure)
        with contextlib.suppress(IndexError):
            while True:
                item = self._inbox.popleft()
                if isinstance(item, Call) and not item.forgotten:
                    item.callback(failure)

    def progress_over(self) -> None:
        """Nobody waits any more."""
        self.handout.reports.stop()

    def forked(self) -> None:
        """In a forked child: fail every call. There is no thread here, and it
        may have been in the middle of changing the session."""
        self._closed.set(Error(code=ErrorCode.CONNECTION_LOST, message=reason(), action=ACTION))
        self._owner.set(object())
        self._ended = True
        self._inbox.clear()
        self.handout.callbacks.clear()
        self.handout.met.set(True)
        for end in (self._wake_in, self._wake_out, self._selector):
            end.close()
