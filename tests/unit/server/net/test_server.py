"""The server on real sockets, with valid and invalid input."""

import time
from unittest.mock import Mock

import msgspec
import pytest

from rdzv_proto import PROTOCOL_VERSION, codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import PREAMBLE
from rdzv_server.core.events import Effect, Release
from rdzv_server.core.rules import silence
from rdzv_server.core.rules.sessions import SOCKET_POLL_S
from rdzv_server.net.connection import Connection
from tests.unit.server.net.conftest import Logged, Serve
from tests.unit.server.net.peers import Rig, hello_of, join_of
from tests.unit.server.net.waiting import until


@pytest.fixture
async def rig(serve: Serve) -> Rig:
    return await serve()


async def test_two_nodes_meet_over_sockets(rig: Rig) -> None:
    a, b = await rig.node("a"), await rig.node("b")
    for peer in (a, b):
        peer.send(join_of(2))
    seen = [await peer.until(msg.Joined) for peer in (a, b)]
    assert [t.group_rank for t in seen] == [0, 1]


async def test_a_server_tries_one_commit_for_each_outage(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rig.server._group_commit, "begin_trial", trial := Mock())
    trials = []
    for is_outage in (False, True, True, False, True):
        monkeypatch.setattr(silence, "is_outage", Mock(return_value=is_outage))
        rig.server._tick(time.monotonic())
        trials.append(trial.call_count)
    assert trials == [0, 1, 1, 1, 2]


async def test_input_may_come_one_byte_at_a_time(rig: Rig) -> None:
    peer = await rig.connect()
    await peer.trickle(PREAMBLE + codec.encode(1, hello_of("a")) + codec.encode(2, msg.Heartbeat()))
    await peer.until(msg.Welcome)
    await peer.until(msg.Alive)


async def test_all_frames_of_one_read_are_answered_in_order(rig: Rig) -> None:
    peer = await rig.node("a")
    for _ in range(100):
        peer.send(msg.Heartbeat())
    for _ in range(100):
        await peer.expect(msg.Alive)


async def test_one_reply_goes_to_many_requests(rig: Rig) -> None:
    """Each gets it under its own request id. A closed connection is skipped."""
    peers = [await rig.node(name) for name in "abc"]
    waiting = list(rig.server.tables.sessions.values())
    rig.server.tables.release(
        [(waiting[0], 7), (waiting[1], 70_000), (waiting[2], 3), (waiting[1], 8)],
        msg.KvNumber(value=5),
        keep=True,
    )
    to_a_ghost = Release(((999, 1),), msg.Done())
    rig.server._execute([to_a_ghost, *rig.server.tables.effects])
    rig.server.tables.effects.clear()
    rig.server.pace.flush()
    for peer, ids in zip(peers, ([7], [70_000, 8], [3]), strict=True):
        for request_id in ids:
            assert await peer.next_frame() == (request_id, msg.KvNumber(value=5))
    assert [list(s.replies) for s in waiting] == [[7], [70_000, 8], [3]]


@pytest.mark.parametrize(
    ("opening", "words"),
    [
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03", "TLS"),
        (b"\x00\xce\xf7\x85\x3c\x0d\x01\x00\x00\x00", "--rdzv-backend=rdzv here, not c10d"),
        (b"SSH-2.0-OpenSSH_9.2\r\n", "SSH"),
        (b"\xde\xad\xbe\xef" * 4, "unknown protocol"),
    ],
)
async def test_a_foreign_protocol_is_closed_with_one_line_in_the_log(
    rig: Rig, logged: Logged, opening: bytes, words: str
) -> None:
    for _ in range(20):
        peer = await rig.connect(opening)
        await peer.dropped()
    lines = logged["foreign_protocol"]
    assert 1 <= len(lines) <= 3, "at most one line a second"
    assert words in str(lines[0]["reason"])


