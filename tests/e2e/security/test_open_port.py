"""T1, B40a, B40d: without authentication, the server listens only on loopback."""

import os
import re
from pathlib import Path

import pytest

from tests.kit.cluster import Cluster
from tests.kit.processes import SCRIPTS
from tests.kit.server import refusal
from tests.kit.wait import until

LISTENING = "0A"


def listening(pid: int) -> set[tuple[str, int]]:
    """Return the addresses, in the kernel's hex form, and the ports on which a process listens."""
    inodes = set()
    for name in os.listdir(f"/proc/{pid}/fd"):
        try:
            inodes.add(os.readlink(f"/proc/{pid}/fd/{name}"))
        except OSError:
            continue
    found = set()
    for table in ("tcp", "tcp6"):
        path = Path(f"/proc/{pid}/net/{table}")
        for line in path.read_text().splitlines()[1:] if path.exists() else []:
            _, local, _, state, *_ = fields = line.split()
            if state == LISTENING and f"socket:[{fields[9]}]" in inodes:
                address, _, port = local.partition(":")
                found.add((address, int(port, 16)))
    return found


LOOPBACK_HEX = "0100007F"


@pytest.mark.parametrize("given", [(), ("--host", "127.0.0.1")], ids=["default", "--host"])
def test_b40a_the_server_listens_only_on_loopback(cluster: Cluster, given: tuple[str, ...]) -> None:
    server = cluster.spawn(str(SCRIPTS / "rdzv-server"), "--port", "0", *given)
    server.logs("event=ready ")
    ready = until(lambda: re.search(r"READY host=(\S+) port=(\d+) ", server.log), 60, "it is ready")
    assert ready[1] == "127.0.0.1"
    assert listening(server.pid) == {(LOOPBACK_HEX, int(ready[2]))}
    assert "event=insecure " not in server.log


@pytest.mark.slow
def test_b40a_a_workers_store_listens_where_the_server_does(cluster: Cluster) -> None:
    """T1: `worker_store=server` opens a port for each generation."""
    server = cluster.server()
    cluster.world(server, "b40", 2, worker_store="server")
    store = server.details("b40").store
    assert store is not None
    assert listening(server.pid) == {(LOOPBACK_HEX, server.port), (LOOPBACK_HEX, store.port)}


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "", "::ffff:0.0.0.0"])
def test_b40d_a_wildcard_address_is_refused_with_advice(cluster: Cluster, host: str) -> None:
    (line,) = refusal("--host", host).splitlines()
    assert "--token-file" in line
    assert "--insecure-no-auth" in line
    assert "refusing to listen" in line


@pytest.mark.slow
@pytest.mark.root
def test_b40d_a_network_address_needs_the_insecure_flag(cluster: Cluster) -> None:
    """T1: With that flag, the server warns at each start."""
    net = cluster.net()
    host = net.host(9)
    (line,) = refusal("--host", host.address, prefix=host.prefix()).splitlines()
    assert host.address in line
    for _ in range(2):
        server = cluster.durable_server(
            "--insecure-no-auth", host=host.address, prefix=host.prefix()
        )
        assert server.ready["host"] == host.address
        server.stop()
        (warning,) = server.log_lines("insecure")
        assert "level=warning" in warning
        assert host.address in warning


def test_the_variable_of_the_insecure_switch_warns_as_the_flag_does(cluster: Cluster) -> None:
    """T1: An image may set the variable without the operator knowing."""
    server = cluster.server(environment={"RDZV_INSECURE_NO_AUTH": "1"})
    server.logged("insecure")
