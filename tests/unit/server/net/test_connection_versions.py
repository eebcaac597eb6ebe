"""A server with two protocol versions serves clients that have either or both."""

from typing import Any

import msgpack
import pytest

from rdzv_proto import codec
from rdzv_proto import messages as msg
from rdzv_proto.codec import Codec, SupportedVersions
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import LENGTH_BYTES, preamble
from rdzv_server.core.events import Release
from rdzv_server.net.auth import Gate
from rdzv_server.net.stream import JOINED_BYTES_MAX
from tests import nextversion
from tests.nextversion import BOTH, CODEC_2, LATER, ONLY_1, ONLY_2, Nudge, Ping, Pong
from tests.unit.proto import golden
from tests.unit.proto.golden import Example
from tests.unit.server.net.conftest import Logged, Serve
from tests.unit.server.net.peers import Peer, Rig, hello_of, join_of, prove
from tests.unit.server.net.waiting import until

V1 = codec.CURRENT

CLIENTS = {"old": (ONLY_1, V1), "both": (BOTH, CODEC_2), "new": (ONLY_2, CODEC_2)}

HELLOS = [e for e in golden.load() if e["op"].startswith("hello_")]
ASKED = [e for e in golden.load() if e["op"] in msg.REQUESTS and e not in HELLOS]


