"""A client's connection, which turns bytes into requests and messages into bytes.

Malformed input is answered here, so the core sees only typed messages.
"""

import asyncio
import ssl
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ERRORS, ErrorCode
from rdzv_proto.framing import MAGIC, PREAMBLE_BYTES, FrameTooLargeError, Opening, sniff
from rdzv_server import log
from rdzv_server.core import events
from rdzv_server.net.accept import Reporter
from rdzv_server.net.auth import Delays, Hello
from rdzv_server.net.backlog import (
    COPIED_BYTES_MAX,
    MAY_BE_LARGE,
    MOSTLY_SMALL,
    ONE_VALUE,
    PACED,
    SMALL_BYTES_MAX,
    Backlog,
    Overtaking,
    carried_bytes,
    has_shared_result,
    is_bulk,
)
from rdzv_server.net.greeting import Entrance, Greeting, no_version
from rdzv_server.net.pacing import UNREAD_BYTES_MAX, Pace, TokenBucket
from rdzv_server.net.postponed import Postponed
from rdzv_server.net.standby import Redirector
from rdzv_server.net.stream import FrameStream, Stream, discard

_NO_HTTP = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n"
    b"This is the rdzv rendezvous port; it does not speak HTTP.\n"
)

UNACKNOWLEDGED_MS_MIN = 5_000
"""However short the lease is, a few lost packets in a row must not end a connection."""

PAUSE_S = 0.05
"""A connection with too many postponed requests is checked again after this long."""

_DENIED = (ErrorCode.UNAUTHENTICATED, ErrorCode.NOT_PERMITTED)


class Host(Entrance, Protocol):
    """The part of the server that connections use."""

    pace: Pace
    delays: Delays
    report: Reporter

    def connected(self, stream: Stream) -> None:
        """Register an open socket."""

    def disconnected(self, stream: Stream, reason: str) -> None:
        """Forget a closed socket."""

    def opened(self, connection: Connection) -> None:
        """Announce a connection to the core, after a valid preamble."""

    def lost(self, connection: Connection, reason: str) -> None:
        """Remove a connection from the core, even if its socket is still draining."""

    def note_old_input(self, stream: Stream) -> None:
        """Announce that its next requests wait in the server, or have waited."""

    def received(self, connection: Connection, request_id: int, message: msg.AnyRequest) -> None:
        """Pass a request to the core. `Pace.begin` must have been called."""

    def handle(self, event: events.Event, cause: Stream | None = None) -> None:
        """Pass an event to the core. Effects that wait for a commit are charged to `cause`."""

    def shared_store(self, conn: int) -> Stream | None:
        """Create the protocol for a TCPStore client on the main port, if those are served."""


