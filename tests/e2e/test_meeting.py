"""B33, B34: a barrier counts each member once, and its timeout names the missing members."""

import os
import re
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.kit.agents import LEASE_S, SHORT_LEASE
from tests.kit.cluster import Cluster
from tests.kit.processes import events, succeed
from tests.kit.server import Server
from tests.kit.wait import stays, until


@contextmanager
def never_more_than(server: Server, run: str, barrier: str, members: int) -> Iterator[list[int]]:
    """Poll the number of arrivals during the block, and check that it stays within `members`."""
    over, seen = threading.Event(), list[int]()

    def watch() -> None:
        while not over.wait(0.02):
            seen.append(server.arrived(run, barrier))

    watching = threading.Thread(target=watch)
    watching.start()
    try:
        yield seen
    finally:
        over.set()
        watching.join()
    assert seen
    assert max(seen) <= members


@pytest.mark.slow
def test_b33_a_member_that_retries_counts_once_and_a_stranger_not_at_all(cluster: Cluster) -> None:
    server = cluster.server()
    proxy = cluster.proxy(server.port)
    c2, c3 = [cluster.node(server, "b33", min_nodes=3, name=f"c{i}") for i in (2, 3)]
    c1 = cluster.node(proxy, "b33", min_nodes=3, name="c1")
    (fence,) = {node.joined(3)["fence"] for node in (c1, c2, c3)}
    stranger = cluster.node(server, "b33", min_nodes=3, name="stranger")
    server.wait_for_members("b33", 4)
    with never_more_than(server, "b33", "b", 3) as seen:
        arrivals = [c1.start("barrier", name="b", timeout=60)]
        until(lambda: 1 in seen, 10, "c1 is there")
        proxy.drop()
        c1.logs(" restored after ")
        arrivals.append(c2.start("barrier", name="b", timeout=60))
        server.wait_for_arrivals("b33", "b", 2)
        refused = stranger.ask("foreign_barrier", name="b", fence=fence)
        assert refused["error"] == "NotAMember"
        assert stranger.node_id in refused["message"]
        stays(lambda: server.arrived("b33", "b") == 2, 2.0, "c1 twice and c2 are two of three")
        assert not c1.ended(arrivals[0])
        assert not c2.ended(arrivals[1])
        arrived_at = time.monotonic()
        arrivals.append(c3.start("barrier", name="b", timeout=60))
        lines = [n.outcome(a) for n, a in zip((c1, c2, c3), arrivals, strict=True)]
    assert all(line["good"] and line["round"] == 1 for line in lines)
    assert all(line["at"] >= arrived_at for line in lines), "the barrier waited for c3"
    assert {1, 2} <= set(seen)
    assert server.generation("b33") == 1


@pytest.mark.slow
def test_b33_the_count_restarts_at_0_after_all_members_are_killed(cluster: Cluster) -> None:
    server = cluster.server()
    first = cluster.world(server, "b33r", 3, "c", rejoin=False)
    for node in first[:2]:
        node.start("barrier", name="b", timeout=60)
    server.wait_for_arrivals("b33r", "b", 2)
    for node in first:
        node.kill()
    second = cluster.world(server, "b33r", 3, "c", rejoin=False)
    assert server.details("b33r").barriers == []
    early = [node.start("barrier", name="b", timeout=60) for node in second[:2]]
    server.wait_for_arrivals("b33r", "b", 2)
    stays(lambda: not any(n.events("outcome") for n in second), 0.5, "two are not enough")
    early.append(second[2].start("barrier", name="b", timeout=60))
    lines = [node.outcome(tag) for node, tag in zip(second, early, strict=True)]
    assert [line["round"] for line in lines] == [1, 1, 1]


