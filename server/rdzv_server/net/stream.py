"""The byte streams under all connections: queued output, and input that is split into frames.

Small output leaves in one write per turn of the loop, and large output in portions. A peer that
does not read it is dropped.
"""

import asyncio
import contextlib
import math
import socket
import struct
import sys
from collections import deque
from collections.abc import Callable
from typing import ClassVar, cast

from rdzv_proto import limits
from rdzv_proto.framing import FrameBuffer, FrameTooLargeError
from rdzv_server.net.abortable import Abortable
from rdzv_server.net.accept import Reporter
from rdzv_server.net.backlog import (
    INPUT_BYTES_MAX,
    INPUT_FREE_BYTES,
    PILED_BYTES_MAX,
    ROW_BYTES,
    Backlog,
)
from rdzv_server.net.listen import host_of, shown
from rdzv_server.net.pacing import (
    NO_RUN,
    OUT_BYTES_MAX,
    PER_CONNECTION_S,
    STEP,
    UNREAD_BYTES_MAX,
    Pace,
    Share,
    TokenBucket,
)

JOINED_BYTES_MAX = 64 * 1024
"""Up to this size a copy is cheaper than a second system call. Larger values are often shared by
many connections, and are not copied.
"""

PIECE_BYTES = 64 * 1024
"""A transport gets large output in pieces, as the peer reads it. It may copy what it gets, and it
would send the rest outside any turn.
"""

PORTION_BYTES = 4 * PIECE_BYTES
"""Then a fast reader waits for its next turn. Encrypting and sending this takes under 1 ms."""

KERNEL_UNSENT_BYTES = 128 * 1024
"""The kernel would take megabytes for a peer that does not read, and no quota would see them. Bytes
in flight do not count here, so a long link stays full.
"""

CLOSE_S = 1.0
"""A closing connection is aborted after this long. `close()` would wait forever for a dead peer."""

CLOSED_MS = 10_000
"""The kernel may try this long to deliver what a closed connection has left. It would otherwise
keep that memory and a store's port while the peer stays without reading, outside all quotas.
"""

_NOTSENT_LOWAT: int = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""conda-forge builds Python with headers that lack this name. The number is that of Linux."""

_DELIVERED = slice(192, 196)
"""The place of `tcpi_delivered` in Linux's `struct tcp_info`, which only ever grows at its end."""

_AGES_MS = struct.Struct("52xII")
"""The places of `tcpi_last_data_recv` and `tcpi_last_ack_recv` in the same struct."""


def discard(transport: asyncio.Transport | None, data: bytes) -> None:
    """Drop input that nobody will handle.

    No share pays for it, so a large read is the last. After a small one, a hang-up still shows.
    """
    if len(data) > limits.FRAME_BYTES_MAX_HELLO and transport is not None:
        transport.pause_reading()


