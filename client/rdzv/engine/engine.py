"""The thread that owns the socket and drives the session.

It handles heartbeats, reconnects and pushes, whatever the caller's thread or event loop is doing.
Only this thread changes the session. Callers put their requests in a queue and share no lock with
it. That is because a signal handler or finalizer can interrupt a caller anywhere. It may take
minutes, raise, or use the client itself, and none of that may stop the heartbeats.
"""

import contextlib
import logging
import os
import random
import selectors
import socket
import sys
import threading
import time
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from typing import NoReturn

from msgspec import Struct

from rdzv import endpoint
from rdzv.endpoint import Endpoint
from rdzv.engine import epochs, forks, tls, transport
from rdzv.engine.access import ClientAccess
from rdzv.engine.background import BackgroundLog, LazyThread
from rdzv.engine.latch import Latch
from rdzv.engine.reports import Reports
from rdzv.engine.resolver import Resolver
from rdzv.engine.revocations import Key, Listener, Revocations
from rdzv.engine.server_list import ServerList
from rdzv.engine.tls import CertificateError
from rdzv.engine.transport import Transport
from rdzv.session.abandoned import Abandoned
from rdzv.session.events import Answered, Event, SessionState, StateChanged
from rdzv.session.session import ClientSession
from rdzv.session.wire import Hello
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import (
    AnyReply,
    AnyRequest,
    Error,
    HelloAdmin,
    HelloNode,
    HelloWorker,
    NcclRevoked,
    View,
    Welcome,
)
from rdzv_proto.text import visible

IDLE_S = 5.0
"""The thread's longest sleep. It only limits the cost of a missed wake-up."""

STOP_S = 2.0
"""Callers wait at most this long for the thread, which may be stuck in a name lookup."""

INTERNAL = "internal error of the rdzv client library"

REPORT = "Please report it, with the traceback that is logged under the name rdzv."

CLOSED = "Use a client only inside its `with` block, and keep a reference to it."

Callback = Callable[[AnyReply], None]


class Call(Struct):
    """A request on its way from a caller to the engine's thread."""

    message: AnyRequest
    payload: bytes
    callback: Callback
    request_id: int = 0
    """0 until the session has the request."""
    forgotten: bool = False


