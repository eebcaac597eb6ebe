"""A standby server, which redirects clients to the leader until it becomes the leader itself.

While the leader renews its lease, clients are redirected at once. Otherwise they have probably just
lost it, so they wait here until a new leader is known. That way thousands of clients neither hammer
the servers nor arrive late. A standby that cannot reach etcd sends clients away at once.
"""

import asyncio
import random
import secrets
import socket
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, cast

from rdzv_proto import codec, limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import (
    MAGIC,
    PREAMBLE_BYTES,
    FrameBuffer,
    FrameTooLargeError,
    Opening,
    sniff,
)
from rdzv_proto.messages import Authenticate, Error, Goodbye
from rdzv_server import log, tls
from rdzv_server.health import Health
from rdzv_server.log import log_migration
from rdzv_server.net.accept import Abortable, Acceptor, Reporter
from rdzv_server.net.admission import Admission
from rdzv_server.net.auth import Challenge, Delays, Gate, Hello, TokenBook, wrong_proof
from rdzv_server.net.listen import host_of, shown
from rdzv_server.net.stream import CLOSE_S
from rdzv_server.storage.base import Lead, Stored

if TYPE_CHECKING:
    from rdzv_server.storage.etcd.cluster import Cluster

HELLO_S = 5.0
"""A hello may take as long here as at the leader."""

HOLD_S = 2.0, 4.0
"""A client waits for a new leader for a random time in this range, so clients return spread out.
That is less than its hello timeout (5 s), and more than the period in which it follows the same
redirect only once.
"""

RETRY_AFTER_MS = 200
"""Clients wait this long before their next attempt if there is no leader."""

NOBODY = "nobody"
"""Logs and probes show this name if there is no leader."""


class Redirector:
    """Holds the connections of a standby and decides when and where to redirect them.

    `address` is this server's HOST:PORT. The `gate` is needed because a client with a token follows
    a redirect only if the server has proved itself.
    """

    def __init__(
        self,
        address: str,
        admission: Admission,
        gate: Gate | None = None,
        report: Reporter = lambda *line: None,
    ) -> None:
        self.gate, self._report = gate, report
        self._address, self.admission = address, admission
        self._rng = random.Random(secrets.token_bytes(8))  # nosec B311 (jitter only)
        self._delays = Delays(self._rng)
        self._loop = asyncio.get_running_loop()
        self._connections: set[StandbyConnection] = set()
        self._waiting: set[StandbyConnection] = set()
        self.leader = ""
        """The leader's HOST:PORT, or empty if there is none."""
        self._alive = False
        """The leader has renewed its lease recently."""
        self.trouble = ""
        """The reason why this server cannot take over."""
        self.leaderless = False
        """See `Goodbye.leaderless`."""
        self._leader_unknown = True
        """The leader is unknown. This holds from the start: a leader that has lost etcd becomes a
        standby, all its clients come here first, and its first query takes long to fail.
        """

    def protocol(self) -> "StandbyConnection":
        return StandbyConnection(self)

    def forget_leader(self, trouble: str = "", *, leaderless: bool = False) -> None:
        """Forget the leader and send clients away, since another server may know more."""
        self.trouble, self.leaderless = trouble, leaderless
        self._leader_unknown = True
        self.leader, self._alive = "", False
        self._redirect_all("")

    def set_leader(self, leader: str, alive: bool) -> None:
        """Note the leader. Our own address means an earlier process whose lease is still valid."""
        self._leader_unknown = self.leaderless = False
        self.trouble = ""
        self.leader = "" if leader == self._address else leader
        self._alive = alive and bool(self.leader)
        if self._alive:
            self._redirect_all(self.leader)

    def lead(self) -> None:
        """Redirect waiting clients to this server, which is about to serve."""
        self.leader, self._alive = self._address, True  # for clients whose proof is on its way
        self._redirect_all(self._address)

    def close(self) -> None:
        for connection in list(self._connections):
            connection.abort()

    # --- from connections ---------------------------------------------------------------------

    def opened(self, connection: "StandbyConnection") -> None:
        self._connections.add(connection)

    def gone(self, connection: "StandbyConnection") -> None:
        self.admission.closed(connection)
        self._connections.discard(connection)
        self._waiting.discard(connection)

    def denied(self, address: object, why: Error) -> float:
        """Log a wrong proof, and return the delay of its answer in seconds."""
        self._report("auth_failed", "warning", {"peer": shown(address), "reason": why.message})
        return self._delays.next_s(host_of(address), self._loop.time())

    def greeted(self, connection: "StandbyConnection") -> None:
        """Redirect a client that has completed its hello, or hold it until there is a leader."""
        self.admission.greeted(connection)
        if self._alive or self._leader_unknown:
            connection.redirect(self.leader)
            return
        self._waiting.add(connection)
        self._loop.call_later(self._rng.uniform(*HOLD_S), self._hold_expired, connection)

    def _hold_expired(self, connection: "StandbyConnection") -> None:
        if connection in self._waiting:
            self._waiting.discard(connection)
            connection.redirect(self.leader)

    def _redirect_all(self, leader: str) -> None:
        waiting, self._waiting = self._waiting, set()
        for connection in waiting:
            connection.redirect(leader)


