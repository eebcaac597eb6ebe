"""Hello, challenge and proof on real sockets."""

import pytest

from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import LENGTH_BYTES, PREAMBLE
from rdzv_server.core.rules import descriptors
from rdzv_server.net.auth import Delays, Gate
from rdzv_server.net.pacing import NO_RUN
from tests.unit.server.net.conftest import Logged, Serve
from tests.unit.server.net.peers import MASTER, M, Peer, Shell, hello_of, join_of, prove

UNKNOWN = Token(EVERYTHING, b"w" * 32)
WRONG = Token(EVERYTHING, b"w" * 32, MASTER.key)
HELLO_ID = 99_999
NODE = hello_of("n")


@pytest.fixture
async def shell(serve: Serve, gate: Gate) -> Shell:
    return await serve(gate=gate)


async def begin(shell: Shell, hello: msg.AnyRequest = NODE) -> tuple[Peer, bytes, bytes]:
    """Say hello; returns the connection, the hello's body and the challenge."""
    frame = codec.encode(HELLO_ID, hello)
    peer = await shell.connect(PREAMBLE + frame)
    challenge = await peer.expect(msg.Welcome)
    return peer, frame[LENGTH_BYTES:], challenge.challenge


async def enter(
    shell: Shell, kind: type[M], hello: msg.AnyRequest = NODE, token: Token = MASTER
) -> tuple[Peer, M]:
    """Send a hello and its proof, and expect an answer of this kind."""
    peer, body, challenge = await begin(shell, hello)
    return peer, await peer.ask(prove(body, challenge, token)[0], kind)


async def test_t2_the_challenge_reveals_nothing(shell: Shell) -> None:
    peer = await shell.connect(PREAMBLE)
    reply = await peer.ask(NODE, msg.Welcome)
    assert reply == msg.Welcome(server="rdzv", instance="", epoch=0, challenge=reply.challenge)


async def test_t2_a_correct_proof_is_welcomed_with_the_servers_proof(shell: Shell) -> None:
    peer, body, challenge = await begin(shell)
    message, proof = prove(body, challenge)
    welcome = await peer.ask(message, msg.Welcome)
    assert welcome.session
    assert welcome.proof == proof
    await peer.join_alone()


@pytest.mark.parametrize("token", [UNKNOWN, WRONG])
async def test_t2_a_wrong_token_is_refused_and_logged_with_its_peer(
    shell: Shell, logged: Logged, token: Token
) -> None:
    peer, reply = await enter(shell, msg.Error, token=token)
    assert reply.code == ErrorCode.UNAUTHENTICATED
    assert token.key in reply.message
    assert await peer.next() is None
    (line,) = logged["auth_failed"]
    assert str(line["peer"]).startswith("127.0.0.1:")


async def test_t19_unknown_keys_and_wrong_secrets_look_the_same(shell: Shell) -> None:
    _, one = await enter(shell, msg.Error, token=UNKNOWN)
    _, other = await enter(shell, msg.Error, token=WRONG)
    assert one.message.replace(UNKNOWN.key, "KEY") == other.message.replace(WRONG.key, "KEY")


async def test_t2_without_a_proof_nothing_happens(shell: Shell) -> None:
    peer = await shell.connect(PREAMBLE)
    for request in (join_of(1), msg.Heartbeat(), msg.ListRuns()):
        refused = await peer.ask(request, msg.Error)
        assert refused.code == ErrorCode.NOT_A_MEMBER
    await peer.ask(NODE, msg.Welcome)
    await peer.ask(join_of(1), msg.Error)
    assert not shell.server.tables.sessions


async def test_t6_a_challenge_is_good_for_one_try(shell: Shell) -> None:
    peer, body, challenge = await begin(shell)
    peer.send(prove(body, challenge, WRONG)[0])
    refused = await peer.ask(prove(body, challenge)[0], msg.Error)
    assert refused.code == ErrorCode.UNAUTHENTICATED
    assert await peer.next() is None
    assert not shell.server.tables.sessions


async def test_t6_a_proof_that_was_seen_on_another_connection_opens_nothing(shell: Shell) -> None:
    peer, body, challenge = await begin(shell)
    seen, _ = prove(body, challenge)
    await peer.ask(seen, msg.Welcome)
    thief, _, _ = await begin(shell)
    await thief.ask(seen, msg.Error)


async def test_t6_a_proof_without_a_challenge_is_refused(shell: Shell) -> None:
    peer = await shell.connect(PREAMBLE)
    refused = await peer.ask(prove(b"", b"c" * 32)[0], msg.Error)
    assert refused.code == ErrorCode.NOT_A_MEMBER


