"""The server's end of any connection: whose it is, what is sent on it, and how it ends.

Sending is queued and leaves with one write per turn of the loop. A peer that does not read is cut.

A connection that brings frames: whole ones are handed on, as many as this turn of the loop allows.
"""

import asyncio
import socket
import sys
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, ClassVar, cast

from rdzv_proto import limits
from rdzv_proto.framing import FrameBuffer, FrameTooLargeError
from rdzv_server.net.listen import host_of, shown
from rdzv_server.net.pacing import (
    NO_RUN,
    OUT_BYTES_MAX,
    PER_CONNECTION_S,
    STEP,
    UNREAD_BYTES_MAX,
    Budget,
    Share,
)

if TYPE_CHECKING:
    from rdzv_server.net.backlog import Backlog
    from rdzv_server.net.server import Server

JOINED_BYTES_MAX = 64 * 1024
"""Up to here one copy is cheaper than a second system call; large values, which many connections share, are not
copied."""

TLS_PIECE_BYTES = 64 * 1024
"""TLS passes each write on to a buffer whose size it does not report. Written in pieces of this size, an unread
answer stays where it can be counted."""

CLOSE_S = 1.0
"""Time for last words to drain; then the connection is cut. `close()` alone waits for ever on a peer
that has vanished."""


class End(asyncio.Protocol):
    """The server's end of any accepted connection."""

    def abort(self) -> None:
        """Cut the connection now."""
        raise NotImplementedError


