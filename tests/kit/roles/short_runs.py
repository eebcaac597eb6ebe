"""Many short runs of two nodes each, which set keys and meet at barriers.

With the kind `close` the nodes leave at the end, and with `kill` they stay until the process is
killed. With `half` only one of the two comes, and waits.
"""

import asyncio
import sys

from rdzv import AsyncClient
from tests.kit.roles import report

KEYS, VALUE = [f"k{i}" for i in range(100)], b"x" * 1024


async def _play(endpoint: str, run: str, kind: str) -> object:
    count = 1 if kind == "half" else 2
    clients = [AsyncClient(endpoint, run=run, min_nodes=2, name=f"n{i}") for i in range(count)]
    joining = asyncio.gather(*(client.join(timeout=600) for client in clients))
    if kind == "half":
        await clients[0].kv.multi_set(KEYS, [VALUE] * len(KEYS))
        return joining
    worlds = await joining
    await worlds[0].kv.multi_set(KEYS, [VALUE] * len(KEYS))
    await clients[0].kv.set("of the run", VALUE)
    for number in range(3):
        await asyncio.gather(*(world.barrier(f"b{number}", payload=b"p") for world in worlds))
    if kind == "close":
        for client in clients:
            await client.leave("finished")
            await client.close()
    return clients


async def main(endpoint: str, kind: str, numbers: list[int]) -> None:
    held = await asyncio.gather(*(_play(endpoint, f"{kind}-{n}", kind) for n in numbers))
    report("ready", runs=len(held))
    sys.stdin.read()
