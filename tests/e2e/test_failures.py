"""B11, B12, B16, B17, B18: nodes die, fail and are replaced, even during a rendezvous."""

import time

import pytest

from tests.kit.agents import LEASE_S, in_world
from tests.kit.cluster import Cluster
from tests.kit.nodes import joined
from tests.kit.processes import Event, events, succeed
from tests.kit.wait import stays, until

pytestmark = pytest.mark.torch


@pytest.mark.alone
def test_b11a_survivors_of_a_killed_node_restart_their_workers_and_stay(cluster: Cluster) -> None:
    server = cluster.server()
    agents = cluster.agents(3, server, "b11", "2:3", "hold")
    in_world(agents, 3)
    victim = agents.pop()
    began = time.monotonic()
    victim.kill()
    for agent in agents:
        line = agent.in_world(2, 5)
        assert line["at"] - began < 5
    assert sorted(agent.last("start")["RANK"] for agent in agents) == ["0", "1"]
    assert all(agent.code is None for agent in agents)
    (lost,) = server.log_lines("node_lost")
    assert "last_heard_s_ago=" in lost
    assert "its connection closed" in lost


@pytest.mark.timeout(300)
@pytest.mark.slow
def test_b12_the_node_with_rank_0_dies_five_times(cluster: Cluster) -> None:
    server = cluster.server()
    job = (server, "b12", "2:4", "gloo", "hold")
    agents = cluster.agents(4, *job, restarts=10)

    def formed(with_gloo: bool) -> list[Event]:
        starts = in_world(agents, len(agents))
        pids = [row["pid"] for row in starts]
        if with_gloo or cluster.full:  # Each worker takes seconds to import torch.
            until(lambda: [a.last("gloo").get("pid") for a in agents] == pids, 60, "gloo works")
        return starts

    for number in range(5):
        old = formed(with_gloo=number == 4)
        generation = server.generation("b12")
        agents.pop([row["RANK"] for row in old].index("0")).kill()
        server.live("b12", 3, 10, above=generation)
        new = formed(with_gloo=number == 4)
        ((_, port),) = {(row["MASTER_ADDR"], row["MASTER_PORT"]) for row in new}
        assert port != old[0]["MASTER_PORT"], "the port of the dead node is not reused"
        agents.append(cluster.agent(*job, restarts=10))
        server.live("b12", 4, 10 + 3, above=generation + 1)
    formed(with_gloo=True)
    assert all(agent.code is None for agent in agents)


@pytest.mark.alone
def test_b16a_a_node_without_restarts_left_does_not_end_the_others(cluster: Cluster) -> None:
    server = cluster.server()
    good = cluster.agents(2, server, "b16a", "2:3", "hold")
    bad = cluster.agent(server, "b16a", "2:3", "hold", "fail=7")
    in_world([*good, bad], 3)
    bad.release()
    assert bad.wait() != 0
    began = time.monotonic()
    for agent in good:
        assert agent.in_world(2, 5)["at"] - began < 5
    assert all(agent.code is None for agent in good)
    status = server.status("b16a")
    assert status.ended is not None
    assert "failed with exit code 7" in status.ended.reason
    fresh = cluster.agent(server, "b16a", "2:3", "hold")
    in_world([*good, fresh], 3)


def test_b16b_a_node_whose_script_is_missing_does_not_end_the_others(cluster: Cluster) -> None:
    server = cluster.server()
    good = cluster.agents(2, server, "b16b", "2:3", "hold")
    bad = cluster.agent(server, "b16b", "2:3", command=["/nonexistent/train.py"])
    assert bad.wait() != 0
    in_world(good, 2)
    assert all(agent.code is None for agent in good)
    assert server.run("b16b") is not None


@pytest.mark.slow
def test_b16c_a_failure_below_the_minimum_ends_the_run_with_its_cause(cluster: Cluster) -> None:
    server = cluster.server()
    good = cluster.agents(2, server, "b16c", "3", "hold")
    bad = cluster.agent(server, "b16c", "3", "hold", "fail=7")
    in_world([*good, bad], 3)
    bad.release()
    assert bad.wait() != 0
    began = time.monotonic()
    for agent in good:
        assert agent.wait(10) != 0
        assert time.monotonic() - began < 10
        assert "exit code 7" in agent.log
        assert "2 of min 3" in agent.log
        assert "RendezvousClosedError" in agent.log


