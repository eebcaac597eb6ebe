"""Drives a client session with hand-made server bytes, in virtual time."""

import random
from typing import Any

from rdzv.session.auth import Prover
from rdzv.session.events import Answered, Event, StateChanged
from rdzv.session.session import ClientSession
from rdzv.session.wire import Hello
from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.framing import PREAMBLE, FrameBuffer

HELLO = msg.HelloNode(run="llama", node_id="node-1", name="node-1", incarnation=b"i" * 16)
TOKEN = b"t" * 16
JOIN = msg.Join(policy=msg.Policy(min_nodes=2, max_nodes=4))
FENCE = msg.Fence(7, 1)
ADD = msg.KvAdd(fence=FENCE, key="n", delta=1)
WORKER = msg.HelloWorker(
    run="llama", node_id="node-1", fence=FENCE, rank=0, worker_token=TOKEN, incarnation=b"w" * 16
)
LEASE_S = 15.0


def joined(fence: msg.Fence = FENCE, **more: Any) -> msg.Joined:
    fields: dict[str, Any] = {"group_rank": 0, "world_size": 2, "digest": b"d", "reason": "all in"}
    return msg.Joined(fence=fence, **(fields | more))


class Driver:
    """A session and the two ends of its wire."""

    def __init__(self, hello: Hello = HELLO, *, connect_timeout_s: float = 60.0) -> None:
        self.now = 100.0
        self.prover: Prover | None = None
        self.hello_body = b""
        """The bytes of the last hello."""
        self.session = ClientSession(
            hello,
            random.Random(1),
            self.now,
            connect_timeout_s=connect_timeout_s,
            reconnect_timeout_s=30.0,
            where="host:29500",
        )

    def connect(self, *, suspect: bool = False) -> list[tuple[int, msg.AnyRequest]]:
        self.session.connecting()
        self.session.connected(self.now, self.prover, suspect=suspect)
        data = self.session.data_to_send()
        assert data.startswith(PREAMBLE), "a connection starts with the preamble"
        return self._read(data[len(PREAMBLE) :])

    def sent(self) -> list[tuple[int, msg.AnyRequest]]:
        return self._read(self.session.data_to_send())

    def receive(self, request_id: int, message: msg.AnyReply | msg.AnyPush) -> None:
        self.session.received(self.now, codec.encode(request_id, message))

    def drop(self, reason: str = "the server closed the connection") -> None:
        self.session.disconnected(self.now, reason)

    def wants_disconnect(self) -> bool:
        return self.session.wants_disconnect

    def hang_up(self) -> None:
        """Close the connection, which the session must have asked for."""
        assert self.wants_disconnect()
        self.session.disconnected(self.now, self.session.last_error)

    def fail_attempt(self, reason: str) -> None:
        self.session.connecting()
        self.drop(reason)

    def answer_hello(self, reply: msg.AnyReply) -> None:
        ((hello_id, _),) = self.connect()
        self.receive(hello_id, reply)

    def next_attempt(self) -> float:
        assert self.session.reconnect.attempt_at is not None
        return self.session.reconnect.attempt_at

    def failure(self) -> msg.Error:
        assert self.session.over
        assert self.session.failure is not None
        return self.session.failure

    def welcome(self, **fields: Any) -> list[tuple[int, msg.AnyRequest]]:
        """Connect and welcome the session. Return the requests that follow."""
        ((hello_id, _),) = self.connect()
        return self.greet(hello_id, **fields)

    def greet(self, hello_id: int, **fields: Any) -> list[tuple[int, msg.AnyRequest]]:
        """Accept a hello. Return the requests that follow."""
        given: dict[str, Any] = {
            "server": "rdzv test",
            "instance": "i1",
            "epoch": 7,
            "session": 3,
            "token": TOKEN,
            "lease_ms": round(LEASE_S * 1000),
        }
        self.receive(hello_id, msg.Welcome(**(given | fields)))
        return self.sent()

    def ask(self, message: msg.AnyRequest = JOIN) -> int:
        return self.session.request(message)

    def in_generation(self, fence: msg.Fence = FENCE) -> None:
        """Join a generation, and discard the resulting frames and events."""
        self.welcome()
        self.receive(self.ask(), joined(fence))
        self.sent()
        self.events()

    def advance(self, seconds: float) -> None:
        self.now += seconds
        self.session.tick(self.now)

    def events(self) -> list[Event]:
        return self.session.events()

    def answers(self) -> dict[int, msg.AnyReply]:
        """Return the new replies by request id, and discard other events."""
        return {e.request_id: e.reply for e in self.events() if isinstance(e, Answered)}

    def _read(self, data: bytes) -> list[tuple[int, msg.AnyRequest]]:
        frames = FrameBuffer(limits.FRAME_BYTES_MAX)
        frames.feed(data)
        got = []
        while (body := frames.pop()) is not None:
            got.append(codec.decode_request(body))
            if isinstance(got[-1][1], msg.HelloNode | msg.HelloWorker | msg.HelloAdmin):
                self.hello_body = body
        assert len(frames) == 0, "half a frame was sent"
        return got


def only[E](events: list[Event], kind: type[E]) -> E:
    (found,) = [e for e in events if isinstance(e, kind)]
    return found


def changes(events: list[Event]) -> list[StateChanged]:
    return [e for e in events if isinstance(e, StateChanged)]
