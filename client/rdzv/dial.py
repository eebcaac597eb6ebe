"""Connecting: from a name and a port to a socket."""

import errno
import socket
import time

from rdzv import backoff, forks
from rdzv.endpoint import Endpoint
from rdzv.targets import Targets
from rdzv.tls import DistrustError, Tls


def connect(
    endpoint: Endpoint,
    patience_s: float,
    tls: Tls | None = None,
    handshake_s: float | None = None,
    targets: Targets | None = None,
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
        forks.close_in_child(sock)
        try:
            # A share each: one that swallows packets (IPv6 behind a firewall) must not use up all.
            sock.settimeout(left_s / (len(found) - tried))
            sock.connect(address)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            hurry = targets is None or targets.reached(_host(address[0]))
            if tls is not None:
                limit_s = handshake_s if hurry and handshake_s else backoff.HANDSHAKE_S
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


def _encrypted(sock: socket.socket, host: str, tls: Tls, patience_s: float) -> socket.socket:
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
