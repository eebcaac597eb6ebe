"""Behaviour that only the asyncio client has. The shared behaviour is in test_base.py."""

import asyncio
from typing import Any

import pytest

from rdzv.aio import AsyncClient
from rdzv_proto import messages as msg
from tests.kit.wait import until
from tests.unit.client.fake_server import FENCE, PATIENCE_S, FakeServer

LOST = msg.View(fence=FENCE, waiting=1, ended=msg.Ended(kind="lost", reason="node b was lost"))


def client_of(server: FakeServer, **options: Any) -> AsyncClient:
    return AsyncClient(server.address, run="llama", node_id="node-1", name="node-1", **options)


async def test_many_calls_at_a_time_each_get_their_own_answer(server: FakeServer) -> None:
    server.values = {f"k{i}": b"%d" % i for i in range(100)}
    async with client_of(server) as client:
        kv = (await client.join()).kv
        values = await asyncio.gather(*(kv.get(f"k{i}") for i in range(100)))
    assert values == [b"%d" % i for i in range(100)]


async def test_waiting_for_the_end_gives_the_reason(server: FakeServer) -> None:
    async with client_of(server) as client:
        g = await client.join()
        waiting = asyncio.create_task(g.wait_ended())
        server.push(msg.ViewChanged(view=LOST))
        assert await asyncio.wait_for(waiting, PATIENCE_S) == "node b was lost"
        assert await g.wait_ended() == "node b was lost", "it returns at once after the end"
        assert (g.ended.kind, g.waiting) == ("lost", 1)


async def test_a_blocked_event_loop_keeps_its_lease() -> None:
    with FakeServer(lease_ms=300) as server:
        async with client_of(server) as client:
            await client.join()
            # This blocks the event loop on purpose.
            until(lambda: len(server.all(msg.Heartbeat)) >= 4, PATIENCE_S, "heartbeats")
        assert len(server.peers) == 1


async def test_a_cancelled_join_withdraws_the_node(server: FakeServer) -> None:
    server.on(msg.Join, None)
    client = client_of(server)
    try:
        joining = asyncio.create_task(client.join())
        await asyncio.to_thread(server.wait_for, msg.Join)
        joining.cancel()
        with pytest.raises(asyncio.CancelledError):
            await joining
        leave = await asyncio.to_thread(server.wait_for, msg.Leave)
        assert leave == msg.Leave(kind="drained", detail="cancelled")
        assert client.generation is None
    finally:
        await client.close()


async def test_a_client_can_outlive_its_event_loop(server: FakeServer) -> None:
    server.on(msg.Join, None)
    other = asyncio.new_event_loop()
    client = client_of(server)
    joining = other.create_task(client.join())
    await asyncio.to_thread(other.run_until_complete, asyncio.to_thread(server.wait_for, msg.Join))
    joining.cancel()
    await asyncio.to_thread(other.run_until_complete, asyncio.wait([joining]))
    other.close()
    await client.close()
    assert not client._engine.running


async def test_a_cancelled_call_does_not_disturb_the_next(server: FakeServer) -> None:
    server.on(msg.Barrier, None)
    async with client_of(server) as client:
        g = await client.join()
        waiting = asyncio.create_task(g.barrier("b"))
        await asyncio.to_thread(server.wait_for, msg.Barrier)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        server.on(msg.Barrier, lambda m: msg.Released(round=3))
        assert (await g.barrier("b")).round == 3, "the client still works"
