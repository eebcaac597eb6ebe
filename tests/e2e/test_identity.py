"""B11b, B19, B22, B23: the same run id again, old incarnations, several runs, a cut network."""

import time

import pytest

from tests.kit.agents import LEASE_S, SHORT_LEASE, in_world
from tests.kit.cluster import Cluster, need_root
from tests.kit.nodes import joined, parse_fence
from tests.kit.wait import stays, until


@pytest.mark.alone
@pytest.mark.root
@pytest.mark.torch
def test_b11b_a_node_behind_a_cut_link_is_lost_one_lease_later(cluster: Cluster) -> None:
    net = cluster.net()
    meeting = net.host(9)
    server = cluster.server(
        "--insecure-no-auth", host="0.0.0.0", prefix=meeting.prefix(), port=29511
    )
    hosts = [net.host(i) for i in (1, 2, 3)]
    agents = [
        cluster.agent(f"{meeting.address}:29511", "b11b", "2:3", "hold", prefix=host.prefix())
        for host in hosts
    ]
    in_world(agents, 3)
    hosts[2].cut()
    began = time.monotonic()
    for agent in agents[:2]:
        assert agent.in_world(2, LEASE_S + 3)["at"] - began < LEASE_S + 3
    assert sorted(a.last("start")["RANK"] for a in agents[:2]) == ["0", "1"]
    assert all(agent.code is None for agent in agents[:2])
    (lost,) = server.log_lines("node_lost")
    assert "silent for longer than its lease" in lost


def test_b19a_a_finished_run_starts_again_at_once_under_its_id(cluster: Cluster) -> None:
    server = cluster.server()
    first = [cluster.node(server, "j1", min_nodes=2, name=f"a{i}") for i in (1, 2)]
    fences = {node.joined(2)["fence"] for node in first}
    first[0].ask("set", key="k", value="old")
    for node in first:
        node.ask("finished")
        node.ask("leave", kind="finished")
    second = [cluster.node(server, "j1", min_nodes=2, name=f"b{i}") for i in (1, 2)]
    again = {node.joined(2)["fence"] for node in second}
    assert min(parse_fence(f) for f in again) > max(parse_fence(f) for f in fences)
    assert second[0].ask("get", key="k")["error"] == "WaitTimeout"
    assert not any(node.events("refused") for node in second)


@pytest.mark.slow
def test_b19b_a_killed_run_starts_again_without_its_old_members(cluster: Cluster) -> None:
    server = cluster.server()
    first = cluster.world(server, "j1", 2, "a")
    for node in first:
        node.kill()
    began = time.monotonic()
    second = [cluster.node(server, "j1", min_nodes=2, name=f"b{i}") for i in (1, 2)]
    joined(second, 2, LEASE_S + 3)
    assert time.monotonic() - began < LEASE_S + 3
    assert {m.name for m in server.members("j1")} == {"b1", "b2"}


@pytest.mark.slow
def test_b19c_an_old_agent_that_still_lives_is_shown_with_its_age(cluster: Cluster) -> None:
    server = cluster.server()
    first = cluster.world(server, "j1", 2, "a")
    stays(lambda: server.generation("j1") == 1, 1.0, "it lives for a while")
    first[1].kill()
    second = [cluster.node(server, "j1", min_nodes=2, name=f"b{i}") for i in (1, 2)]
    server.live("j1", 2, LEASE_S + 3, above=1)
    server.wait_for_members("j1", 3)
    rows = {m.name: m for m in server.members("j1")}
    assert rows["a0"].state == "participant"
    assert rows["a0"].incarnation_age_ms > 1000 + min(
        rows["b1"].incarnation_age_ms, rows["b2"].incarnation_age_ms
    )
    assert [m.state for m in rows.values()].count("standby") == 1
    until(lambda: any(node.events("joined") for node in second), 10, "one of them hears of it")
    assert sum(bool(node.events("joined")) for node in second) == 1


def test_b22a_a_new_process_with_the_node_id_replaces_a_frozen_one(cluster: Cluster) -> None:
    server = cluster.server()
    proxy = cluster.proxy(server.port)
    other = cluster.node(server, "b22", min_nodes=2, name="n1")
    frozen = cluster.node(proxy, "b22", min_nodes=2, name="n2", node_id="n2", lease_s=60)
    other.joined(2)
    frozen.joined(2)
    proxy.freeze()
    cluster.node(server, "b22", min_nodes=2, name="n2", node_id="n2").joined(2)
    assert server.log_lines("node_superseded"), "it did not wait for the lease to expire"
    generation = server.generation("b22")
    stays(lambda: server.generation("b22") == generation, cluster.quiet_s(10, 1), "it is stable")
    proxy.drop()
    stays(
        lambda: server.generation("b22") == generation and len(server.members("b22")) == 2,
        cluster.quiet_s(8, 2),
        "the late close removes no member",
    )
    fenced = frozen.wait_for("refused")
    assert fenced["error"] == "Fenced"


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.torch
def test_b22b_two_agents_with_equal_host_name_and_pid_are_two_members(cluster: Cluster) -> None:
    need_root("unshare")
    server = cluster.server()
    twin = ["unshare", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
    twin += ["sh", "-c", 'hostname trainer && exec "$@"', "sh"]
    agents = cluster.agents(2, server, "b22b", "2", "hold", prefix=twin)
    in_world(agents, 2)
    members = server.members("b22b")
    assert [m.name for m in members] == ["trainer", "trainer"]
    assert len({m.node_id for m in members}) == 2
    assert len({m.node_id.rsplit("-", 1)[0] for m in members}) == 1, "equal name and equal pid"


@pytest.mark.slow
@pytest.mark.torch
def test_b23_a_run_is_not_affected_when_other_runs_end(cluster: Cluster) -> None:
    server = cluster.server()
    agents = cluster.agents(2, server, "steady", "2", "hold", conf=SHORT_LEASE)
    names = ("success", "failure", "killed", "broken")
    runs = {run: cluster.world(server, run, 2, run) for run in names}
    in_world(agents, 2)
    pids = [agent.last("start")["pid"] for agent in agents]
    runs["success"][0].ask("set", key="k", value="1")
    for node in runs["success"]:
        node.ask("leave", kind="finished")
    runs["failure"][0].ask("leave", kind="failed", exit_code=1)
    for node in runs["killed"]:
        node.kill()
    runs["broken"][0].do("garbage")
    server.logged("frame_too_large")
    stays(
        lambda: server.generation("steady") == 1,
        cluster.quiet_s(60, 3 * LEASE_S / 5),
        "the generation goes on",
    )
    assert [agent.last("start")["pid"] for agent in agents] == pids
    assert [agent.starts for agent in agents] == [1, 1]
    fresh = cluster.node(server, "fresh", min_nodes=1, name="f")
    fresh.joined(1)
    assert fresh.ask("get", key="k")["error"] == "WaitTimeout"
    listed = server.runs()
    assert {"steady", "success", "failure", "broken", "fresh"} <= set(listed)
    assert listed["success"].phase == "ended"
    for line in server.log.splitlines():
        assert " run=" in line
