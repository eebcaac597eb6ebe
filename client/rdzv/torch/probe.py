"""Checks in the background that this node can reach MASTER_ADDR:MASTER_PORT.

Workers behind a firewall hang in `init_process_group` for minutes and then name no cause. So when a
generation has formed, each agent tries to connect, and reports the result to its log and the
server. The same thread finds the agent's workers, reports their process ids, and reports when they
have all connected to that port themselves.

Refused connections are normal at first, since worker 0 has to start before it opens its store. But
a store on the server is open from the beginning. The thread ends on success, with the generation,
or at its limits. It never raises into the agent.
"""

import contextlib
import errno
import logging
import os
import selectors
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from rdzv.blocking import Generation
from rdzv.endpoint import Endpoint
from rdzv.engine import transport
from rdzv.engine.background import LazyThread
from rdzv.engine.engine import Engine
from rdzv.engine.latch import Latch
from rdzv.torch import workers
from rdzv_proto import tcpstore
from rdzv_proto.messages import (
    Address,
    AnyReply,
    AnyRequest,
    Error,
    MasterProbe,
    WorkersStarted,
    WorkersUp,
)

log = logging.getLogger("rdzv")

PROBE_S = 300.0
"""torch's workers try to connect for this long by default. Only a failure is followed longer."""

REFUSED_S = 60.0
"""Refused connections are reported after this long. Importing torch and a model takes less."""

WORKERS_S = 60.0
"""How long to look for the workers. torch starts them right after the rank exchange."""

ATTEMPT_S = 3.0
"""The timeout of one attempt. It allows for one lost SYN, which the kernel resends after 1 s."""

PAUSE_MIN_S, PAUSE_MAX_S, PAUSE_GROWTH = 0.25, 10.0, 1.5
"""The pause between attempts is short while a job starts, and then grows."""

UP_S = 1800.0
"""How long to wait for the workers to connect: the longest default of `init_process_group`."""

LOOK_S, LOOK_SHARE = 0.1, 0.03
"""The workers are looked at this often, or after this share of the time so far. That is the error
of the reported time. Looking sends nothing, so it can be more frequent than the attempts.
"""

END_S = 0.5
"""How long to wait for a cancelled probe. A name lookup or a huge table of sockets delays it."""

REPEATED = 2
"""Only repeated failures are reported, because a route may just be coming up."""

NO_ANSWER = "the connection is accepted, but gets no answer"

TURNED_AWAY = (
    "the connection is closed at once. Unless a proxy does that, the server's log says why: it may "
    "be full, or know this node only by the address of a proxy, which needs worker_store=rank0"
)

_PING = tcpstore.HELLO + bytes([tcpstore.Ping.op]) + bytes(4)


@dataclass(frozen=True)
class Outcome:
    """The result of one attempt. An empty `error` means success."""

    error: str = ""
    refused: bool = False


class ReportFilter:
    """Drops outcomes that come too early to matter or that repeat the last report."""

    def __init__(self) -> None:
        self._failures = 0
        self._reported: Outcome | None = None

    @property
    def reported(self) -> bool:
        return self._reported is not None

    @property
    def is_failing(self) -> bool:
        """The server then shows the job as stuck, until another report says otherwise."""
        return self._failures > 0

    def take(self, after_s: float, outcome: Outcome) -> Outcome | None:
        """Return the outcome to report, if any. `after_s` is the age of the generation."""
        failed = bool(outcome.error) and not outcome.refused
        self._failures = self._failures + 1 if failed else 0
        if failed and self._failures < REPEATED:
            return None
        if outcome.refused:
            if after_s < REFUSED_S:
                return None
            outcome = Outcome(f"nothing is listening there yet ({after_s:.0f} s)", refused=True)
        if self._reported is not None and (
            (self._reported.refused, bool(self._reported.error))
            == (outcome.refused, bool(outcome.error))
        ):
            return None
        self._reported = outcome
        return outcome


