"""Checks that something listens at the address which the standbys give out for their leader.

A proxy that dies closes all connections, and so do jobs that are killed. Only its port tells
the two apart. But an address that has always refused shows nothing: the name may mean 127.0.1.1 on
this machine, or a NAT may forward the port only for others.
"""

import asyncio
import contextlib
import math
import socket
import time
from functools import partial
from typing import Any, Literal

from rdzv_server.background import SingleFlight
from rdzv_server.tls import client_hello

CHECK_S = 0.25
"""A leader must notice a dead proxy within the second that a disconnected node has to return."""

RETRY_S = 5.0
"""A proxy may start after the server. Each attempt costs a name lookup, and may never succeed."""

ANSWER_S = 1.0
"""A refusal takes one round trip. Silence alone shows nothing: a NAT may drop its own side."""

SILENT_S = 0.5
"""A proxy that has accepted a connection before is gone if it does not answer in this time."""

HOLD_S = 4.0
"""A proxy that cannot reach the server closes the connection, HAProxy after 3 s. The server itself
waits 5 s for a hello.
"""

TRIAL_S = 60.0
"""The better probe is tried again at least this often. At first it is tried sooner, because a proxy
needs some seconds to notice a new leader.
"""


Probe = Literal["connect", "wait", "speak"]
"""What to do at the address. A hang-up shows only if the probe waits or speaks."""


class OwnAddress:
    """Remembers how the address has behaved, over all terms of this server."""

    def __init__(self, *, tls: bool) -> None:
        self._tls = tls
        self.reached = False
        """It has once not refused, so a refusal means something."""
        self._probe: Probe = "connect"
        """It has once not hung up on this one, so a hang-up counts."""
        self._answered: set[object] = set()
        """These have once accepted a connection. Silence at a name with one of them counts."""
        self._trial_at, self._trial_s = -math.inf, RETRY_S
        self._lookup = SingleFlight[None]("rdzv-own-address")  # Without DNS, it takes 30 s.
        self._found: list[Any] = []
        """The last answer of the name server."""

    async def try_reaching(self, address: str) -> None:
        """A lookup that fails shows nothing."""
        self.reached = not await self.refuses(address) and bool(self._found)

    async def refuses(self, address: str) -> bool:
        """Return True if every address behind HOST:PORT turns a connection away, or is gone."""
        return await self._refuses(address, self._probe)

    async def refuses_to_answer(self, address: str) -> bool:
        """As `refuses`, but speak first. In a flood, the server closes silent connections."""
        return await self._refuses(address, "speak")

    async def try_holding(self, address: str) -> None:
        """Find a probe that it does not hang up on. A proxy that dies ends this at once.

        With TLS, speaking is better. A proxy that routes by name keeps a silent connection itself,
        even if it cannot reach the server.
        """
        probes: list[Probe] = ["speak", "wait"] if self._tls else ["wait", "speak"]
        best, other = probes
        if self._probe == best or time.monotonic() < self._trial_at:
            return
        for probe in [best] if self._probe == other else probes:
            if not await self._refuses(address, probe):
                self._probe = probe if self._answered else "connect"
                break
        self._trial_at = time.monotonic() + self._trial_s
        if self._probe != "connect":
            self._trial_s = min(2 * self._trial_s, TRIAL_S)

    async def _refuses(self, address: str, probe: Probe) -> bool:
        host, _, port = address.rpartition(":")
        try:
            attempt = self._all_refuse(host.strip("[]"), int(port), probe)
            return await asyncio.wait_for(attempt, ANSWER_S if probe == "connect" else HOLD_S)
        except OSError, ValueError:
            return False

    def _opening(self, host: str, probe: Probe) -> bytes | None:
        """The server answers without a token. Any answer will do, so no handshake is completed."""
        if probe == "speak":
            return client_hello(host) if self._tls else b"GET / HTTP/1.0\r\n\r\n"
        return b"" if probe == "wait" else None

    def _look_up(self, host: str, port: int) -> None:
        self._found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)

    async def _all_refuse(self, host: str, port: int, probe: Probe) -> bool:
        look_up = partial(self._look_up, host, port)
        if not self._found:
            await self._lookup.run(look_up)
        else:
            await self._lookup.refresh(look_up, CHECK_S)
        opening = self._opening(host, probe)
        is_known = any(to in self._answered for *_, to in self._found)
        attempts = (
            self._is_dead(family, to, opening, is_known=is_known) for family, *_, to in self._found
        )
        return all(one is True for one in await asyncio.gather(*attempts, return_exceptions=True))

    async def _is_dead(
        self, family: int, to: Any, opening: bytes | None, *, is_known: bool
    ) -> bool:
        """A proxy's pod or machine may vanish just after the proxy has closed its connections."""
        loop = asyncio.get_running_loop()
        with socket.socket(family, socket.SOCK_STREAM) as sock:
            sock.setblocking(False)
            try:
                await asyncio.wait_for(loop.sock_connect(sock, to), SILENT_S if is_known else None)
            except OSError as error:
                return is_known or isinstance(error, ConnectionError)
            self._answered.add(to)
            if opening is None:
                return False
            try:
                await loop.sock_sendall(sock, opening)
                if not await loop.sock_recv(sock, 1):
                    return True
            except ConnectionError:
                return True
            with contextlib.suppress(OSError):  # Otherwise each check would cost a handshake.
                while self._tls and await loop.sock_recv(sock, 65_536):
                    pass
            return False