class Stream(Abortable):
    """The output side of a connection. `conn` is its number, which is never reused."""

    # Python's fast access to attributes ends at 30 of them, and a connection has more.
    __slots__ = (
        "_closing", "_delivered", "_full", "_held_bytes", "_ignoring_input", "_input_bytes", "_out",
        "_out_bytes", "_pace", "_pieces", "_pieces_bytes", "_piled_bytes", "_progress_at",
        "_reading", "_report", "_small_bytes", "_transport", "_written_bytes", "backlog", "conn",
        "counted_bytes", "local_host", "peer", "peer_host",
    )  # fmt: skip

    write_bytes_max: ClassVar[int]
    """A peer with more unsent bytes than this is dropped, so that it cannot hold memory."""

    def __init__(self, pace: Pace, report: Reporter, conn: int) -> None:
        self._pace, self._report = pace, report
        self.conn = conn
        self.peer = self.peer_host = self.local_host = ""
        self._transport: asyncio.Transport | None = None
        self._closing = self._ignoring_input = False
        self._out: list[bytes] = []
        self._out_bytes = self._written_bytes = self._input_bytes = 0
        self._pieces: deque[bytes | memoryview] | None = None
        """Flushed output waits here for its turn, and for room in the transport."""
        self._pieces_bytes = 0
        self._full = False
        """The socket did not take everything, or the portion was used up."""
        self._held_bytes = 0
        """The output of that write and of later ones. It stays in memory until all is sent."""
        self._small_bytes = 0
        """The size of the pushes and small answers that wait for the next flush."""
        self._piled_bytes = 0
        """The memory of those that were flushed, and that the full socket has not taken."""
        self.backlog: Backlog | None = None
        """The backlog of its run, if it belongs to one."""
        self.counted_bytes = 0
        """The bytes of output that are charged to the backlog."""
        self._reading = False
        """Its input is being handled, so output is an answer and joins `Outbox.answered` later."""
        self._delivered = b""
        self._progress_at: float | None = None
        """These two are the last sample of TCP's progress."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast("asyncio.Transport", transport)
        # `SlowPeers` must learn of every byte that the socket does not take at once.
        transport.set_write_buffer_limits(high=0)
        sock = transport.get_extra_info("socket")
        if sock is not None:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with contextlib.suppress(OSError):  # Some sandboxes lack the option.
                sock.setsockopt(socket.IPPROTO_TCP, _NOTSENT_LOWAT, KERNEL_UNSENT_BYTES)
        self.peer_host = host_of(transport.get_extra_info("peername"))
        self.local_host = host_of(transport.get_extra_info("sockname"))
        self.peer = shown(transport.get_extra_info("peername"))

    def _set_tcp_timeout(self, limit_ms: int) -> None:
        """Make TCP give up if the peer takes no data for this long."""
        if self._transport is not None and (sock := self._transport.get_extra_info("socket")):
            # Only Linux has the option. uvloop raises ValueError for a socket that it has closed.
            with contextlib.suppress(OSError, AttributeError, ValueError):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit_ms)

    def eof_received(self) -> bool:
        if self._transport is not None:
            self._pace.hang_ups.add(self.finish if self._pieces else self._transport.close)
        return True  # Otherwise the loop would close it at once.

    def pause_writing(self) -> None:
        self._full = True
        self._pace.slow_peers.unread(self)

    def resume_writing(self) -> None:
        if self._pieces:  # If a write failed or closed it in here, asyncio would end it twice.
            self._pace.outbox.go_on(self.backlog, self._resume_if_empty)
        else:
            self._write_more()

    def _resume_if_empty(self) -> int:
        """TLS may have written a record of its own meanwhile. Then another call follows."""
        before = self._pieces_bytes
        if self._transport is not None and not self._transport.get_write_buffer_size():
            self._write_more()
            if self._closing and not self._pieces:
                self._transport.close()
        return before - self._pieces_bytes

    def _write_more(self) -> None:
        self._full = False
        self._write_pieces()
        if not self._full:
            self._pace.slow_peers.drained(self)
            self._pile(-self._piled_bytes)
            self._count(self._out_bytes)

    @property
    def unsent_bytes(self) -> int:
        """Bytes that were flushed but that the operating system has not taken yet."""
        if self._transport is None:
            return 0
        return self._transport.get_write_buffer_size() + self._pieces_bytes

    @property
    def sent_bytes(self) -> int:
        """Bytes that the operating system has taken so far."""
        return self._written_bytes - self.unsent_bytes

    @property
    def delivered_packets(self) -> int:
        """Packets that the peer has acknowledged, in any order. Only Linux tells."""
        return int.from_bytes(self._tcp_info(_DELIVERED.stop)[_DELIVERED], sys.byteorder)

    def sample_silence_s(self) -> float:
        """Return how long ago the peer last sent new data or took ours. Outside Linux this is 0.

        A peer that hears nothing repeats its packets, so those do not count. Once the socket has
        closed, the last sample still holds.
        """
        now, info = self._pace.now(), self._tcp_info(_DELIVERED.stop)
        if any(info):
            data_ms, packet_ms = _AGES_MS.unpack_from(info)
            delivered, self._delivered = self._delivered, info[_DELIVERED]
            age_ms = data_ms if delivered == self._delivered else min(data_ms, packet_ms)
            self._progress_at = max(self._progress_at or -math.inf, now - age_ms / 1000)
        return 0.0 if self._progress_at is None else now - self._progress_at

    def _tcp_info(self, size: int) -> bytes:
        info = b""
        if self._transport is not None and (sock := self._transport.get_extra_info("socket")):
            with contextlib.suppress(OSError, AttributeError, ValueError):
                info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, size)
        return info.ljust(size, b"\0")

    @property
    def awaits_turn(self) -> bool:
        """True if only the server holds its output back."""
        return 0 < self._pieces_bytes == self.unsent_bytes

    @property
    def patient(self) -> bool:
        """True if `SlowPeers` should give it minutes instead of seconds."""
        return False

    def send(self, data: bytes) -> None:
        """Queue a push or a small answer for the next flush."""
        self._small_bytes += len(data)
        self.send_shared(data)

    def send_shared(self, data: bytes) -> None:
        """Queue bytes that are no copy, or that another limit covers."""
        if not self._closing:
            if not self._out and not self._reading:
                self._pace.outbox.notified[self.backlog].append(self.flush)
            self._out.append(data)
            self._out_bytes += len(data)

    def send_counted(self, data: bytes) -> None:
        """Queue large output and charge it at once, since much may be queued before any flush."""
        if not self._closing:
            self.send_shared(data)
            self._count(self.counted_bytes + len(data))

    def _pile(self, size: int) -> None:
        if self.backlog is not None:
            self._piled_bytes += size
            self.backlog.piled_bytes += size

    def _count(self, size: int) -> None:
        if self.backlog is not None and size != self.counted_bytes:
            self.backlog.unsent.add(size - self.counted_bytes)
            self.counted_bytes = size
            if not size:
                self._all_sent()

    def count_input(self, size: int) -> None:
        """Charge the input that is not handled yet. A peer that exceeds its run's limit is cut."""
        grown = (size if size > INPUT_FREE_BYTES and not self._closing else 0) - self._input_bytes
        if grown and self.backlog is not None:
            self._input_bytes += grown
            self.backlog.input_bytes += grown
            if grown > 0 and self.backlog.input_bytes > INPUT_BYTES_MAX:
                text = f"the unhandled requests of its run take more than {INPUT_BYTES_MAX} bytes"
                self.cut("input_quota", text)
                self.backlog.note_input_cut()

    def belong_to(self, backlog: Backlog | None) -> None:
        self.backlog = backlog
        if backlog is not None and not self._closing:
            backlog.readers[self.conn] = self._put_off_reading

    @property
    def _is_waiting(self) -> bool:
        """True while it has stopped reading for a reason of its own."""
        return False

    def _source(self) -> asyncio.Transport | None:
        """Return the transport, unless this stream has its own reason not to read it."""
        return None if self._is_waiting or self._ignoring_input else self._transport

    def _put_off_reading(self) -> None:
        if source := self._source():
            source.pause_reading()
        self._pace.reopenings.add(self._read_on)

    def _read_on(self) -> None:
        self.belong_to(self.backlog)
        if source := self._source():
            source.resume_reading()

    def _all_sent(self) -> None:
        """Called when the socket has taken everything that was charged."""

    def flush(self) -> int:
        """Write the queued output, or its first portion. Return the size of that."""
        transport, out, size = self._transport, self._out, self._out_bytes
        small = self._small_bytes
        self._out, self._out_bytes, self._small_bytes = [], 0, 0
        if transport is None or not out:
            return 0
        self._written_bytes += size
        self._held_bytes = self._held_bytes + size if self._full else size
        if size < JOINED_BYTES_MAX and not self._full:
            transport.write(b"".join(out))
        else:
            self._pieces = self._pieces or deque()
            self._pieces.extend(out)
            self._pieces_bytes += size
            self._write_pieces()
        if self._full:
            rows = ROW_BYTES * min(len(out), len(self._pieces or ()))
            self._pile(rows + min(small, self.unsent_bytes))
            self._count(self._held_bytes)
            if self.unsent_bytes > self.write_bytes_max:
                self.cut("slow_reader", f"more than {self.write_bytes_max} bytes are unread")
            elif self._piled_bytes and self.backlog and self.backlog.piled_bytes > PILED_BYTES_MAX:
                text = f"its run leaves more than {PILED_BYTES_MAX} bytes of small messages unread"
                self.cut("slow_reader", text)
        elif self.counted_bytes:
            self._count(0)
        return min(size, PORTION_BYTES)

    def _write_pieces(self) -> None:
        """Write one portion, or less if the transport is full."""
        transport, rest = self._transport, self._pieces_bytes - PORTION_BYTES
        while self._pieces and transport and not self._full and not transport.is_closing():
            if self._pieces_bytes <= rest:
                self.pause_writing()
                self.resume_writing()
                return
            piece = _next_piece(self._pieces)
            self._pieces_bytes -= len(piece)
            transport.write(piece)

    def finish(self, *, linger: bool = True) -> None:
        """Send what is queued and close. Abort if that takes too long.

        A closing connection counts for no run. So without `linger`, it does not wait for its peer.
        """
        self._drop_input()
        self.flush()
        self._closing = True
        self._write_pieces()
        if not self._pieces and self._transport is not None:
            self._transport.close()
        if self.unsent_bytes and not linger:
            self.abort()
        elif self._transport is not None:
            self._pace.later(CLOSE_S, self.abort)

    def made_progress(self) -> None:
        """Called when a slow peer has read some of its output."""

    def warn(self, event: str, text: str) -> None:
        self._report(event, "warning", {"peer": self.peer, "reason": text})

    def cut(self, event: str, text: str) -> None:
        """Log the reason and abort."""
        self.warn(event, text)
        self.abort()

    def abort(self) -> None:
        self._closing = True
        self._drop_input()
        self._drop_unsent()
        if self._transport is not None:
            self._transport.abort()

    def _release(self) -> None:
        """Release everything after the socket has closed."""
        self._closing = True
        self._set_tcp_timeout(CLOSED_MS)
        self._transport = None
        self._pace.slow_peers.gone(self)
        self._drop_input()
        self._drop_unsent()
        self._count(0)
        self.count_input(0)
        if self.backlog is not None:
            self.backlog.readers.pop(self.conn, None)

    def _drop_input(self) -> None:
        """Free it at once. The loop may read thousands of sockets before it reports the end."""
        self._ignoring_input = True

    def _drop_unsent(self) -> None:
        self._out, self._out_bytes = [], 0
        self._pieces, self._pieces_bytes = None, 0
        self._pile(-self._piled_bytes)