class StandbyConnection(Abortable):
    """A connection to a standby. It reads a hello and answers with a goodbye."""

    def __init__(self, redirector: Redirector) -> None:
        self._redirector = redirector
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._opening = b""
        self._frames: FrameBuffer | None = None
        """This is None until the preamble has arrived."""
        self._ignoring_input = False
        self._codec = codec.SUPPORTED.oldest
        self._challenge: Challenge | None = None
        self._proof: bytes | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._redirector.opened(self)
        self._timer = self._loop.call_later(HELLO_S, self.abort)

    def data_received(self, data: bytes) -> None:
        """Read the preamble, the hello and the proof. Anything after them is ignored."""
        if self._ignoring_input:
            return
        if self._frames is None:
            self._opening += data
            opening = sniff(self._opening)
            if opening is Opening.INCOMPLETE:
                return
            if opening is not Opening.RDZV:
                self.abort()
                return
            if not codec.SUPPORTED.may_agree(self._opening[len(MAGIC)]):
                self.redirect(self._redirector.leader)  # the leader will explain the mismatch
                return
            self._frames = FrameBuffer(limits.FRAME_BYTES_MAX_HELLO)
            data = self._opening[PREAMBLE_BYTES:]
        self._frames.feed(data)
        try:
            while not self._ignoring_input and (body := self._frames.pop()) is not None:
                self._take(body)
        except (FrameTooLargeError, codec.MalformedError):
            self.abort()

    def _take(self, body: bytes) -> None:
        request_id, message = self._codec.decode_request(body)
        gate, transport = self._redirector.gate, self._transport
        if gate is None or transport is None:
            self._greeted()
        elif isinstance(message, Hello) and self._challenge is None:
            agreed = codec.SUPPORTED.agree(*codec.announced(message, body))
            if agreed is None:
                self.redirect(self._redirector.leader)
                return
            self._codec, self._challenge = agreed, gate.challenge(message, body)
            self._redirector.admission.advanced(self, gate.stage(message))
            transport.write(agreed.encode(request_id, self._challenge.message()))
        elif isinstance(message, Authenticate) and self._challenge is not None:
            certificate = tls.own_digest(transport.get_extra_info("ssl_object"))
            if (passed := gate.check(self._challenge, message, certificate)) is not None:
                self._proof = passed.proof
                self._greeted()
                return
            self._ignoring_input, why = True, wrong_proof(message)
            self._cancel_timer()
            delay_s = self._redirector.denied(transport.get_extra_info("peername"), why)
            self._timer = self._loop.call_later(delay_s, self._finish, request_id, why)
        else:
            self.abort()

    def _greeted(self) -> None:
        self._ignoring_input = True
        self._cancel_timer()
        self._redirector.greeted(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._cancel_timer()
        self._redirector.gone(self)

    def redirect(self, leader: str) -> None:
        """Name the leader in a goodbye, and close."""
        self._ignoring_input = True
        text = f"{leader} leads" if leader else "there is no leader at the moment"
        redirector = self._redirector
        trusted = redirector.gate is None or self._proof is not None
        if trusted and redirector.trouble and not leader:
            text = f"it knows no leader and cannot take over: {redirector.trouble}"
        goodbye = Goodbye(
            code=ErrorCode.NOT_LEADER,
            message=f"this server stands by: {text}",
            retry_after_ms=0 if leader else RETRY_AFTER_MS,
            leader=leader,
            proof=self._proof,
            leaderless=redirector.leaderless and not leader,
        )
        self._finish(0, goodbye)

    def _finish(self, request_id: int, last: Error | Goodbye) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(self._codec.encode(request_id, last))
            self._transport.close()
            self._loop.call_later(CLOSE_S, self.abort)

    def abort(self) -> None:
        self._ignoring_input = True
        if self._transport is not None:
            self._transport.abort()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class Standby:
    """Accepts and redirects clients until this server wins the election.

    `health` and `status` are kept informed about the leader, for probes and for people.
    """

    def __init__(
        self,
        cluster: "Cluster",
        sockets: Sequence[socket.socket],
        admission: Admission,
        health: Health,
        report: Reporter,
        status: Callable[[str], None],
        *,
        tokens: TokenBook | None,
        certificate: tls.ServerTls | None,
    ) -> None:
        self._cluster, self._health, self._status = cluster, health, status
        gate = None if tokens is None else Gate(tokens)
        self._redirector = Redirector(cluster.address, admission, gate, report)
        # The acceptor closes its sockets, but the server needs them afterwards.
        self._acceptor = Acceptor(
            [sock.dup() for sock in sockets], self._redirector.protocol, admission, report,
            tls=None if certificate is None else lambda: certificate.context,
        )  # fmt: skip
        self._leader: str | None = None
        self._trouble = ""

    async def wait_to_lead(self, ready: Callable[[], None]) -> tuple[Stored, Lead]:
        """Wait to become the leader. `ready` is called once if another leads or etcd is down."""
        self._acceptor.start()
        announced = False

        def on_leader(leader: str, alive: bool) -> None:
            nonlocal announced
            if self._trouble:
                self._redirector.forget_leader(self._trouble, leaderless=self._cluster.leaderless)
            else:
                self._redirector.set_leader(leader, alive)
            self._show_leader(leader)
            if (leader or self._trouble) and not announced:
                announced = True
                ready()

        store, records, lead = await self._cluster.win(on_leader, self._on_trouble)
        self._health.standby = ""
        log_migration(store.migrated, len(records))
        return Stored(store, records, self._cluster.where), lead

    async def close(self, *, leads: bool) -> None:
        """Stop accepting. Waiting clients are redirected here if this server leads, or dropped."""
        if leads:
            self._redirector.lead()
        await self._acceptor.close()
        if not leads:
            self._redirector.close()

    def _show_leader(self, leader: str) -> None:
        if leader == self._leader:
            return
        known, self._leader, who = self._leader, leader, leader or NOBODY
        self._health.standby = who
        if not leader and not known:
            return  # just started, and about to lead
        self._status(f"standby: {who} leads")
        log.event("standby", leader=who, text="clients are redirected to the leader")

    def _on_trouble(self, text: str) -> None:
        before = self._trouble
        self._trouble = self._health.cannot_lead = text
        if bool(text) == bool(before):
            return
        if text:
            log.event("etcd_unreachable", "error", reason=text, text="no server can lead meanwhile")
        else:
            log.event("etcd_reachable", "warning")
