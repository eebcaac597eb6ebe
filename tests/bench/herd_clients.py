"""Many clients in one process, each with the production session and backoff on asyncio.

The command `drop` aborts all connections at once. The process fails if any node is lost.
"""

import asyncio
import hashlib
import random
import time
from pathlib import Path
from typing import Any

import uvloop

from rdzv.credentials import Credentials
from rdzv.engine.tls import context
from rdzv.session import reconnect
from rdzv.session.auth import Prover
from rdzv.session.events import Answered, SessionState, StateChanged
from rdzv.session.session import ClientSession
from rdzv_proto import auth
from rdzv_proto.auth import Grant, Scope, Token
from rdzv_proto.messages import Ended, HelloNode, Join, Joined, Policy, View
from tests.kit.roles import async_commands, report

RUN = "herd"


class Client(asyncio.Protocol):
    """One node."""

    def __init__(self, crowd: "Crowd", number: int) -> None:
        self._crowd = crowd
        # A client on the host `bench` generates ids like this, so one certificate covers all.
        node_id = f"bench-{number}-{number:06x}"
        hello = HelloNode(
            run=RUN, node_id=node_id, name=node_id, lease_ms=crowd.lease_ms,
            incarnation=hashlib.sha256(node_id.encode()).digest()[:16],
        )  # fmt: skip
        self.session = ClientSession(hello, random.Random(number), time.monotonic())
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._attempt: asyncio.Task[None] | None = None
        self.session.request(
            Join(policy=Policy(min_nodes=crowd.world, max_nodes=crowd.world,
                               join_timeout_ms=300_000))
        )  # fmt: skip

    def drop(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        der = None
        if (found := transport.get_extra_info("ssl_object")) is not None:
            der = found.getpeercert(binary_form=True)
        prover = Prover(
            self._crowd.token, lambda: self._crowd.rng.randbytes(auth.NONCE_BYTES),
            certificate=auth.certificate_digest(der),
        )  # fmt: skip
        self.session.connected(time.monotonic(), prover)
        self.step()

    def data_received(self, data: bytes) -> None:
        self.session.received(time.monotonic(), data)
        self.step()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.session.disconnected(time.monotonic(), str(exc or "closed"))
        self.step()

    def step(self) -> None:
        """Send pending data, handle the session's events, and set the next timer."""
        session, now = self.session, time.monotonic()
        session.tick(now)
        if session.wants_disconnect and self._transport is not None:
            self._transport.abort()
        data = session.data_to_send()
        if data and self._transport is not None:
            self._transport.write(data)
        for event in session.events():
            match event:
                case Answered(reply=Joined()):
                    self._crowd.joined()
                case StateChanged(state=SessionState.CONNECTED, away_s=away_s) if away_s:
                    self._crowd.back(away_s)
                case Answered() | StateChanged(state=SessionState.OVER) | View(ended=Ended()):
                    raise SystemExit(f"a node was refused or lost: {event}")
                case _:
                    pass
        if self._timer is not None:
            self._timer.cancel()
        due = session.next_deadline()
        if due is not None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(max(0.0, due - time.monotonic()), self._due)

    def _due(self) -> None:
        again = self.session.reconnect
        due = again.attempt_at is not None and time.monotonic() >= again.attempt_at
        if due and (self._attempt is None or self._attempt.done()):
            patience_s = again.attempt_s
            self.session.connecting()
            self._attempt = asyncio.ensure_future(self._connect(patience_s))
        self.step()

    async def _connect(self, patience_s: float) -> None:
        crowd = self._crowd
        name = None if crowd.tls is None else "server"
        patience_s += 0.0 if crowd.tls is None else reconnect.HANDSHAKE_S
        crowd.connects += 1
        try:
            connecting = asyncio.get_running_loop().create_connection(
                lambda: self, "127.0.0.1", crowd.port, ssl=crowd.tls, server_hostname=name
            )
            await asyncio.wait_for(connecting, patience_s)
        except (OSError, asyncio.TimeoutError) as error:
            if self._transport is None:
                self.session.disconnected(time.monotonic(), repr(error))
                self.step()


class Crowd:
    """All clients of this process."""

    def __init__(self, size: int, port: int, world: int, lease_s: float, **access: str) -> None:
        self.port, self.world, self.lease_ms = port, world, round(lease_s * 1000)
        self.token: Token | None = None
        if "token_file" in access:
            master = auth.parse(Path(access["token_file"]).read_text().strip())
            self.token = master.derive(Grant(Scope.JOIN, RUN))
        self.tls = context(Credentials(**access)) if "tls_ca" in access else None
        self.rng = random.SystemRandom()
        self.connects = self._joined = 0
        self._size = size
        self._away_s: list[float] = []

    def joined(self) -> None:
        self._joined += 1
        if self._joined == self._size:
            report("joined")

    def back(self, away_s: float) -> None:
        self._away_s.append(away_s)
        if len(self._away_s) == self._size:
            report("back", away_s=self._away_s, connects=self.connects)
            self._away_s = []

    async def run(self, first: int) -> None:
        clients = [Client(self, first + number) for number in range(self._size)]
        for client in clients:
            client.step()
        async for _ in async_commands():
            self.connects = 0
            for client in clients:
                client.drop()


def main(first: int, end: int, **options: Any) -> None:
    uvloop.run(Crowd(end - first, **options).run(first))
