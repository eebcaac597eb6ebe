"""A server in the test's own process, and raw clients for it."""

import asyncio
import contextlib
import itertools
from typing import Any

from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING, Token, Transcript
from rdzv_proto.framing import PREAMBLE, FrameBuffer
from rdzv_server.net.server import Server
from tests.unit.server.net.waiting import PATIENCE_S

MASTER = Token(EVERYTHING, b"m" * 32)


def hello_of(name: str, run: str = "r", **more: Any) -> msg.HelloNode:
    incarnation = name.encode().ljust(16, b".")
    return msg.HelloNode(run=run, node_id=name, name=name, incarnation=incarnation, **more)


def join_of(nodes: int, **more: Any) -> msg.Join:
    return msg.Join(policy=msg.Policy(min_nodes=nodes, max_nodes=nodes, **more))


def prove(
    body: bytes, challenge: bytes, token: Token = MASTER, certificate: bytes = b""
) -> tuple[msg.Authenticate, bytes]:
    """Return the answer to a challenge, and the proof that the server must give in return."""
    transcript = Transcript(body, challenge, b"n" * 32, token.grant, certificate)
    message = msg.Authenticate(
        key=bytes.fromhex(token.key), scope=token.grant.scope.value, run=token.grant.run,
        nonce=b"n" * 32, proof=transcript.client_proof(token.secret),
    )  # fmt: skip
    return message, transcript.server_proof(token.secret)


class Peer:
    """The client's end of a connection. All messages must be in the version of its `codec`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.codec = codec.CURRENT
        self._frames = FrameBuffer(limits.FRAME_BYTES_MAX_CLIENT)
        self._ids = itertools.count(1)

    async def exchange(self, data: bytes, answer: bytes) -> None:
        self.writer.write(data)
        assert await asyncio.wait_for(self.reader.readexactly(len(answer)), PATIENCE_S) == answer

    async def trickle(self, data: bytes) -> None:
        for byte in data:
            self.writer.write(bytes((byte,)))
            await self.writer.drain()

    async def rest(self) -> bytes:
        """Read up to the end of the stream."""
        return await asyncio.wait_for(self.reader.read(), PATIENCE_S)

    async def dropped(self) -> None:
        """Expect the connection to be closed or reset without another byte."""
        with contextlib.suppress(ConnectionError):
            assert await self.rest() == b""

    def send(self, message: msg.Message) -> int:
        request_id = next(self._ids)
        self.writer.write(self.codec.encode(request_id, message))
        return request_id

    async def body(self) -> bytes | None:
        """Read the next frame, or return None at the end of the stream."""
        while (body := self._frames.pop()) is None:
            data = await asyncio.wait_for(self.reader.read(1 << 20), PATIENCE_S)
            if not data:
                return None
            self._frames.feed(data)
        return body

    async def next_frame(self) -> tuple[int, msg.AnyReply | msg.AnyPush] | None:
        if (body := await self.body()) is None:
            return None
        assert codec.version_of(body) == self.codec.version
        return self.codec.decode_answer(body)

    async def next(self) -> msg.AnyReply | msg.AnyPush | None:
        frame = await self.next_frame()
        return None if frame is None else frame[1]

    async def expect[M: msg.Message](self, kind: type[M]) -> M:
        message: object = await self.next()
        assert isinstance(message, kind), message
        return message

    async def until[M: msg.Message](self, kind: type[M]) -> M:
        """Skip to the next message of a kind."""
        message: object
        while not isinstance(message := await self.next(), kind):
            assert message is not None, f"the stream ended before a {kind.__name__}"
        return message

    async def ask[M: msg.Message](self, request: msg.Message, kind: type[M]) -> M:
        self.send(request)
        return await self.expect(kind)

    async def beat(self) -> None:
        await self.ask(msg.Heartbeat(), msg.Alive)

    async def hello(self, name: str = "a", lease_s: float = 5, run: str = "r") -> msg.Welcome:
        self.writer.write(PREAMBLE)
        self.send(hello_of(name, run, lease_ms=round(lease_s * 1000)))
        return await self.until(msg.Welcome)

    async def join_alone(self, **policy: Any) -> msg.Joined:
        self.send(join_of(1, **policy))
        return await self.until(msg.Joined)


class Dialer:
    """Opens connections to a local port, and closes them at the end."""

    def __init__(self, port: int) -> None:
        self.port = port
        self._peers: list[Peer] = []

    async def connect(self, data: bytes = b"", port: int = 0, **options: Any) -> Peer:
        peer = Peer(*await asyncio.open_connection("127.0.0.1", port or self.port, **options))
        self._peers.append(peer)
        peer.writer.write(data)
        return peer

    async def hang_up(self) -> None:
        while self._peers:
            writer = self._peers.pop().writer
            writer.transport.abort()
            with contextlib.suppress(OSError):
                await writer.wait_closed()


class Rig(Dialer):
    """A running server and its clients."""

    def __init__(self, server: Server, port: int, accepting: asyncio.Server) -> None:
        super().__init__(port)
        self.server, self.accepting = server, accepting

    async def node(self, name: str, lease_s: float = 5, run: str = "r") -> Peer:
        peer = await self.connect()
        await peer.hello(name, lease_s, run)
        return peer

    def skip(self, seconds: float) -> None:
        """Move the core's clock forward."""
        self.server.tables.clock.stalled_s -= seconds

    async def close(self) -> None:
        self.accepting.close()
        await self.server.shut_down()
        await self.hang_up()
