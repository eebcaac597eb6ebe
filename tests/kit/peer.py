"""The client side of the protocol, without the checks, retries and heartbeats of the library.

`PeerProtocol` does no IO. `Peer` adds a blocking socket to it, and `AsyncPeer` an asyncio socket.
"""

import asyncio
import contextlib
import itertools
import os
import socket
import struct
import time
from collections.abc import Callable, Iterator
from typing import Any, Protocol, Self

from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.framing import PREAMBLE, FrameBuffer

Frame = tuple[int, msg.AnyReply | msg.AnyPush]

TIMEOUT_S = 20.0
"""The time limit for a reply that must come. It is long so that a busy machine fails no test."""


class Listener(Protocol):
    """A server or a proxy."""

    host: str
    port: int


def join(world: int, **fields: Any) -> msg.Join:
    """Build a request to join a world of a fixed size."""
    policy = msg.Policy(min_nodes=world, max_nodes=world, last_call_timeout_ms=0)
    return msg.Join(policy=policy, **fields)


def agent_join(world: int, number: int) -> msg.Join:
    """Build a join with all that a torchrun agent puts into it under a scheduler."""
    host = f"10.0.{number // 256}.{number % 256}"
    return join(
        world,
        address=msg.Address(host, 40_000, interfaces=[msg.Interface("host", "eth0", f"{host}/16")]),
        launch=msg.Launch(
            user="ada",
            script="/jobs/ada/train.py",
            arguments=bytes(16),
            job="4711",
            folder="/jobs/ada",
        ),
    )


def hello(run: str, node: str, /, *, lease_s: float = 30, **fields: Any) -> msg.HelloNode:
    """Build the hello of a new process. `fields` can override any field."""
    usual: dict[str, Any] = {"run": run, "node_id": node, "name": node}
    usual |= {"incarnation": os.urandom(16), "lease_ms": round(lease_s * 1000)}
    return msg.HelloNode(**usual | fields)