@pytest.mark.slow
def test_b34a_a_timeout_names_missing_members_and_their_last_contact(cluster: Cluster) -> None:
    server = cluster.server()
    nodes = cluster.world(server, "b34a", 4, "c", rejoin=False)
    missing = nodes.pop(2)
    tags = [node.start("barrier", name="ckpt", timeout=3) for node in nodes]
    lines = [node.outcome(tag) for node, tag in zip(nodes, tags, strict=True)]
    for line in lines:
        assert line["error"] == "BarrierTimeout"
        assert "barrier 'ckpt' of run 'b34a' generation" in line["message"]
        assert "3 of 4" in line["message"]
        assert missing.name in line["message"]
        assert re.search(r"rank 2\b.*alive, last heard [\d.]+ s ago", line["message"])
        assert not any(f"{node.name}," in line["message"] for node in nodes)
    assert max(line["took"] for line in lines) > 2.9, "the timeout runs from the first arrival"
    assert len({line["message"] for line in lines}) == 1, "all get the same error"
    assert server.generation("b34a") == 1, "a barrier that failed ends no generation"
    (logged,) = server.log_lines("barrier_failed")
    assert missing.name in logged


def test_b34b_a_member_that_dies_ends_the_barrier_for_all(cluster: Cluster) -> None:
    server = cluster.server()
    nodes = cluster.world(server, "b34b", 4, "c", rejoin=False)
    victim = nodes.pop(2)
    tags = [node.start("barrier", name="ckpt", timeout=60) for node in nodes]
    server.wait_for_arrivals("b34b", "ckpt", 3)
    victim.kill()
    lines = [node.outcome(tag) for node, tag in zip(nodes, tags, strict=True)]
    for line in lines:
        assert line["error"] in ("BarrierBroken", "GenerationEnded")
        assert victim.name in line["message"]
        assert "lost" in line["message"]
    assert "its connection closed" in server.logged("node_lost"), "the lease did not have to expire"


@pytest.mark.slow
def test_b34c_a_wait_names_the_key_that_is_missing(cluster: Cluster) -> None:
    server = cluster.server()
    nodes = cluster.world(server, "b34c", 2, "c", rejoin=False)
    scopes = ("generation", "run")
    for scope in scopes:
        nodes[0].ask("set", key="k1", value="there", scope=scope)
    tags = [nodes[1].start("wait", keys=["k1", "k2"], timeout=1, scope=s) for s in scopes]
    lines = [nodes[1].outcome(tag) for tag in tags]
    for line in lines:
        assert line["error"] == "WaitTimeout"
        assert "'k2'" in line["message"]
        assert "k1" not in line["message"]
        assert "run 'b34c'" in line["message"]
        assert line["took"] > 0.9
    fence = nodes[1].joined(2, 1)["fence"]
    assert f"generation {fence}" in lines[0]["message"]
    assert "generation" not in lines[1]["message"], "a run key has no generation"


@pytest.mark.torch
def test_workers_of_all_nodes_meet_and_gather(cluster: Cluster) -> None:
    agents = cluster.agents(2, cluster.server(), "meet", "2", "barriers", nproc=2)
    succeed(agents)
    assert sorted(row["rank"] for row in events(agents, "barriers")) == [0, 1, 2, 3]


@pytest.mark.slow
@pytest.mark.torch
def test_a_paused_worker_loses_its_wait_but_not_its_generation(cluster: Cluster) -> None:
    """The worker's lease expires, but its agent is healthy, so the generation goes on."""
    server = cluster.server()
    agents = cluster.agents(2, server, "pause", "2", "wait_alone", conf=SHORT_LEASE)
    found = until(lambda: events(agents, "waits"), 60, "rank 0 waits")
    pid = found[0]["pid"]
    server.wait_for_arrivals("pause", "alone", 1)
    os.kill(pid, signal.SIGSTOP)
    try:
        until(lambda: not server.arrived("pause", "alone"), 4 * LEASE_S, "its session expires")
    finally:
        os.kill(pid, signal.SIGCONT)
    succeed(agents)
    (lost,) = events(agents, "lost")
    assert not lost["ended"]
    assert "lost" in lost["reason"]
    met = events(agents, "wait_alone")
    assert [row["ended"] for row in met] == [False, False]
