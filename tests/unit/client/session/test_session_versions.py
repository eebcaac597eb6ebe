"""Version negotiation with older and newer servers."""

import random
from typing import Any, cast

import msgpack
import pytest

from rdzv.session.events import Answered, SessionState
from rdzv.session.session import ClientSession
from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.codec import Codec, SupportedVersions
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import FrameBuffer
from tests.nextversion import BOTH, CODEC_2, LATER, ONLY_1, ONLY_2, Nudge, Ping, Pong
from tests.unit.client.driver import HELLO, TOKEN
from tests.unit.proto import golden
from tests.unit.proto.golden import Example

PING = cast("msg.AnyRequest", Ping(text="x"))
OPENS = (msg.HelloNode, msg.HelloWorker, msg.HelloAdmin, msg.Authenticate, msg.Heartbeat)

ASKED = [e for e in golden.load() if e["op"] in msg.REQUESTS and msg.REQUESTS[e["op"]] not in OPENS]
PUSHED = [e for e in golden.load() if e["op"] in msg.PUSHES and e["op"] != msg.Goodbye.op]


class Line:
    """A session whose frames the test handles in any version."""

    def __init__(self, supported: SupportedVersions) -> None:
        self.session = ClientSession(
            HELLO, random.Random(1), 100.0, where="host:1", supported=supported
        )

    def open(self) -> tuple[bytes, list[Any]]:
        """Connect, and return the preamble and the unpacked hello."""
        self.session.connecting()
        self.session.connected(100.0)
        data = self.session.data_to_send()
        (hello,) = self.bodies(data[8:])
        return data[:8], msgpack.unpackb(hello)

    def welcome(self, server: Codec) -> list[Any]:
        """Complete the handshake and return the hello."""
        _, hello = self.open()
        welcome = msg.Welcome(
            server="rdzv test", instance="i", epoch=7, session=3, token=TOKEN, lease_ms=15_000
        )
        self.receive(server, hello[1], welcome)
        return hello

    def receive(self, server: Codec, request_id: int, message: msg.Message) -> None:
        self.session.received(100.0, server.encode(request_id, message))

    def sent(self) -> list[bytes]:
        return self.bodies(self.session.data_to_send())

    @staticmethod
    def bodies(data: bytes) -> list[bytes]:
        frames = FrameBuffer(limits.FRAME_BYTES_MAX)
        return list(frames.split(data))

    def answers(self) -> list[Any]:
        return [e.reply for e in self.session.events() if isinstance(e, Answered)]


# --- the hello ------------------------------------------------------------------------------------


def test_s34_a_single_version_client_sends_the_frozen_hello() -> None:
    preamble, hello = Line(ONLY_1).open()
    assert preamble == b"RDZV\x01\0\0\0"
    assert "protocol_max" not in hello[3]


@pytest.mark.parametrize(
    ("supported", "oldest", "newest"), [(BOTH, 1, 2), (LATER, 2, 3), (ONLY_2, 2, None)]
)
def test_s34_a_hello_announces_the_range_of_versions(
    supported: SupportedVersions, oldest: int, newest: int | None
) -> None:
    preamble, hello = Line(supported).open()
    assert preamble == b"RDZV" + bytes((oldest, 0, 0, 0))
    assert hello[0] == oldest
    assert hello[3].get("protocol_max") == newest


# --- with a server of version 1 -------------------------------------------------------------------


@pytest.mark.parametrize("example", ASKED, ids=[e["name"] for e in ASKED])
def test_s34_requests_to_a_version_1_server_match_the_frozen_frames(example: Example) -> None:
    line = Line(BOTH)
    line.welcome(codec.CURRENT)
    frozen = bytes.fromhex(example["hex"])[4:]
    request_id = line.session.request(cast("msg.AnyRequest", golden.rebuild(example)))
    (body,) = line.sent()
    version, own_id, op, payload = msgpack.unpackb(frozen)
    assert (version, own_id, op) == (1, example["request_id"], example["op"])
    assert body == msgpack.packb([1, request_id, op, payload])


@pytest.mark.parametrize("example", PUSHED, ids=[e["name"] for e in PUSHED])
def test_s34_every_push_of_a_server_of_version_1_is_understood(example: Example) -> None:
    line = Line(BOTH)
    line.welcome(codec.CURRENT)
    line.session.received(100.0, bytes.fromhex(example["hex"]))
    assert line.session.connected_now
    assert not line.session.wants_disconnect


def test_a_request_that_the_version_lacks_fails_locally() -> None:
    line = Line(BOTH)
    line.welcome(codec.CURRENT)
    line.session.request(PING)
    assert line.sent() == []
    (error,) = line.answers()
    assert error.code == ErrorCode.UNSUPPORTED
    assert error.message == (
        "ping is not in protocol version 1, which host:1 uses; this client speaks versions 1 to 2"
    )
    assert error.action