def _next_piece(queue: deque[bytes | memoryview]) -> bytes | memoryview:
    """Split what is large, and join what is small. An earlier copy would escape the quotas."""
    parts = [queue.popleft()]
    if (room := PIECE_BYTES - len(parts[0])) < 0:
        whole = memoryview(parts[0])
        queue.appendleft(whole[PIECE_BYTES:])
        return whole[:PIECE_BYTES]
    while queue and (room := room - len(queue[0])) >= 0:
        parts.append(queue.popleft())
    return b"".join(parts)


class FrameStream(Stream):
    """A stream whose input consists of frames. It handles as many as each turn allows."""

    def __init__(self, pace: Pace, report: Reporter, conn: int) -> None:
        super().__init__(pace, report, conn)
        self._paused = False
        """The socket is not read until `resume` is called."""
        self._paused_until_read = False
        self._frames = FrameBuffer(limits.FRAME_BYTES_MAX_HELLO)
        self.share = pace.share(NO_RUN)
        """This becomes its run's share when its hello is accepted."""
        self._bucket: TokenBucket | None = None
        self._unfinished: Callable[[], None] | None = None
        """The rest of the last frame's work. It waits for time in `share`."""

    def payer(self) -> Share:
        return self.share

    @property
    def _is_waiting(self) -> bool:
        return self._paused

    def take(self, body: bytes) -> None:
        """Handle one complete frame."""
        raise NotImplementedError

    def too_large(self, error: FrameTooLargeError) -> None:
        """Handle a frame length above the limit. Nothing after it can be read."""
        raise NotImplementedError

    def _drop_input(self) -> None:
        super()._drop_input()
        self._frames = FrameBuffer(0)

    def _release(self) -> None:
        super()._release()
        self.share.cancel(self.resume)

    def resume(self) -> None:
        """Continue after `_pause`."""
        self._paused = False
        if not self._ignoring_input:
            self.feed(b"")
            if source := self._source():
                source.resume_reading()

    def _write_more(self) -> None:
        super()._write_more()
        if self._paused_until_read:
            self._paused_until_read = False
            self._pace.defer(self.share, self.resume)

    def feed(self, data: bytes) -> None:
        """Handle the complete requests in the input, as far as this turn allows."""
        if self._paused:  # the loop had already read this
            self._frames.feed(data)
            return
        pace, share = self._pace, self.share
        began = pace.begin()
        if self._ignoring_input:
            return  # `begin` found the leadership lost, and dropped all connections
        left_s = pace.left_s(share)
        done, more = 0, False
        self._reading = True
        try:
            if left_s <= 0 or (self._full and self.unsent_bytes > UNREAD_BYTES_MAX):
                self._frames.feed(data)
                more = True
            elif (unfinished := self._unfinished) is not None:
                self._unfinished, more = None, True
                unfinished()
            elif (one := self._frames.single(data)) is not None:
                done = 1
                self.take(one)
            else:
                done, more = self._take_many(data, began + min(PER_CONNECTION_S, left_s))
        except FrameTooLargeError as error:
            self.too_large(error)
        self._reading = False
        now = pace.now()
        pace.charge(share, now - began)
        if more and share.left_s <= 0:
            pace.exhausted(share)
        pace.requests += done
        wait_s = 0.0 if self._bucket is None else self._bucket.take(done, now)
        if self._out:  # Even a queued result, or a heartbeat behind it would meet silence.
            pace.outbox.answered.append(self.flush)
        if now >= pace.flush_at:
            pace.flush()
        if not self._ignoring_input and (more or wait_s or self._unfinished):
            self._pause(wait_s)

    def _take_many(self, data: bytes, until: float) -> tuple[int, bool]:
        """Return how many requests were handled, and whether more must wait for another turn."""
        done, more = 0, False
        now, take, share = self._pace.now, self.take, self.share
        allowed = sys.maxsize
        if self._bucket is not None:
            self._bucket.refill(now())
            allowed = max(STEP, int(self._bucket.left))
        bodies = self._frames.split(data)
        try:
            for body in bodies:
                done += 1
                take(body)
                if self._ignoring_input:
                    break
                # Requests behind a hello must not use the time for hellos.
                if self.share is not share or self._unfinished:
                    more = True
                    break
                if done >= allowed or now() >= until or self._out_bytes > OUT_BYTES_MAX:
                    more = True
                    break
        finally:
            bodies.close()
        left = len(self._frames) > 0
        if left and not more and not self._ignoring_input:
            self._pace.slow_peers.half_frame(self, fresh=done > 0)
        else:
            self._pace.slow_peers.frame_complete(self)
        return done, more and left

    def _pause(self, wait_s: float) -> None:
        """Stop reading until the peer has read, the rate allows more, or the next turn comes."""
        self._paused = True
        self._pace.slow_peers.frame_complete(self)
        if self._transport is not None:
            self._transport.pause_reading()
        if self.unsent_bytes > UNREAD_BYTES_MAX:
            self._paused_until_read = True
        elif wait_s:
            self._pace.later(wait_s, self.resume)
        else:
            self._pace.defer(self.share, self.resume)
