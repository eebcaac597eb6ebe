"""What clients meet at a server that stands by: who leads, or a wait until somebody does.

While the leader renews its lease, clients are told at once who it is. When it does not, they have mostly been with
it and found it gone: they wait here until there is a new one, and learn of that in the moment it is known. So a
thousand clients neither hammer the servers in between nor come late afterwards. A server that does not know who leads
keeps nobody, and sends them on to the others.

A server of a cluster, until it is its turn: clients are sent to the one that leads.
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
from rdzv_server.log import say_migrated
from rdzv_server.net.accept import Acceptor, Reporter
from rdzv_server.net.admission import Admission, Stage
from rdzv_server.net.auth import Challenge, Delays, Gate, Hello, TokenBook, wrong_proof
from rdzv_server.net.listen import host_of, shown
from rdzv_server.net.stream import CLOSE_S, End
from rdzv_server.storage.base import Lead, Stored

if TYPE_CHECKING:
    from rdzv_server.storage.etcd.cluster import Cluster

HELLO_S = 5.0
"""For a hello, as at a server that leads."""

HOLD_S = 2.0, 4.0
"""How long a client waits for a new leader: below its patience with a hello (5 s), and above the time in which it
follows one name only once; different for each, so that they do not come back as one wave."""

RETRY_AFTER_MS = 200
"""Where nobody leads, before the next attempt."""


class Redirector:
    """All connections of a server that stands by.

    Args:
        address: own, as HOST:PORT.
        admission: the books of all connections.
        gate: exchanges proofs, since a client with a token follows only a proved redirect. None: no token.
        report: writes to the log.
    """

    def __init__(
        self,
        address: str,
        admission: Admission,
        gate: Gate | None = None,
        report: Reporter = lambda *line: None,
    ) -> None:
        self.gate, self._report = gate, report
        self._address, self._admission = address, admission
        self._rng = random.Random(secrets.token_bytes(8))  # nosec B311 (jitter only)
        self._delays = Delays(self._rng)
        self._loop = asyncio.get_running_loop()
        self._ends: set[Waiting] = set()
        self._waiting: set[Waiting] = set()
        self.leader = ""
        """Who leads, as HOST:PORT; empty if nobody does."""
        self._alive = False
        """It has renewed its lease lately."""
        self.trouble = ""
        """Why this server cannot take over."""
        self.leaderless = False
        """See `Goodbye.leaderless`."""
        self._blind = True
        """It cannot say who leads: also before it has asked, which takes long where etcd is out of reach. A leader that
        lost it has just become a standby then, and all its clients come here first."""

    def protocol(self) -> "Waiting":
        """A new connection's end."""
        return Waiting(self)

    def blind(self, trouble: str = "", *, leaderless: bool = False) -> None:
        """Nothing is known of leaders: whoever is here may know more at another server."""
        self.trouble, self.leaderless = trouble, leaderless
        self._blind = True
        self.leader, self._alive = "", False
        self._send_all_on("")

    def told(self, leader: str, alive: bool) -> None:
        """Who leads now, and whether it has renewed its lease lately. Our own address is that of a start before
        this one, whose lease still runs."""
        self._blind = self.leaderless = False
        self.trouble = ""
        self.leader = "" if leader == self._address else leader
        self._alive = alive and bool(self.leader)
        if self._alive:
            self._send_all_on(self.leader)

    def lead(self) -> None:
        """This server leads from now on: all who wait come to it again, and this time it is the other one
        who answers."""
        self.leader, self._alive = self._address, True  # for those whose proof is on its way
        self._send_all_on(self._address)

    def close(self) -> None:
        """Cut whoever is left."""
        for end in list(self._ends):
            end.abort()

    # --- from connections ---------------------------------------------------------------------

    def opened(self, end: "Waiting") -> None:
        """A connection stands."""
        self._ends.add(end)

    def gone(self, end: "Waiting") -> None:
        """It is closed."""
        self._admission.closed(end)
        self._ends.discard(end)
        self._waiting.discard(end)

    def advanced(self, end: "Waiting", stage: Stage) -> None:
        """It was asked for its proof."""
        self._admission.advanced(end, stage)

    def denied(self, address: object, why: Error) -> float:
        """A proof was wrong. Returns the delay of the answer, in seconds."""
        self._report("auth_failed", "warning", {"peer": shown(address), "reason": why.message})
        return self._delays.next_s(host_of(address), self._loop.time())

    def greeted(self, end: "Waiting") -> None:
        """Its hello came."""
        self._admission.greeted(end)
        if self._alive or self._blind:
            end.send_on(self.leader)
            return
        self._waiting.add(end)
        self._loop.call_later(self._rng.uniform(*HOLD_S), self._held, end)

    def _held(self, end: "Waiting") -> None:
        if end in self._waiting:
            self._waiting.discard(end)
            end.send_on(self.leader)

    def _send_all_on(self, leader: str) -> None:
        waiting, self._waiting = self._waiting, set()
        for end in waiting:
            end.send_on(leader)


