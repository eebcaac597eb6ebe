"""B10, B14: load and broken connections lose no healthy node and apply no request twice."""

import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from rdzv import Generation
from rdzv.errors import WaitTimeout
from tests.kit.agents import in_world
from tests.kit.cluster import Cluster
from tests.kit.wait import stays

ADDS = 200
MEMBERS = 3


@pytest.mark.slow
def test_b10ac_blocked_members_next_to_a_flood_are_not_lost(cluster: Cluster) -> None:
    server, over = cluster.server(), threading.Event()
    size, wait_s = (50, 30.0) if cluster.full else (20, 3.0)

    def flood(number: int) -> int:
        key, rounds = f"flood{number}", 0
        client = cluster.client(server, "b10" if number % 2 else key)
        while not over.is_set():
            client.kv.set(key, b"x" * 65536)
            client.kv.wait([key], timeout=5)
            rounds += 1
        return rounds

    def block(world: Generation) -> int:
        timeouts = 0
        while not over.is_set():
            try:
                world.kv.wait(["end"], timeout=wait_s)
            except WaitTimeout:
                timeouts += 1
        return timeouts

    pool = cluster.enter_context(ThreadPoolExecutor(size + 8))
    cluster.callback(over.set)
    clients = [cluster.client(server, "b10", min_nodes=size, lease_s=5) for _ in range(size)]
    worlds = list(pool.map(lambda client: client.join(60), clients))
    timeouts, rounds = pool.map(block, worlds), pool.map(flood, range(8))
    stays(lambda: server.generation("b10") == 1, cluster.quiet_s(60, 8), "the generation goes on")
    over.set()
    worlds[0].kv.set("end", b"1")
    assert sum(timeouts) >= size, "the waits ran to their timeouts"
    assert min(rounds) > 0, "each flooding client was served"
    assert server.generation("b10") == len(server.log_lines("generation_formed")) == 1
    assert not server.log_lines("node_lost")


@pytest.mark.slow
def test_b10b_requests_that_wait_survive_a_stop_of_the_server(cluster: Cluster) -> None:
    """The server is paused for longer than a lease."""
    server, (stop_s, lease_s) = cluster.server(), (8.0, 5.0) if cluster.full else (3.0, 2.0)
    nodes = cluster.world(server, "b10b", MEMBERS, lease_s=lease_s)
    waits = [node.start("wait", keys=["k"], timeout=40) for node in nodes]
    meets = [node.start("barrier", name="b", timeout=40) for node in nodes[:-1]]
    stays(lambda: server.generation("b10b") == 1, 0.5, "all wait")
    server.signal(signal.SIGSTOP)
    time.sleep(stop_s)  # The pause is the fault under test.
    server.signal(signal.SIGCONT)
    stays(lambda: server.generation("b10b") == 1, 2 * lease_s, "the generation goes on")
    assert not any(node.events("outcome") for node in nodes)
    nodes[0].ask("set", key="k", value="there")
    meets.append(nodes[-1].start("barrier", name="b", timeout=40))
    for node, wait, meet in zip(nodes, waits, meets, strict=True):
        assert node.outcome(wait)["good"]
        assert node.outcome(meet)["round"] == 1
    assert server.log_lines("server_stalled")
    assert not server.log_lines("node_lost")


def test_b14c_requests_whose_reply_was_swallowed_are_done_once(cluster: Cluster) -> None:
    server = cluster.server()
    proxy = cluster.proxy(server.port, swallow_every=5)
    nodes = cluster.world(proxy, "b14", MEMBERS)
    every = 20
    tags = [
        node.start("count_and_meet", key="sum", name="b", times=ADDS, every=every) for node in nodes
    ]
    for node, tag in zip(nodes, tags, strict=True):
        assert node.outcome(tag)["good"]
    for node in nodes:
        met = node.events("met")
        assert [line["round"] for line in met] == list(range(1, ADDS // every + 1))
        for line in met:
            least = MEMBERS * line["added"]
            most = least + (MEMBERS - 1) * every
            assert least <= line["sum"] <= most, "the barrier opened early"
    total = nodes[0].ask("get", key="sum")
    assert int(total["value"]) == MEMBERS * ADDS
    assert proxy.losses > MEMBERS * ADDS // 10
    assert server.log.count("event=generation_formed ") == 1
    assert not server.log_lines("node_lost")


@pytest.mark.slow
@pytest.mark.torch
@pytest.mark.parametrize("fault", ["reset_after_s", "forget_after_s"])
def test_b14ab_agents_live_through_broken_connections(cluster: Cluster, fault: str) -> None:
    """A lease is three heartbeats, and some heartbeats are spent on finding a dead connection."""
    server = cluster.server()
    reset_s, forget_s = ((2.0, 5.0), 3.0) if cluster.full else ((1.0, 2.5), 1.2)
    proxy = cluster.proxy(server.port, **{fault: reset_s if "reset" in fault else forget_s})
    conf = {"keep_alive_interval": "5" if cluster.full else "2", "keep_alive_max_attempt": "3"}
    agents = cluster.agents(3, proxy, "b14", "3", "hold", conf=conf)
    in_world(agents, 3)
    number = server.generation("b14")
    watched_s = cluster.quiet_s(60, 8)
    stays(lambda: server.generation("b14") == number, watched_s, "the generation goes on")
    assert all(agent.code is None for agent in agents)
    assert all(agent.starts == 1 for agent in agents)
    assert proxy.losses >= 3
    assert not server.log_lines("node_lost")
    for agent in agents:
        lost = re.findall(r"connection to .* lost: ", agent.log)
        back = re.findall(r"connection to .* restored after [\d.]+ s", agent.log)
        assert back, "each reconnect is logged with the time it took"
        assert 0 <= len(lost) - len(back) <= 1, "each loss is logged once"
