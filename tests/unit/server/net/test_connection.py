"""Hello, challenge and proof on real sockets."""

import gc
import math
import socket
import weakref
from unittest.mock import Mock

import msgspec
import pytest

from rdzv.session.auth import Prover
from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import LENGTH_BYTES, PREAMBLE
from rdzv_server.core.rules import descriptors
from rdzv_server.net.admission import Admission, Stage
from rdzv_server.net.auth import Delays, Gate
from rdzv_server.net.pacing import NO_RUN
from rdzv_server.net.stream import CLOSED_MS
from rdzv_server.storage.base import StorageError, Stored
from tests.unit.server.net.conftest import Logged, Serve
from tests.unit.server.net.peers import MASTER, Peer, Rig, hello_of, join_of, prove
from tests.unit.server.net.waiting import until

UNKNOWN = Token(EVERYTHING, b"w" * 32)
WRONG = Token(EVERYTHING, b"w" * 32, MASTER.key)
HELLO_ID = 99_999
NODE = hello_of("n")


@pytest.fixture
async def rig(serve: Serve, gate: Gate) -> Rig:
    return await serve(gate=gate)


async def begin(rig: Rig, hello: msg.AnyRequest = NODE) -> tuple[Peer, bytes, bytes]:
    """Send a hello. Return the connection, the hello's body and the challenge."""
    frame = codec.encode(HELLO_ID, hello)
    peer = await rig.connect(PREAMBLE + frame)
    challenge = await peer.expect(msg.Welcome)
    return peer, frame[LENGTH_BYTES:], challenge.challenge


async def enter[M: msg.Message](
    rig: Rig, kind: type[M], hello: msg.AnyRequest = NODE, token: Token = MASTER
) -> tuple[Peer, M]:
    """Send a hello and its proof, and expect an answer of this kind."""
    peer, body, challenge = await begin(rig, hello)
    return peer, await peer.ask(prove(body, challenge, token)[0], kind)


async def test_t2_the_challenge_reveals_nothing(rig: Rig) -> None:
    peer = await rig.connect(PREAMBLE)
    reply = await peer.ask(NODE, msg.Welcome)
    assert reply == msg.Welcome(server="rdzv", instance="", epoch=0, challenge=reply.challenge)


async def test_t2_a_correct_proof_is_welcomed_with_the_servers_proof(rig: Rig) -> None:
    peer, body, challenge = await begin(rig)
    message, proof = prove(body, challenge)
    welcome = await peer.ask(message, msg.Welcome)
    assert welcome.session
    assert welcome.proof == proof
    await peer.join_alone()


@pytest.mark.parametrize("token", [UNKNOWN, WRONG])
async def test_t2_a_wrong_token_is_refused_and_logged_with_its_peer(
    rig: Rig, logged: Logged, token: Token
) -> None:
    peer, reply = await enter(rig, msg.Error, token=token)
    assert reply.code == ErrorCode.UNAUTHENTICATED
    assert token.key in reply.message
    assert await peer.next() is None
    (line,) = logged["auth_failed"]
    assert str(line["peer"]).startswith("127.0.0.1:")


async def test_a_server_without_tokens_logs_a_client_that_has_one(
    serve: Serve, logged: Logged
) -> None:
    rig = await serve()
    await begin(rig)
    assert not logged["auth_failed"]
    await begin(rig, hello_of("m", ticket=Prover(MASTER).ticket()))
    (line,) = logged["auth_failed"]
    assert "runs without --token-file" in str(line["reason"])


async def test_t19_unknown_keys_and_wrong_secrets_look_the_same(rig: Rig) -> None:
    _, one = await enter(rig, msg.Error, token=UNKNOWN)
    _, other = await enter(rig, msg.Error, token=WRONG)
    assert one.message.replace(UNKNOWN.key, "KEY") == other.message.replace(WRONG.key, "KEY")


