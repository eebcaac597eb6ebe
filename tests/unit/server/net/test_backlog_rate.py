"""A run that would fill etcd is slowed down."""

from unittest.mock import Mock

import pytest

from rdzv_proto import messages as msg
from rdzv_server.core import events
from rdzv_server.net import backlog
from rdzv_server.net.backlog import Backlogs, WriteRate
from rdzv_server.net.pacing import Share
from rdzv_server.storage.base import Stored
from tests.lab import some
from tests.unit.server.net.conftest import Logged, Serve
from tests.unit.server.net.turns import Loop

VALUE = b"x" * (1 << 20)


def test_a_run_writes_a_burst_and_then_at_its_rate_even_if_it_reconnects() -> None:
    loop = Loop()
    rate, backlogs, written = WriteRate(loop.pace), Backlogs(loop.pace), 0
    write = [events.Persist({b"key": VALUE})]
    for _ in range(600):
        while not (run := some(backlogs.of("r", Share()))).unstored.full:
            rate.charge("r", run, write)
            written += len(VALUE)
        del run  # No connection refers to it.
        loop.turn(after_s=1)
    allowed = backlog.WRITE_BURST_BYTES + 600 * backlog.WRITE_BYTES_PER_S
    assert written == pytest.approx(allowed, abs=2 * backlog.UNSTORED_BYTES_MAX)
    assert not rate.charge("other", some(backlogs.of("other", Share())), write)
    assert 4 * written < 2 << 30, "etcd may need four times the size, and has this quota"


@pytest.mark.parametrize(("leader", "writes"), [("10.0.0.1:29500", 1), ("", 2)])
async def test_only_a_leader_holds_back_a_run_that_writes_too_fast(
    serve: Serve, logged: Logged, monkeypatch: pytest.MonkeyPatch, leader: str, writes: int
) -> None:
    monkeypatch.setattr(backlog, "UNSTORED_BYTES_MAX", 20_000)
    monkeypatch.setattr(backlog, "WRITE_BURST_BYTES", 10_000)
    monkeypatch.setattr(backlog, "WRITE_BYTES_PER_S", 1)
    rig = await serve(leader=leader, stored=Stored(Mock(), {}, "disk"))
    node, other = await rig.node("a", 60), await rig.node("b", 60, "other")
    await node.ask(msg.KvSet(key="k", value=VALUE), msg.Done)
    node.send(msg.KvSet(key="k", value=b""))
    await node.beat()
    await other.ask(msg.KvSet(key="k", value=b""), msg.Done)
    assert rig.server.tables.runs["r"].kv.revision == writes
    assert bool(logged["write_rate"]) == bool(leader)


async def test_hellos_and_deadlines_count_against_their_run(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backlog, "WRITE_BURST_BYTES", 0)
    monkeypatch.setattr(backlog, "WRITE_BYTES_PER_S", 1)
    rig = await serve(leader="10.0.0.1:29500", stored=Stored(Mock(), {}, "disk"))
    node, other = await rig.node("a", 60), await rig.node("b", 60, "other")
    rooms = [some(rig.server.backlogs.of(run, Share())).unstored for run in ("r", "other")]
    before = [room.used for room in rooms]
    assert all(before)
    await node.ask(msg.Barrier(name="b", of="count", count=2, timeout_ms=1), msg.Error)
    await other.beat()
    assert rooms[0].used > before[0] + 2 * backlog.ROW_BYTES
    assert rooms[1].used == before[1]


def test_a_long_key_pays_for_its_deletion_in_advance() -> None:
    assert backlog.write_s({VALUE: b""}) > 1.9 * backlog.write_s({b"": VALUE})
