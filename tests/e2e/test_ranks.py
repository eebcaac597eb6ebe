"""B27, B28, B29: rank order, stable ranks, more nodes than the maximum."""

import random
from typing import Any

import pytest

from tests.kit.cluster import Cluster
from tests.kit.nodes import Node
from tests.kit.wait import stays

NAMES = ("node7", "node8", "node66", "node70")


@pytest.mark.slow
def test_b27a_ranks_follow_the_natural_order_of_names(cluster: Cluster) -> None:
    server = cluster.server()
    shuffled = random.Random(27)
    for attempt in range(20 if cluster.full else 4):
        order = list(NAMES)
        shuffled.shuffle(order)
        nodes = {n: cluster.node(server, f"b27-{attempt}", min_nodes=4, name=n) for n in order}
        assert [nodes[n].joined(4)["rank"] for n in NAMES] == [0, 1, 2, 3]
        for node in nodes.values():
            node.kill()


@pytest.mark.slow
def test_b27b_hints_decide_exactly(cluster: Cluster) -> None:
    server = cluster.server()
    wished = {"node7": 3, "node8": 0, "node66": 2, "node70": 1}
    nodes = [
        cluster.node(server, "b27b", min_nodes=4, name=name, rank=rank)
        for name, rank in wished.items()
    ]
    assert [node.joined(4)["rank"] for node in nodes] == list(wished.values())


@pytest.mark.torch
def test_b27b_the_documented_flag_for_a_hint_is_rdzv_conf_rank(cluster: Cluster) -> None:
    server = cluster.server()
    agents = [
        cluster.agent(server, "b27bt", "2", "hold", conf={"rank": str(1 - i)}) for i in range(2)
    ]
    assert [agent.in_world(2)["GROUP_RANK"] for agent in agents] == ["1", "0"]


@pytest.mark.alone
def test_b27c_a_duplicate_hint_is_refused_at_once_with_both_names(cluster: Cluster) -> None:
    server = cluster.server()
    first = cluster.node(server, "b27c", min_nodes=3, name="node7", rank=1)
    server.wait_for_members("b27c", 1)
    second = cluster.node(server, "b27c", min_nodes=3, name="node8", rank=1)
    refused = second.wait_for("refused")
    assert refused["at"] - second.wait_for("started")["at"] < 2
    assert refused["error"] == "DuplicateRank"
    assert "node7" in refused["message"]
    assert "node8" in refused["message"]
    assert not first.events("refused")


@pytest.mark.slow
@pytest.mark.torch
def test_b27d_torchrun_itself_warns_about_node_rank(cluster: Cluster) -> None:
    server = cluster.server()
    agent = cluster.agent(server, "b27d", "1", "sleep=0.1", flags=["--node-rank", "1"])
    assert agent.wait() == 0
    assert "node_rank is only used for static" in agent.log


@pytest.mark.slow
def test_b28_ranks_stay_with_their_nodes(cluster: Cluster) -> None:
    server = cluster.server("--flap-window", "0s")  # The test kills one newcomer after another.
    rules: dict[str, Any] = {"min_nodes": 3, "max_nodes": 4}
    world = cluster.world(server, "b28", 4, **rules)
    for round_ in range(10 if cluster.full else 3):
        world.sort(key=lambda node: node.rank)
        victim = world.pop(2)
        generation = world[0].number
        victim.kill()
        assert [n.joined(3, 8, above=generation)["rank"] for n in world] == [0, 1, 2]
        new = cluster.node(server, "b28", name=f"new{round_}", **rules)
        assert new.joined(4)["rank"] == 3
        assert [n.joined(4, 8)["rank"] for n in world] == [0, 1, 2]
        world.append(new)
    generation = world[0].number
    world.pop(0).kill()
    assert [n.joined(3, 8, above=generation)["rank"] for n in world] == [0, 1, 2]


def test_b28_b29b_a_standby_takes_the_vacated_rank(cluster: Cluster) -> None:
    server = cluster.server()
    world = _world_with_standby(cluster, "b28s")
    standby = world.pop()
    victim = next(n for n in world if n.rank == 1)
    world.remove(victim)
    before = {n.name: n.rank for n in world}
    victim.kill()
    assert standby.joined(4, 8)["rank"] == 1
    assert {n.name: n.joined(4, 8, above=1)["rank"] for n in world} == before
    assert server.generation("b28s") == 2


def _world_with_standby(cluster: Cluster, run: str, join_timeout_s: float = 30) -> list[Node]:
    """Return four participants, followed by one standby."""
    server = cluster.servers[0]
    world = cluster.world(server, run, 4, lease_s=3, join_timeout_s=join_timeout_s)
    world.append(
        cluster.node(
            server, run, min_nodes=4, name="spare", join_timeout_s=join_timeout_s, lease_s=3
        )
    )
    server.wait_for_members(run, 5)
    return world


@pytest.mark.slow
def test_b29a_a_standby_causes_no_restart_and_does_not_time_out(cluster: Cluster) -> None:
    server = cluster.server()
    world = _world_with_standby(cluster, "b29a", join_timeout_s=4)
    stays(
        lambda: (
            server.generation("b29a") == 1
            and not any(n.events("waiting", "refused") for n in world)
        ),
        cluster.quiet_s(60, 6),
        "nothing happens for longer than the join timeout",
    )
    assert [m.state for m in server.members("b29a")].count("standby") == 1


@pytest.mark.slow
def test_b29c_failing_workers_never_cost_an_active_node_its_place(cluster: Cluster) -> None:
    server = cluster.server()
    run, rounds = "b29c", 50 if cluster.full else 6
    world = _world_with_standby(cluster, run)
    active, standby = world[:4], world[4]
    chosen = random.Random(29)
    for round_ in range(rounds):
        node = chosen.choice(active)
        node.do("join")  # An agent does this when its worker fails with restarts left.
        for other in active:
            other.joined(4, 8, above=round_ + 1)
        assert server.generation(run) == round_ + 2
        assert not standby.events("joined")
    assert [m.state for m in server.members(run)].count("standby") == 1
    assert not any(n.events("refused") for n in world)


@pytest.mark.slow
def test_b29d_agents_started_twice_per_node_are_pointed_out(cluster: Cluster) -> None:
    server = cluster.server()
    nodes = [cluster.node(server, "b29d", min_nodes=2, name=f"h{i % 2}") for i in range(4)]
    server.wait_for_members("b29d", 4)
    server.logged("agents_share_a_node")
    assert server.status("b29d").participants == 2
    stays(lambda: len(server.log_lines("agents_share_a_node")) == 1, 1, "one warning only")
    assert sum(bool(node.events("joined")) for node in nodes) == 2
