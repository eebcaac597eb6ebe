"""Opens a plain or TLS connection, and reads and writes it without blocking."""

import contextlib
import errno
import os
import selectors
import socket
import ssl
import struct
import time

from rdzv.endpoint import Endpoint
from rdzv.engine import forks
from rdzv.engine.resolver import Resolver
from rdzv.engine.server_list import ServerList
from rdzv.engine.tls import CertificateError, ClientTls
from rdzv.session import reconnect

KEEPALIVE_S = 2
"""A TLS handshake may wait in silence for a whole lease. If the address has meanwhile moved to
another server, that one answers a probe with a reset.
"""


def connect(
    endpoint: Endpoint,
    timeout_s: float,
    tls: ClientTls | None = None,
    handshake_s: float | None = None,
    servers: ServerList | None = None,
    resolver: Resolver | None = None,
) -> socket.socket:
    """Resolve the name, and return a non-blocking socket to the first address that answers.

    Args:
        timeout_s: Shared by all addresses. It does not limit the lookup or the TLS handshake.
        handshake_s: A shorter handshake timeout. With `servers`, it applies only to a suspect.
        servers: Sorts the addresses and records which of them accept a connection.
        resolver: Knows the addresses from earlier attempts.

    Raises:
        CertificateError: A certificate was rejected. No further address is tried.
        OSError: The lookup or the last address failed.
        ValueError: The host name is invalid.
    """
    fresh = servers is None or not servers.stays
    optional = servers is not None and servers.redirected
    found = (resolver or Resolver()).addresses(endpoint, fresh=fresh, optional=optional)
    if servers is not None:
        order = servers.order([_host(row[4][0]) for row in found])
        found = [row for host in dict.fromkeys(order) for row in found if _host(row[4][0]) == host]
    until = time.monotonic() + timeout_s
    failure: OSError | None = None
    for tried, (family, kind, proto, _, address) in enumerate(found):
        left_s = until - time.monotonic()
        if left_s <= 0:
            break
        sock = socket.socket(family, kind, proto)
        forks.close_in_child(sock)
        try:
            # Split the time, since an address may drop packets (IPv6 behind a firewall).
            sock.settimeout(left_s / (len(found) - tried))
            sock.connect(address)
            _refuse_self(sock)
            # Leave TCP_RTO_MAX_MS alone: if our own link is down, Linux gives up after 15 tries.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            hurry = servers is None or servers.reached(_host(address[0]))
            if tls is not None:
                limit_s = handshake_s if hurry and handshake_s else reconnect.HANDSHAKE_S
                limit_s = limit_s if servers is None else min(limit_s, servers.handshake_s_max)
                sock = _encrypted(sock, endpoint.host, tls, limit_s)
            sock.setblocking(False)
        except OSError as error:
            sock.close()
            if isinstance(error, CertificateError):
                raise
            failure = error
            continue
        except ValueError:
            sock.close()
            raise
        return sock
    raise failure or TimeoutError(errno.ETIMEDOUT, "no answer")


def _refuse_self(sock: socket.socket) -> None:
    """While a local server is down, the kernel may pick its port as ours, and connect the socket to
    itself. A reset frees that port at once. TIME_WAIT would keep the server out for a minute.
    """
    if sock.getsockname() == sock.getpeername():
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))


def _encrypted(sock: socket.socket, host: str, tls: ClientTls, timeout_s: float) -> socket.socket:
    sock.settimeout(timeout_s)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name in ("TCP_KEEPIDLE", "TCP_KEEPINTVL"):
        if option := getattr(socket, name, None):  # macOS lacks the first.
            sock.setsockopt(socket.IPPROTO_TCP, option, KEEPALIVE_S)
    try:
        encrypted = tls.handshake(sock, host)
    except TimeoutError:
        text = f"no answer to the TLS handshake within {timeout_s:.3g} s"
        raise TimeoutError(errno.ETIMEDOUT, text) from None
    encrypted.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)  # Heartbeats take over.
    return encrypted


def _host(numeric: object) -> str:
    return str(numeric).removeprefix("::ffff:")


def hosts(sock: socket.socket) -> tuple[str, str]:
    """Return the local and the remote address, or empty strings if the connection has broken."""
    try:
        ends = sock.getsockname(), sock.getpeername()
    except OSError:
        return "", ""
    near, far = (_host(end[0]) for end in ends)
    return near, far


def reason(error: Exception) -> str:
    """Describe an error without its errno."""
    if not isinstance(error, OSError):
        return str(error)
    if isinstance(error, socket.gaierror):
        return f"name lookup failed: {error.strerror}"
    return error.strerror or str(error) or type(error).__name__


READ_BYTES = 32 * 1024
"""Most replies are tiny, and a larger buffer would be mapped and unmapped for every read."""


class Transport:
    """A non-blocking socket and its unsent bytes. It is not thread-safe."""

    def __init__(self, sock: socket.socket, tls: ClientTls | None = None) -> None:
        self.sock = sock
        self.unsent = b""
        self._tls = tls
        # TLS may need to write before it can read, or the other way round.
        self._read_wants_write = self._write_wants_read = False

    @property
    def interest(self) -> int:
        """The selector events to wait for."""
        writes = (self.unsent and not self._write_wants_read) or self._read_wants_write
        return selectors.EVENT_READ | (selectors.EVENT_WRITE if writes else 0)

    def readable(self, mask: int) -> bool:
        return bool(mask & selectors.EVENT_READ) or self._read_wants_write

    def send(self, data: bytes) -> None:
        """Write as much as possible, and keep the rest in `unsent`."""
        # TLS requires that a retried write starts with the same bytes.
        self.unsent += data
        if not self.unsent:
            return
        self._write_wants_read = False
        try:
            sent = self.sock.send(self.unsent)
        except BlockingIOError, ssl.SSLWantWriteError:
            return
        except ssl.SSLWantReadError:
            self._write_wants_read = True
            return
        except OSError:
            self.unsent = b""  # The next read reports the error.
            return
        self.unsent = self.unsent[sent:]

    def receive(self) -> bytes:
        """Return the available bytes, if any. Raise OSError if the connection has ended."""
        self._read_wants_write = self._write_wants_read = False
        try:
            data = self.sock.recv(READ_BYTES)
            # Bytes that TLS has already decrypted do not wake the selector.
            while data and isinstance(self.sock, ssl.SSLSocket) and (more := self.sock.pending()):
                data += self.sock.recv(more)
        except BlockingIOError, ssl.SSLWantReadError:
            return b""
        except ssl.SSLWantWriteError:
            self._read_wants_write = True
            return b""
        except ssl.SSLError as error:
            raise (error if self._tls is None else self._tls.explain(error)) from None
        if not data:
            raise ConnectionResetError(errno.ECONNRESET, "the server closed the connection")
        return data

    def close(self) -> None:
        if isinstance(self.sock, ssl.SSLSocket):
            with contextlib.suppress(OSError, ValueError):
                self.sock.unwrap()  # Send close_notify without waiting for the reply.
        self.sock.close()