class Probe:
    """The probe thread of one generation.

    `find` locates this node's workers. By default it searches the children of this process.
    """

    def __init__(
        self,
        generation: Generation,
        master: Endpoint,
        engine: Engine,
        name: str,
        find: Callable[[], workers.Workers] | None = None,
    ) -> None:
        self._generation, self._master = generation, master
        self._engine, self._name = engine, name
        self._find = find or (lambda: workers.find(str(generation.fence)))
        self._began = time.monotonic()
        self._filter, self._instance = ReportFilter(), engine.instance
        self._first_instance = engine.instance
        self._over: Latch[bool] = Latch()
        self._started: WorkersStarted | None = None
        self._starting: set[int] = set()
        """The process ids of the workers that have not connected yet."""
        self._unconfirmed = False
        """They have, but a server that hangs accepts connections too. It must still answer."""
        self._unnamed: bool | None = None
        """True while workers without a visible rank start, as those of `elastic_launch` do."""
        self._thread = LazyThread("rdzv-probe", self._main)
        # An agent has yet to start its workers. Looking for them at once would only delay that.
        engine.start_later(self._thread, PAUSE_MIN_S if find is None else 0.0)
        generation.lifetime.over.then(self.cancel)

    @property
    def workers_starting(self) -> bool:
        """True if some workers run, but have not connected to their store yet."""
        return bool(self._starting or self._unnamed)

    @property
    def workers_need_store(self) -> bool:
        """True if some workers may not have had an answer from the store on the server."""
        return self.workers_starting or self._unconfirmed

    def cancel(self) -> None:
        """Ask the thread to end. This never blocks, and any thread may call it repeatedly."""
        self._over.set(True)

    def join(self, timeout_s: float = END_S) -> None:
        self._thread.start()  # Or the engine would start it after this call.
        self._thread.join(timeout_s)

    def _main(self) -> None:
        try:
            wake_out, wake_in = socket.socketpair()
            with wake_out, wake_in:
                self._over.then(lambda: _wake(wake_in))
                self._run(wake_out)
        except Exception:
            log.exception("rdzv[%s] internal error of the probe", self._generation.run)

    def _run(self, wake: socket.socket) -> None:
        probing, reached, known = True, False, False
        attempt_at_s, pause_s = 0.0, PAUSE_MIN_S
        while not self._over.is_set() and self._after_s() < UP_S:
            self._follow_server()
            if self._after_s() >= attempt_at_s:
                known = known or self._found_workers()
                reached |= probing and self._probed(wake)
                probing &= not reached and (self._after_s() < PROBE_S or self._filter.is_failing)
                attempt_at_s = self._after_s() + pause_s
                pause_s = min(pause_s * PAUSE_GROWTH, PAUSE_MAX_S)
            if self.workers_starting:
                self._watch_workers()
                # Workers that connect late must not leave an old refusal as the last report.
                probing |= not (reached or self.workers_starting)
                self._over.wait(max(LOOK_S, LOOK_SHARE * self._after_s()))
                if self._unconfirmed and attempt(self._master, wake, ping=True) == Outcome():
                    self._unconfirmed = False  # A read-only server holds its other answers back.
            elif probing or not known:
                self._over.wait(attempt_at_s - self._after_s())
            else:
                return

    def _after_s(self) -> float:
        return time.monotonic() - self._began

    def _found_workers(self) -> bool:
        """Look for the workers. Return True once the search is over."""
        found = self._find()
        if found.ranks or not self._generation.store_port:
            self._unnamed = False
        elif self._unnamed is None:
            self._unnamed = workers.no_child_connected(self._master.port)
        if not found.complete and self._after_s() < WORKERS_S:
            return False
        if found.complete:
            self._starting = set(found.ranks)
        if found.ranks:
            self._started = WorkersStarted(
                fence=self._generation.fence,
                ranks=list(found.ranks.values()),
                pids=list(found.ranks),
                world_size=found.world_size,
            )
            self._submit(self._started)
        return True

    def _follow_server(self) -> None:
        """A server does not store these reports, so its successor needs them again."""
        if self._instance != self._engine.instance:
            self._filter, self._instance = ReportFilter(), self._engine.instance
            if self._starting and self._started is not None:
                self._submit(self._started)

    def _watch_workers(self) -> None:
        if self._unnamed:
            self._unnamed = workers.no_child_connected(self._master.port)
            return
        try:
            starting = workers.unconnected(self._starting, self._master.port)
        except OSError:  # A worker has exited, or there is no /proc.
            self._starting = set()
            return
        self._unconfirmed = not starting and bool(self._generation.store_port)
        self._starting = starting
        if not starting:
            self._submit(WorkersUp(fence=self._generation.fence))

    def _probed(self, wake: socket.socket) -> bool:
        """Try to connect once, and report the result if it has changed. Return True on success."""
        outcome = attempt(self._master, wake, ping=bool(self._generation.store_port))
        if outcome is None:
            return False
        if self._generation.store_port:
            outcome = Outcome(outcome.error)
        reported_before = self._filter.reported
        reported = self._filter.take(self._after_s(), outcome)
        if reported is not None:
            self._report(reported, reported_before)
        return not outcome.error

    def _report(self, outcome: Outcome, reported_before: bool) -> None:
        generation, after_s = self._generation, self._after_s()
        where = f"MASTER_ADDR:MASTER_PORT {self._master} of generation {generation.number}"
        if not outcome.error:
            level = logging.INFO if reported_before else logging.DEBUG
            text = f"{self._name} reached {where} after {after_s:.0f} s"
        elif outcome.refused:
            level = logging.INFO
            text = (
                f"nothing is listening on {where} after {after_s:.0f} s: worker 0 has not called "
                "init_process_group (nothing is wrong if your script never does)"
            )
        else:
            level = logging.WARNING
            advice = (
                "That is the workers' store on the server. Open its --store-ports in every "
                "firewall or container on the way, or use worker_store=rank0"
                if generation.store_port
                else "Look for a firewall or a missing route between this node and that address; "
                "torchrun --local-addr on the rank 0 node chooses another one"
            )
            text = (
                f"{self._name} cannot reach {where} ({outcome.error}; {after_s:.0f} s after it "
                f"formed): its workers will hang in init_process_group. {advice}"
            )
        log.log(level, "rdzv[%s] %s", generation.run, text)
        self._submit(
            MasterProbe(
                fence=generation.fence,
                master=Address(host=self._master.host, port=self._master.port),
                error=outcome.error,
                refused=outcome.refused,
                after_ms=round(after_s * 1000),
            )
        )

    def _submit(self, report: AnyRequest) -> None:
        """Send a report without waiting for the reply."""
        self._engine.submit(report, lambda reply: self._answered(report, reply))

    def _answered(self, report: AnyRequest, reply: AnyReply) -> None:
        if isinstance(report, WorkersUp) and self._engine.instance == self._first_instance:
            self._unconfirmed = False
        if isinstance(reply, Error):  # the generation has ended, or the server is older
            self._engine.log.log(
                logging.DEBUG, "rdzv[%s] %s: %s", self._generation.run, report.op, reply.message
            )


