"""Thousands of nodes in one process, which all connect within a second.

`join` connects them and reports how long it took; it fails unless each gets a rank of its own.
`drop` closes their connections, and `leave` makes them leave the run first.
"""

import asyncio
import os
import resource
import time

from rdzv_proto.messages import Joined, Leave
from tests.kit.peer import AsyncPeer, hello, join
from tests.kit.roles import async_commands, report

CONNECT_S = 1.0


async def main(port: int, run: str, size: int, apart: bool = False, nice: int = 0) -> None:
    """With `apart`, each node joins a run of its own."""
    os.nice(nice)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    peers: list[AsyncPeer] = []

    async def rank(number: int) -> int:
        await asyncio.sleep(CONNECT_S * number / size)  # noqa: TID251 (it sets the rate)
        peers.append(peer := AsyncPeer())
        greeting = hello(f"{run}-{number}" if apart else run, f"n{number:05d}", lease_s=600)
        reply = await peer.open(port, greeting, join(1 if apart else size))
        assert isinstance(reply, Joined), reply
        return reply.group_rank

    async for action, _ in async_commands():
        began = time.monotonic()
        if action == "join":
            ranks = await asyncio.gather(*map(rank, range(size)))
            assert sorted(ranks) == ([0] * size if apart else list(range(size)))
        else:
            for peer in peers:
                if action == "leave":
                    peer.post(Leave(kind="finished"))
                peer.close()
            peers.clear()
        report(action, seconds=time.monotonic() - began)
