"""A standby server, which redirects clients to the leader until it becomes the leader itself.

While the leader renews its lease, clients are redirected at once. Otherwise they have probably just
lost it, so they wait here until a new leader is known. That way thousands of clients neither hammer
the servers nor arrive late. A standby that cannot reach etcd sends clients away at once.

With shards, a leader does the same for the clients of all other shards.
"""

import asyncio
import hashlib
import random
import secrets
import socket
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol, cast

from msgspec import Struct, field
from msgspec.structs import replace

from rdzv_proto import __version__, codec, limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import (
    MAGIC,
    PREAMBLE_BYTES,
    FrameBuffer,
    FrameTooLargeError,
    Opening,
    sniff,
)
from rdzv_proto.messages import ANY_SHARD, Authenticate, Error, Goodbye, HelloAdmin
from rdzv_server import log, tls
from rdzv_server.health import Health
from rdzv_server.log import log_migration
from rdzv_server.net.abortable import Abortable
from rdzv_server.net.accept import Acceptor, Reporter
from rdzv_server.net.admission import Admission
from rdzv_server.net.auth import Challenge, Delays, Gate, Hello, TokenBook, holder
from rdzv_server.net.listen import host_of, shown
from rdzv_server.net.stream import CLOSE_S, discard
from rdzv_server.storage.base import FOREIGN_MEMBER, Lead, Stored

if TYPE_CHECKING:
    from rdzv_server.storage.etcd.cluster import Cluster
    from rdzv_server.storage.etcd.election import Leaders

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


def shard_of(run: str, shards: int) -> int:
    """Return the shard of a run. Stored state depends on this, so it must never change."""
    return int.from_bytes(hashlib.sha256(run.encode()).digest()[:8], "big") % shards


class Visitor(Protocol):
    """A connection whose hello is meant for another server."""

    def redirect(self, goodbye: Goodbye) -> None:
        """Send the goodbye with the server's proof, and close."""


