"""B38, B39: jobs finish, are terminated, or lose a node at the exit barrier."""

import re
import signal
import time

import pytest

from tests.kit.agents import SHORT_LEASE, SHORT_LEASE_S, in_world
from tests.kit.cluster import Cluster
from tests.kit.processes import succeed
from tests.kit.wait import stays, until

pytestmark = pytest.mark.torch


@pytest.mark.alone
@pytest.mark.parametrize("first", [0, 3], ids=["rank 0 first", "rank 0 last"])
def test_b38a_nodes_may_finish_at_different_times(cluster: Cluster, first: int) -> None:
    server = cluster.server()
    times = [1.0, 3.0, 6.0, 10.0] if cluster.full else [0.5, 1.0, 2.0, 3.5]
    if first:
        times.reverse()
    agents = [
        cluster.agent(server, "b38a", "2:4", f"sleep={s}", conf={"rank": str(i)})
        for i, s in enumerate(times)
    ]
    in_world(agents, 4)
    until(lambda: all(agent.events("exit") for agent in agents), 30, "the last worker has finished")
    last = max(agent.last("exit")["at"] for agent in agents)
    for agent in agents:
        assert agent.wait(10) == 0
    assert time.monotonic() - last < 3
    for agent in agents:
        assert "exit barrier" not in agent.log
        assert agent.starts == 1


@pytest.mark.slow
def test_b38b_the_exit_of_a_finished_node_restarts_no_worker(cluster: Cluster) -> None:
    server = cluster.server()
    early = cluster.agent(server, "b38b", "2:4", conf=SHORT_LEASE)
    rest = cluster.agents(3, server, "b38b", "2:4", "hold", conf=SHORT_LEASE)
    in_world((early, *rest), 4)
    server.logged("node_finished")
    early.signal(signal.SIGTERM)
    early.wait(10)
    stays(
        lambda: server.generation("b38b") == 1,
        cluster.quiet_s(18, 3 * SHORT_LEASE_S),
        "the generation goes on",
    )
    assert [agent.starts for agent in rest] == [1, 1, 1]
    assert all(agent.code is None for agent in rest)


@pytest.mark.alone
def test_b39a_a_terminated_agent_saves_and_leaves_and_the_others_go_on(cluster: Cluster) -> None:
    server = cluster.server()
    save_s = 8 if cluster.full else 2
    agents = cluster.agents(2, server, "b39a", "2:3", "hold")
    leaving = cluster.agent(server, "b39a", "2:3", f"save={save_s}", "hold")
    in_world((*agents, leaving), 3)
    leaving.wait_for("save")
    leaving.signal(signal.SIGTERM)
    leaving.wait(save_s + 10)
    gone = time.monotonic()
    assert leaving.events("saved")
    for agent in agents:
        assert agent.in_world(2, 5)["at"] - gone < 3
    status = server.status("b39a")
    assert status.ended is not None
    assert status.ended.kind == "drained"
    back = cluster.agent(server, "b39a", "2:3", "hold")
    back.in_world(3)


@pytest.mark.alone
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "SIGINT"])
def test_b39b_a_waiting_agent_exits_at_once(cluster: Cluster, number: signal.Signals) -> None:
    server = cluster.server()
    agent = cluster.agent(server, "b39b", "4")
    server.wait_for_members("b39b", 1)
    agent.signal(number)
    code = agent.wait(2)
    assert code == -signal.SIGTERM if number == signal.SIGTERM else code != 0
    until(lambda: not server.members("b39b"), 0.5, "its entry is gone")
    assert "drained" in server.logged("node_left")


@pytest.mark.alone
def test_b39c_all_terminated_at_once_end_without_restarts(cluster: Cluster) -> None:
    server = cluster.server()
    save_s = 8 if cluster.full else 2
    agents = cluster.agents(3, server, "b39c", "2:3", f"save={save_s}", "hold")
    in_world(agents, 3, event="save")
    for agent in agents:
        agent.signal(signal.SIGTERM)
    for agent in agents:
        agent.wait(save_s + 3)
    for agent in agents:
        assert agent.starts == 1
        assert len(agent.events("saved")) == 1
        # The one traceback is torch's. It raises wherever the signal finds the agent, and the
        # agent asks our handler ten times a second whether nodes are waiting.
        assert agent.log.count("Traceback") == 1
        assert re.findall(r"line \d+, in (\w+)", agent.log)[-1] == "_terminate_process_handler"
        ours = re.findall(r'rdzv/torch/handler.py", line \d+, in (\w+)', agent.log)
        assert ours[:1] in ([], ["num_nodes_waiting"])
    until(lambda: not server.members("b39c"), 3, "no member is left")


@pytest.mark.slow
def test_a_failure_during_the_exit_barrier_ends_both_nodes_quickly(cluster: Cluster) -> None:
    """One node has finished when the worker of the other fails with a restart left.

    With stock torch, the first would wait for 300 s and the second for its join timeout.
    """
    server = cluster.server()
    done = cluster.agent(server, "dead", "2", restarts=3)
    late = cluster.agent(server, "dead", "2", "hold", "fail=5", restarts=3)
    in_world((done, late), 2)
    server.logged("node_finished")
    late.release()
    late.wait_for("exit")
    began = time.monotonic()
    assert done.wait(10) == 0
    assert late.wait(10) != 0
    assert time.monotonic() - began < 10
    assert "finished; 1 of min 2 nodes are left" in late.log


def test_the_death_of_a_peer_releases_a_node_that_has_finished(cluster: Cluster) -> None:
    server = cluster.server()
    done = cluster.agent(server, "dead2", "2", restarts=3)
    late = cluster.agent(server, "dead2", "2", "hold", restarts=3)
    in_world((done, late), 2)
    server.logged("node_finished")
    late.kill()
    assert done.wait(10) == 0


def test_standbys_end_with_their_run_and_exit_0_if_it_succeeded(cluster: Cluster) -> None:
    server = cluster.server()
    agents = cluster.agents(2, server, "spare", "2", "hold")
    in_world(agents, 2)
    spare = cluster.agent(server, "spare", "2", "hold", conf={"spare": "yes"})
    server.wait_for_members("spare", 3)
    for agent in agents:
        agent.release()
    succeed((*agents, spare))
    assert "all 2 nodes finished" in spare.log
    assert spare.starts == 0


@pytest.mark.slow
def test_orphaned_workers_do_not_keep_the_place_of_their_agent(cluster: Cluster) -> None:
    server = cluster.server()
    agents = cluster.agents(2, server, "orphan", "1:2", "hold")
    in_world(agents, 2)
    agents[1].signal(signal.SIGKILL)
    agents[0].in_world(1, 8)
    assert agents[1].worker_pids(), "the orphan lives"
