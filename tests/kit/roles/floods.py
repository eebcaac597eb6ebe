"""Load on a server on loopback. Each flood is bounded in rate and ends by itself."""

import asyncio
import contextlib
import os
import resource
import selectors
import socket
import time

from rdzv_proto import limits
from rdzv_proto import messages as msg
from tests.kit.peer import AsyncPeer, Frame, Peer, hello, reset_on_close, world
from tests.kit.roles import report

HOST, RUN = "127.0.0.1", "attack"
KEYS = [f"{i:06d}" for i in range(limits.KEYS_PER_REQUEST_MAX)]

BATCH = 256
"""The number of requests in one write. Their ids can repeat, since none is recorded or waits."""

REQUESTS: dict[str, msg.Request] = {
    "heartbeat": msg.Heartbeat(),
    "get": msg.KvGet(key="missing"),
    "list": msg.KvList(values=True),
    "count": msg.KvCount(prefix="0"),
    "check many": msg.KvCheck(keys=KEYS),
    "get many": msg.KvMultiGet(keys=KEYS),
    "wait for many": msg.KvWait(keys=[*KEYS[:-1], "missing"]),
    "get large": msg.KvGet(key="large"),
}

IDLE_PER_S = 2_000
IDLE_LIFE_S = 60.0
IDLE_MAX = 1_200
"""A server that gave each of these connections 2 s would make honest clients time out. A higher
number would make the tests depend on the speed of the machine."""

SOURCES = {
    "same": [HOST],
    "one": ["127.0.0.5"],
    "many": [f"127.0.1.{number}" for number in range(1, 251)],
}

_IP_BIND_ADDRESS_NO_PORT = 24
"""Leaves the choice of a port to `connect`, so that other tests can still bind any port."""


def fill(peer: Peer) -> None:
    """Set the keys that `REQUESTS` ask for."""
    peer.expect(msg.KvMultiSet(keys=KEYS, values=[b"v"] * len(KEYS)), msg.Done)
    peer.expect(msg.KvSet(key="large", value=b"x" * limits.VALUE_BYTES_MAX), msg.Done)


class Flooder(AsyncPeer):
    """A session that repeats one request without waiting for the replies."""

    answered = 0

    async def flood(self, request: msg.Request, rate: float) -> None:
        count = BATCH if len(self.encode(request)[1]) * BATCH <= 4 << 20 else 1
        batch = b"".join(self.encode(request, 1000 + i)[1] for i in range(count))
        due_at = time.monotonic()
        while True:
            await self.loop.sock_sendall(self.sock, batch)
            due_at += count / rate
            await asyncio.sleep(due_at - time.monotonic())  # noqa: TID251 (it sets the rate)

    def decode(self) -> Frame | None:
        if self.welcome is None:
            return super().decode()
        # Decoding the replies would make this side the bottleneck.
        self.answered += sum(1 for _ in iter(self.frames.pop, None))
        return None


async def requests(port: int, op: str, sessions: int, rate: float, seconds: float) -> None:
    """Send one of `REQUESTS` from each session, `rate` times a second."""
    os.nice(19)
    peers = [Flooder() for _ in range(sessions)]
    for number, peer in enumerate(peers):
        await peer.open(port, hello(RUN, f"flood{number}", lease_s=60))
    began = time.monotonic()
    floods = [asyncio.create_task(peer.flood(REQUESTS[op], rate)) for peer in peers]
    failed, _ = await asyncio.wait(floods, timeout=seconds)
    closed = [peer.lost for peer in peers if peer.lost] + [repr(task) for task in failed]
    answered = [peer.answered for peer in peers]
    report("done", seconds=time.monotonic() - began, answered=answered, closed=closed)


def gathers(port: int, sessions: int, size: int, seconds: float) -> None:
    """Meet at one barrier after another, each node with a payload of `size` bytes."""
    os.nice(19)
    with world((HOST, port), RUN, sessions) as (peers, joined):
        ask = msg.Barrier(fence=joined[0].fence, name="b", payload=bytes(size), timeout_ms=60_000)
        rounds, deadline = 0, time.monotonic() + seconds
        while time.monotonic() < deadline:
            for peer, request_id in [(peer, peer.post(ask)) for peer in peers]:
                assert isinstance(peer.answer(request_id), msg.Released)
                peer.post(msg.Heartbeat(acknowledged=request_id))
            rounds += 1
    report("done", rounds=rounds)


def drips(port: int, count: int, opening: str, data: str) -> None:
    """Open connections that send `opening` at once and then `data` at two bytes a second."""
    peers = [Peer((HOST, port)) for _ in range(count)]
    report("connected")
    for chunk in (bytes.fromhex(opening), *(bytes([byte]) for byte in bytes.fromhex(data))):
        for peer in peers:
            peer.send(chunk)
        time.sleep(0.5)
    time.sleep(IDLE_LIFE_S)


def idlers(port: int, source: str, opening: str, head_start: int) -> None:
    """Keep opening connections that send `opening` and then nothing."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    held, sources = selectors.DefaultSelector(), SOURCES[source]
    began, opened = time.monotonic(), 0
    while (elapsed_s := time.monotonic() - began) < IDLE_LIFE_S:
        while opened < elapsed_s * IDLE_PER_S and len(held.get_map()) < min(IDLE_MAX, hard - 16):
            sock = socket.socket()
            reset_on_close(sock)
            sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
            sock.bind((sources[opened % len(sources)], 0))
            with contextlib.suppress(OSError):
                sock.connect((HOST, port))
                sock.send(bytes.fromhex(opening))
            held.register(sock, selectors.EVENT_READ, sock)
            opened += 1
            if opened == head_start:
                report("flooding")
        for key, _ in held.select(0.002):
            with contextlib.suppress(OSError):
                if key.data.recv(65536):
                    continue
            held.unregister(key.data)
            key.data.close()