def test_an_early_request_is_checked_once_the_version_is_known() -> None:
    line = Line(BOTH)
    line.session.request(PING)
    assert line.answers() == []
    line.welcome(codec.CURRENT)
    assert [reply.code for reply in line.answers()] == [ErrorCode.UNSUPPORTED]
    assert line.sent() == []

    line = Line(BOTH)
    line.session.request(PING)
    line.welcome(CODEC_2)
    (body,) = line.sent()
    assert CODEC_2.decode_request(body)[1] == PING


# --- with a server of both versions ---------------------------------------------------------------


def test_s34_the_version_of_the_welcome_is_used_afterwards() -> None:
    line = Line(BOTH)
    line.welcome(CODEC_2)
    assert line.session.wire.version == 2
    barrier = msg.Barrier(name="b", timeout_ms=5_000)
    request_id = line.session.request(barrier)
    (body,) = line.sent()
    assert msgpack.unpackb(body) == [2, request_id, "barrier", {"name": "b", "within_ms": 5_000}]
    line.receive(CODEC_2, request_id, msg.Released(round=1, against=[1]))
    assert line.answers() == [msg.Released(round=1)]
    ping_id = line.session.request(PING)
    line.receive(CODEC_2, ping_id, Pong(text="x"))
    assert line.answers() == [Pong(text="x")]
    line.receive(CODEC_2, 0, Nudge(by="a"))
    assert line.session.connected_now


def test_s34_each_connection_negotiates_its_own_version() -> None:
    """The server is upgraded and then rolled back."""
    line = Line(BOTH)
    line.welcome(codec.CURRENT)
    request_id = line.session.request(msg.Barrier(name="b", timeout_ms=9))
    assert [codec.version_of(body) for body in line.sent()] == [1]
    for server in (CODEC_2, codec.CURRENT):
        line.session.disconnected(100.0, "it is upgraded")
        hello = line.welcome(server)
        assert hello[0] == 1
        assert hello[3]["resume"]["session"] == 3
        (again,) = line.sent()
        assert codec.version_of(again) == server.version
        assert server.decode_request(again) == (request_id, msg.Barrier(name="b", timeout_ms=9))


@pytest.mark.parametrize(("supported", "server"), [(ONLY_1, CODEC_2), (LATER, codec.CURRENT)])
def test_an_unsupported_version_ends_only_the_connection(
    supported: SupportedVersions, server: Codec
) -> None:
    line = Line(supported)
    line.welcome(server)
    assert line.session.wants_disconnect
    assert not line.session.over
    assert line.session.last_error == (
        "host:1 does not speak the rdzv protocol (it chose protocol version "
        f"{server.version}; this client speaks {supported})"
    )


def test_s34_no_version_in_common_is_final_and_both_sides_are_named() -> None:
    line = Line(LATER)
    line.open()
    text = "the client speaks protocol versions 2 to 3, this server version 1 (rdzv 0.1.0)"
    line.receive(codec.CURRENT, 0, msg.Goodbye(code=ErrorCode.UNSUPPORTED, message=text))
    assert line.session.state is SessionState.OVER
    assert line.session.failure == msg.Error(
        code=ErrorCode.UNSUPPORTED,
        message=text,
        action="Upgrade the older side; both versions are in the message.",
    )


# --- growth within a version ----------------------------------------------------------------------


def test_a_push_that_is_newer_than_this_client_is_skipped() -> None:
    line = Line(ONLY_1)
    line.welcome(codec.CURRENT)
    request_id = line.session.request(msg.KvGet(key="k"))
    new = msgpack.packb([1, 0, "weather", {"sky": "blue"}])
    line.session.received(100.0, len(new).to_bytes(4, "big") + new)
    line.receive(codec.CURRENT, 0, msg.Notice(message="hear"))
    assert line.session.connected_now
    assert not line.session.wants_disconnect
    assert msg.Notice(message="hear") in line.session.events()
    line.receive(codec.CURRENT, request_id, msg.Error(code=ErrorCode.WAIT_TIMEOUT, message="no"))
    assert len(line.answers()) == 1


def test_a_malformed_reply_ends_the_connection() -> None:
    for body in ([1, 5, "weather", {}], [1, 0, "notice", {}], [1, 0]):
        line = Line(ONLY_1)
        line.welcome(codec.CURRENT)
        data = msgpack.packb(body)
        line.session.received(100.0, len(data).to_bytes(4, "big") + data)
        assert line.session.wants_disconnect
        assert "does not speak the rdzv protocol" in line.session.last_error
