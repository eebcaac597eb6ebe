"""Real agents report whether they can reach MASTER_ADDR:MASTER_PORT."""

import pytest

from tests.kit.agents import in_world
from tests.kit.cluster import Cluster, need_root
from tests.kit.wait import until

pytestmark = pytest.mark.slow

DROP = """table inet t {
    chain out {
        type filter hook output priority 0;
        tcp dport != 29511 ip daddr 10.77.1.0/24 drop;
    }
}"""
"""These rules silently drop all outgoing connections except those to the server."""


@pytest.mark.root
@pytest.mark.torch
def test_node_and_server_log_that_the_master_is_unreachable(cluster: Cluster) -> None:
    need_root("ip", "nft", "unshare")
    net = cluster.net()
    first, cut_off, meeting = net.host(1), net.host(2), net.host(9)
    cut_off.run("nft", "-f", "-", stdin=DROP)
    server = cluster.server(
        "--insecure-no-auth", host="0.0.0.0", prefix=meeting.prefix(), port=29511
    )
    # The host names have no address, so gloo would offer loopback to its peers. Worker 0 would
    # then fail and close its store as soon as the firewall opens.
    environment = {"GLOO_SOCKET_IFNAME": "eth0"}
    job = (f"{meeting.address}:29511", "probe", "2", "gloo", "hold")
    agents = [
        cluster.agent(*job, prefix=prefix, conf={"rank": str(rank)}, environment=environment)
        for rank, prefix in enumerate([first.prefix("node-1"), cut_off.prefix("node-3")])
    ]
    in_world(agents, 2)
    port = agents[0].last("start")["MASTER_PORT"]
    line = server.logged("master_unreachable")
    assert f"node-3 cannot reach 10.77.1.1:{port} (timed out)" in line
    assert "level=warning" in line
    assert "run=probe" in line
    (own,) = [one for one in agents[1].log.splitlines() if "cannot reach" in one]
    where = f"node-3 cannot reach MASTER_ADDR:MASTER_PORT 10.77.1.1:{port} of generation 1"
    assert where in own
    assert "(timed out" in own
    assert "cannot reach" not in agents[0].log, "rank 0 reaches itself"
    cut_off.run("nft", "flush", "ruleset")
    agents[1].logs("node-3 reached MASTER_ADDR")


@pytest.mark.torch
def test_a_script_without_a_store_causes_no_warning(cluster: Cluster) -> None:
    server = cluster.server("--log-level", "debug")
    agents = cluster.agents(2, server, "quiet", "2", "sleep=4")
    in_world(agents, 2)
    for agent in agents:
        assert agent.wait() == 0
        assert "MASTER_ADDR:MASTER_PORT" not in agent.log
    assert not [line for line in server.log.splitlines() if "event=master_" in line]


@pytest.mark.torch
@pytest.mark.parametrize("store", ["rank0", "server"])
def test_every_node_reports_that_it_reached_the_master(cluster: Cluster, store: str) -> None:
    server = cluster.server("--log-level", "debug")
    agents = cluster.agents(
        2, server, "good", "2", "gloo", "hold", nproc=2, conf={"worker_store": store}
    )
    in_world(agents, 4, event="gloo")
    until(lambda: len(server.log_lines("master_reached")) == 2, 30, "both nodes report")
    probes = server.details("good").probes
    assert [probe.error for probe in probes] == ["", ""]
    assert all("cannot reach" not in agent.log for agent in agents)
    if store == "server":  # The server finds the ranks from the pids that agents report.

        def ranks() -> list[int]:
            shown = server.details("good").store
            return [] if shown is None else sorted(shown.ranks)

        until(lambda: ranks() == [0, 1, 2, 3], 20, f"the server knows who is who: {ranks()}")
