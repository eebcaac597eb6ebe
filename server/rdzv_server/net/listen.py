"""Opens listening sockets and formats socket addresses."""

import contextlib
import errno
import functools
import ipaddress
import socket
import sys

from rdzv_proto.addresses import host_port

BACKLOG = 4096
"""A whole cluster connects within a second. With the default of 100, thousands of clients would
wait for SYN retries after 1 s and 3 s.
"""

QUEUES = 3
"""Linux limits the backlog of a socket to `net.core.somaxconn`, which is 4096 by default and hard
to change in a container. This many backlogs hold the largest run, even if all nodes come at once.
"""

_NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""The machine lacks the address. In a container without IPv6, `localhost` still includes ::1."""

_IPV6_TWINS = {"0.0.0.0": "::", "127.0.0.1": "::1"}  # nosec B104 (compared with, not listened on)
"""A name that leads to one of these addresses may well lead to its twin too, and to that first."""


class ListenError(Exception):
    """The server cannot listen on an address. The message is meant for the operator."""


def host_of(address: object) -> str:
    """Return the host of a socket address. IPv4-mapped IPv6 addresses are returned as IPv4."""
    host = str(address[0]) if isinstance(address, tuple) and address else ""
    return host.removeprefix("::ffff:")


def shown(address: object) -> str:
    """Format a socket address as `10.0.0.1:29500` or `[fe80::1]:29500`."""
    host = host_of(address)
    port = address[1] if isinstance(address, tuple) and len(address) > 1 else 0
    return host_port(host, port)


def listeners(host: str, port: int) -> list[socket.socket]:
    """Listen on every local address that `host` resolves to, or raise ListenError.

    `::` includes IPv4. Port 0 picks one free port for all addresses.
    """
    try:
        return bind(host, port)
    except OSError as error:
        reason = error.strerror or str(error)
        if error.errno == errno.EADDRINUSE:
            reason += " (is another rdzv-server running there? choose another --port)"
        raise ListenError(f"cannot listen on {shown((host, port))}: {reason}") from None


def bind(host: str, port: int) -> list[socket.socket]:
    """Like `listeners`, but raise OSError."""
    sockets: list[socket.socket] = []
    absent: list[OSError] = []
    try:
        for family, address in _resolve(host):
            if sockets and port == 0:
                port = sockets[0].getsockname()[1]
            try:
                sockets.append(_listen(family, (address[0], port, *address[2:])))
            except OSError as error:
                if error.errno not in _NOT_HERE:
                    raise
                absent.append(error)
    except OSError:
        for sock in sockets:
            sock.close()
        raise
    if not sockets:
        raise absent[0]
    return sockets


def with_more_queues(sockets: list[socket.socket]) -> list[socket.socket]:
    """Add sockets on the same addresses. Linux spreads new connections over them.

    Each first socket was bound without SO_REUSEPORT, so two servers still cannot share a port.
    """
    more = []
    for first in sockets if sys.platform == "linux" else ():
        with contextlib.suppress(OSError):  # With one queue, some clients only have to retry.
            first.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            for _ in range(QUEUES - 1):
                more.append(_listen(first.family, first.getsockname(), shared=True))
    return sockets + more


def hold_ipv6_side(sockets: list[socket.socket]) -> list[socket.socket]:
    """Keep the port's IPv6 side from other programs, which could pose as this server there.

    Nothing listens on the new sockets, so clients are refused and go on to the IPv4 address.
    Raises OSError if another program has that side already.
    """
    host, port = sockets[0].getsockname()[:2]
    if host not in _IPV6_TWINS or any(one.family == socket.AF_INET6 for one in sockets):
        return []
    with contextlib.ExitStack() as stack:
        try:
            sock = stack.enter_context(socket.socket(socket.AF_INET6))
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            # The connections of an earlier server must not keep us out. After the bind, this option
            # would let others in.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((_IPV6_TWINS[host], port))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        except OSError as error:
            if error.errno in _NOT_HERE:
                return []
            raise
        stack.pop_all()
    return [sock]


def is_loopback(host: str) -> bool:
    """True if the name has only loopback addresses. Raises ListenError if it is unknown."""
    try:
        return all(
            ipaddress.ip_address(str(address[0]).partition("%")[0]).is_loopback
            for _, address in _resolve(host)
        )
    except OSError as error:
        raise ListenError(f"cannot resolve {host!r}: {error.strerror or error}") from None


def is_misleading(host: str) -> bool:
    """True for a name that looks public and is not. Debian maps a machine's own to 127.0.1.1."""
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(host)
        return False
    return "localhost" not in host and is_loopback(host)


_Address = tuple[str, int] | tuple[str, int, int, int] | tuple[int, bytes]


@functools.cache
def _resolve(host: str) -> list[tuple[socket.AddressFamily, _Address]]:
    """Look a name up only once. The event loop opens store ports, and must not wait for DNS."""
    try:
        found = socket.getaddrinfo(
            host or None, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, "that is not a valid host name") from None
    unique = {(family, address): None for family, _, _, _, address in found}
    return list(unique)


def _listen(
    family: socket.AddressFamily, address: tuple[object, ...], *, shared: bool = False
) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if shared:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if family == socket.AF_INET6:
            both = 0 if address[0] == "::" else 1
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, both)
        sock.bind(address)
        sock.listen(BACKLOG)
        sock.setblocking(False)
    except OSError:
        sock.close()
        raise
    return sock
