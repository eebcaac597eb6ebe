"""Tests the way to another node with a TCP connection. The other kernel answers on its own."""

import contextlib
import errno
import fcntl
import functools
import socket
import termios
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from rdzv.engine import transport
from rdzv.engine.background import LazyThread
from rdzv.torch.inprocess.agent.network.partition import REFUSED, TOO_LARGE, PingTarget
from rdzv.torch.port import bind_free_port

PING_BYTES_MAX = 10_000
"""This fills a jumbo frame, and fits into the buffer of a connection that nobody has accepted."""

PING_S = 3.0
"""It allows for one lost SYN, which the kernel resends after 1 s."""

LOOK_S = 0.02
"""Nothing signals that a ping's bytes were acknowledged, so look this often."""

LOOKUP_S = 15.0
"""A name server that is down costs each query 5 s, although the next one may answer."""

BACKLOG = 128
"""It holds the pings of one test, and older kernels allow no more than this."""

_RESETS = (errno.ECONNRESET, errno.EPIPE)


def _address(host: str, port: int) -> tuple[socket.AddressFamily, Any]:
    family, *_, address = socket.getaddrinfo(host, port, flags=socket.AI_NUMERICHOST)[0]
    return family, address


def listen(host: str = "") -> socket.socket:
    """Open a free port at that address, or else at all. Nothing is ever read from it."""
    if host:
        family, address = _address(host, 0)
        listener = socket.create_server(address, family=family, backlog=BACKLOG)
    else:
        listener = bind_free_port()
        listener.listen(BACKLOG)
    listener.setblocking(False)
    return listener


def drop_pings(listener: socket.socket) -> None:
    """Make room for new ones. A ping that is still under way ends as it would have."""
    with contextlib.suppress(OSError):
        for _ in range(BACKLOG):
            listener.accept()[0].close()


def ping_all(
    peers: Mapping[int, PingTarget], own_host: str, sleep: Callable[[float], None]
) -> dict[int, str]:
    """Return the errors. A link-local address needs the name of this node's interface.

    The addresses of a name are tried in turn, as the workers would.
    """
    _, percent, interface = own_host.partition("%")

    def scoped(host: str) -> str:
        return host + percent + interface if host.startswith("fe80:") and "%" not in host else host

    found = _look_up({one.host for one in peers.values() if one.port}, sleep)
    errors = {rank: found[one.host].error for rank, one in peers.items() if one.port}
    untried = {rank: [*found[peers[rank].host].hosts] for rank in errors}
    while turn := {rank: hosts.pop(0) for rank, hosts in untried.items() if hosts}:
        ports = {rank: (scoped(host), peers[rank].port) for rank, host in turn.items()}
        for rank, error in _ping_at_once(ports, sleep).items():
            if not error:
                del errors[rank], untried[rank]
            elif errors[rank] != REFUSED:  # That says more than an address without a route.
                errors[rank] = error
    return errors


def _ping_at_once(
    ports: Mapping[int, tuple[str, int]], sleep: Callable[[float], None]
) -> dict[int, str]:
    with contextlib.ExitStack() as stack:
        pings = {
            rank: stack.enter_context(contextlib.closing(TcpPing(*port)))
            for rank, port in ports.items()
        }
        deadline = time.monotonic() + PING_S
        while sum(not one.is_over() for one in pings.values()) and time.monotonic() < deadline:
            sleep(LOOK_S)
    return {rank: one.error for rank, one in pings.items()}


class _Lookup(NamedTuple):
    hosts: list[str]
    error: str = ""


def _look_up(names: set[str], sleep: Callable[[float], None]) -> dict[str, _Lookup]:
    """Each name gets a thread, because the caller must serve its workers meanwhile."""
    found = {name: _Lookup([name]) for name in names if _is_address(name)}

    def ask(name: str) -> None:
        try:
            rows = socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM)
            found[name] = _Lookup([str(row[4][0]) for row in rows])
        except (OSError, UnicodeError) as error:
            found[name] = _Lookup([], f"name lookup failed: {error}")

    deadline = time.monotonic() + LOOKUP_S
    for name in names.difference(found):
        LazyThread("rdzv-lookup", functools.partial(ask, name)).start()
    while len(found) < len(names) and time.monotonic() < deadline:
        sleep(LOOK_S)
    return {name: found.get(name, _Lookup([], "name lookup timed out")) for name in names}


def _is_address(host: str) -> bool:
    try:
        _address(host, 0)
    except OSError, UnicodeError:
        return False
    return True


class TcpPing:
    """One attempt, which never blocks. Call `is_over` until it is true or the time is up."""

    def __init__(self, host: str, port: int) -> None:
        self.error = "timed out"
        """It is empty after a success."""
        self._sock: socket.socket | None = None
        self._has_sent = False
        try:
            family, address = _address(host, port)
            self._sock = socket.socket(family)
            self._sock.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                self._sock.connect(address)
        except OSError as error:
            self._fail(error)

    def is_over(self) -> bool:
        if self._sock is not None:
            try:
                self._advance(self._sock)
            except BlockingIOError:
                pass
            except OSError as error:
                self._fail(error)
        return self._sock is None

    def close(self) -> None:
        if self._sock is not None:
            self._sock.close()
            self._sock = None

    def _advance(self, sock: socket.socket) -> None:
        """Send one full packet. A virtual switch passes a batch of them, whatever its MTU."""
        if not self._has_sent:
            sock.send(b"", socket.MSG_NOSIGNAL)  # This raises until it is connected.
            size = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
            sock.send(bytes(min(size, PING_BYTES_MAX)), socket.MSG_NOSIGNAL)
            self._has_sent = True
        # A peer that has closed the connection answers the packet with a reset.
        is_reset = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in _RESETS
        if not is_reset and _has_unacknowledged_bytes(sock):
            self.error = TOO_LARGE
        else:
            self.error = ""
            self.close()

    def _fail(self, error: OSError) -> None:
        is_refused = isinstance(error, ConnectionRefusedError)
        self.error = REFUSED if is_refused else transport.reason(error)
        self.close()


def _has_unacknowledged_bytes(sock: socket.socket) -> bool:
    with contextlib.suppress(OSError):  # A sandbox may not tell.
        return any(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)))
    return False