async def test_a_browser_gets_an_explanation(rig: Rig) -> None:
    peer = await rig.connect(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    assert b"rdzv rendezvous port" in await peer.rest()


async def test_b43c_a_version_mismatch_names_both_versions(rig: Rig) -> None:
    peer = await rig.connect(b"RDZV" + bytes((PROTOCOL_VERSION + 1, 0, 0, 0)))
    goodbye = await peer.until(msg.Goodbye)
    assert goodbye.code == ErrorCode.UNSUPPORTED
    assert f"version {PROTOCOL_VERSION + 1}" in goodbye.message
    assert f"version {PROTOCOL_VERSION} " in goodbye.message
    assert await peer.next() is None


async def test_a_connection_without_preamble_is_closed(serve: Serve) -> None:
    rig = await serve(hello_timeout_s=0.1)
    idle, half = await rig.connect(), await rig.connect(b"RDZ")
    for peer in (idle, half):
        await peer.dropped()


@pytest.mark.parametrize("greeted", [False, True])
async def test_an_oversized_frame_ends_only_its_own_connection(rig: Rig, greeted: bool) -> None:
    other = await rig.node("other")
    peer = await rig.connect()
    if greeted:
        await peer.hello()
    else:
        peer.writer.write(PREAMBLE)
    limit = limits.FRAME_BYTES_MAX if greeted else limits.FRAME_BYTES_MAX_HELLO
    peer.writer.write((limit + 1).to_bytes(4, "big") + b"x" * 100)
    goodbye = await peer.until(msg.Goodbye)
    assert goodbye.code == ErrorCode.FRAME_TOO_LARGE
    assert str(limit) in goodbye.message
    await other.beat()


async def test_a_large_request_without_values_is_refused_and_the_connection_stays(rig: Rig) -> None:
    peer = await rig.node("a")
    body = msgspec.msgpack.encode((1, 99, "leave", {"kind": "failed", "padding": bytes(100_000)}))
    peer.writer.write(len(body).to_bytes(4, "big") + body)
    error = await peer.until(msg.Error)
    assert error.code == ErrorCode.FRAME_TOO_LARGE
    await peer.beat()


async def test_values_of_a_megabyte_pass(rig: Rig) -> None:
    peer = await rig.node("a")
    joined = await peer.join_alone()
    await peer.ask(
        msg.KvSet(fence=joined.fence, key="k", value=b"x" * limits.VALUE_BYTES_MAX), msg.Done
    )


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (b"\x94\x01\x07\xa5nosuc\x80", ErrorCode.UNSUPPORTED),
        (b"\x94\x01\x07\xa9heartbeat\x81\xacacknowledged\xa1x", ErrorCode.MALFORMED),
        (b"\x94\x01\x07\xa4join\xc0", ErrorCode.MALFORMED),
    ],
)
async def test_a_bad_request_gets_an_addressed_error_and_the_connection_stays(
    rig: Rig, body: bytes, code: ErrorCode
) -> None:
    peer = await rig.node("a")
    peer.writer.write(len(body).to_bytes(4, "big") + body)
    error = await peer.expect(msg.Error)
    assert error.code == code
    await peer.beat()


async def test_rubbish_instead_of_a_frame_ends_the_connection_with_a_reason(rig: Rig) -> None:
    peer = await rig.node("a")
    peer.writer.write(b"\x00\x00\x00\x05rubbi")
    goodbye = await peer.until(msg.Goodbye)
    assert goodbye.code == ErrorCode.MALFORMED
    assert await peer.next() is None


async def test_a_reader_that_falls_behind_is_cut(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, logged: Logged
) -> None:
    monkeypatch.setattr(Connection, "write_bytes_max", 1 << 20)
    slow = await rig.node("slow")
    joined = await slow.join_alone()
    value = b"x" * limits.VALUE_BYTES_MAX
    slow.send(msg.KvSet(fence=joined.fence, key="k", value=value))
    await slow.until(msg.Done)
    slow.writer.transport.pause_reading()  # type: ignore[attr-defined]
    for _ in range(60):  # far more than the kernel's buffers of both ends
        slow.send(msg.KvGet(fence=joined.fence, key="k"))
    await until(lambda: logged["slow_reader"])
    other = await rig.node("other")
    await other.beat()


