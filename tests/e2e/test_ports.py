"""MASTER_PORT stays reserved for its generation while other processes take ports."""

import itertools

import pytest

from tests.kit.cluster import Cluster, need_root

ROUNDS, ROUNDS_SHORT = 200, 25
LIMIT_S = 400.0


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.torch
@pytest.mark.timeout(500)
def test_b36_no_other_process_can_take_a_reserved_port(cluster: Cluster) -> None:
    need_root("ip", "sysctl")
    pytest.importorskip("torch")
    rounds = ROUNDS if cluster.full else ROUNDS_SHORT
    net = cluster.net()
    host = net.host(1)
    host.run("sysctl", "-qw", "net.ipv4.ip_local_port_range=50000 50199")
    server = cluster.server(host="127.0.0.1", port=29500, prefix=host.prefix())
    squatter = cluster.start("ports:squatter", prefix=host.prefix())
    nodes = [
        cluster.start("ports:node", server.endpoint, rounds=rounds, prefix=host.prefix())
        for _ in range(2)
    ]
    assert [node.wait(LIMIT_S) for node in nodes] == [0, 0]
    assert squatter.ask("stop")["taken"] > rounds, "the squatter competed for ports"
    ports = [row["port"] for row in nodes[0].events("round")]
    assert len(ports) == rounds
    assert all(50_000 <= port <= 50_199 for port in ports)
    assert all(a != b for a, b in itertools.pairwise(ports)), "a fresh port each time"
