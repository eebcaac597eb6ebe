"""A TCP proxy that delays, drops, resets or forgets what passes through it."""

import contextlib
import queue
import random
import socket
import threading
import time
from dataclasses import dataclass, field
from typing import Literal

from rdzv_proto import codec, limits
from rdzv_proto.framing import FrameBuffer
from tests.kit.peer import reset_on_close

Direction = Literal["up", "down"]
"""Data goes up to the server and down to the client."""


@dataclass
class _Link:
    near: socket.socket
    far: socket.socket
    used_at: float = field(default_factory=time.monotonic)
    muted: bool = False
    frames: FrameBuffer = field(default_factory=lambda: FrameBuffer(limits.FRAME_BYTES_MAX_CLIENT))

    def shutdown(self) -> None:
        for sock in (self.near, self.far):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def reset(self) -> None:
        self.muted = True
        for sock in (self.near, self.far):
            with contextlib.suppress(OSError):
                reset_on_close(sock)
                sock.shutdown(socket.SHUT_RD)  # This wakes the reader and sends nothing.


@dataclass
class Proxy:
    """Forwards connections to the port `target` on loopback. Faults can change at any time."""

    target: int
    delay_s: float = 0.0
    """Delay all data by this much in each direction."""
    jitter: float = 0.0
    """Shorten each delay at random by up to this fraction. Data stays in order."""
    cut: Direction | None = None
    """Discard everything in one direction, even the end of a stream. New connections hang."""
    swallow_every: int = 0
    """Discard every n-th reply and close its connection, after the request has taken effect."""
    reset_after_s: tuple[float, float] | None = None
    """Reset each connection after a random time in this range."""
    forget_after_s: float = float("inf")
    """Silently stop forwarding a connection that was idle for this long, as firewalls do."""
    host: str = "127.0.0.1"
    port: int = 0
    losses: int = 0
    """The number of connections that the last three faults have broken."""
    ended: int = 0
    """The number of connections that are over."""

    def __post_init__(self) -> None:
        self._listener = socket.create_server((self.host, self.port), backlog=256)
        self.port = self._listener.getsockname()[1]
        self.endpoint = f"{self.host}:{self.port}"
        self._rng = random.Random(14)
        self._replies = 0
        self._links: list[_Link] = []
        self._lock = threading.Lock()
        self._thawed = threading.Event()
        self._thawed.set()
        self._accepting = threading.Thread(target=self._accept, daemon=True)
        self._accepting.start()

    def freeze(self) -> None:
        """Hold back all data and all ends of streams until `drop` is called."""
        self._thawed.clear()

    def drop(self) -> None:
        """Close all connections."""
        self._thawed.set()
        for link in list(self._links):
            link.shutdown()

    def reset(self) -> None:
        for link in list(self._links):
            link.reset()

    def close(self) -> None:
        # Stop listening first, because a dropped client reconnects at once.
        self._listener.shutdown(socket.SHUT_RDWR)
        self._accepting.join()
        self._listener.close()
        self.drop()

    def _accept(self) -> None:
        with contextlib.suppress(OSError), contextlib.ExitStack() as ignored:
            while True:
                near, _ = self._listener.accept()
                if self.cut is not None:
                    ignored.enter_context(near)
                    continue
                link = _Link(near, socket.socket())
                self._links.append(link)
                threading.Thread(target=self._serve, args=(link,), daemon=True).start()

    def _serve(self, link: _Link) -> None:
        with link.near, link.far, contextlib.suppress(OSError):
            link.far.settimeout(2)
            # Keep the address that the client used, so that firewall rules can match it.
            link.far.connect((link.near.getsockname()[0], self.target))
            link.far.settimeout(None)
            threads = []
            for way, source, sink in (("up", link.near, link.far), ("down", link.far, link.near)):
                chunks: queue.Queue[tuple[float, bytes]] = queue.Queue(256)
                threads += [
                    threading.Thread(target=self._read, args=(source, chunks)),
                    threading.Thread(target=self._write, args=(link, way, sink, chunks)),
                ]
            for thread in threads:
                thread.start()
            if self.reset_after_s is not None:
                threads[0].join(self._rng.uniform(*self.reset_after_s))
                self.losses += threads[0].is_alive()
                link.reset()
            for thread in threads:
                thread.join()
        self._links.remove(link)
        self.ended += 1

    def _read(self, source: socket.socket, chunks: queue.Queue[tuple[float, bytes]]) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                delay_s = self.delay_s * (1 - self._rng.uniform(0, self.jitter))
                chunks.put((time.monotonic() + delay_s, data))
        chunks.put((0, b""))

    def _write(
        self, link: _Link, way: str, sink: socket.socket, chunks: queue.Queue[tuple[float, bytes]]
    ) -> None:
        for due_at, data in iter(chunks.get, (0, b"")):
            self._thawed.wait()
            time.sleep(max(0, due_at - time.monotonic()))
            if not link.muted and time.monotonic() - link.used_at > self.forget_after_s:
                link.muted = True
                self.losses += 1
            link.used_at = time.monotonic()
            with contextlib.suppress(OSError):
                if self.swallow_every and way == "down":
                    self._send_or_swallow(link, data)
                elif not link.muted and self.cut != way:
                    sink.sendall(data)
        self._thawed.wait()
        if not link.muted and self.cut != way:
            with contextlib.suppress(OSError):
                sink.shutdown(socket.SHUT_WR)

    def _send_or_swallow(self, link: _Link, data: bytes) -> None:
        for body in link.frames.split(data):
            request_id, _ = codec.decode_answer(body)
            with self._lock:
                self._replies += request_id != 0
                if request_id and self._replies % self.swallow_every == 0:
                    self.losses += 1
                    link.shutdown()
                    return
            link.near.sendall(len(body).to_bytes(4, "big") + body)
