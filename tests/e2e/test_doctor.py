"""`rdzv doctor` finds real mistakes."""

import shutil

import pytest
from click.testing import CliRunner

from rdzv import Client
from rdzv.cli import commands
from rdzv.errors import RdzvError
from tests.kit import etcd
from tests.kit.agents import in_world
from tests.kit.cluster import Cluster
from tests.kit.keys import Keys
from tests.kit.processes import execute
from tests.kit.server import RDZV
from tests.kit.wait import TIMEOUT_S, until
from tests.ports import free_port

pytestmark = pytest.mark.slow


def check(flags: str, code: int, *texts: str, run: str = "") -> None:
    result = CliRunner().invoke(commands.command, f"--server {flags} doctor {run}")
    print(result.output)
    assert result.exit_code == code
    assert result.output.count("✗") == bool(code)
    for text in texts:
        assert text in " ".join(result.output.split())


def test_two_servers_on_copies_of_one_state_are_found(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv.engine.epochs.TIMEOUT_S", 30.0)
    data, copy = cluster.folder / "data", cluster.folder / "copy"
    first = cluster.server("--data-dir", str(data))
    with Client(first.endpoint, run="job") as client:
        client.kv.set("epoch", b"is stored now")
    first.stop()
    shutil.copytree(data, copy)
    first.start()
    second = cluster.server("--data-dir", str(copy))
    check(f"{first.endpoint},{second.endpoint}", 1, "✗ state", "separate copies of one state")
    with (
        pytest.raises(RdzvError, match="separate copies of one state"),
        Client(f"{first.endpoint},{second.endpoint}", run="job") as client,
    ):
        client.join()


def test_a_wrong_endpoint_fails_at_its_own_check(cluster: Cluster) -> None:
    http = free_port()
    server = cluster.durable_server("--http-port", str(http))
    check(server.endpoint, 0, "✓ clock", "✓ ports", "stored in sqlite")
    check(server.endpoint, 3, "✗ run there is no run 'typo'", run="typo")
    check(f"http://{server.endpoint}", 1, "✗ endpoint", f"write {server.endpoint}")
    check("no-such-host.invalid", 4, "✗ name")
    check(f"127.0.0.1:{free_port()}", 4, "✗ TCP", "tried from lo")
    check(f"127.0.0.1:{http}", 4, "✗ protocol", "is the HTTP port")
    check(f"{server.endpoint},127.0.0.1:{free_port()}", 1, "✗ TCP", "✓ ports")
    check(f"{server.endpoint},{cluster.server().endpoint}", 1, "✗ state", "share no state")
    check(
        f"{server.endpoint} --tls-ca system",
        1,
        "✗ TLS",
        "leave tls_ca and tls_cert out",
        "connections_full",
    )


def test_wrong_credentials_fail_at_their_own_check(cluster: Cluster) -> None:
    keys = Keys(cluster.folder)
    master, path = keys.master()
    flags = (
        f"--token-file {path} --tls-cert {keys.cert('127.0.0.1')} --tls-client-ca {keys.ca_file}"
    )
    plain = cluster.server(*flags.split()).endpoint
    tls = f"{plain} --tls-ca {keys.ca_file} --tls-cert {keys.cert('node')}"
    check(f"{tls} --token-file {keys.of_run(master, 'job')}", 0, "✓ TLS", "join for run job")
    check(tls, 1, "✗ token", "has no token")
    check(f"{tls} --token-file {keys.master()[1]}", 1, "✗ token", "not valid on this server")
    check(f"{plain} --tls-ca system", 1, "✗ TLS", "authority")
    check(plain, 4, "✗ protocol", "tls_ca")


@pytest.mark.skipif(not etcd.installed(), reason="needs etcd (Debian: etcd-server)")
def test_a_leader_and_its_standby_both_pass(cluster: Cluster) -> None:
    state = cluster.etcd().state()
    first, second = (cluster.server("--state", state, port=free_port()).endpoint for _ in range(2))
    check(f"{first},{second} --timeout 30", 0, f"stored in etcd, and {first} leads")


@pytest.mark.root
@pytest.mark.torch
@pytest.mark.parametrize(
    ("culprit", "setting", "expected"),
    [
        (1, {"PET_LOCAL_ADDR": "10.88.0.1"}, "✗ master gpu-1 cannot be reached at MASTER_ADDR"),
        (2, {"GLOO_SOCKET_IFNAME": "mgmt0"}, "GLOO_SOCKET_IFNAME: gpu-2 uses mgmt0 (10.88.0.2/24)"),
        (3, {"GLOO_SOCKET_IFNAME": "ib7"}, "GLOO_SOCKET_IFNAME matches no interface on gpu-3"),
    ],
    ids=["address of rank 0", "other network", "no such interface"],
)
def test_a_wrong_interface_is_found_from_another_machine_even_after_the_job(
    cluster: Cluster, culprit: int, setting: dict[str, str], expected: str
) -> None:
    net = cluster.net()
    hosts, head = {n: net.host(n) for n in (1, 2, 3)}, net.host(9)
    cluster.net("10.88.0").attach(hosts[culprit], culprit, "mgmt0")
    server = cluster.server("--insecure-no-auth", host=head.address, prefix=head.prefix())
    agents = [
        cluster.agent(
            server, "job", "3", "hold", prefix=host.prefix(f"gpu-{n}"),
            environment={"GLOO_SOCKET_IFNAME": "eth0"} | (setting if n == culprit else {}),
        )
        for n, host in hosts.items()
    ]  # fmt: skip
    in_world(agents, 3)

    def names_it(command: str) -> bool:
        done = execute(*head.prefix(), *RDZV, "--server", server.endpoint, command, "job")
        # The status has the same sentence, without the mark and the name of the check.
        wanted = expected.split(" ", 2)[2] if command == "status" else expected
        return wanted in " ".join(done.stdout.split())

    until(lambda: names_it("status"), TIMEOUT_S, expected)
    for agent in agents:
        agent.kill()
    server.logged("run_ended")
    assert names_it("doctor")
