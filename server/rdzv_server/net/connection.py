"""One TCP connection: bytes to requests, messages to bytes.

All frames of one read go to the core before anything is written, and each connection is written to
once per turn of the loop. Rubbish is answered here, and a hello waits here for its proof, so that the core only
ever sees typed messages of those who may come in.
"""

import asyncio
import socket
from typing import TYPE_CHECKING, TypeVar

from msgspec.structs import replace

from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING
from rdzv_proto.errors import ERRORS, ErrorCode
from rdzv_proto.framing import (
    MAGIC,
    PREAMBLE_BYTES,
    FrameTooLargeError,
    Opening,
    sniff,
)
from rdzv_server import log, tls
from rdzv_server.core.events import VersionAgreed
from rdzv_server.core.state.tcpstore import SHARED
from rdzv_server.net import read_only
from rdzv_server.net.admission import Stage
from rdzv_server.net.auth import Challenge, wrong_proof
from rdzv_server.net.backlog import PACED, Backlog, Postponed, may_be_large
from rdzv_server.net.pacing import UNREAD_BYTES_MAX, Budget
from rdzv_server.net.stream import Framed

if TYPE_CHECKING:
    from rdzv_server.net.server import Server

_NO_HTTP = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n"
    b"This is the rdzv rendezvous port; it does not speak HTTP.\n"
)

UNACKNOWLEDGED_MS_MIN = 5_000
"""However short the lease: a few packets lost in a row are no cut link."""

OPENING_FRAMES_MAX = 8
"""Frames until a hello is accepted. A client needs four: hello and proof, and both again if its session is lost.
All new connections share their time, so more frames would delay members that come back."""

_Answer = TypeVar("_Answer", msg.Welcome, msg.Error)

PAUSE_S = 0.05
"""A connection that is not read, because too many of its requests wait, is looked at again after this long."""

_LINUX_USER_TIMEOUT = getattr(socket, "TCP_USER_TIMEOUT", None)