async def test_t21_a_relayed_proof_does_not_open_a_session_for_another_node(shell: Shell) -> None:
    """A hello that was changed on the way has another transcript."""
    peer, _, challenge = await begin(shell)
    other = codec.encode(1, hello_of("m"))
    await peer.ask(prove(other[LENGTH_BYTES:], challenge)[0], msg.Error)


async def test_t5_a_wrong_proof_does_not_touch_the_session_it_names(shell: Shell) -> None:
    owner, welcome = await enter(shell, msg.Welcome)
    resume = msg.Resume(welcome.epoch, welcome.session, welcome.token)
    stolen = hello_of("n", attempt=9, resume=resume)
    await enter(shell, msg.Error, stolen, UNKNOWN)
    await owner.beat()


async def test_t3_a_run_token_sees_its_own_run_only(shell: Shell) -> None:
    for run in ("a", "b"):
        hello = hello_of("n", run)
        node, _ = await enter(shell, msg.Welcome, hello)
        await node.join_alone()
    token = MASTER.derive(Grant(Scope.READ, "a"))
    peer, _ = await enter(shell, msg.Welcome, msg.HelloAdmin(), token)
    runs = await peer.ask(msg.ListRuns(), msg.Runs)
    assert [run.run for run in runs.runs] == ["a"]


async def test_t3_a_token_of_another_run_is_refused_and_closed(
    shell: Shell, logged: Logged
) -> None:
    peer, reply = await enter(shell, msg.Error, token=MASTER.derive(Grant(Scope.JOIN, "other")))
    assert reply.code == ErrorCode.NOT_PERMITTED
    assert await peer.next() is None
    assert logged["auth_failed"]


async def test_t19_a_right_proof_is_not_delayed_by_wrong_ones_of_its_address(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Delays, "next_s", lambda *_: 3600.0)
    for _ in range(5):
        peer, body, challenge = await begin(shell)
        peer.send(prove(body, challenge, WRONG)[0])
    await enter(shell, msg.Welcome)


async def test_after_a_hello_that_was_refused_the_next_needs_a_new_proof(shell: Shell) -> None:
    """A client whose session is gone sends a new hello on the same connection."""
    stale = hello_of("n", resume=msg.Resume(1, 1, b"t" * 16))
    peer, reply = await enter(shell, msg.Error, stale)
    assert reply.code == ErrorCode.UNKNOWN_EPOCH
    request_id = peer.send(NODE)
    body = codec.encode(request_id, NODE)[LENGTH_BYTES:]
    challenge = await peer.expect(msg.Welcome)
    welcome = await peer.ask(prove(body, challenge.challenge)[0], msg.Welcome)
    assert welcome.session


async def test_t8_large_frames_are_refused_before_the_proof(shell: Shell) -> None:
    peer, _, _ = await begin(shell)
    peer.writer.write((limits.FRAME_BYTES_MAX_HELLO + 1).to_bytes(4, "big"))
    goodbye = await peer.expect(msg.Goodbye)
    assert goodbye.code == ErrorCode.FRAME_TOO_LARGE


async def test_t11_a_hello_without_its_proof_is_cut_in_time(shell: Shell) -> None:
    peer, _, _ = await begin(shell)
    shell.skip(5)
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
    shell: Shell, frame: bytes
) -> None:
    peer = await shell.connect(PREAMBLE + frame * 50)
    goodbye = await peer.until(msg.Goodbye)
    assert shell.server.requests < 10
    assert isinstance(goodbye, msg.Goodbye)
    assert "without an accepted hello" in goodbye.message


async def test_requests_right_behind_the_proof_are_all_answered(shell: Shell) -> None:
    peer, body, challenge = await begin(shell)
    beats = b"".join(codec.encode(n, msg.Heartbeat()) for n in range(2, 50))
    peer.writer.write(codec.encode(1, prove(body, challenge)[0]) + beats)
    frames = [await peer.next_frame() for _ in range(1, 50)]
    assert [frame[0] for frame in frames if frame] == list(range(1, 50))


async def test_tools_share_no_time_with_hellos_members_or_other_tenants(shell: Shell) -> None:
    await enter(shell, msg.Welcome)
    for run in ("r", "r", "other"):
        await enter(shell, msg.Welcome, msg.HelloAdmin(), MASTER.derive(Grant(Scope.JOIN, run)))
    await enter(shell, msg.Welcome, msg.HelloAdmin())
    node, tool, twin, other, operator = (c.share for c in shell.server._connections.values())
    assert tool is twin
    assert len({shell.server.pace.share(NO_RUN), node, tool, other, operator}) == 5


async def test_a_connection_above_its_quota_gets_a_proved_refusal(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(descriptors, "HELD_PER_FREE", 0)
    peer, reply = await enter(shell, msg.Error)
    assert reply.code == ErrorCode.SERVER_BUSY
    assert reply.proof
    assert await peer.next() is None