def _wake(sock: socket.socket) -> None:
    with contextlib.suppress(OSError):  # The probe has ended already.
        sock.send(b"\0")


def attempt(master: Endpoint, wake: socket.socket, *, ping: bool = False) -> Outcome | None:
    """Try each address of the host once. Return None as soon as `wake` becomes readable.

    With `ping`, only an answer of the store counts as success.
    """
    try:
        found = socket.getaddrinfo(master.host, master.port, type=socket.SOCK_STREAM)
    except OSError as error:
        return Outcome(transport.reason(error))
    outcome = Outcome("the name has no address")
    for family, kind, proto, _, address in found:
        try:
            with socket.socket(family, kind, proto) as sock:
                tried = _connected(sock, address, ATTEMPT_S / len(found), wake)
                if ping and tried == Outcome():
                    tried = _pinged(sock, wake)
        except OSError as error:
            tried = Outcome(transport.reason(error))
        if tried is None or not tried.error:
            return tried
        if not outcome.refused:  # a refusal says more than an address without a route
            outcome = tried
    return outcome


def _connected(
    sock: socket.socket, address: Any, timeout_s: float, wake: socket.socket
) -> Outcome | None:
    sock.setblocking(False)
    code = sock.connect_ex(address)
    if code == errno.EINPROGRESS:
        ready = _await(sock, selectors.EVENT_WRITE, timeout_s, wake)
        if wake in ready:
            return None
        if not ready:
            return Outcome("timed out")
        code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if code == errno.ECONNREFUSED or (not code and sock.getsockname() == sock.getpeername()):
        return Outcome("connection refused", refused=True)  # or it connected to itself
    if code:
        return Outcome("timed out" if code == errno.ETIMEDOUT else os.strerror(code))
    return Outcome()


def _pinged(sock: socket.socket, wake: socket.socket) -> Outcome | None:
    """A proxy accepts a connection before it has reached the server."""
    with contextlib.suppress(ConnectionError):
        sock.send(_PING)
        ready = _await(sock, selectors.EVENT_READ, ATTEMPT_S, wake)
        if wake in ready:
            return None
        if not ready:
            return Outcome(NO_ANSWER)
        if sock.recv(len(_PING)):
            return Outcome()
    return Outcome(TURNED_AWAY)


def _await(sock: socket.socket, event: int, timeout_s: float, wake: socket.socket) -> list[object]:
    with selectors.DefaultSelector() as selector:
        selector.register(sock, event)
        selector.register(wake, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(timeout_s)]
