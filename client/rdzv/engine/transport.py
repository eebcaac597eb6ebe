"""Connecting: from a name and a port to a socket.

One open connection, plain or TLS: bytes in, bytes out, never blocking.
"""

import contextlib
import errno
import selectors
import socket
import ssl
import time

from rdzv.endpoint import Endpoint
from rdzv.engine import engine
from rdzv.engine.server_list import ServerList
from rdzv.engine.tls import ClientTls, DistrustError
from rdzv.session import reconnect


def connect(
    endpoint: Endpoint,
    patience_s: float,
    tls: ClientTls | None = None,
    handshake_s: float | None = None,
    targets: ServerList | None = None,
) -> socket.socket:
    """Connect to the first address that answers, with a fresh name lookup.

    Args:
        endpoint: the server.
        patience_s: for all of its addresses together; the lookup has the resolver's own limit, and a
            TLS handshake its own patience.
        tls: makes TLS of the connection.
        handshake_s: patience of the handshake, if not the usual one. With `targets` it holds only for a doubtful server.
        targets: orders the addresses, and is told which of them accept a connection.

    Returns:
        A non-blocking socket without Nagle's delay.

    Raises:
        DistrustError: a certificate was refused; no other address is tried then.
        OSError: the lookup failed, or the last address tried did.
        ValueError: a file that TLS needs cannot be used, or the host is no name.
    """
    until = time.monotonic() + patience_s
    failure: OSError | None = None
    found = socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM)
    if targets is not None:
        order = targets.order([_host(row[4][0]) for row in found])
        found = sorted(found, key=lambda row: order.index(_host(row[4][0])))
    for tried, (family, kind, proto, _, address) in enumerate(found):
        left_s = until - time.monotonic()
        if left_s <= 0:
            break
        sock = socket.socket(family, kind, proto)
        engine.close_in_child(sock)
        try:
            # A share each: one that swallows packets (IPv6 behind a firewall) must not use up all.
            sock.settimeout(left_s / (len(found) - tried))
            sock.connect(address)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            hurry = targets is None or targets.reached(_host(address[0]))
            if tls is not None:
                limit_s = handshake_s if hurry and handshake_s else reconnect.HANDSHAKE_S
                sock = _encrypted(sock, endpoint.host, tls, limit_s)
            sock.setblocking(False)
        except OSError as error:
            sock.close()
            if isinstance(error, DistrustError):
                raise
            failure = error
            continue
        except ValueError:
            sock.close()
            raise
        return sock
    raise failure or TimeoutError(errno.ETIMEDOUT, "no answer")


def _encrypted(sock: socket.socket, host: str, tls: ClientTls, patience_s: float) -> socket.socket:
    sock.settimeout(patience_s)
    try:
        return tls.handshake(sock, host)
    except TimeoutError:
        text = f"no answer to the TLS handshake within {patience_s:.3g} s"
        raise TimeoutError(errno.ETIMEDOUT, text) from None


def _host(numeric: object) -> str:
    return str(numeric).removeprefix("::ffff:")


def hosts(sock: socket.socket) -> tuple[str, str]:
    """Addresses of this end and of the other, IPv4 in IPv6 clothes undressed; empty if the connection
    has broken meanwhile."""
    try:
        ends = sock.getsockname(), sock.getpeername()
    except OSError:
        return "", ""
    near, far = (_host(end[0]) for end in ends)
    return near, far


def reason(error: Exception) -> str:
    """What the operating system said, in words for people."""
    if not isinstance(error, OSError):
        return str(error)
    if isinstance(error, socket.gaierror):
        return f"name lookup failed: {error.strerror}"
    return error.strerror or str(error) or type(error).__name__


READ_BYTES = 32 * 1024
"""Per read. Most replies have a hundred bytes, and a larger buffer is mapped and unmapped each time."""


class Transport:
    """A connected socket, and what is still to be written to it. One thread at a time.

    Args:
        sock: non-blocking.
        tls: of the client, if the socket is one of TLS.
    """

    def __init__(self, sock: socket.socket, tls: ClientTls | None = None) -> None:
        self.sock = sock
        self.unsent = b""
        self._tls = tls
        # TLS may need to write before it can read, or the other way round.
        self._read_wants_write = self._write_wants_read = False

    @property
    def interest(self) -> int:
        """Events to wake up for."""
        writes = (self.unsent and not self._write_wants_read) or self._read_wants_write
        return selectors.EVENT_READ | (selectors.EVENT_WRITE if writes else 0)

    def readable(self, mask: int) -> bool:
        """Whether `receive` has something to do after these events."""
        return bool(mask & selectors.EVENT_READ) or self._read_wants_write

    def send(self, data: bytes) -> None:
        """Write as much as goes; the rest is `unsent`."""
        # TLS: a write that did not go is repeated with the same bytes first, which this keeps to.
        self.unsent += data
        if not self.unsent:
            return
        self._write_wants_read = False
        try:
            sent = self.sock.send(self.unsent)
        except (BlockingIOError, ssl.SSLWantWriteError):
            return
        except ssl.SSLWantReadError:
            self._write_wants_read = True
            return
        except OSError:
            self.unsent = b""  # the read side notices and reports it
            return
        self.unsent = self.unsent[sent:]

    def receive(self) -> bytes:
        """What has arrived; empty if there is nothing yet.

        Raises:
            OSError: the connection broke or was closed; on TLS in words for people.
        """
        self._read_wants_write = self._write_wants_read = False
        try:
            data = self.sock.recv(READ_BYTES)
            # What TLS has decrypted already wakes nobody.
            while data and isinstance(self.sock, ssl.SSLSocket) and (more := self.sock.pending()):
                data += self.sock.recv(more)
        except (BlockingIOError, ssl.SSLWantReadError):
            return b""
        except ssl.SSLWantWriteError:
            self._read_wants_write = True
            return b""
        except ssl.SSLError as error:
            raise (error if self._tls is None else self._tls.explained(error)) from None
        if not data:
            raise ConnectionResetError(errno.ECONNRESET, "the server closed the connection")
        return data

    def close(self) -> None:
        """End it at once."""
        if isinstance(self.sock, ssl.SSLSocket):
            with contextlib.suppress(OSError, ValueError):
                self.sock.unwrap()  # says that this is the end; never waits for an answer
        self.sock.close()
