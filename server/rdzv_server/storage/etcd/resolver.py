"""Looks up the names of etcd's members. A leader must outlive a slow or failed name server."""

import socket
from functools import partial

from aiohttp.abc import AbstractResolver, ResolveResult

from rdzv_server.background import SingleFlight

FRESH_S = 0.25
"""A working name server answers within this time, and most of an attempt is left for etcd."""

_known: dict[tuple[str, int], list[ResolveResult]] = {}
"""The last answers. They outlive a term, because an outage may end one."""

_asking: dict[tuple[str, int], SingleFlight[None]] = {}
"""The last lookups. One that hangs outlives its term too, and must not delay the next."""


class MemberResolver(AbstractResolver):
    """Only the first lookup of a name can fail or take long. Later ones need not be awaited."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        name = host, port
        asking = _asking.setdefault(name, SingleFlight("rdzv-etcd-name"))
        look_up = partial(_look_up, host, port, family)
        if name not in _known:
            await asking.run(look_up)
        else:
            await asking.refresh(look_up, FRESH_S)
        return _known[name]

    async def close(self) -> None:
        pass


def is_unresolved(host: str) -> bool:
    """True if this name was asked for, and has never had an answer."""
    return any(name[0] == host and name not in _known for name in _asking)


def _look_up(host: str, port: int, family: socket.AddressFamily) -> None:
    found = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG)
    _known[host, port] = [
        ResolveResult(
            hostname=host,
            host=socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0],
            port=port,
            family=kind,
            proto=proto,
            flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
        )
        for kind, _, proto, _, address in found
    ]
