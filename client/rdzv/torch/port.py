"""Reserves MASTER_PORT until worker 0 listens on it.

The agent binds a socket with SO_REUSEADDR but does not listen. The kernel then skips this port when
it hands out free ones. Worker 0's TCPStore also sets SO_REUSEADDR, so it can still bind and listen.
Unlike a port in TIME_WAIT, this reservation does not expire.

A worker that binds the port without SO_REUSEADDR gets "address in use". That also happens under
torch's own backends, where the agent listens on the port.
"""

import socket

LOOPBACK = "127.0.0.1"
"""Rank 0 connects to its own store here, whatever address the others use."""


class ReservedPort:
    """Holds a free port of this machine until it is released."""

    def __init__(self) -> None:
        self._sock = bind_free_port()
        self.port: int = self._sock.getsockname()[1]

    def release(self) -> None:
        self._sock.close()


def bind_free_port() -> socket.socket:
    """Bind `::` for both families, as TCPStore does, or IPv4 where there is no IPv6."""
    try:
        return _bound(socket.AF_INET6, "::")
    except OSError:
        return _bound(socket.AF_INET, "0.0.0.0")  # nosec B104 (nothing is read)


def _bound(family: socket.AddressFamily, host: str) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.bind((host, 0))
    except OSError:
        sock.close()
        raise
    return sock
