"""Checks that something listens at the address which the standbys give out for their leader.

A proxy that dies closes all connections, and so do jobs that are killed. Only its port tells
the two apart. But an address that has always refused shows nothing: the name may mean 127.0.1.1 on
this machine, or a NAT may forward the port only for others.
"""

import asyncio
import socket

CHECK_S = 0.25
"""A leader must notice a dead proxy within the second that a disconnected node has to return."""

RETRY_S = 5.0
"""A proxy may start after the server. Each attempt costs a name lookup, and may never succeed."""

ANSWER_S = 1.0
"""A refusal takes one round trip. Silence shows nothing, since a NAT may drop its own side."""


async def refuses(address: str) -> bool:
    """Return True if every address behind HOST:PORT refuses a connection."""
    host, _, port = address.rpartition(":")
    try:
        return await asyncio.wait_for(_all_refuse(host.strip("[]"), int(port)), ANSWER_S)
    except (OSError, ValueError, asyncio.TimeoutError):
        return False


async def _all_refuse(host: str, port: int) -> bool:
    loop = asyncio.get_running_loop()
    for family, kind, _, _, to in await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        with socket.socket(family, kind) as sock:
            sock.setblocking(False)
            try:
                await loop.sock_connect(sock, to)
            except ConnectionRefusedError:
                continue
            return False
    return True
