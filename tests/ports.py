"""Ports for tests that must name a port before they listen on it.

The kernel may give a released port to any other process. These ports are outside its range, and
each process picks them at random.
"""

import random
import socket
from contextlib import ExitStack

LOW, HIGH = 12_000, 32_000
"""This range is above the usual services and below the kernel's ephemeral ports."""

_random = random.SystemRandom()


def free_ports(count: int) -> tuple[int, int]:
    """Return the first and the last of `count` consecutive free ports on 127.0.0.1."""
    for _ in range(100):
        low = _random.randrange(LOW, HIGH - count)
        with ExitStack() as stack:
            try:
                for port in range(low, low + count):
                    stack.enter_context(socket.socket()).bind(("127.0.0.1", port))
            except OSError:
                continue
        return low, low + count - 1
    raise AssertionError("no neighbouring free ports")


def free_port() -> int:
    return free_ports(1)[0]


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as sock:
            sock.bind(("::1", 0))
    except OSError:
        return False
    return True