class Connection(Framed):
    """The server's end of one connection.

    Args:
        server: whom requests go to.
        conn: its number, never reused.
    """

    # The largest frame it may be sent, and room for pushes beside it.
    write_bytes_max = limits.FRAME_BYTES_MAX_CLIENT + (1 << 20)

    def __init__(self, server: "Server", conn: int) -> None:
        super().__init__(server, conn)
        self.greeted = False
        """Its hello was accepted."""
        self.codec = codec.SUPPORTED.oldest
        """Of the version agreed on, from the hello on."""
        self.postponed: Postponed | None = None
        """What waits for room in its run's backlog."""
        self._patience: asyncio.TimerHandle | None = None
        """The time for its preamble."""
        self._opening = b""
        self._open = False
        self._accepted = False
        """The core has accepted its hello. The welcome may still wait for the storage."""
        self._opening_frames = 0
        self._challenge: Challenge | None = None
        self.resuming = False
        """Its hello names a session from an earlier welcome."""
        self._proof: bytes | None = None
        """The server's, for the answer to the hello."""

    # --- from the loop ------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """A peer connected; nothing is told to the core before its preamble is good."""
        super().connection_made(transport)
        log.debug("connection_opened", peer=self.peer)
        self._patience = self._server.connected(self)

    def data_received(self, data: bytes) -> None:
        """Bytes came."""
        if self._deaf:
            return
        if not self._open:
            data = self._greet(data)
            if not self._open:
                return
        self.work(data)
        if self.postponed is not None and self.postponed.full and not (self._held or self._deaf):
            self._hold(PAUSE_S)

    def go_on(self) -> None:
        """Read on, unless too many requests wait. Heartbeats cannot be seen then, so the session counts as alive."""
        if self.postponed is not None and self.postponed.full and not self._deaf:
            self._server.later(PAUSE_S, self.go_on)
            self._server.alive(self)
        else:
            super().go_on()

    def connection_lost(self, exc: Exception | None) -> None:
        """End of stream, reset, or cut by us."""
        if self.postponed is not None:
            self._deaf = True  # later requests must not be done without the earlier ones
            self.postponed.end()
        self._gone()
        self._patient()
        reason = "connection closed" if exc is None else str(exc)
        log.debug("connection_closed", peer=self.peer, reason=reason)
        self._server.disconnected(self, reason)

    def _patient(self) -> None:
        """Nobody waits for a preamble any more."""
        if self._patience is not None:
            self._patience.cancel()
            self._patience = None

    def expect_preamble(self) -> None:
        """The time for the preamble is over."""
        if not self._open and not self._closing:
            if self._opening:
                self._server.refused(self, "foreign_protocol", "an incomplete preamble")
            self.abort()

    # --- from the server ----------------------------------------------------------------------

    def welcome(self, welcome: msg.Welcome, run: str) -> msg.Welcome:
        """The hello was accepted: larger frames are fine from now on.

        Args:
            welcome: from the core.
            run: for the log; empty for an admin.

        Returns:
            What to send.
        """
        self.greeted = True
        log.debug(
            "connection_welcomed", peer=self.peer, run=run or "-", session=welcome.session,
            resumed=welcome.resumed, protocol=self.codec.version,
        )  # fmt: skip
        self._frames.frame_bytes_max = limits.FRAME_BYTES_MAX
        self._budget = Budget(self._server.now())
        self._end_unacknowledged(welcome.lease_ms)
        return self.proved(welcome)

    def answer(self, request_id: int, message: msg.AnyReply | msg.AnyPush) -> None:
        """Send a message. A large one waits while too much is unsent."""
        backlog = self.backlog
        if self._closing:
            return
        if backlog is None or not may_be_large(message):
            self.send(self.codec.encode(request_id, message))
        elif backlog.unsent.full or self.counted_bytes > UNREAD_BYTES_MAX:
            self._postponed(backlog).add_answer(request_id, message)
        else:
            self.send_counted(self.codec.encode(request_id, message))

    def proved(self, answer: _Answer) -> _Answer:
        """The answer to a hello, with the server's proof if the client has given its own."""
        proof, self._proof = self._proof, None
        return answer if proof is None else replace(answer, proof=proof)

    def deny(self, request_id: int, error: msg.Error) -> None:
        """Somebody may not come in. He learns it after a while, and until then nothing is read."""
        self._server.refused(self, "auth_failed", error.message)
        self._deaf = True
        self._server.laggards.whole(self)
        if self._transport is not None:
            self._transport.pause_reading()

        def say() -> None:
            self.send(self.codec.encode(request_id, error))
            self.finish()

        self._server.later(self._server.delay_of_refusal_s(self), say)

    def reads(self) -> None:
        """A peer that takes its answers is alive, though nothing of it may be read until it has them."""
        if self.greeted:
            self._server.alive(self)

    def goodbye(self, goodbye: msg.Goodbye | None) -> None:
        """Say why, if there is a why, and close."""
        if goodbye is None:
            self.abort()
            return
        self.send(self.codec.encode(0, goodbye))
        self.finish()

    # --- inside -------------------------------------------------------------------------------

    def _postponed(self, backlog: Backlog) -> Postponed:
        if self.postponed is None:
            self.postponed = Postponed(self._server, self, backlog)
        return self.postponed

    def _all_sent(self) -> None:
        if self.postponed is not None:
            self.postponed.schedule()

    def _end_unacknowledged(self, lease_ms: int) -> None:
        """What is sent and not acknowledged for the lease ends the connection: a link that only
        works the other way would keep it for a quarter of an hour."""
        sock = None if self._transport is None else self._transport.get_extra_info("socket")
        if sock is not None and _LINUX_USER_TIMEOUT is not None:
            limit_ms = max(lease_ms, UNACKNOWLEDGED_MS_MIN)
            sock.setsockopt(socket.IPPROTO_TCP, _LINUX_USER_TIMEOUT, limit_ms)

    def _greet(self, data: bytes) -> bytes:
        """Take bytes until the preamble is complete; returns what follows it."""
        self._opening += data
        opening = sniff(self._opening)
        if opening is Opening.INCOMPLETE:
            return b""
        if opening is not Opening.RDZV:
            self._foreign(opening)
            return b""
        version = self._opening[len(MAGIC)]
        rest, self._opening = self._opening[PREAMBLE_BYTES:], b""
        if not codec.SUPPORTED.may_agree(version):
            self._no_version(f"version {version}")
            return b""
        self._open = True
        self._patient()
        self._server.opened(self)
        return rest

    def _foreign(self, opening: Opening) -> None:
        """Something that is not rdzv: an answer for browsers, a line in the log, and out."""
        hint = ""
        if opening is Opening.TCPSTORE:
            if self._server.tcpstore:
                self._hand_over()
                return
            hint = (
                "; torchrun needs --rdzv-backend=rdzv here, not c10d, or rdzv-server needs "
                "--tcpstore"
            )
        self._server.refused(self, "foreign_protocol", f"{opening.value} on the rdzv port{hint}")
        self.finish(_NO_HTTP if opening is Opening.HTTP else b"")

    def _hand_over(self) -> None:
        """From here on the socket is a TCPStore client's."""
        transport, data = self._transport, self._opening
        if transport is None:
            return
        self._patient()
        self._closing = self._deaf = True
        self._transport, self._opening = None, b""
        store = self._server.stores.protocol(SHARED)
        self._server.handed_over(self, store)
        transport.set_protocol(store)
        store.connection_made(transport)
        store.data_received(data)

    def too_large(self, error: FrameTooLargeError) -> None:
        """A length that exceeds the limit: nothing behind it can be read."""
        self._server.refused(self, "frame_too_large", str(error))
        self.goodbye(msg.Goodbye(code=ErrorCode.FRAME_TOO_LARGE, message=str(error)))
        self._server.lost(self, str(error))

    def take(self, body: bytes) -> None:
        """Decode one frame and hand it on; answer it here if it is none."""
        if not self._accepted:
            self._opening_frames += 1
            if self._opening_frames > OPENING_FRAMES_MAX:
                text = f"more than {OPENING_FRAMES_MAX} frames came without an accepted hello"
                self._server.refused(self, "malformed_request", text)
                self.goodbye(msg.Goodbye(code=ErrorCode.MALFORMED, message=text))
                self._server.lost(self, text)
                return
        try:
            request_id, message = self.codec.decode_request(body, agreed=self.greeted)
        except codec.MalformedError as error:
            self._malformed(error)
            return
        if len(body) > limits.FRAME_BYTES_MAX_CONTROL and not message.carries_values:
            self._refuse(
                request_id,
                ErrorCode.FRAME_TOO_LARGE,
                f"{message.op}: {len(body)} bytes exceed the limit of "
                f"{limits.FRAME_BYTES_MAX_CONTROL} bytes for requests without values",
            )
            return
        if (backlog := self.backlog) is not None and (
            self.postponed is not None
            or (
                (backlog.unstored.full or (self._full and backlog.unsent.full))
                and type(message) in PACED
            )
        ):
            if not isinstance(message, msg.Heartbeat):
                self._postponed(backlog).add_request(request_id, body)
                return
            message = self._postponed(backlog).passing(message)
        if self._accepted:
            self._server.received(self, request_id, message)
        else:
            self._before_welcome(request_id, message, body)
            self.backlog = self.backlog or self._server.backlog_of(self)

    def _before_welcome(self, request_id: int, message: msg.AnyRequest, body: bytes) -> None:
        """A hello goes on to the core when its sender has proved who he is, if he has to."""
        gate = self._server.gate
        ssl_object = (
            None if self._transport is None else self._transport.get_extra_info("ssl_object")
        )
        if isinstance(message, msg.HelloNode | msg.HelloWorker | msg.HelloAdmin):
            if not self._agree(message, body):
                return
            if gate is not None:
                self._challenge = gate.challenge(message, body)
                self._server.advanced(self, gate.stage(message))
                self.send(self.codec.encode(request_id, self._challenge.message()))
                return
            self._server.advanced(self, Stage.CREDIBLE)
            if (names := tls.peer_names(ssl_object)) is not None:
                self._server.identified(self, EVERYTHING, names)
        elif (
            isinstance(message, msg.Authenticate)
            and gate is not None
            and self._challenge is not None
        ):
            asked, self._challenge = self._challenge, None
            passed = gate.check(asked, message, tls.own_digest(ssl_object))
            if passed is None:
                self._server.denied()
                self.deny(request_id, wrong_proof(message))
                return
            self._proof = passed.proof
            self._server.advanced(self, Stage.CREDIBLE)
            self._server.identified(self, passed.grant, tls.peer_names(ssl_object))
            message = passed.hello
        if isinstance(message, msg.HelloNode | msg.HelloWorker):
            self.resuming = message.resume is not None
            if not self.resuming and (why := self._server.tables.read_only):
                self.send(self.codec.encode(request_id, self.proved(read_only.refusal(why))))
                return
        self._server.received(self, request_id, message)
        if (payer := self._server.payer(self)) is not None:
            self._accepted = True
            self.share = self._server.turns.share(payer)

    def _agree(self, hello: msg.HelloNode | msg.HelloWorker | msg.HelloAdmin, body: bytes) -> bool:
        """Settle the version that is spoken from here on; False if there is none."""
        oldest, newest = codec.announced(hello, body)
        found = codec.SUPPORTED.agree(oldest, newest)
        if found is None:
            client = f" ({hello.client})" if hello.client else ""
            self._no_version(codec.versions(oldest, newest) + client)
            self._server.lost(self, "no protocol version in common")
            return False
        self.codec = found
        self._server.handle(VersionAgreed(self.conn, found.version))
        return True

    def _no_version(self, theirs: str) -> None:
        text = (
            f"the client speaks protocol {theirs}, this server {codec.SUPPORTED} "
            f"({self._server.version})"
        )
        self._server.refused(self, "version_refused", text)
        self.goodbye(msg.Goodbye(code=ErrorCode.UNSUPPORTED, message=text))

    def _malformed(self, error: codec.MalformedError) -> None:
        self._server.refused(self, "malformed_request", str(error))
        code = ErrorCode.MALFORMED if error.op_known else ErrorCode.UNSUPPORTED
        if error.request_id > 0:
            self._refuse(error.request_id, code, str(error))
        else:
            self.goodbye(msg.Goodbye(code=code, message=str(error)))
            self._server.lost(self, str(error))

    def _refuse(self, request_id: int, code: ErrorCode, text: str) -> None:
        text = text[: limits.TEXT_CHARS_MAX]
        self.send(
            self.codec.encode(
                request_id, msg.Error(code=code, message=text, action=ERRORS[code].action)
            )
        )