def test_a_worker_failure_with_restarts_left_is_one_more_generation(cluster: Cluster) -> None:
    server = cluster.server()
    agents = cluster.agents(2, server, "again", "2", "hold", "fail_once", restarts=3)
    failing = agents[[row["RANK"] for row in in_world(agents, 2)].index("0")]
    for agent in agents:
        agent.release()
    succeed(agents)
    assert server.fence("again").generation == 2
    assert [row["TORCHELASTIC_RESTART_COUNT"] for row in failing.events("start")] == ["0", "1"]


@pytest.mark.slow
def test_b17_a_replacement_restores_the_world_size(cluster: Cluster) -> None:
    server = cluster.server()
    work = ("gloo", "hold")
    a1 = cluster.agent(server, "b17", "2", *work, restarts=3)
    a2 = cluster.agent(server, "b17", "2", *work, restarts=3)
    in_world([a1, a2], 2, event="gloo")
    before = a1.last("gloo")["pid"]
    a2.kill()
    until(
        lambda: "1 of min 2" in server.status("b17").reason,
        LEASE_S + 3,
        "the survivor waits as 1 of 2",
    )
    until(lambda: before not in a1.worker_pids(), LEASE_S + 3, "its worker is stopped")
    a3 = cluster.agent(server, "b17", "2", *work, restarts=3)
    status = server.live("b17", 2, above=1)
    rows = [agent.in_world(2, event="gloo", above=n) for agent, n in ((a1, 1), (a3, 0))]
    assert rows[0]["MASTER_PORT"] == rows[1]["MASTER_PORT"]
    assert status.fence is not None
    assert rows[0]["RDZV_FENCE"] == rows[1]["RDZV_FENCE"] == str(status.fence)


@pytest.mark.alone
def test_b17_without_a_replacement_the_survivor_gives_up_in_time(cluster: Cluster) -> None:
    server = cluster.server()
    patience_s = 12.0 if cluster.full else 4.0
    conf = {"join_timeout": str(patience_s)}
    a1 = cluster.agent(server, "b17v", "2", "hold", conf=conf)
    a2 = cluster.agent(server, "b17v", "2", "hold", conf=conf)
    in_world([a1, a2], 2)
    a2.kill()
    until(lambda: "1 of min 2" in server.status("b17v").reason, 8, "1 of 2")
    entered = time.monotonic()
    assert a1.wait(patience_s + 5) != 0
    assert patience_s - 1 < time.monotonic() - entered < patience_s + 3
    assert "1 of min 2" in a1.log


@pytest.mark.alone
def test_b18a_a_node_that_died_while_waiting_is_not_in_the_world(cluster: Cluster) -> None:
    server = cluster.server()
    c1 = cluster.node(server, "b18a", min_nodes=3, name="c1")
    x = cluster.node(server, "b18a", min_nodes=3, name="x")
    server.wait_for_members("b18a", 2)
    x.kill()
    c2 = cluster.node(server, "b18a", min_nodes=3, name="c2")
    c2.wait_for("started")
    until(
        lambda: {m.name for m in server.members("b18a")} == {"c1", "c2"}, 5, "the dead one is gone"
    )
    assert server.generation("b18a") == 0
    c3 = cluster.node(server, "b18a", min_nodes=3, name="c3")
    lines = joined((c1, c2, c3), 3, 5)
    assert sorted(line["rank"] for line in lines) == [0, 1, 2]
    assert max(line["at"] for line in lines) - c3.wait_for("started")["at"] < 1


def test_b18b_the_others_survive_a_death_during_the_rank_exchange(cluster: Cluster) -> None:
    """The others are reading the victim's role from the store, where any error would end them."""
    server = cluster.server()
    agents = cluster.agents(2, server, "b18b", "3", "hold", restarts=3)
    server.wait_for_members("b18b", 2)
    # The third agent stops itself before it can write its role.
    victim = cluster.agent(server, "b18b", "3", "hold", restarts=3, stop_after_rendezvous=True)
    until(lambda: server.generation("b18b") == 1, 20, "the world has formed")
    stays(lambda: not agents[0].events("start"), 0.3, "the others are inside the exchange")
    victim.kill()
    until(
        lambda: server.status("b18b").reason.startswith("2 of min 3"),
        LEASE_S + 5,
        "they wait as 2 of 3",
    )
    assert all(agent.code is None for agent in agents)
    agents.append(cluster.agent(server, "b18b", "3", "hold", restarts=3))
    server.live("b18b", 3, above=1)
    in_world(agents, 3)
    assert {line["TORCHELASTIC_RESTART_COUNT"] for line in events(agents, "start")} == {"0"}
