"""A run pays for the work that it causes without a request: its hellos and its deadlines."""

import itertools
import math
import time
from unittest.mock import Mock

import pytest

from rdzv_proto import codec
from rdzv_proto import messages as msg
from rdzv_proto.framing import PREAMBLE
from rdzv_server.core.state.clock import STALE_MIN
from rdzv_server.core.state.tables import DeadlineKey
from rdzv_server.net import backlog
from rdzv_server.net.pacing import DEBT_PAID, DEBT_S_FREE, PER_TURN_S, Debts, rest_after_tick_s
from rdzv_server.storage.base import Stored
from tests.lab import some
from tests.unit.server.net.conftest import Serve
from tests.unit.server.net.peers import hello_of
from tests.unit.server.net.waiting import until


def test_a_run_with_long_ticks_gets_its_part_of_the_time() -> None:
    debts, now, spent_s = Debts(), 0.0, 0.0
    while now < 600:
        spent_s += 0.1
        now += max(0.1, rest_after_tick_s(debts, "r", 0.1, now))
    assert spent_s == pytest.approx(600 * DEBT_PAID + DEBT_S_FREE, abs=0.5)
    assert rest_after_tick_s(debts, "r", PER_TURN_S, now) == 0
    assert rest_after_tick_s(debts, "other", DEBT_S_FREE, now) == 0


@pytest.mark.parametrize("behind", [b"", codec.encode(2, msg.Heartbeat())], ids=["alone", "more"])
async def test_a_new_session_waits_for_its_own_run_only(serve: Serve, behind: bytes) -> None:
    rig = await serve()
    share = rig.server.pace.presence("r")
    share.rests_until = math.inf
    slow = await rig.connect(PREAMBLE + codec.encode(1, hello_of("a")) + behind)
    await until(lambda: bool(share.waiting))
    await rig.node("b", run="other")
    assert [one.run_id for one in rig.server.tables.sessions.values()] == ["other"]
    share.rests_until = -math.inf
    await slow.expect(msg.Welcome)
    if behind:
        await slow.expect(msg.Alive)
    await slow.beat()


async def test_only_the_deadlines_of_its_own_run_wait_for_a_queued_hello_and_not_forever(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv_server.net.server.RETURNING_S", math.inf)
    rig = await serve()
    tables, share = rig.server.tables, rig.server.pace.presence("r")
    share.rests_until = math.inf
    await rig.connect(PREAMBLE + codec.encode(1, hello_of("a")))
    await until(lambda: bool(share.waiting))
    for run in ("r", "other"):
        tables.deadlines.set(("forget", run, 0), tables.t)
    await until(lambda: ("forget", "other", 0) not in tables.deadlines._due)
    assert ("forget", "r", 0) in tables.deadlines._due
    monkeypatch.setattr("rdzv_server.net.server.RETURNING_S", 0)
    await until(lambda: ("forget", "r", 0) not in tables.deadlines._due)
    share.rests_until = -math.inf


async def test_a_hello_does_not_wait_behind_the_requests_of_its_run(serve: Serve) -> None:
    rig = await serve()
    share = rig.server.pace.share("r")
    share.rests_until = math.inf
    await rig.node("a")
    share.rests_until = -math.inf


async def test_a_disconnect_waits_for_its_own_run_only(serve: Serve) -> None:
    rig = await serve()
    peers = [await rig.node("a", 60, run) for run in ("r", "other")]
    slow, other = rig.server.tables.sessions.values()
    share = rig.server.pace.presence("r")
    share.rests_until = math.inf
    for peer in peers:
        peer.writer.close()
    await until(lambda: share.waiting and other.connection is None)
    assert slow.connection is not None
    share.rests_until = -math.inf
    await until(lambda: slow.connection is None)


@pytest.mark.parametrize("cost", ["time", "writes"])
async def test_costly_deadlines_delay_only_those_of_their_own_run(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, cost: str
) -> None:
    rig = await serve(leader="10.0.0.1:29500", stored=Stored(Mock(), {}, "disk"))
    tables = rig.server.tables
    for run in ("r", "other"):
        await (await rig.node("a", 60, run)).join_alone()
    if cost == "time":
        monkeypatch.setattr(rig.server.pace, "cpu", itertools.count(step=1000.0).__next__)
    else:
        monkeypatch.setattr(backlog, "WRITE_BURST_BYTES", 0)
        monkeypatch.setattr(backlog, "WRITE_BYTES_PER_S", 0.1)
        tables.runs["r"].policy_from = "another node"
    tables.deadlines.set(("run", "r", 0), tables.t)
    await until(lambda: tables.deadlines._lanes["r"].not_before[0] > tables.t + 60)
    for run in ("r", "other"):
        tables.deadlines.set(("forget", run, 0), tables.t)
    await until(lambda: ("forget", "other", 0) not in tables.deadlines._due)
    assert ("forget", "r", 0) in tables.deadlines._due


async def test_no_run_pays_for_clearing_the_deadlines_that_another_has_cancelled(
    serve: Serve,
) -> None:
    rig = await serve()
    await rig.node("a", 60, "other")
    core, deadlines = rig.server.core, rig.server.tables.deadlines
    deadlines.set(("forget", "r", -1), 1e8)
    keys: list[DeadlineKey] = [("forget", "r", n) for n in range(3 * STALE_MIN)]
    for key in keys:
        deadlines.set(key, 1e9)
    for key in keys:
        deadlines.cancel(key)
    deadlines.set(("forget", "other", 0), 1e9)
    core.tick(time.monotonic(), "other")
    assert len(deadlines._queued) > len(keys)
    await until(lambda: len(deadlines._queued) < STALE_MIN)


async def test_a_run_that_only_has_sessions_pays_for_its_deadlines(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = await serve()
    tables = rig.server.tables
    await (await rig.node("a", 60, "other")).join_alone()
    await rig.node("a", 60, "r")
    monkeypatch.setattr(rig.server.pace, "cpu", itertools.count(step=1000.0).__next__)
    (session,) = (one for one in tables.sessions.values() if one.run_id == "r")
    tables.deadlines.set(("session", session.id, 0), tables.t)
    await until(lambda: tables.deadlines._lanes["r"].not_before[0] > tables.t + 60)


async def test_a_generation_that_forms_when_its_port_opens_counts_against_the_rate(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = await serve(leader="10.0.0.1:29500", stored=Stored(Mock(), {}, "disk"))
    monkeypatch.setattr(backlog, "WRITE_BYTES_PER_S", 1)
    monkeypatch.setattr(backlog, "WRITE_BURST_BYTES", 1 << 20)
    nodes = msg.Allocation(source="list", me="a", size=1, nodes="a" * 50_000)
    policy = msg.Policy(min_nodes=1, max_nodes=1, worker_store="server")
    await (await rig.node("a", 60)).ask(msg.Join(policy=policy, allocation=nodes), msg.Joined)
    assert some(rig.server._write_rate)._debts.add("r", 0, rig.server.pace.now()) > 40_000
