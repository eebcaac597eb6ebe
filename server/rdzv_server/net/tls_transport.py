"""TLS between a socket and its protocol, within the time that `Pace` allows.

The loop's own TLS works through all input before it returns, and the peer chooses what that costs.
Here it counts like any other work: all handshakes have one share of a turn, and records use the
share of their connection. The socket is not read while input waits.
"""

import asyncio
import contextlib
import math
import ssl
import time
from collections import OrderedDict, deque
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from rdzv_server.background import VERIFIER_THREAD, in_thread
from rdzv_server.core.state import payers
from rdzv_server.net.abortable import Abortable
from rdzv_server.net.listen import host_of
from rdzv_server.net.pacing import PER_CONNECTION_S, Pace, Share
from rdzv_server.tls import RECORD_BYTES_MAX

HANDSHAKES = payers.outside_runs("handshakes")
"""The name of their share."""

INCOMING_BYTES_MAX = RECORD_BYTES_MAX + 512
"""OpenSSL's buffers never shrink, so they get about one record at a time, with its overhead. An
idle connection would otherwise keep the size of its largest read and write.
"""

VERIFIERS = 4
"""Strangers may keep this many threads busy. Addresses that have got in have as many more."""

KNOWN_HOSTS_MAX = 65_536
"""The server remembers this many of those addresses, several times the largest world."""

STUCK_S = 0.1
"""An honest chain takes a millisecond."""

DISTRUST_S = 3600.0
"""A costly chain makes its address a stranger for this long. A tenant has many known ones."""

_NOTHING = memoryview(b"")

Verify = Callable[[], "asyncio.Future[None]"]
"""Starts a thread's work on a certificate."""