async def test_t2_without_a_proof_nothing_happens(rig: Rig) -> None:
    for request in (join_of(1), msg.Heartbeat(), msg.ListRuns()):
        refused = await (await rig.connect(PREAMBLE)).ask(request, msg.Error)
        assert refused.code == ErrorCode.NOT_A_MEMBER
    peer = await rig.connect(PREAMBLE)
    await peer.ask(NODE, msg.Welcome)
    await peer.ask(join_of(1), msg.Error)
    assert not rig.server.tables.sessions


async def test_t6_a_challenge_is_good_for_one_try(rig: Rig) -> None:
    peer, body, challenge = await begin(rig)
    peer.send(prove(body, challenge, WRONG)[0])
    refused = await peer.ask(prove(body, challenge)[0], msg.Error)
    assert refused.code == ErrorCode.UNAUTHENTICATED
    assert await peer.next() is None
    assert not rig.server.tables.sessions


async def test_t6_a_proof_that_was_seen_on_another_connection_opens_nothing(rig: Rig) -> None:
    peer, body, challenge = await begin(rig)
    seen, _ = prove(body, challenge)
    await peer.ask(seen, msg.Welcome)
    thief, _, _ = await begin(rig)
    await thief.ask(seen, msg.Error)


async def test_t6_a_proof_without_a_challenge_is_refused(rig: Rig) -> None:
    peer = await rig.connect(PREAMBLE)
    refused = await peer.ask(prove(b"", b"c" * 32)[0], msg.Error)
    assert refused.code == ErrorCode.NOT_A_MEMBER


async def test_t21_a_relayed_proof_does_not_open_a_session_for_another_node(rig: Rig) -> None:
    """A hello that was changed on the way has another transcript."""
    peer, _, challenge = await begin(rig)
    other = codec.encode(1, hello_of("m"))
    await peer.ask(prove(other[LENGTH_BYTES:], challenge)[0], msg.Error)


async def test_t5_a_wrong_proof_does_not_touch_the_session_it_names(rig: Rig) -> None:
    owner, welcome = await enter(rig, msg.Welcome)
    resume = msg.Resume(welcome.epoch, welcome.session, welcome.token)
    stolen = hello_of("n", attempt=9, resume=resume)
    await enter(rig, msg.Error, stolen, UNKNOWN)
    await owner.beat()


async def test_t3_a_run_token_sees_its_own_run_only(rig: Rig) -> None:
    for run in ("a", "b"):
        hello = hello_of("n", run)
        node, _ = await enter(rig, msg.Welcome, hello)
        await node.join_alone()
    token = MASTER.derive(Grant(Scope.READ, "a"))
    peer, _ = await enter(rig, msg.Welcome, msg.HelloAdmin(), token)
    runs = await peer.ask(msg.ListRuns(), msg.Runs)
    assert [run.run for run in runs.runs] == ["a"]


async def test_t3_a_token_of_another_run_is_refused_and_closed(rig: Rig, logged: Logged) -> None:
    peer, reply = await enter(rig, msg.Error, token=MASTER.derive(Grant(Scope.JOIN, "other")))
    assert reply.code == ErrorCode.NOT_PERMITTED
    assert await peer.next() is None
    assert logged["auth_failed"]


async def test_t19_a_right_proof_is_not_delayed_by_wrong_ones_of_its_address(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Delays, "next_s", lambda *_: 3600.0)
    for _ in range(5):
        peer, body, challenge = await begin(rig)
        peer.send(prove(body, challenge, WRONG)[0])
    await enter(rig, msg.Welcome)


async def test_after_a_hello_that_was_refused_the_next_needs_a_new_proof(rig: Rig) -> None:
    """A client whose session is gone sends a new hello on the same connection."""
    stale = hello_of("n", resume=msg.Resume(1, 1, b"t" * 16))
    peer, reply = await enter(rig, msg.Error, stale)
    assert reply.code == ErrorCode.UNKNOWN_EPOCH
    request_id = peer.send(NODE)
    body = codec.encode(request_id, NODE)[LENGTH_BYTES:]
    challenge = await peer.expect(msg.Welcome)
    welcome = await peer.ask(prove(body, challenge.challenge)[0], msg.Welcome)
    assert welcome.session


