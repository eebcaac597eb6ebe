"""Works around a TCPStore client, which cannot be interrupted while it connects or waits."""

import contextlib
import os
import socket
import time
from collections.abc import Callable
from datetime import timedelta

from torch.distributed import DistNetworkError

CONNECT_S = 5.0
"""The timeout of a plain connection that looks for a store."""

OPEN_TIMEOUT = timedelta(seconds=60)
"""torch would keep trying a dead store for half an hour. But its reverse lookups count too, and
take up to 30 s with dead name servers.
"""

RETRY_MIN_S, RETRY_MAX_S = 0.001, 0.1
"""Pauses while rank 0 opens its store. torch's own client would sleep for 0.3 s or more."""


def await_listener(host: str, port: int, timeout: timedelta, is_over: Callable[[], object]) -> None:
    """Wait until a store takes connections, unless its world is over first."""
    deadline, pause_s = time.monotonic() + timeout.total_seconds(), RETRY_MIN_S
    while True:
        try:
            with socket.create_connection((host, port), CONNECT_S) as sock:
                if sock.getsockname() != sock.getpeername():
                    return
        except OSError as error:
            if is_over() or time.monotonic() > deadline:
                raise DistNetworkError(f"no store at {host} port {port}: {error}") from None
        time.sleep(pause_s)
        pause_s = min(1.2 * pause_s, RETRY_MAX_S)


def shut_down(how: int, is_chosen: Callable[[socket.socket], bool]) -> None:
    """Shut down connections of this process that C++ owns."""
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            # This flag only keeps Python from changing the mode of a socket that it does not own.
            kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
            sock = socket.socket(socket.AF_INET, kind, 0, descriptor)
            try:
                if isinstance(sock.getsockname(), tuple) and is_chosen(sock):
                    sock.shutdown(how)
            finally:
                sock.detach()