@pytest.fixture
async def rig(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> Rig:
    nextversion.install(monkeypatch)
    return await serve()


async def enter(rig: Rig, name: str) -> Peer:
    """Connect as one of the `CLIENTS`, and expect a welcome in its newest version."""
    side, agreed = CLIENTS[name]
    hello = hello_of(name, client=f"client {name}", protocol_max=side.protocol_max)
    peer = await rig.connect(preamble(side.oldest.version) + side.oldest.encode(1_000, hello))
    peer.codec = agreed
    await peer.expect(msg.Welcome)
    return peer


# --- frozen frames --------------------------------------------------------------------------------


async def heard(serve: Serve, *frozen: bytes, agreed: Codec = V1) -> list[list[Any]]:
    """Send version 1 frames and a heartbeat, and return the raw answers without their times."""
    rig = await serve()
    peer = await rig.connect()
    end = agreed.encode(77_777, msg.Heartbeat())
    peer.writer.write(b"RDZV\x01\0\0\0" + b"".join(frozen) + end)
    got: list[list[Any]] = []
    while (body := await peer.body()) is not None:
        got.append(msgpack.unpackb(body))
        for field in ("left_ms", "uptime_ms"):
            got[-1][3].pop(field, None)
        if got[-1][1] == 77_777:
            break
    return got


@pytest.mark.parametrize("example", ASKED, ids=[e["name"] for e in ASKED])
async def test_s34_frozen_requests_of_version_1_get_the_answers_of_a_server_of_version_1(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, example: Example
) -> None:
    (hello,) = (e for e in HELLOS if e["name"] == "hello_node/required")
    frames = [bytes.fromhex(e["hex"]) for e in (hello, example)]
    old = await heard(serve, *frames)
    nextversion.install(monkeypatch)
    new = await heard(serve, *frames)
    assert new == old
    assert {frame[0] for frame in new} == {1}
    assert new[-1][2] == "alive", "the connection still works"


@pytest.mark.parametrize("example", HELLOS, ids=[e["name"] for e in HELLOS])
async def test_s34_frozen_hellos_of_version_1_are_answered_as_by_a_server_of_version_1(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, example: Example
) -> None:
    """The `all-2` examples offer newer versions too, so they are answered in version 2."""
    frame = bytes.fromhex(example["hex"])
    old = await heard(serve, frame)
    nextversion.install(monkeypatch)
    newer = example["payload"].get("protocol_max", 0) > 1
    new = await heard(serve, frame, agreed=CODEC_2 if newer else V1)
    assert [answer[1:] for answer in new] == [answer[1:] for answer in old]
    assert {answer[0] for answer in old} == {1}
    assert {answer[0] for answer in new} == {2 if newer else 1}


async def test_t21_a_frame_of_another_version_is_refused_after_the_welcome(rig: Rig) -> None:
    """Its fields may mean something else in the agreed version."""
    peer = await enter(rig, "both")
    peer.writer.write(V1.encode(1, join_of(1)))
    refusal = await peer.until(msg.Error)
    assert refusal.code == ErrorCode.MALFORMED
    assert refusal.message == "a frame of protocol version 1, where version 2 was agreed on"
    assert "r" not in rig.server.tables.runs, "no node has joined"
    await peer.beat()


# --- one server, clients of all kinds -------------------------------------------------------------


async def test_s34_clients_of_both_versions_meet_in_one_run(rig: Rig) -> None:
    peers = {name: await enter(rig, name) for name in CLIENTS}
    for peer in peers.values():
        peer.send(join_of(3))
    worlds = {name: await peer.until(msg.Joined) for name, peer in peers.items()}
    assert sorted(world.group_rank for world in worlds.values()) == [0, 1, 2]
    fence = worlds["old"].fence

    # A barrier is requested and released in both encodings.
    barrier = msg.Barrier(fence=fence, name="b", timeout_ms=9_000, vote=False)
    for peer in peers.values():
        peer.send(barrier)
    ends = {name: await peer.until(msg.Released) for name, peer in peers.items()}
    assert ends["old"] == msg.Released(round=1, committed=False, against=[0, 1, 2])
    assert ends["both"] == ends["new"] == msg.Released(round=1, committed=False)

    # A request of version 2 is answered, and its push skips clients of version 1.
    peers["new"].send(Ping(text="x"))
    assert await peers["new"].until(Pong) == Pong(text="x")
    assert await peers["both"].until(Nudge) == Nudge(by="new")
    peers["old"].send(msg.Heartbeat())
    assert await peers["old"].next() == msg.Alive(), "no push came first"

    peers["old"].send(msg.Members(run="r"))
    page = await peers["old"].until(msg.MemberPage)
    seen = {row.name: (row.protocol, row.client) for row in page.members}
    assert seen == {
        "old": (1, "client old"), "both": (2, "client both"), "new": (2, "client new"),
    }  # fmt: skip

    # One push to all: each reads it in its own version.
    peers["old"].writer.close()
    await until(lambda: len(rig.server.tables.connections) == 2)
    rig.skip(1)  # the reconnect grace
    for name in ("both", "new"):
        ended = (await peers[name].until(msg.ViewChanged)).view.ended
        assert ended is not None
        assert ended.kind == "lost"


@pytest.mark.parametrize("size", [1, JOINED_BYTES_MAX], ids=["joined", "shared"])
async def test_s34_one_reply_to_many_requests_is_encoded_once_for_each_version(
    rig: Rig, size: int
) -> None:
    peers = {name: await enter(rig, name) for name in CLIENTS}
    reply = msg.Released(round=1, payloads=[b"x" * size], against=[2])
    to = [(conn, 7) for conn in rig.server.tables.connections]
    for order in (to, to[::-1]):  # one version's encoding must not affect the other
        rig.server._execute([Release(tuple(order), reply)])
        rig.server.pace.flush()
        assert await peers["old"].next() == reply
        for name in ("both", "new"):
            assert await peers[name].next() == msg.Released(round=1, payloads=[b"x" * size])


async def test_s34_an_operation_of_version_2_is_unknown_on_a_connection_of_version_1(
    rig: Rig,
) -> None:
    peer = await enter(rig, "old")
    peer.writer.write(CODEC_2.encode(1, Ping(text="x")))
    error = await peer.expect(msg.Error)
    assert error.code == ErrorCode.UNSUPPORTED
    assert error.message == "unknown operation 'ping' (protocol version 1)"
    peer.send(msg.Heartbeat())
    assert await peer.next() == msg.Alive(), "the connection stays"


async def test_s34_the_status_shows_the_supported_versions(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    for spoken, seen in ((ONLY_1, (1, 0)), (BOTH, (2, 1)), (ONLY_2, (2, 0))):
        nextversion.install(monkeypatch, spoken)
        rig = await serve()
        peer = await rig.connect(preamble(spoken.oldest.version))
        peer.codec = spoken.oldest
        peer.send(msg.HelloAdmin())
        await peer.until(msg.Welcome)
        peer.send(msg.Status())
        status = await peer.until(msg.ServerStatus)
        assert (status.protocol, status.protocol_min) == seen


# --- no version in common -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("server", "client", "text"),
    [
        (ONLY_1, ONLY_2, "the client speaks protocol version 2, this server version 1 (rdzv test)"),
        (ONLY_1, LATER, "the client speaks protocol version 2, this server version 1 (rdzv test)"),
        (ONLY_2, ONLY_1, "the client speaks protocol version 1 (me 1), this server version 2 (rdzv test)"),
        (LATER, ONLY_1, "the client speaks protocol version 1 (me 1), this server versions 2 to 3 (rdzv test)"),
    ],
)  # fmt: skip
async def test_s34_a_version_mismatch_is_refused_and_names_both_sides(
    serve: Serve,
    monkeypatch: pytest.MonkeyPatch,
    server: SupportedVersions,
    client: SupportedVersions,
    text: str,
    logged: Logged,
) -> None:
    nextversion.install(monkeypatch, server)
    rig = await serve()
    peer = await rig.connect(preamble(client.oldest.version))
    peer.codec = server.oldest
    hello = hello_of("a", client="me 1", protocol_max=client.protocol_max)
    peer.writer.write(client.oldest.encode(1, hello))
    goodbye = await peer.next()
    assert goodbye == msg.Goodbye(code=ErrorCode.UNSUPPORTED, message=text)
    assert await peer.body() is None
    (line,) = logged["version_refused"]
    assert line["reason"] == text


@pytest.mark.parametrize("version", [0, 3, 255])
async def test_a_preamble_of_a_version_that_is_not_spoken_is_refused_unread(
    rig: Rig, version: int
) -> None:
    peer = await rig.connect(b"RDZV" + bytes((version, 0, 0, 0)))
    goodbye = await peer.expect(msg.Goodbye)
    assert f"version {version}, this server versions 1 to 2" in goodbye.message
    assert await peer.body() is None


# --- with a token ---------------------------------------------------------------------------------


@pytest.mark.parametrize("touched", [False, True], ids=["as it was sent", "made older on its way"])
async def test_t21_s34_a_downgraded_hello_fails_the_proof(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, gate: Gate, touched: bool
) -> None:
    """An attacker removes `protocol_max`, so that both sides would use the older version."""
    nextversion.install(monkeypatch)
    rig = await serve(gate=gate)
    peer = await rig.connect()
    sent, arrived = (
        V1.encode(1_000, hello_of("a", protocol_max=newest)) for newest in (2, 0 if touched else 2)
    )
    peer.writer.write(preamble(1) + arrived)
    peer.codec = V1 if touched else CODEC_2
    challenge = await peer.expect(msg.Welcome)
    answer, proof = prove(sent[LENGTH_BYTES:], challenge.challenge)
    if touched:
        assert (await peer.ask(answer, msg.Error)).code == ErrorCode.UNAUTHENTICATED
    else:
        assert (await peer.ask(answer, msg.Welcome)).proof == proof