async def test_t8_large_frames_are_refused_before_the_proof(rig: Rig) -> None:
    peer, _, _ = await begin(rig)
    peer.writer.write((limits.FRAME_BYTES_MAX_HELLO + 1).to_bytes(4, "big"))
    goodbye = await peer.expect(msg.Goodbye)
    assert goodbye.code == ErrorCode.FRAME_TOO_LARGE


async def test_t11_a_hello_without_its_proof_is_cut_in_time(rig: Rig) -> None:
    peer, _, _ = await begin(rig)
    rig.skip(5)
    goodbye = await peer.expect(msg.Goodbye)
    assert "no hello within 5 s" in goodbye.message
    assert await peer.next() is None


@pytest.mark.parametrize(
    "frame",
    [
        codec.encode(1, msg.Heartbeat()),
        codec.encode(1, NODE),
        codec.encode(1, msg.Heartbeat()).replace(b"heartbeat", b"heartburn"),
    ],
    ids=["request", "hello", "unknown"],
)
async def test_a_connection_is_closed_after_a_few_frames_without_a_welcome(
    rig: Rig, frame: bytes
) -> None:
    peer = await rig.connect(PREAMBLE + frame * 50)
    goodbye = await peer.until(msg.Goodbye)
    assert isinstance(goodbye, msg.Goodbye)
    if frame == codec.encode(1, NODE):
        assert (rig.server.requests, "in place of the proof" in goodbye.message) == (2, True)
    else:
        assert (rig.server.requests, "without an accepted hello" in goodbye.message) == (3, True)


@pytest.mark.parametrize("last", [b"last", b"\0ast"], ids=["valid", "malformed"])
async def test_a_stranger_gets_no_large_frame_decoded_but_a_hello(rig: Rig, last: bytes) -> None:
    join = msg.Join(policy=msg.Policy(min_nodes=1, max_nodes=1), expected_nodes=["last"] * 500)
    peer = await rig.connect(PREAMBLE + codec.encode(1, join).replace(b"last", last) * 8)
    assert "before an accepted hello" in (await peer.expect(msg.Goodbye)).message
    assert rig.server.requests == 1


async def test_requests_right_behind_the_proof_are_all_answered(rig: Rig) -> None:
    peer, body, challenge = await begin(rig)
    beats = b"".join(codec.encode(n, msg.Heartbeat()) for n in range(2, 50))
    peer.writer.write(codec.encode(1, prove(body, challenge)[0]) + beats)
    frames = [await peer.next_frame() for _ in range(1, 50)]
    assert [frame[0] for frame in frames if frame] == list(range(1, 50))


async def test_tools_share_no_time_with_hellos_members_or_other_tenants(rig: Rig) -> None:
    await enter(rig, msg.Welcome)
    for run in ("r", "r", "other"):
        await enter(rig, msg.Welcome, msg.HelloAdmin(), MASTER.derive(Grant(Scope.JOIN, run)))
    await enter(rig, msg.Welcome, msg.HelloAdmin())
    node, tool, twin, other, operator = (c.share for c in rig.server._connections.values())
    assert tool is twin
    assert len({rig.server.pace.share(NO_RUN), node, tool, other, operator}) == 5