async def test_a_replaced_connection_does_not_linger_while_descriptors_are_scarce(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv_server.net.stream.CLOSE_S", 3600)
    monkeypatch.setattr("rdzv_server.net.pacing.UNREAD_SWEEPS", 3600)
    slow, admission = await rig.node("slow"), rig.server.admission
    slow.send(msg.KvSet(key="k", value=b"x" * limits.VALUE_BYTES_MAX))
    await slow.until(msg.Done)
    slow.writer.transport.pause_reading()  # type: ignore[attr-defined]
    for _ in range(60):
        slow.send(msg.KvGet(key="k"))
    (connection,) = rig.server._connections.values()
    await until(lambda: connection.unsent_bytes)
    admission.connections_max = admission.openings_max
    connection.goodbye(msg.Goodbye(code=ErrorCode.FENCED, message="replaced"))
    await until(lambda: not admission.connections)


async def test_a_closed_connection_is_seen_while_its_join_waits(rig: Rig, logged: Logged) -> None:
    peer = await rig.node("a")
    peer.send(join_of(2))
    await until(lambda: logged["node_joined"])
    peer.writer.close()
    await until(lambda: not rig.server.tables.connections)
    rig.skip(1)  # the reconnect grace
    await until(lambda: logged["node_lost"])


@pytest.mark.slow
async def test_s32_a_blocked_loop_expires_no_lease(rig: Rig, logged: Logged) -> None:
    """The timer may fire before the heartbeats in the sockets are read."""
    peers = [await rig.node(f"n{i}", lease_s=0.4) for i in range(20)]
    for peer in peers:
        peer.send(join_of(20))
    for peer in peers:
        await peer.until(msg.Joined)
    for _ in range(3):
        for peer in peers:
            peer.send(msg.Heartbeat())
            await peer.writer.drain()
        time.sleep(0.9)
        for peer in peers:
            await peer.until(msg.Alive)
    assert logged["server_stalled"]
    assert not logged["node_lost"]


async def test_s33_the_clock_is_read_again_after_a_stop_in_mid_turn(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stop is too short to count as a stall, but nearly as long as the shortest lease."""
    now = time.monotonic()
    readings = iter([now, now + 0.005, now + 0.155])
    heard = []
    with monkeypatch.context() as patch:
        patch.setattr(rig.server.pace, "now", lambda: next(readings))
        for _ in range(3):  # three connections that are read in one turn of the loop
            rig.server.pace.begin()
            heard.append(rig.server.tables.t)
    assert heard[1] == heard[0]
    assert heard[2] == pytest.approx(heard[0] + 0.155)


async def test_s33_sockets_are_polled_between_the_two_phases_of_an_expiry(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a slow first phase the second is due at once. uvloop would run it before any read."""
    peer = await rig.node("a")
    core = rig.server.core
    (session,) = core.tables.sessions.values()
    session.heard_at -= 60.0
    core.tables.deadlines.set(("session", session.id, 0), core.tables.t)
    tick = core.tick

    def slow(now: float, run: str | None) -> list[Effect]:
        effects = tick(now, run)
        if session.expiring_since is not None and not marked:
            marked.append(now)
            peer.send(msg.Heartbeat())
            time.sleep(5 * SOCKET_POLL_S)
        return effects

    marked: list[float] = []
    monkeypatch.setattr(core, "tick", slow)
    await peer.until(msg.Alive)
    assert marked
    assert core.tables.sessions


async def test_shutting_down_says_goodbye_and_ends_by_itself(rig: Rig) -> None:
    peers = [await rig.node(f"n{i}") for i in range(3)]
    began = time.monotonic()
    await rig.server.shut_down()
    assert time.monotonic() - began < 5
    for peer in peers:
        goodbye = await peer.until(msg.Goodbye)
        assert goodbye.code == ErrorCode.SHUTTING_DOWN
        assert goodbye.retry_after_ms > 0


async def test_s30_a_deposed_server_drops_all_clients_without_an_answer(rig: Rig) -> None:
    peer, silent = await rig.node("a"), await rig.connect()
    rig.server._lead.until = 0.0
    peer.send(msg.Heartbeat())
    for each in (peer, silent):
        await each.dropped()
    assert rig.server._lead.over.is_set()
    assert rig.server._lead.why == "its lease was not renewed in time"


async def test_s30_expired_leadership_is_noticed_without_any_input(rig: Rig) -> None:
    peer = await rig.node("a")
    rig.server._lead.until = 0.0
    await peer.dropped()
    assert not rig.server._connections
