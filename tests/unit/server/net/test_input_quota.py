"""Input that is incomplete or waits for its turn counts against its run."""

import math
import weakref
from collections.abc import AsyncIterator
from typing import Any, cast
from unittest.mock import Mock

import pytest

from rdzv_proto import messages as msg
from rdzv_server.net import backlog, pacing, stream
from rdzv_server.storage import group_commit
from rdzv_server.storage.base import StorageError, Stored
from tests.lab import some
from tests.unit.proto.tcpstore_bytes import HELLO, blob, get, set_
from tests.unit.server.net.conftest import Logged, Serve
from tests.unit.server.net.peers import Rig
from tests.unit.server.net.waiting import until

VALUE = b"x" * (1 << 20)


@pytest.fixture
def disk() -> Mock:
    return Mock()


@pytest.fixture
async def rig(serve: Serve, disk: Mock, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    monkeypatch.setattr(backlog, "UNSTORED_BYTES_MAX", 20_000)
    monkeypatch.setattr(group_commit, "RETRY_S", 0.02)
    yield await serve(stored=Stored(disk, {}, "disk"))
    disk.commit.side_effect = None


@pytest.mark.parametrize("kind", ["incomplete", "postponed"])
async def test_t15_the_unhandled_input_of_a_run_is_limited(
    rig: Rig, disk: Mock, logged: Logged, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(stream, "INPUT_BYTES_MAX", 5 * len(VALUE) // 2)
    runs = ["r", "r", "other", "r"]
    peers = [await rig.node(f"n{number}", 60, run) for number, run in enumerate(runs)]
    ends = list(rig.server._connections.values())
    frame = peers[0].codec.encode(99, msg.KvSet(key="k", value=VALUE))
    if kind == "postponed":
        disk.commit.side_effect = StorageError("no room", "io")
        for peer in peers[1:3]:
            peer.send(msg.KvSet(key="fills the room", value=VALUE))
            await peer.beat()
    for peer, end in zip(peers, ends, strict=True):
        peer.writer.write(frame if kind == "postponed" else frame[:-1])
        await until(lambda end=end: end._input_bytes > len(VALUE) or end._closing)  # type: ignore[misc]
    assert [end._closing for end in ends] == [False, False, False, True]
    assert logged["input_quota"]
    disk.commit.side_effect = None
    for peer in peers[:3]:
        peer.writer.write(b"" if kind == "postponed" else frame[-1:])
    await until(lambda: not any(end.backlog and end.backlog.input_bytes for end in ends))


async def test_l10_after_a_burst_of_cuts_the_runs_other_sockets_take_turns(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "INPUT_BYTES_MAX", 0)
    monkeypatch.setattr(backlog, "BURST_CUTS", 2)
    monkeypatch.setattr(pacing, "SOCKETS_PER_TURN", 1)
    peers = [await rig.node(f"n{number}", 60, run) for number, run in enumerate("rrrrro")]
    ends = list(rig.server._connections.values())
    for end in ends[:2]:
        end.count_input(100_000)
    assert [some(end._transport).is_reading() for end in ends[2:]] == [False, False, False, True]
    assert not some(ends[2].backlog).readers
    for peer in peers[2:]:
        await peer.beat()
    assert len(some(ends[2].backlog).readers) == 3


@pytest.mark.parametrize("end", ["abort", "finish"])
async def test_t15_input_is_freed_before_the_loop_reports_its_connection_closed(
    rig: Rig, end: str
) -> None:
    node = await rig.node("a", 60)
    port = (await node.join_alone(worker_store="server")).store_port
    await (await rig.connect(HELLO, port)).exchange(set_(b"k", b"") + get(b"k"), blob(b""))
    own, store = cast("Any", rig.server._streams.values())
    for one in (own, store):
        one.share.rests_until, one.share.turn = math.inf, -1
        one.data_received(bytes(100_000))
    assert len(own._frames) == len(store._rest) == 100_000
    for one in (own, store):
        getattr(one, end)()
    assert len(own._frames) == len(store._rest) == 0


@pytest.mark.parametrize("end", ["abort", "finish"])
async def test_t15_a_closed_connection_does_not_stay_in_the_queue_of_its_run(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr(stream, "CLOSE_S", 0)
    node = await rig.node("a", 60)
    port = (await node.join_alone(worker_store="server")).store_port
    await (await rig.connect(HELLO, port)).exchange(set_(b"k", b"") + get(b"k"), blob(b""))
    shares, ends = [], weakref.WeakSet[Any](rig.server._streams.values())
    for one in list(ends):
        shares.append(one.share)
        one.share.rests_until, one.share.turn = math.inf, -1
        one.data_received(bytes(10))
        assert one.share.waiting
        getattr(one, end)()
    del one
    await until(lambda: not ends)
    for share in shares:
        share.rests_until = -math.inf
    await until(lambda: not rig.server.tables.store_clients)


async def test_t15_unfinished_requests_on_a_store_port_count_as_input(
    rig: Rig, logged: Logged, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = set_(b"k", bytes(30_000)) + set_(b"k", VALUE)[:60_000]
    monkeypatch.setattr(stream, "INPUT_BYTES_MAX", 5 * len(data) // 2)
    port = (await (await rig.node("a", 60)).join_alone(worker_store="server")).store_port
    for _ in range(3):
        await rig.connect(HELLO + data, port)
    await until(lambda: logged["input_quota"])
    run = rig.server.backlogs._by_run["r", True]
    await until(lambda: run.input_bytes == pytest.approx(2 * len(data), abs=100))
    await rig.hang_up()
    await until(lambda: not run.input_bytes)


async def test_t11_each_request_on_a_store_port_has_a_deadline(rig: Rig, logged: Logged) -> None:
    port = (await (await rig.node("a", 60)).join_alone(worker_store="server")).store_port
    slow, request = rig.server.pace.slow_peers, get(b"key")
    idle, stuck = [await rig.connect(HELLO + request[:5], port) for _ in range(2)]
    await until(lambda: len(slow._half) == 2)
    await idle.exchange(request[5:], blob(b""))
    for rest in (request[5:] + request[:5], b""):
        for _ in range(pacing.PATIENT_SWEEPS - 60):
            slow._sweep()
        await stuck.exchange(rest, rest and blob(b""))
    assert not logged["half_frame"]
    for _ in range(61):
        slow._sweep()
    await stuck.dropped()
    await idle.exchange(request, blob(b""))