class Engine:
    """The connection and session of one client. `on_view` gets each new view and must not block."""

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
        self.session.reconnect.servers = len(self.endpoints)
        self.local_host = self.remote_host = ""
        """The addresses of the current or most recent connection."""
        self._access = access
        self._inbox: deque[Call | Callable[[], None]] = deque()
        self._starts: dict[LazyThread, float] = {}
        self._connection: Transport | None = None
        self._abandoned = Abandoned()
        self._servers, self._resolver = ServerList(self.endpoints), Resolver()
        self._epochs_due = len(self.endpoints) > 1 and isinstance(hello, HelloNode)
        self._names_due = isinstance(hello, HelloWorker)
        self._epochs: dict[Endpoint, int] = {}
        self._closed: Latch[Error] = Latch()
        """The reason why this process closed the client."""
        self._ended = False
        """True once the thread delivers no more replies."""
        self._owner: Latch[threading.Thread | object] = Latch()
        """The first thread to start owns the session, unless a `stop` claims it earlier."""
        self._turned_at = self._due_at = float("inf")
        """When the last turn of the thread began, and when the next one must begin."""
        self.log = BackgroundLog()
        self._file_trouble = ""
        self.reports = Reports(self.run, self.where, self.log.log)
        self._revocations = Revocations()
        self._on_view = on_view
        self._callbacks: dict[int, Callback] = {}
        self._contact: Latch[bool] = Latch()
        """Set by the first welcome, or by the end of the session."""
        self._wake_out, self._wake_in = socket.socketpair()
        for end in (self._wake_out, self._wake_in):
            end.setblocking(False)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._wake_out, selectors.EVENT_READ)
        self._interest = 0
        forks.register(self)

    def start(self) -> None:
        """Start connecting. The first call on the engine does this.

        Starting late lets a program set environment variables first. Before glibc 2.41,
        `getaddrinfo` can crash if another thread calls `setenv` at the same time.
        """
        if not self._owner.is_set():
            # Several callers may get here at once. All threads but the first end immediately.
            threading.Thread(target=self._main, name="rdzv", daemon=True).start()
            self._owner.wait(STOP_S)

    @property
    def running(self) -> bool:
        owner = self._owner.value
        return isinstance(owner, threading.Thread) and owner.is_alive()

    # --- for the clients ----------------------------------------------------------------------

    @property
    def view(self) -> View:
        """The newest view. Reading it never blocks."""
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
    def instance(self) -> str:
        """The id of the server process that welcomed this client last."""
        return "" if (welcome := self.welcome) is None else welcome.instance

    @property
    def connected(self) -> bool:
        return self.session.connected_now

    @property
    def away_s(self) -> float:
        """How long the client has been without a connection that answers."""
        return self.session.away_s(time.monotonic())

    @property
    def lease_s(self) -> float:
        return self.session.lease_s

    @property
    def protocol_version(self) -> int:
        return self.session.wire.version

    @property
    def last_error(self) -> str:
        """The last connection error, escaped for messages."""
        return visible(self.session.reconnect.explain(self.session.last_error))

    def replay_view(self) -> None:
        """Pass the newest view to `on_view`, for a generation that was just created.

        The thread may deliver a newer view meanwhile, so repeat until the newest one came last.
        """
        delivered: View | None = None
        while delivered is not (newest := self.view):
            delivered = newest
            self._on_view(delivered)

    @property
    def failure(self) -> Error | None:
        """The error that ended this client, if any."""
        return self.session.failure or self._closed.value

    @property
    def closed(self) -> bool:
        return self._closed.is_set()

    def submit(self, message: AnyRequest, callback: Callback) -> Call:
        """Send a request, or raise ValueError if it is outside the protocol's limits.

        The callback gets the reply exactly once, on any thread, and must not block.
        """
        message, payload = self.session.wire.prepare(message)
        if not self._owner.is_set():
            self.start()
        call = Call(message, payload, callback)
        try:
            self._post(call)
        except BaseException:  # A signal handler raised.
            self.forget(call)
            raise
        return call

    def forget(self, call: Call) -> None:
        """Discard the reply to a call. If the request has not been sent yet, drop it."""
        call.forgotten = True
        self._post(call)

    def notify(self, message: AnyRequest) -> None:
        """Send a request whose reply does not matter, unless the server never knew this client.

        The process may be about to exit, so this waits until a connection has taken the request.
        """
        message, payload = self.session.wire.prepare(message)
        written: Latch[bool] = Latch()

        def write() -> None:
            if self.session.welcome is not None:
                self.session.enqueue(message, payload)
                self._send()
            written.set(True)

        self._post(write)
        if self.session.connected_now and self.failure is None and not self._on_own_thread():
            written.wait(STOP_S)

    def start_later(self, thread: LazyThread, delay_s: float) -> None:
        """Start a thread after a delay, unless this client has ended by then."""
        at = time.monotonic() + delay_s
        self._post(lambda: self._starts.update({thread: at}))

    def begin_join(self, join: AnyRequest, timeout_s: float | None) -> None:
        """Validate a join, and let the progress lines count down to its own timeout."""
        self.session.wire.prepare(join)
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        self.reports.progress.deadline = deadline

    @property
    def stands_by(self) -> bool:
        """True if the server has said that the job runs while this node's join waits."""
        return self.reports.progress.standby

    def end_join(self) -> None:
        """Stop logging the progress of a join."""
        self.reports.progress.stop()

    def on_revoked(self, key: Key, listener: Listener) -> None:
        self._revocations.listen(key, listener)

    def check_may_block(self) -> None:
        """Raise RuntimeError if the engine's thread cannot answer while the caller waits."""
        if sys.is_finalizing():
            raise RuntimeError(
                "Python is exiting, and has stopped the thread of the rdzv client. Make this call "
                "in a `with` or `finally` block or with `atexit`, and not in __del__"
            )
        if self._on_own_thread():
            raise RuntimeError(
                "this call would block the thread of the rdzv client itself. The garbage collector "
                "can run a __del__ method on that thread: make the call outside of __del__"
            )

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client belongs to its process. Create another in the new process")

    def wait_connected(self, timeout_s: float | None) -> bool:
        """Wait for the first welcome or the end of the session. Return False on timeout."""
        self.check_may_block()
        self.start()
        return self._contact.wait(timeout_s)

    def stop(self, reason: str = "closed by this process") -> None:
        """End the session and the thread. Safe to call twice and from any thread."""
        self._ask_to_stop(reason)
        if self._on_own_thread() or sys.is_finalizing():
            return
        if isinstance(thread := self._owner.value, threading.Thread):
            thread.join(STOP_S)
        self._fail_pending()
        self.log.join(STOP_S)

    def stop_with(self, user: object) -> None:
        """Stop when `user` is garbage collected."""
        finalizer = weakref.finalize(user, self._ask_to_stop, "the program dropped this client")
        finalizer.atexit = False  # The program's exit handlers may still want to leave the run.

    def _ask_to_stop(self, reason: str) -> None:
        self._closed.set(Error(code=ErrorCode.CONNECTION_LOST, message=reason, action=CLOSED))
        self._owner.set(me := object())
        if self._owner.value is me:
            self._end()
        else:
            self._wake()

    def _on_own_thread(self) -> bool:
        owner = self._owner.value
        mine = isinstance(owner, threading.Thread) and owner.ident == threading.get_ident()
        return mine and not self._ended  # A later thread can get the same ident.

    def _post(self, item: Call | Callable[[], None]) -> None:
        self._inbox.append(item)
        if self._ended or (self._closed.is_set() and not self.running):
            self._fail_pending()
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
        closed = self._closed.value or Error(code=ErrorCode.CONNECTION_LOST, message=INTERNAL)
        self.session.close(closed.message, closed.action)
        self._close_socket()
        self._abandoned.close()
        self._dispatch(self.session.events())
        self._fail_pending()
        self.log.close()
        for end in (self._selector, self._wake_out, self._wake_in):
            end.close()

    def _turn_once(self) -> None:
        now = time.monotonic()
        if now > self._due_at:
            self.session.ran_late(now, now - self._due_at, now - self._turned_at)
        self.session.tick(now)
        if self.session.wants_disconnect and self._connection is not None:
            self._send()
            self._close_socket()
            self.session.disconnected(now, self.session.last_error)
        attempt_at = self.session.reconnect.attempt_at
        self._take_inbox()
        until = self._start_threads(now) if self._starts else now + IDLE_S
        for at in (self.session.next_deadline(), self.reports.progress.due_at):
            if at is not None and at < until:
                until = at
        self._turned_at, self._due_at = now, until
        # Dispatch last, so that a waking caller finds this thread asleep and the GIL free.
        if not self._dispatch(self.session.events()):
            return
        if self._connection is None and attempt_at is not None and now >= attempt_at:
            self._due_at = float("inf")
            self._connect()
        elif self.session.doubts_server(now):
            self._due_at = float("inf")
            self._look_for_successor()
        else:
            self._wait(until - now)
            self.reports.tick(time.monotonic())
            if self.session.connected_now and (warning := self._access.expiry_warning()):
                self.log.log(logging.WARNING, "rdzv[%s] %s", self.run, warning)

    def _start_threads(self, now: float) -> float:
        """Start the threads that are due, and return when to look again."""
        for thread in [thread for thread, at in self._starts.items() if at <= now]:
            del self._starts[thread]
            thread.start()
        return min((now + IDLE_S, *self._starts.values()))

    def _take_inbox(self) -> None:
        """Give the session what callers have posted so far, and send what it has."""
        for _ in range(len(self._inbox)):
            try:
                item = self._inbox.popleft()
            except IndexError:  # `stop` timed out and took the rest.
                break
            if not isinstance(item, Call):
                item()
            elif not item.forgotten:
                item.request_id = self.session.enqueue(item.message, item.payload)
                self._callbacks[item.request_id] = item.callback
            elif self._callbacks.pop(item.request_id, None) is not None:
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
                self._take_inbox()  # Send first, so that the server can start working.
                with contextlib.suppress(BlockingIOError):
                    self._wake_out.recv(4096)
            elif connection is not None and connection.readable(mask):
                self._read(connection)

    def _read(self, connection: Transport) -> None:
        """Read before the next tick checks for timeouts. The reply may already be in the kernel."""
        try:
            data = connection.receive()
        except OSError as error:
            self._lost(transport.reason(error), error)
        else:
            self.session.received(time.monotonic(), data)

    def _lost(self, reason: str, error: Exception) -> None:
        session, now = self.session, time.monotonic()
        if session.wants_disconnect:
            reason = session.last_error
        elif self._connection is not None and not session.connected_now:
            reason = self._access.hint(reason, error)
        self._close_socket()
        if isinstance(error, ConnectionRefusedError):
            session.reconnect.refused()
        if isinstance(error, CertificateError) and self._servers.all_rejected():
            session.certificate_rejected(now, reason, tls.ACTION)
        else:
            session.disconnected(now, reason)

    def _connect(self) -> None:
        """Make one connection attempt."""
        before, self._file_trouble = self._file_trouble, self._access.reload()
        if self._file_trouble not in ("", before):
            text = "rdzv[%s] %s; this client keeps the credentials that it read last"
            self.log.log(logging.WARNING, text, self.run, self._file_trouble)
        if (welcome := self.session.welcome) is not None:
            self._servers.related(
                one for one, epoch in self._epochs.items() if epoch == welcome.epoch
            )
        elif self._epochs_due:
            found, conflict = epochs.fetch(self.endpoints, self._access, self.run, self._resolver)
            self._epochs, self._epochs_due = found, not found
            if conflict:
                self.session.close(conflict, epochs.ACTION)
                return
            if found:
                self._servers.prefer(next(iter(found)))
        elif self._names_due:
            self._names_due = False
            self._resolver.learn(self.endpoints[1:])
        to = self._servers.next(self.session.reconnect)
        timeout_s = self.session.reconnect.attempt_s
        handshake_s = self.session.reconnect.handshake_s(time.monotonic(), self.session.lease_s)
        self._abandoned.before_attempt()
        self.session.connecting()
        try:
            sock = transport.connect(
                to, timeout_s, self._access.tls, handshake_s, self._servers, self._resolver
            )
        except (OSError, ValueError) as error:
            self.session.reconnect.looked_up_s = self._resolver.waited_s
            self._lost(f"{to}: {transport.reason(error)}", error)
            return
        self.session.reconnect.looked_up_s = self._resolver.waited_s
        if self._closed.is_set():
            sock.close()
            return
        self._connection = Transport(sock, self._access.tls)
        self._interest = selectors.EVENT_READ
        self._selector.register(sock, self._interest)
        self.local_host, self.remote_host = transport.hosts(sock)
        self.session.bound_to(self.local_host)
        prover = self._access.prover(self._access.token(), sock)
        suspect = self._servers.suspect
        self.session.connected(
            time.monotonic(), prover, suspect=suspect, same_cluster=self._servers.same_cluster
        )
        self._send()

    def _look_for_successor(self) -> None:
        self._access.reload()
        welcome = epochs.leader(self.endpoints, self._access, self.run, self._resolver)
        self.session.searched(time.monotonic(), welcome)

    def _send(self) -> None:
        data = self.session.data_to_send()
        if self._connection is not None:
            self._connection.send(data)

    def _close_socket(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            self._selector.unregister(connection.sock)
            if self.session.keep_open:
                self._abandoned.keep(connection)
            else:
                connection.close()

    def _wake(self) -> None:
        with contextlib.suppress(OSError):
            self._wake_in.send(b"\0")

    # --- events -------------------------------------------------------------------------------

    def _dispatch(self, events: list[Event]) -> bool:
        """Deliver all events even if one fails, because callers wait. Return False on a failure."""
        good = True
        for event in events:
            try:
                self._deliver(event)
            except Exception as fault:  # noqa: BLE001 (it is logged, and every caller gets it)
                self._give_up(fault)
                good = False
        return good

    def _deliver(self, event: Event) -> None:
        if isinstance(event, Answered):
            if (callback := self._callbacks.pop(event.request_id, None)) is not None:
                callback(event.reply)
            return
        self.reports.take(time.monotonic(), event)
        if isinstance(event, NcclRevoked):
            self._revocations.take(event)
        elif isinstance(event, View):
            self._on_view(event)
        elif isinstance(event, StateChanged) and event.state is not SessionState.SUSPENDED:
            self._abandoned.close()
            if event.state is SessionState.CONNECTED:
                self._servers.welcomed(self.session.lease_s)
                self._resolver.has_lease = True
            self._contact.set(True)

    def _give_up(self, fault: Exception) -> None:
        """End the session after a bug. The error describes it, since many programs hide our log."""
        self.log.log(
            logging.ERROR, "rdzv[%s] %s; please report it", self.run, INTERNAL, exc_info=fault
        )
        last = traceback.extract_tb(fault.__traceback__)[-1]
        where = f"{os.path.basename(last.filename)}:{last.lineno}"
        what = f"{type(fault).__name__}: {fault} ({where})"
        self.session.close(f"{INTERNAL}: {what}", REPORT)

    def _fail_pending(self) -> None:
        """Fail all pending calls without the thread. Several threads may do this at once."""
        failure = self.failure
        assert failure is not None, "the engine ended without a failure"
        self._ended = True
        self._contact.set(True)
        with contextlib.suppress(KeyError):
            while True:
                self._callbacks.popitem()[1](failure)
        with contextlib.suppress(IndexError):
            while True:
                item = self._inbox.popleft()
                if isinstance(item, Call) and not item.forgotten:
                    item.callback(failure)

    def forked(self) -> None:
        """Fail all calls in a forked child. The session may be half updated, so leave it alone."""
        error = Error(code=ErrorCode.CONNECTION_LOST, message=forks.reason(), action=forks.ACTION)
        self._closed.set(error)
        self._owner.set(object())
        self._ended = True
        self._inbox.clear()
        self._callbacks.clear()
        self._contact.set(True)
        for end in (self._wake_in, self._wake_out, self._selector):
            end.close()