class Waiting(End):
    """One connection: reads a hello, and answers with goodbye.

    Args:
        standby: what it belongs to.
    """

    def __init__(self, standby: Redirector) -> None:
        self._standby = standby
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._opening = b""
        self._frames: FrameBuffer | None = None
        """None before the preamble."""
        self._deaf = False
        self._codec = codec.SUPPORTED.oldest
        self._challenge: Challenge | None = None
        self._proof: bytes | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """A client connected."""
        self._transport = cast("asyncio.Transport", transport)
        self._standby.opened(self)
        self._timer = self._loop.call_later(HELLO_S, self.abort)

    def data_received(self, data: bytes) -> None:
        """Bytes came; nothing behind the hello and its proof is looked at."""
        if self._deaf:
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
                self.send_on(self._standby.leader)  # whoever leads says which versions it speaks
                return
            self._frames = FrameBuffer(limits.FRAME_BYTES_MAX_HELLO)
            data = self._opening[PREAMBLE_BYTES:]
        self._frames.feed(data)
        try:
            while not self._deaf and (body := self._frames.pop()) is not None:
                self._take(body)
        except (FrameTooLargeError, codec.MalformedError):
            self.abort()

    def _take(self, body: bytes) -> None:
        request_id, message = self._codec.decode_request(body)
        gate, transport = self._standby.gate, self._transport
        if gate is None or transport is None:
            self._greeted()
        elif isinstance(message, Hello) and self._challenge is None:
            agreed = codec.SUPPORTED.agree(*codec.announced(message, body))
            if agreed is None:
                self.send_on(self._standby.leader)
                return
            self._codec, self._challenge = agreed, gate.challenge(message, body)
            self._standby.advanced(self, gate.stage(message))
            transport.write(agreed.encode(request_id, self._challenge.message()))
        elif isinstance(message, Authenticate) and self._challenge is not None:
            certificate = tls.own_digest(transport.get_extra_info("ssl_object"))
            if (passed := gate.check(self._challenge, message, certificate)) is not None:
                self._proof = passed.proof
                self._greeted()
                return
            self._deaf, why = True, wrong_proof(message)
            self._patient()
            delay_s = self._standby.denied(transport.get_extra_info("peername"), why)
            self._timer = self._loop.call_later(delay_s, self._finish, request_id, why)
        else:
            self.abort()

    def _greeted(self) -> None:
        self._deaf = True
        self._patient()
        self._standby.greeted(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """It is closed."""
        self._transport = None
        self._patient()
        self._standby.gone(self)

    def send_on(self, leader: str) -> None:
        """Say who leads, and close."""
        self._deaf = True
        text = f"{leader} leads" if leader else "no server leads now"
        standby = self._standby
        trusted = standby.gate is None or self._proof is not None
        if trusted and standby.trouble and not leader:
            text = f"it knows no leader and cannot take over: {standby.trouble}"
        goodbye = Goodbye(
            code=ErrorCode.NOT_LEADER,
            message=f"this server stands by: {text}",
            retry_after_ms=0 if leader else RETRY_AFTER_MS,
            leader=leader,
            proof=self._proof,
            leaderless=standby.leaderless and not leader,
        )
        self._finish(0, goodbye)

    def _finish(self, request_id: int, last: Error | Goodbye) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(self._codec.encode(request_id, last))
            self._transport.close()
            self._loop.call_later(CLOSE_S, self.abort)

    def abort(self) -> None:
        """Cut it."""
        self._deaf = True
        if self._transport is not None:
            self._transport.abort()

    def _patient(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


NOBODY = "nobody"
"""Leads, where nobody does: for people and probes."""


class Standby:
    """The time until this server leads.

    Args:
        cluster: its part in it.
        opened: sockets and books; both are used again afterwards.
        health: told who leads.
        report: writes to the log what comes from outside.
        status: told the same, in words for people.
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
        self._standby = Redirector(cluster.address, admission, gate, report)
        # Others of the same sockets: those of the configuration stay open for the time after.
        self._acceptor = Acceptor(
            [sock.dup() for sock in sockets], self._standby.protocol, admission, report,
            tls=None if certificate is None else lambda: certificate.context,
        )  # fmt: skip
        self._leader: str | None = None
        self._trouble = ""

    async def turn(self, ready: Callable[[], None]) -> tuple[Stored, Lead]:
        """Stand by until it is this server's turn.

        Args:
            ready: called when it is known that another one leads, or nobody can be asked.
        """
        self._acceptor.start()
        said = False

        def told(leader: str, alive: bool) -> None:
            nonlocal said
            if self._trouble:
                self._standby.blind(self._trouble, leaderless=self._cluster.leaderless)
            else:
                self._standby.told(leader, alive)
            self._told(leader)
            if (leader or self._trouble) and not said:
                said = True
                ready()

        store, records, lead = await self._cluster.win(told, self._troubled)
        self._health.standby = ""
        say_migrated(store.migrated, len(records))
        return Stored(store, records, self._cluster.where), lead

    async def over(self, *, leads: bool) -> None:
        """Accept nobody any more, and send those who wait to where they belong: here, if this server leads."""
        if leads:
            self._standby.lead()
        await self._acceptor.close()
        if not leads:
            self._standby.close()

    def _told(self, leader: str) -> None:
        if leader == self._leader:
            return
        known, self._leader, who = self._leader, leader, leader or NOBODY
        self._health.standby = who
        if not leader and not known:
            return  # just started, and about to lead
        self._status(f"standby: {who} leads")
        log.event("standby", leader=who, text="clients are sent to the server that leads")

    def _troubled(self, text: str) -> None:
        before = self._trouble
        self._trouble = self._health.cannot_lead = text
        if bool(text) == bool(before):
            return
        if text:
            log.event("etcd_unreachable", "error", reason=text, text="no server can lead meanwhile")
        else:
            log.event("etcd_reachable", "warning")