class Verifiers:
    """Gives clients' certificates their turns in threads. An address gets one thread at a time.

    OpenSSL can take 10 s to parse the keys in a stranger's chain, and nothing can interrupt it.
    `on_stuck` is called when a thread takes long, because nodes may then be waiting behind it.
    """

    def __init__(self, on_stuck: Callable[[], None] = lambda: None) -> None:
        self._on_stuck = on_stuck
        self._waiting: dict[str, deque[Verify]] = {}
        self._busy: dict[str, asyncio.TimerHandle] = {}
        self._strangers: set[str] = set()
        """Those of the busy addresses. Known ones that are always busy must not keep them out."""
        self._trusted_from: OrderedDict[str, float] = OrderedDict()
        """The addresses that have got in. A costly chain puts their time off."""
        self.stuck: set[str] = set()

    def add(self, host: str, verify: Verify) -> None:
        self._waiting.setdefault(host, deque()).append(verify)
        self._serve()

    def discard(self, host: str, verify: Verify) -> None:
        if verify in (line := self._waiting.get(host, deque())):
            line.remove(verify)
            if not line:
                del self._waiting[host]

    def charge(self, host: str, cpu_s: float) -> None:
        """Judge an address by its thread's own time. A busy server makes honest ones slow too."""
        if cpu_s > STUCK_S and host in self._trusted_from:
            self._trusted_from[host] = asyncio.get_running_loop().time() + DISTRUST_S

    def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        for host in [one for one in self._waiting if one not in self._busy]:
            trusted = self._trusted_from.get(host, math.inf) <= loop.time()
            if len(self._busy) < 2 * VERIFIERS and (trusted or len(self._strangers) < VERIFIERS):
                line = self._waiting.pop(host)
                if not trusted:
                    self._strangers.add(host)
                self._busy[host] = loop.call_later(STUCK_S, self._takes_long, host)
                line.popleft()().add_done_callback(partial(self._done, host))
                if line:
                    self._waiting[host] = line

    def _takes_long(self, host: str) -> None:
        self.stuck.add(host)
        self._on_stuck()

    def _done(self, host: str, work: asyncio.Future[None]) -> None:
        self._busy.pop(host).cancel()
        self._strangers.discard(host)
        self.stuck.discard(host)
        if work.exception() is None:
            self._trusted_from.setdefault(host, -math.inf)
        if len(self._trusted_from) > KNOWN_HOSTS_MAX:
            self._trusted_from.popitem(last=False)
        if host in self._waiting:
            self._waiting[host] = self._waiting.pop(host)  # It goes to the end of the line.
        self._serve()


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """The protocol of a plain socket, and after the handshake the transport of `protocol`.

    The socket must hold the peer's whole first record. See `peek.Peek`.
    """

    _socket: asyncio.Transport

    def __init__(
        self, context: ssl.SSLContext, protocol: Abortable, pace: Pace, verifiers: Verifiers
    ) -> None:
        super().__init__()
        self._protocol, self._pace = protocol, pace
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._rest = _NOTHING
        """The input that does not fit into `_incoming` yet."""
        self._held_bytes = 0
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._handshakes: Share | None = pace.share(HANDSHAKES)
        """This keeps their share alive. It is None once the protocol is connected."""
        self._verifiers, self._host = verifiers, ""
        self._needs_thread = context.verify_mode is not ssl.CERT_NONE
        """The client's certificate is still to come."""
        self._thread_s = 0.0
        self._verified = False
        """A thread has completed the handshake."""
        self._shaken = asyncio.Event()
        self._error: OSError | None = None
        self._paused = self._deferred = self._answered = False
        self._reading = True
        self._ended = False
        """The peer has closed. The socket follows when the protocol has handled all data."""

    @property
    def is_unanswered(self) -> bool:
        """True while the peer's first record waits for the server."""
        return not self._answered

    async def handshake(self, timeout_s: float) -> OSError | None:
        """Wait until the protocol is connected, or close the socket and return the reason."""
        late = TimeoutError(f"the handshake took longer than {timeout_s:g} seconds")
        timer = asyncio.get_running_loop().call_later(timeout_s, self._fail, late)
        try:
            await self._shaken.wait()
        except asyncio.CancelledError:
            self.abort()
            raise
        finally:
            timer.cancel()
        if self._handshakes is None:
            return None
        return self._error or ConnectionResetError("closed during the handshake")

    # --- from the socket ----------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast("asyncio.Transport", transport)
        self._host = host_of(transport.get_extra_info("peername"))

    def data_received(self, data: bytes) -> None:
        self._rest = memoryview(bytes(self._rest) + data)
        size = len(self._rest)
        if not self._deferred:
            self._work()
        if self._deferred:
            self._protocol.note_old_input()
        if self._rest:  # The view keeps all of it until its end.
            self._hold(size)

    def eof_received(self) -> bool:
        self._pace.hang_ups.add(self._socket.close)
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._shaken.set()
        self._verifiers.discard(self._host, self._verify)
        self._payer().cancel(self._resume)
        self._rest = _NOTHING  # The protocol may refer to this transport for a while.
        if self._handshakes is None:
            self._protocol.connection_lost(self._error or exc)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    # --- from the protocol --------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if data and not self.is_closing():
            records: list[bytes] = []
            try:
                for at in range(0, len(data), RECORD_BYTES_MAX):
                    self._tls.write(data[at : at + RECORD_BYTES_MAX])
                    records.append(self._outgoing.read())
            except ssl.SSLError as error:
                self._fail(error)
            else:
                self._socket.write(b"".join(records))

    def pause_reading(self) -> None:
        self._paused = True
        self._schedule()

    def resume_reading(self) -> None:
        self._paused = False
        self._schedule()

    def close(self) -> None:
        with contextlib.suppress(ssl.SSLError):  # The peer's answer is not needed.
            self._tls.unwrap()
        self._send()
        self._socket.close()

    def abort(self) -> None:
        self._rest = _NOTHING
        self._socket.abort()

    def is_closing(self) -> bool:
        return self._socket.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._tls if name == "ssl_object" else self._socket.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        return self._socket.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._socket.set_write_buffer_limits(high, low)

    # --- the work -----------------------------------------------------------------------------

    def _payer(self) -> Share:
        return self._handshakes or self._protocol.payer() or self._pace.share(HANDSHAKES)

    def _work(self) -> None:
        """Process as much input as this turn allows, and pass its data on."""
        if self._needs_thread and self._answered and not self.is_closing():
            self._fill()
            self._deferred = True  # Until the thread is done, the loop must not touch OpenSSL.
            self._read(False)
            self._verifiers.add(self._host, self._verify)
            return
        pace, share = self._pace, self._payer()
        began = pace.begin()
        self._deferred = False
        left_s = pace.left_s(share)
        if left_s > 0 and not self._paused and not self.is_closing():
            parts = self._process(began + min(PER_CONNECTION_S, left_s))
            spent_s = pace.now() - began
            if data := b"".join(parts):
                self._protocol.data_received(data)
            share.left_s -= spent_s  # This comes last, so that the data need not wait another turn.
            self._ended = bool(parts) and not parts[-1]
        self._schedule()

    def _verify(self) -> asyncio.Future[None]:
        work = asyncio.wrap_future(in_thread(VERIFIER_THREAD, self._shake))
        work.add_done_callback(self._thread_done)
        return work

    def _shake(self) -> None:
        try:
            self._tls.do_handshake()
        finally:
            self._thread_s = time.thread_time()  # The thread is new.

    def _thread_done(self, work: asyncio.Future[None]) -> None:
        self._verifiers.charge(self._host, self._thread_s)
        error, self._deferred = work.exception(), False
        if error is None or isinstance(error, BlockingIOError):  # No thread could be started.
            self._verified, self._needs_thread = error is None, False
            self._resume()
        elif isinstance(error, ssl.SSLWantReadError):
            self._send()
            self._schedule()
        else:
            self._fail(error if isinstance(error, OSError) else OSError(repr(error)))

    def _process(self, until: float) -> list[bytes]:
        """Return the data of each record. An empty part means that the peer has closed."""
        parts: list[bytes] = []
        try:
            if self._handshakes is not None:
                self._fill()
                if not self._verified:
                    self._tls.do_handshake()
                self._handshakes = None
                self._shaken.set()
                self._protocol.connection_made(self)
            while self._fill():
                parts.append(self._tls.read(RECORD_BYTES_MAX))
                if not parts[-1] or self._pace.now() >= until:
                    break
        except ssl.SSLWantReadError:
            # A handshake keeps its place in a flood. Bytes that begin none must not earn that.
            if not (self._answered or self._outgoing.pending):
                self._fail(OSError("its first TLS record is not a whole ClientHello"))
        except ssl.SSLError as error:
            self._fail(error)
        self._answered = True
        self._send()
        return parts

    def _fill(self) -> bool:
        """Top up the input of OpenSSL, and return True if it has any."""
        if self._rest:
            taken = self._incoming.write(self._rest[: INCOMING_BYTES_MAX - self._incoming.pending])
            self._rest = self._rest[taken:] or _NOTHING  # An empty view would keep all its bytes.
        return self._incoming.pending > 0

    def _schedule(self) -> None:
        """Queue the input that is left, and read the socket only if there is none."""
        if self._ended and not self._paused:
            self.close()
        if self.is_closing():
            return
        if self._fill() and not self._paused and not self._deferred:
            self._deferred = True
            self._pace.defer(self._payer(), self._resume)
        self._read(not (self._paused or self._deferred))
        if self._held_bytes and not self._rest:
            self._hold(0)

    def _hold(self, size: int) -> None:
        self._held_bytes = size
        self._protocol.count_encrypted(size)

    def _read(self, reading: bool) -> None:
        if reading != self._reading:
            self._reading = reading
            (self._socket.resume_reading if reading else self._socket.pause_reading)()

    def _resume(self) -> None:
        try:
            self._protocol.note_old_input()
            self._work()
            if self._deferred:  # That work may have opened its session.
                self._protocol.note_old_input()
        except Exception as error:  # noqa: BLE001 (as in the loop, a bug costs only its connection)
            self.abort()
            context = {"message": "a connection failed", "exception": error}
            asyncio.get_running_loop().call_exception_handler(context)

    def _send(self) -> None:
        if self._outgoing.pending and not self.is_closing():
            self._socket.write(self._outgoing.read())

    def _fail(self, error: OSError) -> None:
        self._error = error.with_traceback(None)  # A cycle would keep OpenSSL's buffers alive.
        self._shaken.set()
        self.abort()