class Peer(End):
    """One connection.

    Args:
        server: what it belongs to.
        conn: its number, never reused.
    """

    write_bytes_max: ClassVar[int]
    """Unsent bytes. A reader that falls behind further is cut, so that it cannot hold memory."""

    def __init__(self, server: "Server", conn: int) -> None:
        self._server = server
        self.conn = conn
        self.peer = self.peer_host = self.local_host = ""
        self._transport: asyncio.Transport | None = None
        self._closing = False
        self._out: list[bytes] = []
        self._out_bytes = self._written_bytes = 0
        self._make_first: Callable[[], bytes] | None = None
        """Makes the bytes for which the first entry of `_out` keeps the place."""
        self._pieces: deque[memoryview] | None = None
        """Under TLS: what is flushed, and waits for room in the transport."""
        self._pieces_bytes = 0
        self._full = False
        """The socket did not take everything."""
        self.backlog: Backlog | None = None
        """Of its run, if it has one."""
        self.counted_bytes = 0
        """What the backlog counts of its unsent answers."""
        self._reading = False
        """What is sent now is an answer: whoever reads puts it among the answers when the input is through."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """A peer connected."""
        self._transport = transport = cast(
            "asyncio.Transport", transport
        )  # uvloop's is no subclass
        # Told of every byte that the socket does not take at once: see `Laggards`.
        if transport.get_extra_info("ssl_object") is None:
            transport.set_write_buffer_limits(high=0)
        else:  # TLS pauses at its limit and not above it, so with 0 an idle peer would look stuck.
            transport.set_write_buffer_limits(high=1, low=0)
            self._pieces = deque()
        sock = transport.get_extra_info("socket")
        if sock is not None:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.peer_host = host_of(transport.get_extra_info("peername"))
        self.local_host = host_of(transport.get_extra_info("sockname"))
        self.peer = shown(transport.get_extra_info("peername"))

    def pause_writing(self) -> None:
        """The socket takes no more for now."""
        self._full = True
        self._server.laggards.unread(self)

    def resume_writing(self) -> None:
        """It took everything."""
        self._full = False
        self._write_pieces()
        if not self._full:
            self._server.laggards.drained(self)
            self._count(self._out_bytes)

    @property
    def unsent_bytes(self) -> int:
        """Written, and not taken by the operating system yet."""
        if self._transport is None:
            return 0
        return self._transport.get_write_buffer_size() + self._pieces_bytes

    @property
    def sent_bytes(self) -> int:
        """Taken by the operating system so far."""
        return self._written_bytes - self.unsent_bytes

    def send(self, data: bytes) -> None:
        """Queue something; it leaves with `flush`."""
        if not self._closing:
            if not self._out and not self._reading:
                self._server.outbox.told.append(self)
            self._out.append(data)
            self._out_bytes += len(data)

    def send_lazily(self, make: Callable[[], bytes]) -> None:
        """Queue something and make its bytes at the flush. The flushes of thousands take several turns."""
        if self._out:
            self.send(make())
        elif not self._closing:
            self.send(b"")
            self._make_first = make

    def send_counted(self, data: bytes) -> None:
        """Queue something that may be large. It counts at once, because many may be queued before any is written."""
        if not self._closing:
            self.send(data)
            self._count(self.counted_bytes + len(data))

    def _count(self, size: int) -> None:
        if self.backlog is not None and size != self.counted_bytes:
            self.backlog.unsent.add(size - self.counted_bytes)
            self.counted_bytes = size
            if not size:
                self._all_sent()

    def _all_sent(self) -> None:
        """The socket has taken everything that was counted."""

    def flush(self) -> int:
        """Write what was queued, in one call; returns how many bytes that was."""
        transport, out, size = self._transport, self._out, self._out_bytes
        self._out, self._out_bytes = [], 0
        if transport is None or not out:
            return 0
        if self._make_first is not None:
            out[0], self._make_first = self._make_first(), None
            size += len(out[0])
        self._written_bytes += size
        if self._pieces is not None:
            self._pieces.extend(
                map(memoryview, [b"".join(out)] if size < JOINED_BYTES_MAX else out)
            )
            self._pieces_bytes += size
            self._write_pieces()
        elif len(out) == 1:
            transport.write(out[0])
        elif size < JOINED_BYTES_MAX:
            transport.write(b"".join(out))
        else:
            transport.writelines(out)
        if self._full:
            self._count(self.unsent_bytes)
        elif self.counted_bytes:
            self._count(0)
        if self._full and self.unsent_bytes > self.write_bytes_max:
            self.cut("slow_reader", f"more than {self.write_bytes_max} bytes are not read")
        return size

    def _write_pieces(self) -> None:
        """Write until the transport is full, or everything if the connection is about to close."""
        while self._pieces and self._transport is not None and (self._closing or not self._full):
            piece = self._pieces.popleft()
            if len(piece) > TLS_PIECE_BYTES:
                self._pieces.appendleft(piece[TLS_PIECE_BYTES:])
                piece = piece[:TLS_PIECE_BYTES]
            self._pieces_bytes -= len(piece)
            self._transport.write(piece)

    def finish(self, last_words: bytes = b"") -> None:
        """Send what is queued, then close; cut if that takes too long."""
        transport = self._transport
        if last_words:
            self._out.append(last_words)
            self._out_bytes += len(last_words)
        self.flush()
        self._closing = True
        self._write_pieces()
        if transport is not None:
            transport.close()
            self._server.later(CLOSE_S, self.abort)

    def reads(self) -> None:
        """It has taken something of what waits for it."""

    def cut(self, event: str, text: str) -> None:
        """Log why, and abort."""
        self._server.refused(self, event, text)
        self.abort()

    def abort(self) -> None:
        """Cut the connection now."""
        self._closing = True
        self._drop_unsent()
        if self._transport is not None:
            self._transport.abort()

    def _gone(self) -> None:
        """The socket is closed."""
        self._closing = True
        self._transport = None
        self._server.laggards.gone(self)
        self._drop_unsent()
        self._count(0)

    def _drop_unsent(self) -> None:
        self._out, self._out_bytes = [], 0
        self._pieces, self._pieces_bytes = None, 0
        self._make_first = None


class Framed(Peer):
    """Frames of one connection.

    Args:
        server: what it belongs to.
        conn: its number, never reused.
    """

    def __init__(self, server: "Server", conn: int) -> None:
        super().__init__(server, conn)
        self._deaf = False
        """What still comes is not looked at."""
        self._held = False
        """It waits for its next turn, and is not read meanwhile."""
        self._held_until_read = False
        self._frames = FrameBuffer(limits.FRAME_BYTES_MAX_HELLO)
        self.share: Share = server.turns.share(NO_RUN)
        """Of its run, from its hello on."""
        self._budget: Budget | None = None

    def take(self, body: bytes) -> None:
        """One whole frame came."""
        raise NotImplementedError

    def too_large(self, error: FrameTooLargeError) -> None:
        """A length that exceeds the limit came; nothing behind it can be read."""
        raise NotImplementedError

    def go_on(self) -> None:
        """Its next turn has come, its rate allows more, or its peer has read."""
        self._held = False
        if not self._deaf:
            self.work(b"")
            if not self._held and self._transport is not None:
                self._transport.resume_reading()

    def resume_writing(self) -> None:
        """The peer has read everything."""
        super().resume_writing()
        if self._held_until_read:
            self._held_until_read = False
            self._server.next_turn(self)

    def finish(self, last_words: bytes = b"") -> None:
        """Send what is queued, then close."""
        self._deaf = True
        super().finish(last_words)

    def abort(self) -> None:
        """Cut the connection now."""
        self._deaf = True
        super().abort()

    def work(self, data: bytes) -> None:
        """Take bytes, and hand on the requests that are complete, as many as this turn allows."""
        if self._held:  # read before it was held
            self._frames.feed(data)
            return
        server, share = self._server, self.share
        began = server.begin()
        if self._deaf:
            return  # another server leads, and everybody was dropped
        left_s = server.turns.left_s(share)
        done, more, wait_s = 0, False, 0.0
        self._reading = True
        try:
            if left_s <= 0 or (self._full and self.unsent_bytes > UNREAD_BYTES_MAX):
                self._frames.feed(data)
                more = True
            elif (one := self._frames.single(data)) is not None:
                done = 1
                self.take(one)
            else:
                done, more = self._take_many(data, began + min(PER_CONNECTION_S, left_s))
        except FrameTooLargeError as error:
            self.too_large(error)
        self._reading = False
        now = server.now()
        share.left_s -= now - began
        if more and share.left_s <= 0:
            server.turns.exhausted(share)
        server.requests += done
        if (budget := self._budget) is not None:
            budget.left -= done
            if budget.left < 0:
                wait_s = budget.refill(now)
        if self._out:
            server.outbox.answered.append(self)
        if now >= server.flush_at:
            server.flush()
        if not self._deaf and (more or wait_s):
            self._hold(wait_s)

    def _take_many(self, data: bytes, until: float) -> tuple[int, bool]:
        """Returns how many requests were done, and whether this turn allowed no more."""
        done, more = 0, False
        now, take, share = self._server.now, self.take, self.share
        allowed = sys.maxsize
        if self._budget is not None:
            self._budget.fill(now())
            allowed = max(STEP, int(self._budget.left))
        bodies = self._frames.split(data)
        try:
            for body in bodies:
                done += 1
                take(body)
                if self._deaf:
                    break
                # Requests behind a hello must not use the time for hellos.
                if self.share is not share:
                    more = True
                    break
                if done >= allowed or now() >= until or self._out_bytes > OUT_BYTES_MAX:
                    more = True
                    break
        finally:
            bodies.close()
        left = len(self._frames) > 0
        if left and not more and not self._deaf:
            self._server.laggards.half_frame(self, anew=done > 0)
        else:
            self._server.laggards.whole(self)
        return done, more and left

    def _hold(self, wait_s: float) -> None:
        """Read no further until its peer has read, its rate allows more, or its next turn has come."""
        self._held = True
        self._server.laggards.whole(self)
        if self._transport is not None:
            self._transport.pause_reading()
        if self.unsent_bytes > UNREAD_BYTES_MAX:
            self._held_until_read = True
        elif wait_s:
            self._server.later(wait_s, self.go_on)
        else:
            self._server.next_turn(self)