def reset_on_close(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


class PeerProtocol:
    """Numbers and encodes requests, and decodes the bytes that are fed into `frames`."""

    def __init__(self) -> None:
        self.ids = itertools.count(1)
        self.frames = FrameBuffer(limits.FRAME_BYTES_MAX_CLIENT)
        self.hello_sent: msg.HelloNode | None = None
        self.welcome: msg.Welcome | None = None

    def encode(self, request: msg.Request, request_id: int | None = None) -> tuple[int, bytes]:
        """Return the id and the frame of a request."""
        if isinstance(request, msg.HelloNode):
            self.hello_sent = request
        request_id = next(self.ids) if request_id is None else request_id
        return request_id, codec.encode(request_id, request)

    def decode(self) -> Frame | None:
        """Return the next complete frame, if there is one. A push has the id 0."""
        if (body := self.frames.pop()) is None:
            return None
        request_id, message = codec.decode_answer(body)
        if isinstance(message, msg.Welcome):
            self.welcome = message
        return request_id, message

    @property
    def resume(self) -> msg.Resume:
        """The proof with which another connection can take over this session."""
        welcome = self.welcome
        assert welcome is not None
        return msg.Resume(epoch=welcome.epoch, session=welcome.session, token=welcome.token)


class Peer(PeerProtocol):
    """A blocking connection. `receive_bytes` sets the size of the kernel's receive buffer."""

    def __init__(self, server: Listener | tuple[str, int], receive_bytes: int = 0) -> None:
        super().__init__()
        address = server if isinstance(server, tuple) else (server.host, server.port)
        self.sock = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        if receive_bytes:
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock.settimeout(TIMEOUT_S)
        self.sock.connect(address)

    def send(self, data: bytes) -> None:
        """Send bytes. It is not an error if the server has closed the connection."""
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            self.sock.sendall(data)

    def _receive(self, deadline: float) -> bytes:
        self.sock.settimeout(max(0.001, deadline - time.monotonic()))
        try:
            return self.sock.recv(1 << 18)
        except ConnectionResetError:
            return b""

    def read_to_end(self, timeout_s: float = TIMEOUT_S) -> bytes:
        deadline = time.monotonic() + timeout_s
        return b"".join(iter(lambda: self._receive(deadline), b""))

    def post(self, request: msg.Request, request_id: int | None = None) -> int:
        """Send a request without waiting for the reply, and return its id."""
        request_id, data = self.encode(request, request_id)
        self.send(data)
        return request_id

    def next(self, timeout_s: float = TIMEOUT_S) -> Frame | None:
        """Wait for the next frame. Return None at the end of the stream."""
        deadline = time.monotonic() + timeout_s
        while (frame := self.decode()) is None and (data := self._receive(deadline)):
            self.frames.feed(data)
        return frame

    def answer(self, request_id: int, timeout_s: float = TIMEOUT_S) -> msg.Reply:
        """Wait for the reply to a request, skipping all frames before it."""
        deadline, message = time.monotonic() + timeout_s, None
        while (frame := self.next(deadline - time.monotonic())) is not None:
            number, message = frame
            if number == request_id:
                assert isinstance(message, msg.Reply)
                return message
        raise AssertionError(f"the stream ended before the reply; the last message was {message}")

    def ask(self, request: msg.Request, timeout_s: float = TIMEOUT_S) -> msg.Reply:
        return self.answer(self.post(request), timeout_s)

    def expect[M: msg.Message](self, request: msg.Request, kind: type[M]) -> M:
        """Send a request and check the type of its reply."""
        reply = self.ask(request)
        assert isinstance(reply, kind), reply
        return reply

    def refused(self, request: msg.Request) -> msg.Error:
        return self.expect(request, msg.Error)

    def goodbye(self) -> msg.Goodbye | None:
        """Read to the end of the stream, and return the server's goodbye if it sent one."""
        goodbyes = [m for _, m in iter(self.next, None) if isinstance(m, msg.Goodbye)]
        return goodbyes[-1] if goodbyes else None

    def hello(self, run: str, node: str, /, **fields: Any) -> msg.Reply:
        """Send the preamble and the hello of a node. The reply may be an error."""
        self.send(PREAMBLE)
        return self.ask(hello(run, node, **fields))

    def node(self, run: str, node: str, /, **fields: Any) -> Peer:
        """Open a session as a node."""
        self.send(PREAMBLE)
        self.expect(hello(run, node, **fields), msg.Welcome)
        return self

    def admin(self) -> Peer:
        """Open a session as an admin tool."""
        self.send(PREAMBLE)
        self.expect(msg.HelloAdmin(), msg.Welcome)
        return self

    def reset(self) -> None:
        reset_on_close(self.sock)
        self.close()

    def close(self) -> None:
        self.sock.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncPeer(PeerProtocol):
    """A connection on the running event loop. One process can hold thousands of them."""

    def __init__(self) -> None:
        super().__init__()
        self.sock = socket.socket()
        self.sock.setblocking(False)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.loop = asyncio.get_running_loop()
        self.lost = ""
        """The reason why the connection ended. It is empty until then."""
        self._waiting: dict[int, asyncio.Future[msg.Message]] = {}

    async def open(self, port: int, *requests: msg.Request) -> msg.Message:
        """Connect, send the preamble and the requests in one write, and return the last reply."""
        ids, frames = zip(*map(self.encode, requests), strict=True)
        self._waiting[ids[-1]] = reply = self.loop.create_future()
        # Send without yielding to the other peers first. The server evicts silent connections.
        self.sock.connect_ex(("127.0.0.1", port))
        await self.loop.sock_sendall(self.sock, PREAMBLE + b"".join(frames))
        self.loop.add_reader(self.sock.fileno(), self._readable)
        return await reply

    def post(self, request: msg.Request) -> int:
        """Send a small request without waiting for the reply, and return its id."""
        request_id, data = self.encode(request)
        try:
            self.sock.sendall(data)
        except OSError as error:
            self.close(f"sending: {error}")
        return request_id

    def receive(self) -> bytes:
        return self.sock.recv(1 << 18)

    def _readable(self) -> None:
        try:
            data = self.receive()
        except OSError as error:
            self.close(str(error))
            return
        if not data:
            self.close("end of stream")
            return
        self.frames.feed(data)
        while (frame := self.decode()) is not None:
            self.handle(*frame)

    def handle(self, request_id: int, message: msg.Message) -> None:
        if isinstance(message, msg.Goodbye):
            self.close(message.message)
        elif request_id in self._waiting:
            self._waiting.pop(request_id).set_result(message)

    def close(self, reason: str = "closed") -> None:
        if not self.lost:
            self.lost = reason
            self.loop.remove_reader(self.sock.fileno())
            self.sock.close()
            while self._waiting:
                self._waiting.popitem()[1].set_exception(ConnectionError(reason))


@contextlib.contextmanager
def many(connect: Callable[[], Peer], count: int) -> Iterator[list[Peer]]:
    """Hold `count` connections open during the block."""
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(connect()) for _ in range(count)]


@contextlib.contextmanager
def world(
    server: Listener | tuple[str, int], run: str, size: int
) -> Iterator[tuple[list[Peer], list[msg.Joined]]]:
    """Form a generation, and yield its peers and their replies in rank order."""
    with many(lambda: Peer(server), size) as peers:
        # The lease is long because peers send no heartbeats.
        ids = [p.node(run, f"n{i}", lease_s=600).post(join(size)) for i, p in enumerate(peers)]
        replies = list(map(Peer.answer, peers, ids, strict=False))
        joined = [reply for reply in replies if isinstance(reply, msg.Joined)]
        assert [reply.group_rank for reply in joined] == list(range(size)), replies
        yield peers, joined