async def test_a_connection_above_its_quota_gets_a_proved_refusal(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(descriptors, "HELD_PER_FREE", 0)
    peer, reply = await enter(rig, msg.Error)
    assert reply.code == ErrorCode.SERVER_BUSY
    assert reply.proof
    assert await peer.next() is None


@pytest.mark.parametrize("run", ["r", "other"])
async def test_t11_the_refused_hellos_of_one_token_protect_only_half_of_the_places(
    serve: Serve, gate: Gate, monkeypatch: pytest.MonkeyPatch, run: str
) -> None:
    monkeypatch.setattr(Delays, "next_s", lambda *_: 600)
    rig = await serve(600, gate=gate, admission=Admission(100, 4))
    token = MASTER.derive(Grant(Scope.JOIN, "r"))
    hello = hello_of("n", run, resume=msg.Resume(1, 99, bytes(16)))
    for _ in range(4):
        await prove_in_a_place(rig, hello, token)
    await prove_in_a_place(rig, hello, MASTER)
    assert +rig.server.admission._by_stage == {Stage.CREDIBLE: 2 + 1, Stage.SPOKE: 2}


async def test_a_failed_commit_shows_a_tenant_nothing_of_other_runs_sessions(
    serve: Serve, gate: Gate
) -> None:
    rig = await serve(gate=gate, stored=Stored(disk := Mock(), {}, "disk"))
    node, welcome = await enter(rig, msg.Welcome)
    disk.commit.side_effect = StorageError("no room", "io")
    node.send(join_of(1))
    await until(lambda: bool(rig.server.tables.read_only))
    for session in (welcome.session, welcome.session + 1):
        hello = hello_of("spy", "other", resume=msg.Resume(welcome.epoch, session, bytes(16)))
        _, answer = await enter(rig, msg.Error, hello, MASTER.derive(Grant(Scope.JOIN, "other")))
        assert answer.code == ErrorCode.SESSION_LOST
    disk.commit.side_effect = None


@pytest.mark.parametrize("is_stored", [True, False])
async def test_a_failed_commit_hides_a_new_epoch_only_until_that_is_stored(
    serve: Serve, gate: Gate, is_stored: bool
) -> None:
    disk, failure = Mock(), StorageError("no room", "io")
    disk.commit.side_effect = None if is_stored else failure
    rig = await serve(gate=gate, stored=Stored(disk, {}, "disk"))
    if is_stored:
        node, _ = await enter(rig, msg.Welcome)
        disk.commit.side_effect = failure
        node.send(msg.KvSet(key="k", value=b"v"))
    await until(lambda: bool(rig.server.tables.read_only))
    earlier = msg.Resume(rig.server.tables.identity.epoch - 1, 1, bytes(16))
    _, answer = await enter(rig, msg.Error, hello_of("old", resume=earlier))
    assert answer.code == (ErrorCode.UNKNOWN_EPOCH if is_stored else ErrorCode.SERVER_BUSY)
    disk.commit.side_effect = None


async def test_an_accepted_hello_needs_no_place_while_it_waits_for_the_storage(
    serve: Serve, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = await serve(600, gate=gate, admission=Admission(100, 4))
    with monkeypatch.context() as patch:
        patch.setattr(rig.server._group_commit, "take", lambda effects: None)
        for name in "abcd":
            await prove_in_a_place(rig, hello_of(name), MASTER)
    assert (rig.server.admission.openings, rig.server.admission.connections) == (0, 4)


async def prove_in_a_place(rig: Rig, hello: msg.HelloNode, token: Token) -> None:
    """Count the connection as the acceptor would, and wait until its proof has been checked."""
    peer, body, challenge = await begin(rig, hello)
    *_, connection = rig.server._connections.values()
    rig.server.admission.opened(connection, "host", 0.0, connection.abort)
    peer.send(prove(body, challenge, token)[0])
    await until(lambda: connection._greeting._challenge is None)


async def test_a_stranger_cannot_repeat_a_large_hello(rig: Rig) -> None:
    long = "\U0001f600" * 128
    peer = await rig.connect(PREAMBLE + codec.encode(1, hello_of("n", long)) * 8)
    await peer.expect(msg.Welcome)
    await peer.expect(msg.Goodbye)
    peer = await rig.connect(PREAMBLE + codec.encode(1, hello_of("n", long, client=long)) * 8)
    await peer.expect(msg.Welcome)
    await peer.expect(msg.Goodbye)


async def test_a_stranger_cannot_repeat_a_large_malformed_hello(rig: Rig) -> None:
    hello = codec.encode(1, hello_of("n", "\U0001f600" * 127 + "\0"))
    peer = await rig.connect(PREAMBLE + hello * 8)
    await peer.expect(msg.Error)
    await peer.expect(msg.Goodbye)


async def test_a_hello_that_waits_for_its_turn_does_not_count_as_silent(rig: Rig) -> None:
    share = rig.server.pace.share(NO_RUN)
    share.rests_until = math.inf
    peers = [await rig.connect() for _ in range(2)]
    await until(lambda: len(rig.server._streams) == 2)
    for end in rig.server._streams.values():
        rig.server.admission.opened(end, "host", 0.0, end.abort)
    for peer, data in zip(peers, (codec.encode(1, NODE), b"\0"), strict=True):
        peer.writer.write(PREAMBLE + data)
    openings = rig.server.admission._openings.values()
    await until(lambda: [one.stage for one in openings] == [Stage.QUEUED] * 2)
    share.rests_until = -math.inf
    await until(lambda: [one.stage for one in openings] == [Stage.SPOKE, Stage.SILENT])


@pytest.mark.parametrize("before", [b"", b"\x81\xa6ticket"], ids=["top", "nested"])
@pytest.mark.parametrize("size", [b"\xde\x00\x64", b"\xdf\x00\x00\x00\x64"], ids=["16", "32"])
async def test_a_hello_that_repeats_a_field_is_not_decoded(
    rig: Rig, before: bytes, size: bytes
) -> None:
    payload = msgspec.Raw(before + size + b"\xa3run\xa1r" * 100)
    body = msgspec.msgpack.encode((1, 1, "hello_admin", payload))
    peer = await rig.connect(PREAMBLE + len(body).to_bytes(LENGTH_BYTES, "big") + body)
    assert "repeats a field" in (await peer.expect(msg.Goodbye)).message


@pytest.mark.parametrize(
    "body",
    [
        b"\x94\x01\x01\xabhello_admin\xde\x00\x65" + b"\xa3run\xa1r" * 100 + b"\x01\x01",
        b"\x94\x01\x01\xabhello_admin\xde\x00\x65" + b"\xa3run\xa1r" * 100,
        b"\x95\x01\x01\xabhello_admin\xde\x00\x64" + b"\xa3run\xa1r" * 100 + b"\x01",
    ],
    ids=["a number as a key", "cut short", "a longer envelope"],
)
async def test_another_fault_does_not_hide_a_repeated_field(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, body: bytes
) -> None:
    decoded: list[object] = []
    monkeypatch.setattr(codec.CURRENT, "decode_request", lambda *more, **_: decoded.append(more))
    peer = await rig.connect(PREAMBLE + len(body).to_bytes(LENGTH_BYTES, "big") + body)
    await peer.expect(msg.Goodbye)
    assert not decoded


async def test_a_long_lease_does_not_outlast_its_connection_in_the_kernel(rig: Rig) -> None:
    await enter(rig, msg.Welcome, hello_of("a", lease_ms=3_600_000))
    (connection,) = rig.server._connections.values()
    assert connection._transport is not None
    own = connection._transport.get_extra_info("socket")
    with socket.fromfd(own.fileno(), own.family, own.type) as sock:
        connection.finish()
        option = socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT
        await until(lambda: sock.getsockopt(*option) == CLOSED_MS)


async def test_a_connection_can_be_finished_after_uvloop_has_closed_its_socket(rig: Rig) -> None:
    class Closed:
        def setsockopt(self, *_: int) -> None:
            raise ValueError("negative file descriptor")

    await enter(rig, msg.Welcome, hello_of("a", lease_ms=3_600_000))
    (connection,) = rig.server._connections.values()
    transport = connection._transport = Mock(wraps=connection._transport)
    transport.get_extra_info.return_value = Closed()
    connection.finish()
    transport.close.assert_called_once()


async def test_a_connection_that_never_opens_is_freed_at_once(rig: Rig) -> None:
    connection = weakref.ref(rig.server.protocol())
    assert connection() is None


@pytest.mark.parametrize("welcomed", [False, True])
async def test_a_closed_connection_is_freed_without_the_garbage_collector(
    rig: Rig, welcomed: bool
) -> None:
    peer = (await enter(rig, msg.Welcome) if welcomed else await begin(rig))[0]
    (connection,) = map(weakref.ref, rig.server._connections.values())
    gc.disable()
    try:
        peer.writer.close()
        await until(lambda: connection() is None)
    finally:
        gc.enable()
