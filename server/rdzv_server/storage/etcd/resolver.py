"""Looks up the names of etcd's members. A leader must outlive a slow or failed name server."""

import asyncio
import contextlib
import socket

import aiohttp
from aiohttp.abc import ResolveResult

FRESH_S = 0.25
"""A working name server answers within this time, and most of an attempt is left for etcd."""

_known: dict[tuple[str, int], list[ResolveResult]] = {}
"""The last answers. They outlive a term, because an outage may end one."""


class MemberResolver(aiohttp.ThreadedResolver):
    """Only the first lookup of a name can fail or take long. Later ones need not be awaited."""

    def __init__(self) -> None:
        super().__init__()
        self._asking: dict[tuple[str, int], asyncio.Task[None]] = {}

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        name, lookup = (host, port), super().resolve

        async def ask_again() -> None:
            with contextlib.suppress(OSError):
                _known[name] = await lookup(host, port, family)

        if name not in _known:
            _known[name] = await lookup(host, port, family)
        elif name not in self._asking or self._asking[name].done():
            self._asking[name] = asyncio.create_task(ask_again())
            await asyncio.wait([self._asking[name]], timeout=FRESH_S)
        return _known[name]

    async def close(self) -> None:
        for task in self._asking.values():
            task.cancel()
        await asyncio.gather(*self._asking.values(), return_exceptions=True)