class Connection(FrameStream):
    """The server's end of a connection that speaks the rdzv protocol."""

    # This allows the largest frame behind what may be unread, and some pushes beside it.
    write_bytes_max = UNREAD_BYTES_MAX + limits.FRAME_BYTES_MAX_CLIENT + (1 << 20)

    def __init__(self, host: Host, conn: int) -> None:
        super().__init__(host.pace, host.report, conn)
        self._host = host
        self.greeted = False
        """Its welcome has been sent."""
        self.codec = codec.SUPPORTED.oldest
        """The hello replaces this with the codec of the agreed version."""
        self.postponed: Postponed | None = None
        self._preamble_timer: asyncio.TimerHandle | None = None
        self._opening = b""
        self._open = False
        self._accepted = False
        """The core has accepted its hello. The welcome may still wait for the storage."""
        self._is_tool = False
        self._encrypted_bytes = 0
        self._overtaking = Overtaking()
        self._greeting = Greeting(host)
        self.resumes: msg.Resume | None = None
        """The session from an earlier welcome that its hello names."""
        self._unread = False
        """We or TCP cut it because it took no output."""

    @property
    def ssl_object(self) -> ssl.SSLObject | None:
        return None if self._transport is None else self._transport.get_extra_info("ssl_object")

    # --- from the loop ------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        log.debug("connection_opened", peer=self.peer)
        self._host.connected(self)
        timeout_s = self._host.core.tables.settings.hello_timeout_s
        self._preamble_timer = asyncio.get_running_loop().call_later(
            timeout_s, self._preamble_timed_out
        )

    def data_received(self, data: bytes) -> None:
        if self._ignoring_input:
            discard(self._transport, data)
            return
        if not self._open:
            data = self._read_preamble(data)
            if not self._open:
                return
        self.feed(data)
        if self._paused:
            self.note_old_input()
            if not self._greeting.frames:
                self._host.admission.queued(self, True)
        if self._input_bytes or self.postponed is not None or len(self._frames):
            self._recount_input()
        if self.postponed is not None and self.postponed.full and self._source():
            self._pause(PAUSE_S)

    def resume(self) -> None:
        """Read on, unless too many requests wait. Those hide its heartbeats, so it is alive."""
        self.note_old_input()
        if self.postponed is not None and self.postponed.full and not self._ignoring_input:
            self._pace.later(PAUSE_S, self.resume)
            self._host.handle(events.PeerActive(self.conn))
        else:
            super().resume()
            if self._paused:  # That turn may have opened its session.
                self.note_old_input()
            if not self._accepted and (self._greeting.frames or not self._paused):
                self._host.admission.queued(self, False)
            self._recount_input()

    def note_old_input(self) -> None:
        self._host.note_old_input(self)

    def _recount_input(self) -> None:
        postponed = 0 if self.postponed is None else self.postponed.request_bytes
        self.count_input(len(self._frames) + postponed + self._encrypted_bytes)

    def count_encrypted(self, size: int) -> None:
        self._encrypted_bytes = size
        self._recount_input()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.postponed is not None:
            self._ignoring_input = True  # later requests must not be done without the earlier ones
            self.postponed.end()
        self._unread |= isinstance(exc, TimeoutError)
        self._release()
        self._cancel_preamble_timer()
        reason = "connection closed" if exc is None else str(exc)
        log.debug("connection_closed", peer=self.peer, reason=reason)
        self._greeting.closed(self)
        self._host.disconnected(self, reason)

    @property
    def keeps_lease(self) -> bool:
        """A death would have closed it. Its process may be paused, or its link may be full."""
        return self._unread and self.greeted and not self._is_tool

    def _cancel_preamble_timer(self) -> None:
        if self._preamble_timer is not None:
            self._preamble_timer.cancel()
            self._preamble_timer = None

    def _preamble_timed_out(self) -> None:
        if not self._open and not self._closing:
            if self._opening:
                self.warn("foreign_protocol", "an incomplete preamble")
            self.abort()

    # --- output -------------------------------------------------------------------------------

    def answer(self, request_id: int, message: msg.AnyReply | msg.AnyPush) -> None:
        """Send a message. A large one waits while too much is unsent."""
        if not self.greeted:
            self._answer_hello(request_id, message)
        elif (
            type(message) not in MAY_BE_LARGE
            or (isinstance(message, ONE_VALUE) and len(message.value or b"") <= COPIED_BYTES_MAX)
            or self._is_small(message)
        ):
            self.send(self.codec.encode(request_id, message))
        elif self._closing:
            return
        elif self.backlog and (self.backlog.unsent.full or self.counted_bytes > UNREAD_BYTES_MAX):
            self._postponed(self.backlog).add_answer(request_id, message)
        elif self._reading:
            self.send_counted(self.codec.encode(request_id, message))
        else:  # Its request was charged long ago, if the answer waited for a commit.
            encode = self.codec.encode
            self._pace.spend(self.share, lambda: self.send_counted(encode(request_id, message)))

    def _is_small(self, message: msg.AnyReply | msg.AnyPush) -> bool:
        """One step can answer a thousand requests, so the connection's other output counts too."""
        if isinstance(message, ONE_VALUE):
            size = len(message.value or b"")
        elif type(message) in MOSTLY_SMALL:
            size = carried_bytes(message)
        else:
            return False
        return size <= max(COPIED_BYTES_MAX, SMALL_BYTES_MAX - self._out_bytes - self.counted_bytes)

    def _answer_hello(self, request_id: int, message: msg.AnyReply | msg.AnyPush) -> None:
        if isinstance(message, msg.Welcome | msg.Error):
            message = self._greeting.with_proof(message)
        if isinstance(message, msg.Welcome):
            self._welcome(message)
            if (redirector := self._host.redirector) is not None:
                message = replace(message, shard=redirector.own, shards=redirector.shards)
        elif isinstance(message, msg.Error) and message.code in _DENIED:
            self.deny(request_id, message)
            return
        self.send(self.codec.encode(request_id, message))
        if isinstance(message, msg.Error) and message.code == ErrorCode.SERVER_BUSY:
            self.warn("connection_quota", message.message)
            self.finish()  # it must not keep the descriptor that it was refused

    def _welcome(self, welcome: msg.Welcome) -> None:
        self.greeted = True
        run = self._host.core.run_of(self.conn)
        log.debug(
            "connection_welcomed", peer=self.peer, run=run or "-", session=welcome.session,
            resumed=welcome.resumed, protocol=self.codec.version,
        )  # fmt: skip
        self._frames.frame_bytes_max = limits.FRAME_BYTES_MAX
        self._bucket = TokenBucket(self._pace.now())
        # A one-way link would otherwise last for 15 minutes.
        self._set_tcp_timeout(max(welcome.lease_ms, UNACKNOWLEDGED_MS_MIN))

    def deny(self, request_id: int, error: msg.Error) -> None:
        """Refuse a client. The answer is delayed, and nothing is read until then."""
        self.warn("auth_failed", error.message)
        self._ignoring_input = True
        self._pace.slow_peers.frame_complete(self)
        if self._transport is not None:
            self._transport.pause_reading()

        def refuse() -> None:
            self.send(self.codec.encode(request_id, error))
            self.finish()

        self._pace.later(self._host.delays.next_s(self.peer_host, self._pace.now()), refuse)

    def made_progress(self) -> None:
        """A peer that reads its answers is alive, even while its own input is paused."""
        if self.greeted:
            self.note_old_input()  # The kernel takes output even while the network is down.
            self._host.handle(events.PeerActive(self.conn))

    def cut(self, event: str, text: str) -> None:
        self._unread = event == "slow_reader"
        super().cut(event, text)

    def goodbye(self, goodbye: msg.Goodbye | None) -> None:
        """Send the goodbye and close. Without a goodbye, abort."""
        if goodbye is None:
            self.abort()
            return
        self.send(self.codec.encode(0, goodbye))
        self.finish(linger=not self._host.admission.scarce)

    def redirect(self, goodbye: msg.Goodbye) -> None:
        self.goodbye(self._greeting.with_proof(goodbye))

    def _postponed(self, backlog: Backlog) -> Postponed:
        if self.postponed is None:
            self.postponed = Postponed(self, backlog)
        return self.postponed

    def _all_sent(self) -> None:
        if self.postponed is not None:
            self.postponed.schedule()

    # --- input --------------------------------------------------------------------------------

    def _read_preamble(self, data: bytes) -> bytes:
        """Collect the preamble, and return the bytes that follow it."""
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
            text = no_version(f"version {version}", self._host.core)
            self.reject("version_refused", ErrorCode.UNSUPPORTED, text)
            return b""
        self._open = True
        self._cancel_preamble_timer()
        self._host.opened(self)
        return rest

    def _foreign(self, opening: Opening) -> None:
        """Handle another protocol. Browsers get an explanation before the connection closes."""
        hint = ""
        if opening is Opening.TCPSTORE:
            if (store := self._host.shared_store(self.conn)) is not None:
                self._hand_over(store)
                return
            hint = (
                "; torchrun needs --rdzv-backend=rdzv here, not c10d, or rdzv-server needs "
                "--tcpstore"
            )
        self._opening = b""  # The connection lingers, and one read can be large.
        self.warn("foreign_protocol", f"{opening.value} on the rdzv port{hint}")
        if opening is Opening.HTTP:
            self.send(_NO_HTTP)
        self.finish()

    def _hand_over(self, store: Stream) -> None:
        """Pass the socket, and the bytes read so far, to a TCPStore connection."""
        transport, data = self._transport, self._opening
        if transport is None:
            return
        self._cancel_preamble_timer()
        self._closing = self._ignoring_input = True
        self._transport, self._opening = None, b""
        self._host.admission.handed_over(self, store)
        transport.set_protocol(store)
        store.connection_made(transport)
        store.data_received(data)

    def too_large(self, error: FrameTooLargeError) -> None:
        self.reject("frame_too_large", ErrorCode.FRAME_TOO_LARGE, str(error))

    def take(self, body: bytes) -> None:
        """Decode one frame, and pass on, postpone or refuse its request."""
        if not self._accepted and (text := self._greeting.count(body)):
            self.reject("malformed_request", ErrorCode.MALFORMED, text)
            return
        try:
            request_id, message = self.codec.decode_request(body, agreed=self.greeted)
        except codec.MalformedError as error:
            self.malformed(error)
            self._greeting.wasted(body)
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
            or (backlog.bulk.full and is_bulk(message))
            or ((backlog.unstored.full or backlog.unsent.full) and self._waits(backlog, message))
        ):
            if not isinstance(message, msg.Heartbeat):
                self._postponed(backlog).add_request(request_id, body, message)
                return
            message = self._postponed(backlog).overtake(message)
        if self._accepted:
            self._host.received(self, request_id, message)
        else:
            self._greeting.take(self, request_id, message, body)

    def take_postponed(self, request_id: int, message: msg.AnyRequest) -> None:
        self.note_old_input()
        self._host.received(self, request_id, message)
        self._recount_input()

    def _waits(self, backlog: Backlog, message: msg.AnyRequest) -> bool:
        """Return True if a request has to wait, now that one of its run's limits is reached."""
        if backlog.held:
            return not isinstance(message, msg.Heartbeat)
        if backlog.unsent.full and has_shared_result(message):
            return True
        if type(message) not in PACED:
            return not (isinstance(message, msg.Heartbeat) or self._overtaking.allows(backlog))
        if self._is_tool:  # It must be able to ask why the storage has failed.
            return backlog.unsent.full or not self._host.core.tables.read_only
        return backlog.unstored.full or self._full

    def pass_on_in_time_of(self, run: str, request_id: int, hello: Hello) -> None:
        """Charge a hello to its run, so that a costly one delays no other."""
        share, step = self._pace.presence(run), partial(self.pass_on, request_id, hello)
        if self._pace.has_time(share):
            self._pace.spend(share, step)
        else:
            self.share, self._unfinished = share, step

    def pass_on(self, request_id: int, message: msg.AnyRequest) -> None:
        """Pass a request of the greeting to the core, and see if that has accepted a hello."""
        self._host.received(self, request_id, message)
        if (payer := self._host.core.payer(self.conn)) is not None:
            self._accepted = True
            # Its welcome may wait for a commit. It must not keep others out meanwhile.
            self._host.admission.greeted(self)
            self.share = self._pace.share(payer)
            self.belong_to(self._host.backlogs.of(payer, self.share))
            self._is_tool = isinstance(message, msg.HelloAdmin)

    def hand_to(self, redirector: Redirector, hello: Hello) -> None:
        """Give up a client of another shard, so that the core never sees its run."""
        self._ignoring_input = True
        self._host.admission.greeted(self)
        self._host.lost(self, "its run is in another shard")
        redirector.greeted(self, hello)

    def malformed(self, error: codec.MalformedError) -> None:
        code = ErrorCode.MALFORMED if error.op_known else ErrorCode.UNSUPPORTED
        if error.request_id > 0:
            self.warn("malformed_request", str(error))
            self._refuse(error.request_id, code, str(error))
        else:
            self.reject("malformed_request", code, str(error))

    def reject(self, event: str, code: ErrorCode, text: str) -> None:
        """End the connection because of a protocol violation."""
        self.warn(event, text)
        self.goodbye(msg.Goodbye(code=code, message=text))
        self._host.lost(self, text)

    def _refuse(self, request_id: int, code: ErrorCode, text: str) -> None:
        """Fail one request and keep the connection."""
        text = text[: limits.TEXT_CHARS_MAX]
        error = msg.Error(code=code, message=text, action=ERRORS[code].action)
        if self.greeted:
            self.answer(request_id, error)
        else:
            self.send(self.codec.encode(request_id, error))
