"""Looks at the first bytes of a connection, and leaves them for whoever serves it."""

import asyncio
import contextlib
import socket
from collections.abc import Callable

PEEK_BYTES = 8192
"""This many bytes count as a complete first message. Every socket buffer can hold them."""

CLOSED = "closed before its first message"


def peek(sock: socket.socket) -> bytes | None:
    """Peek at a socket's input. Returns None if there is none yet, and b"" if it is closed."""
    try:
        return sock.recv(PEEK_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return None
    except OSError:
        return b""


class Peek:
    """Waits for a socket's first message without reading it.

    A TLS handshake is costly to set up, while a waiting socket costs only its descriptor. `done` is
    called once, with None when the input is `complete`, or with the reason for giving up. The
    caller owns the socket and must call `cancel` before closing it.
    """

    def __init__(
        self,
        sock: socket.socket,
        complete: Callable[[bytes], bool],
        timeout_s: float,
        done: Callable[[str | None], None],
    ) -> None:
        self._sock, self._complete, self._done = sock, complete, done
        self._seen = 0
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(sock.fileno(), self._readable)
        late = f"its first message took longer than {timeout_s:g} seconds"
        self._timer = self._loop.call_later(timeout_s, self._end, late)

    def cancel(self) -> None:
        self._timer.cancel()
        self._loop.remove_reader(self._sock.fileno())

    def _readable(self) -> None:
        if (data := peek(self._sock)) is None:
            return
        if len(data) <= self._seen:  # only the end of the stream wakes us without a new byte
            self._end(CLOSED)
        elif len(data) == PEEK_BYTES or self._complete(data):
            self._wake_at(1)
            self._end(None)
        else:
            self._seen = len(data)
            self._wake_at(self._seen + 1)  # or the unread bytes would keep waking the loop

    def _wake_at(self, count: int) -> None:
        with contextlib.suppress(OSError):  # the next read will find it closed
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)

    def _end(self, failure: str | None) -> None:
        self.cancel()
        self._done(failure)
