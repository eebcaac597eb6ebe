"""Real servers share the runs of one real etcd. Run `a` is in shard 0, and run `d` in shard 1."""

import json
import signal
from typing import Any

import pytest

from rdzv.credentials import Credentials
from tests.e2e.test_history import completed
from tests.e2e.test_standby import PATIENCE_S, endpoints, refused
from tests.kit import etcd
from tests.kit.agents import in_world
from tests.kit.checkup import page
from tests.kit.cluster import Cluster
from tests.kit.keys import Keys
from tests.kit.processes import execute
from tests.kit.server import RDZV, Server
from tests.kit.wait import until
from tests.ports import free_port

RUNS = "a", "d"

pytestmark = [
    pytest.mark.skipif(not etcd.installed(), reason="needs etcd (Debian: etcd-server)"),
    pytest.mark.timeout(240),
    pytest.mark.slow,
]


def start(cluster: Cluster, count: int, *flags: str, **options: Any) -> list[Server]:
    """Return the leaders of the shards 0 and 1, and then the standbys."""
    flags = ("--state", cluster.etcd().state(), "--shards=2", "--http-port=0", *flags)
    servers = [cluster.server(*flags, port=free_port(), **options) for _ in range(count)]
    return sorted(servers[:2], key=lambda one: "shard=1" in one.logged("leading")) + servers[2:]


def test_every_server_leads_to_every_run_with_tokens_and_tls(cluster: Cluster) -> None:
    keys = Keys(cluster.folder)
    master, path = keys.master()
    flags = "--token-file", str(path), "--tls-cert", str(keys.cert("127.0.0.1"))
    mine = Credentials(token_file=str(path), tls_ca=str(keys.ca_file))
    servers = start(cluster, 3, *flags, credentials=mine)
    for run in RUNS:
        access = {"token_file": str(keys.of_run(master, run)), "tls_ca": mine.tls_ca}
        ways = [*(one.endpoint for one in servers), endpoints(*servers)]
        assert [cluster.client(to, run, **access).kv.add("n", 1) for to in ways] == [1, 2, 3, 4]
    assert [list(one.runs()) for one in servers[:2]] == [["a"], ["d"]]
    assert [page(one, "/readyz")[:3] for one in servers] == ["200", "200", "503"]
    assert 'rdzv_epoch{shard="1"}' in page(servers[1], "/metrics")
    seen = servers[0].rdzv("status", "-o", "json", **access)
    assert [row["run"] for row in json.loads(seen.stdout)["runs"]] == ["d"]


def test_s30_runs_keep_their_generations_while_servers_change_shards(cluster: Cluster) -> None:
    zero, one, spare = servers = start(cluster, 3)
    a, d = (cluster.client(endpoints(*servers), run).join(timeout=PATIENCE_S) for run in RUNS)
    assert (a.kv.add("n", 1), d.kv.add("n", 1)) == (1, 1)
    zero.kill()
    assert (d.kv.add("n", 1), a.kv.add("n", 1)) == (2, 2)
    assert "shard=0" in spare.logged("leading")
    assert not one.log_lines("connection_lost")

    zero.start()
    one.signal(signal.SIGSTOP)
    assert "shard=1" in zero.logged("leading", count=2)
    one.signal(signal.SIGCONT)
    assert (d.kv.add("n", 1), a.kv.add("n", 1)) == (3, 3)
    one.logged("deposed")
    assert not spare.log_lines("connection_lost")

    assert spare.stop() == 0  # The client's first server now leads the other shard.
    assert (a.kv.add("n", 1), d.kv.add("n", 1)) == (4, 4)
    assert [zero.live(run, 1).fence for run in RUNS] == [a.fence, d.fence]


def test_commands_cover_all_shards_or_name_the_missing_one(cluster: Cluster) -> None:
    zero, one = start(cluster, 2)
    clients = [cluster.client(zero, run, name="gpu7") for run in RUNS]
    _, world = (client.join(timeout=PATIENCE_S) for client in clients)
    assert "2 of 2 shards · 2 runs, 2 nodes" in zero.rdzv("status").stdout
    assert f"leader {one.endpoint}" in zero.rdzv("status", "-o", "wide").stdout
    for command in ("status", "history", "doctor"):
        assert zero.rdzv(command, "d").returncode == 0
    doctor = execute(*RDZV, "--server", endpoints(zero, one), "doctor")
    assert doctor.returncode == 0, doctor.stdout
    assert not execute(*RDZV, "--server", endpoints(zero, one), "status").stderr

    plan = clients[1]._engine.session.reconnect
    usual_s = plan.timeout_s
    one.stop()
    until(lambda: plan.timeout_s > usual_s, PATIENCE_S, "the client waits longer")
    status = zero.rdzv("status", "-o", "json")
    data = json.loads(status.stdout)
    assert (status.returncode, [shard["runs"] for shard in data["shards"]]) == (4, [["a"], []])
    assert "start another" in data["shards"][1]["error"]
    assert "INCOMPLETE: the runs of shard 1" in zero.rdzv("status").stdout
    assert zero.rdzv("doctor").returncode == 1
    drain = "drain", "gpu7", "--force", "--yes"
    assert zero.rdzv(*drain).returncode == 4
    assert not zero.details("a").drains

    one.start()
    assert world.kv.add("n", 1) == 1
    assert zero.rdzv(*drain).returncode == 0
    assert [len(zero.details(run).drains) for run in RUNS] == [1, 1]


def test_s30_a_server_with_unfit_flags_does_not_start(cluster: Cluster) -> None:
    state = "--state", cluster.etcd().state()
    cluster.server(*state, "--shards=2", port=free_port())
    assert "with --shards 2, but this server has --shards 3" in refused(*state, "--shards=3")
    assert "with --shards 2, but this server has --shards 1" in refused(*state)
    assert "--shards needs --state etcd://" in refused("--shards=2")
    assert "follow no redirect" in refused(*state, "--shards=2", "--tcpstore")


@pytest.mark.torch
def test_torchrun_trains_through_the_leader_of_another_shard(cluster: Cluster) -> None:
    zero, one, spare = start(cluster, 3)
    job, conf = (zero, "d", "2:3", "gloo", "hold"), {"worker_store": "server"}
    agents = cluster.agents(2, *job, conf=conf)
    in_world(agents, 2, event="gloo")
    assert zero.details("d").store is not None
    fence = zero.fence("d")
    completed(zero, "d", "starts")  # Otherwise the agents restart their starting workers.
    one.kill()
    spare.logged("leading")
    until(
        lambda: [member.state for member in zero.members("d")] == ["participant"] * 2,
        PATIENCE_S,
        "both are back",
    )
    assert (zero.fence("d"), [agent.starts for agent in agents]) == (fence, [1, 1])
    in_world((*agents, cluster.agent(*job, conf=conf, real=True)), 3, event="gloo")
