"""B43: torchrun finds the plug-in by itself, and errors name the wrong setting."""

import json
import re
import socket
import subprocess
import time
from pathlib import Path

import pytest

from rdzv import Client
from rdzv_proto import PROTOCOL_VERSION
from tests.kit.cluster import Cluster
from tests.kit.peer import Peer
from tests.kit.processes import SCRIPTS, events, execute, succeed


@pytest.mark.torch
def test_b43a_torchrun_finds_the_backend_without_user_code(cluster: Cluster) -> None:
    server = cluster.server(command=[str(SCRIPTS / "rdzv-server")])
    agents = cluster.agents(2, server, "b43a", "2", "gloo", real=True)
    for agent in agents:
        assert agent.wait() == 0
        assert agent.last("gloo")["WORLD_SIZE"] == "2"


@pytest.mark.slow
@pytest.mark.torch
def test_the_environment_alone_can_configure_a_job(cluster: Cluster) -> None:
    """Kubernetes operators inject PET_*; the command line stays `torchrun train.py`."""
    server = cluster.server()
    script = cluster.folder / "train.py"
    script.write_text("import os; print('RANK', os.environ['RANK'], os.environ['WORLD_SIZE'])\n")
    environment = {
        "PET_RDZV_BACKEND": "rdzv",
        "PET_RDZV_ENDPOINT": server.endpoint,
        "PET_RDZV_ID": "pet",
        "PET_NNODES": "2",
        "PET_RDZV_CONF": "join_timeout=30",
        "TMPDIR": str(cluster.folder),
    }
    command = (str(SCRIPTS / "torchrun"), str(script))
    jobs = [cluster.spawn(*command, environment=environment) for _ in range(2)]
    succeed(jobs)
    assert sorted(re.findall(r"RANK (\d) 2", jobs[0].log + jobs[1].log)) == ["0", "1"]


@pytest.mark.slow
@pytest.mark.torch
def test_b43b_a_broken_dependency_is_named(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "broken").mkdir()
    (tmp_path / "broken" / "msgspec.py").write_text("raise ImportError('broken', name='msgspec')\n")
    server = cluster.server()
    agent = cluster.agent(
        server, "b43b", "1", real=True, environment={"PYTHONPATH": str(tmp_path / "broken")}
    )
    last = agent.error()
    assert "package rdzv" in last
    assert "'msgspec' is missing or broken" in last


@pytest.mark.slow
def test_b43c_a_client_of_a_newer_protocol_is_refused_with_both_versions(cluster: Cluster) -> None:
    server = cluster.server()
    with Peer(server) as peer:
        peer.send(b"RDZV" + bytes((PROTOCOL_VERSION + 1, 0, 0, 0)))
        text = peer.read_to_end(2).decode(errors="replace")
    assert f"version {PROTOCOL_VERSION + 1}" in text
    assert f"version {PROTOCOL_VERSION} " in text


@pytest.mark.torch
def test_b43d_an_unknown_conf_key_names_the_nearest_known_one(cluster: Cluster) -> None:
    server = cluster.server()
    agent = cluster.agent(server, "b43d", "1", conf={"last_cal_timeout": "5"})
    last = agent.error()
    assert "'last_cal_timeout'" in last
    assert "did you mean 'last_call_timeout'" in last


@pytest.mark.torch
def test_a_policy_that_disagrees_is_refused_at_once_with_both_values(cluster: Cluster) -> None:
    server = cluster.server()
    first = cluster.agent(server, "policy", "2:3", "hold")
    server.wait_for_members("policy", 1)
    second = cluster.agent(server, "policy", "2:4", "hold")
    last = second.error()
    assert len(server.log_lines("policy_mismatch")) == 1, "it does not retry"
    assert "max_nodes: the run has 3" in last
    assert "asks for 4" in last
    assert first.code is None


@pytest.mark.slow
@pytest.mark.torch
def test_workers_attach_to_the_generation_of_their_agent(cluster: Cluster) -> None:
    server = cluster.server()
    agents = cluster.agents(2, server, "attach", "2", "attach", nproc=2)
    succeed(agents)
    rows = events(agents, "attach")
    assert sorted(row["rank"] for row in rows) == [0, 1, 2, 3]
    assert {row["world"] for row in rows} == {4}
    assert len({row["fence"] for row in rows}) == 1


def status(endpoint: str, *arguments: str) -> tuple[subprocess.CompletedProcess[str], float]:
    began = time.monotonic()
    done = execute(str(SCRIPTS / "rdzv"), "--server", endpoint, "status", *arguments)
    return done, time.monotonic() - began


@pytest.mark.alone
def test_b43e_status_answers_or_fails_within_seconds(cluster: Cluster) -> None:
    server = cluster.server()
    cluster.world(server, "job", 2)
    done, took = status(server.endpoint, "job", "-o", "wide")
    assert done.returncode == 0
    assert took < 3
    for word in (
        "rdzv 0.",
        "protocol 1",
        "round trip",
        "job is RUNNING",
        "n1",
        "running",
        "2 of max 2 nodes joined",
    ):
        assert word in done.stdout, done.stdout
    server.stop()
    silent = cluster.enter_context(socket.create_server(("127.0.0.1", 0)))
    for endpoint, word in (
        (server.endpoint, "Connection refused"),
        (f"127.0.0.1:{silent.getsockname()[1]}", "does not answer: is it rdzv?"),
    ):
        done, took = status(endpoint)
        assert done.returncode == 4
        assert took < 5
        assert word in done.stderr
        assert endpoint in done.stderr
        assert "Traceback" not in done.stderr


def test_the_status_of_the_server_alone_names_no_run(cluster: Cluster) -> None:
    server = cluster.server()
    with Client(server.endpoint, run="llama") as client:
        client.join()
        text, _ = status(server.endpoint, "--server-only")
        data, _ = status(server.endpoint, "--server-only", "-o", "json")
    assert (text.returncode, "llama" in text.stdout) == (0, False)
    assert server.endpoint in text.stdout
    document = json.loads(data.stdout)
    assert (document["server"]["runs"], document["runs"]) == (1, [])
    assert status(server.endpoint, "llama", "--server-only")[0].returncode == 2


def test_status_as_json_has_every_key(cluster: Cluster) -> None:
    server = cluster.server()
    cluster.node(server, "job", min_nodes=1, name="n1").joined(1)
    done, _ = status(server.endpoint, "job", "-o", "json")
    document = json.loads(done.stdout)
    assert document["server"]["address"] == server.endpoint
    (run,) = document["runs"]
    assert run["phase"] == "live"
    assert run["fence"][1] == 1
    assert run["reason"] == "1 of max 1 nodes joined"
    (member,) = run["members"]
    assert {"node_id", "name", "state", "group_rank", "incarnation_age_ms", "address"} <= set(
        member
    )
    assert (member["name"], member["group_rank"]) == ("n1", 0)


@pytest.mark.slow
def test_status_of_an_unknown_run_is_an_error(cluster: Cluster) -> None:
    done, _ = status(cluster.server().endpoint, "nope")
    assert done.returncode == 3
    assert "there is no run 'nope'" in done.stderr


@pytest.mark.slow
def test_a_stopped_server_notifies_its_clients_and_exits_0(cluster: Cluster) -> None:
    server = cluster.server()
    nodes = cluster.world(server, "job", 2)
    assert server.stop(5) == 0
    for node in nodes:
        node.logs("shutting down")
    assert "event=stopped" in server.log
