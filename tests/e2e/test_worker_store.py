"""Unmodified jobs use the server as their store, with `worker_store=server` or `--tcpstore`."""

from typing import Any

import pytest

from tests.kit.agents import Agent, in_world
from tests.kit.cluster import Cluster
from tests.kit.processes import events, succeed
from tests.kit.server import Server
from tests.kit.wait import until
from tests.ports import free_port

pytestmark = pytest.mark.torch


PARTS = ["gloo", "collectives", "groups", "mesh", "ddp", "fsdp"]

SERVED: dict[str, Any] = {"conf": {"worker_store": "server"}}
PLAIN: dict[str, Any] = {"conf": {"is_host": "false"}, "backend": "c10d"}
"""These options make torch's own backend use the server's main port as its store."""


def pair(
    cluster: Cluster, server: Server | str, run: str, *work: str, **options: Any
) -> list[Agent]:
    """Start a job on two nodes."""
    return cluster.agents(2, server, run, "2", *work, **options)


def test_workers_meet_in_the_store_of_the_server(cluster: Cluster) -> None:
    server = cluster.server()
    agents = pair(cluster, server, "served", "gloo", **SERVED)
    succeed(agents)
    assert len(events(agents, "gloo")) == 2
    for agent in agents:
        assert {row["MASTER_ADDR"] for row in agent.events("start")} == {"127.0.0.1"}
        assert "workers' store: the server. MASTER_ADDR=127.0.0.1 MASTER_PORT=" in agent.log
    (port,) = {row["MASTER_PORT"] for row in events(agents, "start")}
    assert f"port={port}" in server.logged("store_opened")
    server.logged("store_closing")


@pytest.mark.slow
def test_everything_that_torch_builds_on_a_store_works(cluster: Cluster) -> None:
    server = cluster.server()
    agents = pair(cluster, server, "all", *PARTS, "barrier", nproc=2, **SERVED)
    succeed(agents)
    assert len(events(agents, "exit")) == 4


@pytest.mark.slow
def test_the_c10d_backend_works_with_a_server_that_speaks_tcpstore(cluster: Cluster) -> None:
    server = cluster.server("--tcpstore")
    agents = pair(cluster, server, "plain", *PARTS, "barrier", nproc=2, **PLAIN)
    succeed(agents)
    assert len(events(agents, "exit")) == 4
    server.logged("tcpstore_opened")
    server.logged("tcpstore_closed")


@pytest.mark.slow
def test_a_second_c10d_job_finds_no_keys_of_the_first(cluster: Cluster) -> None:
    server = cluster.server("--tcpstore")
    for attempt in range(2):
        agents = pair(cluster, server, "same-id", "gloo", name=f"j{attempt}", **PLAIN)
        succeed(agents)
        assert len(events(agents, "gloo")) == 2
        server.logged("tcpstore_closed", count=attempt + 1)


@pytest.mark.slow
def test_a_restart_never_reads_the_keys_of_the_previous_attempt(cluster: Cluster) -> None:
    server = cluster.server()
    agents = pair(cluster, server, "fresh", f"restart={cluster.folder}", restarts=3, **SERVED)
    succeed(agents)
    assert [agent.starts for agent in agents] == [2, 2]
    assert [row["stale"] for row in events(agents, "looked")] == [False]
    rows = events(agents, "gloo")
    assert sum(row["again"] for row in rows) == 2
    first, second = (
        {r["MASTER_PORT"] for r in rows if r["again"] is again} for again in (False, True)
    )
    assert len(first) == len(second) == 1
    assert first != second


@pytest.mark.slow
def test_a_restart_with_c10d_does_read_stale_keys(cluster: Cluster) -> None:
    """This is why each generation gets its own store. If this fails, torch has fixed it."""
    endpoint, step = f"127.0.0.1:{free_port()}", f"restart={cluster.folder}"
    agents = pair(cluster, endpoint, "stale", step, restarts=3, backend="c10d")
    rows = until(lambda: events(agents, "looked"), 60, "a restart looks")
    assert rows[0]["stale"], "the previous attempt's address is still there"


@pytest.mark.slow
def test_the_store_can_have_a_range_of_ports(cluster: Cluster) -> None:
    low = free_port()
    server = cluster.server("--store-ports", f"{low}-{low}")
    first = pair(cluster, server, "one", "gloo", "hold", **SERVED)
    in_world(first, 2, event="gloo")
    assert {row["MASTER_PORT"] for row in events(first, "start")} == {str(low)}
    second = pair(cluster, server, "two", "gloo", **SERVED)
    server.logged("store_not_opened")
    status = server.status("two")
    assert f"all 1 ports of --store-ports {low}-{low} are in use" in status.reason
    for agent in first:
        agent.kill()
    succeed(second)
    assert {row["MASTER_PORT"] for row in events(second, "start")} == {str(low)}


@pytest.mark.slow
def test_the_end_of_the_server_does_not_stop_running_collectives(cluster: Cluster) -> None:
    """torch never reconnects to a store, but existing process groups do not need it."""
    server = cluster.server()
    conf = {"worker_store": "server", "reconnect_timeout": "60"}
    agents = pair(cluster, server, "orphan", "gloo", "hold", "collectives", "barrier", conf=conf)
    in_world(agents, 2, event="gloo")
    server.kill()
    for agent in agents:
        agent.release()
    assert [agent.wait_for("exit")["code"] for agent in agents] == [0, 0]


@pytest.mark.slow
@pytest.mark.root
def test_master_addr_alone_points_a_job_at_the_server(cluster: Cluster) -> None:
    """The workers run on separate hosts without a launcher, and use torch's `env://`."""
    net = cluster.net()
    meeting = net.host(9)
    server = cluster.server(
        "--tcpstore", "--insecure-no-auth", host="0.0.0.0", port=29500, prefix=meeting.prefix()
    )
    master = [f"MASTER_ADDR={meeting.address}", "MASTER_PORT=29500"]
    env = ["env", *master, "WORLD_SIZE=2", "LOCAL_RANK=0", "GLOO_SOCKET_IFNAME=eth0"]
    prefixes = [[*net.host(rank + 1).prefix(), *env, f"RANK={rank}"] for rank in range(2)]
    steps = ("gloo", "groups", "collectives", "barrier")
    succeed([cluster.start("worker", *steps, prefix=prefix) for prefix in prefixes])
    server.logged("tcpstore_opened")
