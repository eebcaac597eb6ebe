"""Nodes that only send heartbeats, and measure their round trips.

Heartbeats go out on schedule, answered or not, so a stalled server is charged for each one that it
delays. A round trip ends when the kernel has the reply, not when this process reads it. An idle
process that echoes the same frames shows how much delay is due to the machine.

`check` reports the lost nodes and the longest silence that this process caused since the last
check. `stop` reports the lost nodes and all round trips, as pairs of send time and milliseconds.
"""

import asyncio
import contextlib
import os
import socket
import struct
import subprocess
import time

from rdzv_proto import messages as msg
from tests.kit.peer import AsyncPeer, hello, join
from tests.kit.roles import async_commands, report

SO_TIMESTAMPNS = 35  # The socket module lacks this constant.
DRAIN_S = 10.0
ECHO_S = 0.02


def _now_ns() -> int:
    return time.clock_gettime_ns(time.CLOCK_REALTIME)  # The kernel stamps packets with this clock.


class Heart(AsyncPeer):
    """One node."""

    def __init__(self) -> None:
        super().__init__()
        self.sock.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        self.in_flight: dict[int, tuple[float, int]] = {}
        self.trips: list[tuple[float, float]] = []
        self.silence_s = 0.0
        self.stopped = False
        self._sent_at = time.monotonic()

    def beat(self, due_at: float, interval_s: float) -> None:
        if self.lost or self.stopped:
            return
        now, now_ns = time.monotonic(), _now_ns()
        self.in_flight[self.post(msg.Heartbeat())] = now, now_ns
        self._note_silence()
        self._sent_at = now
        # Beats that this process slept through are skipped.
        due_at = (due_at if due_at + interval_s > now else now) + interval_s
        self.loop.call_at(due_at, self.beat, due_at, interval_s)

    def _note_silence(self) -> None:
        # We can be preempted anywhere, so count from before one send until after the next.
        self.silence_s = max(self.silence_s, time.monotonic() - self._sent_at)

    def receive(self) -> bytes:
        data, control, _, _ = self.sock.recvmsg(65536, 256)
        self._received_ns = _now_ns()
        for _, _, timestamp in control:
            seconds, nanoseconds = struct.unpack("qq", timestamp)
            self._received_ns = seconds * 1_000_000_000 + nanoseconds
        return data

    def answered(self, request_id: int, at_ns: int) -> None:
        sent_at, sent_ns = self.in_flight.pop(request_id)
        self.trips.append((sent_at, max(0, at_ns - sent_ns) / 1e6))

    def handle(self, request_id: int, message: msg.Message) -> None:
        if isinstance(message, msg.Alive):
            self.answered(request_id, self._received_ns)
        elif isinstance(message, msg.ViewChanged) and message.view.ended is not None:
            self.close(message.view.ended.reason)
        else:
            super().handle(request_id, message)

    def close(self, reason: str = "closed") -> None:
        self._note_silence()
        super().close(reason)


class Echo(Heart):
    """Sends its heartbeats to `cat` instead of a server."""

    def __init__(self) -> None:
        super().__init__()
        self.sock.close()
        self.sock, far = socket.socketpair()
        self._cat = subprocess.Popen(["cat"], stdin=far.fileno(), stdout=far.fileno())
        self.loop.add_reader(self.sock, self._echoed)
        self.beat(time.monotonic(), ECHO_S)

    def _echoed(self) -> None:
        for _ in self.frames.split(self.sock.recv(65536)):
            self.answered(min(self.in_flight), _now_ns())


async def main(
    port: int, run: str, nodes: int, interval_s: float, lease_s: float, apart: bool = False
) -> None:
    """Form one world, or with `apart` one run for each node."""
    with contextlib.suppress(OSError):  # Our own delays would look like those of the server.
        os.setpriority(os.PRIO_PROCESS, 0, -10)

    async def start(number: int) -> Heart:
        heart = Heart()
        greeting = hello(f"{run}-{number}" if apart else run, f"heart{number}", lease_s=lease_s)
        reply = await heart.open(port, greeting, join(1 if apart else nodes))
        assert isinstance(reply, msg.Joined), reply
        due_at = time.monotonic() + interval_s * number / nodes
        heart.loop.call_at(due_at, heart.beat, due_at, interval_s)
        return heart

    echo, starts = Echo(), map(start, range(nodes))
    hearts = [await one for one in starts] if apart else await asyncio.gather(*starts)
    report("formed")
    async for action, _ in async_commands():
        silence_s = max(heart.silence_s for heart in hearts)
        for heart in hearts:
            heart.silence_s, heart.stopped = 0.0, action == "stop"
        trips = {"beats": await _drain(hearts), "echoes": echo.trips} if action == "stop" else {}
        lost = [f"heart{i}: {heart.lost}" for i, heart in enumerate(hearts) if heart.lost]
        report(action, lost=lost, silence_s=silence_s, **trips)


async def _drain(hearts: list[Heart]) -> list[tuple[float, float]]:
    """Wait for the last replies. A heartbeat without one counts with the time that it waited."""
    deadline = time.monotonic() + DRAIN_S
    while any(heart.in_flight for heart in hearts) and time.monotonic() < deadline:
        await asyncio.sleep(ECHO_S)  # noqa: TID251 (polling)
    for heart in hearts:
        for request_id in list(heart.in_flight):
            heart.answered(request_id, _now_ns())
    return [trip for heart in hearts for trip in heart.trips]