class _Shard(Struct):
    """What this server knows about one shard."""

    leader: str = ""
    """The leader's HOST:PORT, or empty if there is none."""
    hold: bool = False
    """Clients wait here, because a new leader is due. They do not at the start: a leader that has
    lost etcd becomes a standby, all its clients come here, and its first query takes long to fail.
    """
    trouble: str = ""
    """The reason why this server cannot take over."""
    leaderless: bool = False
    """See `Goodbye.leaderless`."""
    twin: bool = False
    """The leader has the address of this server."""
    waiting: set[Visitor] = field(default_factory=set)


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
        shards: int = 1,
    ) -> None:
        self.gate, self._report = gate, report
        self._address, self.admission = address, admission
        self._rng = random.Random(secrets.token_bytes(8))  # nosec B311 (jitter only)
        self._delays = Delays(self._rng)
        self._loop = asyncio.get_running_loop()
        self._connections: set[StandbyConnection] = set()
        self.shards = shards
        self._shards = [_Shard() for _ in range(shards)]
        self.own: int | None = None
        """The shard that this server leads."""

    def protocol(self) -> StandbyConnection:
        return StandbyConnection(self)

    def forget_leaders(self, trouble: str = "") -> None:
        """Forget the leaders and send clients away, since another server may know more."""
        for number in range(self.shards):
            self._update(number, _Shard(trouble=trouble))

    def set_leaders(self, leaders: Leaders, trouble: str = "") -> None:
        """Note the leaders. `trouble` is the reason why this server has failed to take over."""
        for number, (leader, alive) in enumerate(leaders):
            if leader == self._address:  # an earlier process whose lease is still valid
                shard = _Shard(hold=True, twin=True)
            elif leader:
                shard = _Shard(leader, hold=not alive)
            elif trouble:
                shard = _Shard(trouble=trouble, leaderless=True)
            else:
                shard = _Shard(hold=True, leaderless=self.own is not None)
            self._update(number, shard)

    def lead(self, shard: int) -> None:
        """Redirect a shard's clients to this server, which is about to serve them."""
        self._update(shard, _Shard(self._address))
        self.own = shard

    def close(self) -> None:
        for connection in list(self._connections):
            connection.abort()

    # --- from connections ---------------------------------------------------------------------

    def opened(self, connection: StandbyConnection) -> None:
        self._connections.add(connection)

    def gone(self, connection: StandbyConnection) -> None:
        self.admission.closed(connection)
        self._connections.discard(connection)
        for shard in self._shards:
            shard.waiting.discard(connection)

    def denied(self, address: object, why: Error) -> float:
        """Log a wrong proof, and return the delay of its answer in seconds."""
        self._report("auth_failed", "warning", {"peer": shown(address), "reason": why.message})
        return self._delays.next_s(host_of(address), self._loop.time())

    def serves(self, hello: Hello) -> bool:
        """Return whether a hello is for the shard that this server leads."""
        return self._wanted(hello) == self.own

    def greeted(self, visitor: Visitor, hello: Hello) -> None:
        """Redirect a client that has completed its hello, or hold it until there is a leader."""
        number = self._wanted(hello)
        if number is None:
            text = (
                f"this cluster (rdzv {__version__}) has {self.shards} shards, which the client "
                f"({hello.client or 'unnamed'}) does not know about"
            )
            visitor.redirect(Goodbye(code=ErrorCode.UNSUPPORTED, message=text))
        elif self._shards[number].hold and self._may_hold(hello):
            self._shards[number].waiting.add(visitor)
            self._loop.call_later(self._rng.uniform(*HOLD_S), self._release, number, visitor)
        else:
            visitor.redirect(self._goodbye(number))

    def send_on(self, visitor: Visitor) -> None:
        """Redirect a client without a readable hello. Any leader can tell it what is wrong."""
        visitor.redirect(self._goodbye(self._any(), trusted=self.gate is None))

    def _wanted(self, hello: Hello) -> int | None:
        if hello.run or self.shards == 1 or not isinstance(hello, HelloAdmin):
            return shard_of(hello.run, self.shards)
        if hello.shard == ANY_SHARD:
            return self._any()
        return hello.shard if hello.shard in range(self.shards) else None

    def _any(self) -> int:
        """A standby picks by chance, so that a retry gets past a leader that has just died."""
        led = [n for n, shard in enumerate(self._shards) if shard.leader and not shard.hold]
        return self._rng.choice(led or range(self.shards)) if self.own is None else self.own

    def _may_hold(self, hello: Hello) -> bool:
        """A tool must learn which shard is down. A leader keeps room for its own clients."""
        if self.shards > 1 and isinstance(hello, HelloAdmin):
            return False
        return self.own is None or self.admission.connections < self.admission.connections_max / 2

    def _update(self, number: int, shard: _Shard) -> None:
        if number == self.own:
            return
        shard.waiting = self._shards[number].waiting
        self._shards[number] = shard
        if not shard.hold:
            for visitor in list(shard.waiting):
                self._release(number, visitor)

    def _release(self, number: int, visitor: Visitor) -> None:
        if visitor in (waiting := self._shards[number].waiting):
            waiting.remove(visitor)
            visitor.redirect(self._goodbye(number))

    def _goodbye(self, number: int, *, trusted: bool = True) -> Goodbye:
        shard = self._shards[number]
        text = f"{shard.leader} leads" if shard.leader else "there is no leader at the moment"
        if shard.trouble and trusted:
            text = f"it knows no leader and cannot take over: {shard.trouble}"
        elif shard.twin:
            text = (
                "the leader has its address. If that lasts, and it is not a load balancer's, "
                "give each server its own --advertise"
            )
        elif shard.leaderless and self.own is not None:
            text = "no server does; start another one, or read the log of one that stands by"
        role = "stands by" if self.shards == 1 else f"does not lead shard {number}"
        return Goodbye(
            code=ErrorCode.NOT_LEADER,
            message=f"this server {role}: {text}",
            retry_after_ms=0 if shard.leader else RETRY_AFTER_MS,
            leader=shard.leader,
            leaderless=shard.leaderless,
        )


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
            discard(self._transport, data)
        else:
            self._read(data)
        if self._ignoring_input:  # The connection may linger, and one read can be large.
            self._opening, self._frames = b"", None

    def _read(self, data: bytes) -> None:
        if self._frames is None:
            self._opening += data
            opening = sniff(self._opening)
            if opening is Opening.INCOMPLETE:
                return
            if opening is not Opening.RDZV:
                self.abort()
                return
            if not codec.SUPPORTED.may_agree(self._opening[len(MAGIC)]):
                self._redirector.send_on(self)
                return
            self._frames = FrameBuffer(limits.FRAME_BYTES_MAX_HELLO)
            data, self._opening = self._opening[PREAMBLE_BYTES:], b""
        self._frames.feed(data)
        try:
            while not self._ignoring_input and (body := self._frames.pop()) is not None:
                self._take(body)
        except FrameTooLargeError, codec.MalformedError:
            self.abort()

    def _take(self, body: bytes) -> None:
        codec.check_opening(body, challenged=self._challenge is not None)
        request_id, message = self._codec.decode_request(body)
        gate, transport = self._redirector.gate, self._transport
        if gate is None or transport is None:
            if isinstance(message, Hello):
                self._greeted(message)
            else:
                self._redirector.send_on(self)
        elif isinstance(message, Hello) and self._challenge is None:
            agreed = codec.SUPPORTED.agree(*codec.announced(message, body))
            if agreed is None:
                self._redirector.send_on(self)
                return
            self._codec, self._challenge = agreed, gate.challenge(message, body)
            self._redirector.admission.advanced(self, gate.stage(message), holder(message.ticket))
            transport.write(agreed.encode(request_id, self._challenge.message()))
        elif isinstance(message, Authenticate) and self._challenge is not None:
            certificate = tls.own_digest(transport.get_extra_info("ssl_object"))
            if (passed := gate.check(self._challenge, message, certificate)) is not None:
                self._proof = passed.proof
                self._greeted(passed.hello)
                return
            self._ignoring_input, why = True, gate.wrong_proof(self._challenge, message)
            self._cancel_timer()
            delay_s = self._redirector.denied(transport.get_extra_info("peername"), why)
            self._timer = self._loop.call_later(delay_s, self._finish, request_id, why)
        else:
            self.abort()

    def _greeted(self, hello: Hello) -> None:
        self._ignoring_input = True
        self._cancel_timer()
        self._redirector.admission.greeted(self)
        self._redirector.greeted(self, hello)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._cancel_timer()
        self._redirector.gone(self)

    def redirect(self, goodbye: Goodbye) -> None:
        self._ignoring_input = True
        self._finish(0, replace(goodbye, proof=self._proof))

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
        cluster: Cluster,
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
        self.redirector = Redirector(cluster.address, admission, gate, report, cluster.shards)
        # The acceptor closes its sockets, but the server needs them afterwards.
        self._acceptor = Acceptor(
            [sock.dup() for sock in sockets], self.redirector.protocol, admission, report,
            tls=None if certificate is None else lambda: certificate.context,
        )  # fmt: skip
        self._leader: str | None = None
        self._trouble = ""

    async def wait_to_lead(self, ready: Callable[[], None]) -> tuple[Stored, Lead]:
        """Wait to become the leader. `ready` is called once if another leads or etcd is down."""
        self._acceptor.start()
        announced = False

        def on_leader(leaders: Leaders) -> None:
            nonlocal announced
            if self._trouble and not self._cluster.leaderless:
                self.redirector.forget_leaders(self._trouble)
            else:
                self.redirector.set_leaders(leaders, self._trouble)
            addresses = [leader for leader, _ in leaders]
            self._show_leader(" or ".join(filter(None, addresses)))
            if (all(addresses) or self._trouble) and not announced:
                announced = True
                ready()

        store, records, lead = await self._cluster.win(on_leader, self._on_trouble)
        self._health.standby, self._health.shard = "", self._cluster.shard
        log_migration(store.migrated, len(records))
        return Stored(store, records, self._cluster.where, bundled=store.bundled), lead

    async def close(self, *, leads: bool) -> None:
        """Stop accepting. Waiting clients are redirected here if this server leads, or dropped."""
        if leads:
            self.redirector.lead(self._cluster.shard)
        await self._acceptor.close()
        if not leads:
            self.redirector.close()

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
        if bool(text) == bool(before) and (FOREIGN_MEMBER in before or FOREIGN_MEMBER not in text):
            return
        if text:
            log.event("etcd_unreachable", "error", reason=text, text="this server cannot lead now")
        else:
            log.event("etcd_reachable", "warning")
