"""B07, B08, B44: last call, piecemeal restarts, scale-up while a run is live."""

import signal
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from rdzv import Generation
from tests.kit.agents import SHORT_LEASE, Agent, in_world
from tests.kit.cluster import Cluster
from tests.kit.nodes import joined
from tests.kit.wait import TIMEOUT_S, stays


@pytest.mark.alone
def test_b07a_a_late_node_is_let_in_by_one_more_generation(cluster: Cluster) -> None:
    server = cluster.server()
    nodes = [cluster.node(server, "b07a", min_nodes=2, max_nodes=4, name=f"n{i}") for i in (1, 2)]
    server.wait_for_members("b07a", 2)
    nodes.append(cluster.node(server, "b07a", min_nodes=2, max_nodes=4, name="n3"))
    lines = joined(nodes, 3)
    assert {line["number"] for line in lines} == {1}
    late = cluster.node(server, "b07a", min_nodes=2, max_nodes=4, name="n4")
    began = late.wait_for("started")["at"]
    admitted = late.joined(4)
    for node in nodes:
        # If the others rejoin between two polls, a node sees only the end of the generation.
        assert node.events("waiting", "ended")[0]["at"] - began < 1.5
        assert node.joined(4, 5)["number"] == 2
    last = max(node.last("joined")["at"] for node in nodes)
    assert admitted["number"] == 2
    assert abs(admitted["at"] - last) < 1
    assert not any(node.events("refused") for node in cluster.processes)


@pytest.mark.alone
def test_b07b_two_newcomers_cost_exactly_one_more_generation(cluster: Cluster) -> None:
    server = cluster.server()
    nodes = cluster.world(server, "b07b", 4, min_nodes=3, max_nodes=6)
    nodes += [cluster.node(server, "b07b", min_nodes=3, max_nodes=6, name=f"m{i}") for i in (1, 2)]
    assert {node.joined(6)["number"] for node in nodes} == {2}
    assert server.generation("b07b") == 2


def test_b07c_a_full_world_skips_the_last_call(cluster: Cluster) -> None:
    # The test would time out long before this last call is over.
    timing: dict[str, Any] = {"last_call_timeout_s": 600, "join_timeout_s": 900}
    nodes = cluster.world(cluster.server(), "b07c", 4, min_nodes=2, max_nodes=4, **timing)
    assert {node.number for node in nodes} == {1}


@pytest.mark.alone
def test_b07d_a_partial_world_waits_for_one_last_call(cluster: Cluster) -> None:
    server = cluster.server()
    nodes = [cluster.node(server, "b07d", min_nodes=3, max_nodes=4, name=f"n{i}") for i in range(3)]
    lines = joined(nodes, 3)
    started = max(node.wait_for("started")["at"] for node in nodes)
    waited = max(line["at"] for line in lines) - started
    assert 1.8 < waited < 3.5
    assert not any(node.events("refused") for node in nodes)


@pytest.mark.alone
def test_b08_each_newcomer_renews_the_join_timeout_of_the_others(cluster: Cluster) -> None:
    """Six nodes with a timeout of 10 s start 4 s apart. The short form is four times faster."""
    scale = 1.0 if cluster.full else 0.25
    server, pool = cluster.server(), cluster.enter_context(ThreadPoolExecutor(6))
    joins: list[Future[Generation]] = []
    for i in range(6):
        stays(lambda: not any(join.done() for join in joins), 4 * scale if i else 0, "all wait")
        client = cluster.client(server, "b08", min_nodes=6, name=f"n{i}", join_timeout_s=10 * scale)
        joins.append(pool.submit(client.join))
    assert {join.result(TIMEOUT_S).number for join in joins} == {1}
    assert [member.name for member in server.members("b08")] == [f"n{i}" for i in range(6)]


@pytest.mark.slow
@pytest.mark.torch
def test_b44_nodes_join_and_leave_a_live_run_whose_rank_0_stays(cluster: Cluster) -> None:
    server = cluster.server()
    work = ("gloo", "hold")
    a1 = cluster.agent(server, "b44", "1:3", *work, restarts=3, conf=SHORT_LEASE)
    a1.in_world(1, event="gloo")
    a2 = cluster.agent(server, "b44", "1:3", *work, restarts=3, conf=SHORT_LEASE)
    _scaled(cluster, [a1, a2], generation=2)
    a3 = cluster.agent(server, "b44", "1:3", *work, restarts=3, conf=SHORT_LEASE)
    _scaled(cluster, [a1, a2, a3], generation=3)
    a3.signal(signal.SIGTERM)
    a3.wait()
    _scaled(cluster, [a1, a2], generation=4)
    a4 = cluster.agent(server, "b44", "1:3", *work, restarts=3, conf=SHORT_LEASE)
    _scaled(cluster, [a1, a2, a4], generation=5)
    assert a1.code is None
    assert {line["RANK"] for line in a1.events("start")} == {"0"}


def _scaled(cluster: Cluster, agents: list[Agent], generation: int) -> None:
    """Check that the world of these agents forms, works and lasts."""
    server = cluster.servers[0]
    server.live("b44", len(agents), 10, above=generation - 1)
    rows = in_world(agents, len(agents), event="gloo")
    assert len({(row["MASTER_ADDR"], row["MASTER_PORT"]) for row in rows}) == 1
    stays(lambda: server.generation("b44") == generation, cluster.quiet_s(5, 1.5), "it is stable")
