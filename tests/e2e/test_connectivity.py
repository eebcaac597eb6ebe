"""B01, B02, B03, B04, B06: names, addresses, ports, and a server that comes late."""

import itertools
import re
import shutil
import signal
import socket
import time
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from rdzv_server.net.listen import BACKLOG
from tests.kit.agents import in_world
from tests.kit.browser import start_ui
from tests.kit.cluster import Cluster, need_root
from tests.kit.hosts_file import HostsFile
from tests.kit.peer import Peer
from tests.kit.processes import SCRIPTS, execute
from tests.kit.server import RDZV, refusal
from tests.kit.wait import stays
from tests.ports import free_port, has_ipv6

needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.torch
def test_b01_any_name_of_the_server_will_do(cluster: Cluster) -> None:
    need_root("unshare", "mount")
    names = HostsFile(cluster.folder, "rdzv-a", "rdzv-a.cluster.test", "rdzv-ai")
    server = cluster.server(port=29500)
    agents = [
        cluster.agent(endpoint, "b01", "4", "hold", prefix=names.prefix)
        for endpoint in (
            f"rdzv-a:{server.port}",
            f"rdzv-a.cluster.test:{server.port}",
            f"127.0.0.1:{server.port}",
            "rdzv-ai",
        )
    ]
    in_world(agents, 4)
    assert f"rendezvous at 127.0.0.1:{server.port}" in agents[2].log, "a literal stays a literal"
    assert "rendezvous at rdzv-ai:29500 (no port given: the default is used)" in agents[3].log


@pytest.mark.alone
@pytest.mark.root
@pytest.mark.torch
def test_b02a_a_name_that_appears_later_is_found_within_seconds(cluster: Cluster) -> None:
    need_root("unshare", "mount")
    names = HostsFile(cluster.folder)
    server = cluster.server()
    agents = cluster.agents(2, f"late.test:{server.port}", "b02a", "2", "hold", prefix=names.prefix)
    for agent in agents:
        agent.logs("name lookup failed")
    stays(lambda: not server.runs(), cluster.quiet_s(10, 1), "no agent has connected")
    names.add("late.test")
    server.live("b02a", 2, 3)
    for agent in agents:
        _check_complaints(agent.log, "late.test", 300)


@pytest.mark.alone
@pytest.mark.torch
def test_b02b_a_server_that_starts_later_is_found_within_seconds(cluster: Cluster) -> None:
    server = cluster.server()
    server.kill()
    agents = cluster.agents(2, server, "b02b", "2", "hold")
    for agent in agents:
        agent.logs("Connection refused")
    server.start()
    server.live("b02b", 2, 3)
    for agent in agents:
        _check_complaints(agent.log, f":{server.port}", 300)


@pytest.mark.slow
@pytest.mark.torch
def test_b02c_a_connect_timeout_names_the_endpoint_and_the_cause(cluster: Cluster) -> None:
    patience_s = 8.0 if cluster.full else 6.0
    began = time.monotonic()
    agent = cluster.agent(
        "never.invalid:29500", "b02c", "2", conf={"connect_timeout": str(patience_s)}
    )
    assert agent.wait() != 0
    assert patience_s - 1 < time.monotonic() - began < patience_s + 10
    last = agent.log.rstrip().splitlines()[-1]
    assert "RendezvousConnectionError" in last
    assert "never.invalid:29500" in last
    assert "name lookup failed" in last
    assert f"limit {patience_s:g} s" in last
    _check_complaints(agent.log, "never.invalid:29500", patience_s)


def _check_complaints(log: str, endpoint: str, limit_s: float) -> None:
    """Check for at most one warning in 5 s, each with the endpoint, the time and the limit."""
    lines = [line for line in log.splitlines() if "not reachable for" in line]
    assert lines
    elapsed = []
    for line in lines:
        found = re.search(
            r"server (\S+) not reachable for (\d+) s \(giving up after (\d+) s\)", line
        )
        assert found, line
        assert endpoint in found[1]
        assert int(found[3]) == limit_s
        elapsed.append(int(found[2]))
    assert all(b - a >= 4 for a, b in itertools.pairwise(elapsed))


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.torch
@pytest.mark.parametrize("given", [False, True], ids=["by itself", "--local-addr"])
def test_b03_master_addr_is_the_interface_to_the_server(cluster: Cluster, given: bool) -> None:
    """Each host has two interfaces and a name that does not resolve."""
    net = cluster.net()
    management = cluster.net("10.78.1")
    hosts = [net.host(i) for i in (1, 2)]
    meeting = net.host(9)
    for number, host in enumerate(hosts, start=1):
        management.attach(host, number, "eth1")
    server = cluster.server(
        "--insecure-no-auth", host="0.0.0.0", prefix=meeting.prefix(), port=29511
    )
    agents = []
    for i, host in enumerate(hosts):
        flags = ["--local-addr", host.address] if given else []
        prefix = [*host.prefix(f"unresolvable-{i}"), "env", "GLOO_SOCKET_IFNAME=eth0"]
        job = (f"{meeting.address}:29511", "b03", "2", "gloo", "hold")
        agents.append(cluster.agent(*job, prefix=prefix, flags=flags))
    rows = in_world(agents, 2, event="gloo")
    first = hosts[[row["RANK"] for row in rows].index("0")].address
    assert {row["MASTER_ADDR"] for row in rows} == {first}
    chosen = "given with --local-addr" if given else "local address of the rank 0 node"
    assert any(f"MASTER_ADDR={first}" in a.log and chosen in a.log for a in agents)
    assert server.process is not None
    assert server.process.poll() is None


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.torch
def test_b03c_a_node_behind_nat_uses_its_own_address_and_warns(cluster: Cluster) -> None:
    need_root("ip", "nft")
    net = cluster.net()
    host, router, meeting = net.host(1), net.host(8), net.host(9)
    router.run("sysctl", "-q", "net.ipv4.ip_forward=1")
    rules = f"""table ip t {{
        chain pre {{
            type nat hook prerouting priority -100;
            tcp dport 29512 dnat to {meeting.address}:29511;
        }}
        chain post {{
            type nat hook postrouting priority 100;
            masquerade;
        }}
    }}"""
    router.run("nft", "-f", "-", stdin=rules)
    cluster.server("--insecure-no-auth", host="0.0.0.0", prefix=meeting.prefix(), port=29511)
    agent = cluster.agent(f"{router.address}:29512", "b03c", "1", "hold", prefix=host.prefix())
    assert agent.in_world(1)["MASTER_ADDR"] == host.address
    (warning,) = [line for line in agent.log.splitlines() if "proxy or NAT" in line]
    assert host.address in warning
    assert router.address in warning
    assert "--local-addr" in warning


@pytest.mark.torch
def test_b04a_a_missing_endpoint_names_the_flag(cluster: Cluster) -> None:
    agent = cluster.agent(None, "b04a", "2")
    assert "--rdzv-endpoint is missing" in agent.error()
    assert "not reachable" not in agent.log, "it does not try a default endpoint first"


@pytest.mark.slow
@pytest.mark.torch
def test_b04b_nodes_at_different_servers_time_out_and_name_them(cluster: Cluster) -> None:
    conf = {"join_timeout": "6" if cluster.full else "3"}
    servers = [cluster.server(host=f"127.0.0.{i}") for i in (2, 3)]
    agents = [cluster.agent(s, "b04b", "2", conf=conf) for s in servers]
    for server, agent in zip(servers, agents, strict=True):
        last = agent.error()
        assert "RendezvousTimeoutError" in last
        assert server.endpoint in last
        assert server.ready["instance"] in last
        assert "1 of min 2" in last
        assert agent.starts == 0


@pytest.mark.slow
@pytest.mark.torch
def test_b04c_the_timeout_names_the_other_run_id(cluster: Cluster) -> None:
    server = cluster.server()
    cluster.node(server, "x2", min_nodes=2, name="other")
    server.wait_for_members("x2", 1)
    agent = cluster.agent(server, "x1", "2", conf={"join_timeout": "3"})
    last = agent.error()
    assert "1 of min 2" in last
    assert "'x2' (1 node)" in last


@pytest.mark.torch
def test_b04d_jobs_of_several_nodes_without_an_id_are_refused(cluster: Cluster) -> None:
    server = cluster.server()
    for agent in cluster.agents(2, server, None, "2"):
        last = agent.error()
        assert "--rdzv-id" in last
        assert "PET_RDZV_ID" in last
        assert agent.starts == 0


@pytest.mark.slow
def test_b06a_a_second_server_on_the_same_port_is_refused(cluster: Cluster) -> None:
    server = cluster.server(command=[str(SCRIPTS / "rdzv-server")])
    node = cluster.node(server, "b06a", min_nodes=1, name="n")
    node.joined(1)
    began = time.monotonic()
    (line,) = refusal("--port", str(server.port)).splitlines()
    assert time.monotonic() - began < 5
    assert f"127.0.0.1:{server.port}" in line
    assert "in use" in line
    assert server.generation("b06a") == 1
    assert not node.events("ended")


def test_b06b_the_ready_line_shows_the_chosen_port(cluster: Cluster) -> None:
    server = cluster.server()
    assert list(server.ready) == ["host", "port", "http_port", "instance", "epoch", "state"]
    assert server.port > 0
    assert server.ready["http_port"] == "off"
    assert server.ready["state"] == "memory"
    socket.create_connection(("127.0.0.1", server.port), timeout=5).close()


@pytest.mark.alone
def test_b06c_a_killed_server_with_clients_is_back_on_its_port_at_once(cluster: Cluster) -> None:
    server = cluster.server()
    for _ in range(20):
        cluster.enter_context(Peer(server).admin())
    began = time.monotonic()
    server.restart()
    assert time.monotonic() - began < 3


@pytest.mark.slow
@pytest.mark.root
def test_b06d_the_server_starts_without_ipv6(cluster: Cluster) -> None:
    need_root("unshare", "ip", "sysctl")
    command = "ip link set lo up && sysctl -q net.ipv6.conf.all.disable_ipv6=1 "
    command += 'net.ipv6.conf.default.disable_ipv6=1 && exec "$@"'
    server = cluster.server(prefix=["unshare", "--net", "sh", "-c", command, "sh"])
    assert "level=error" not in server.log
    assert server.ready["host"] == "127.0.0.1"


@pytest.mark.slow
@needs_ipv6
def test_b06e_the_ipv6_wildcard_serves_both_families_in_one_run(cluster: Cluster) -> None:
    server = cluster.server("--insecure-no-auth", host="::")
    nodes = [
        cluster.node(f"{host}:{server.port}", "b06e", min_nodes=2, name=f"n{i}")
        for i, host in enumerate(("[::1]", "127.0.0.1"))
    ]
    assert {node.joined(2)["number"] for node in nodes} == {1}


def test_b06f_an_ipv6_address_without_brackets_is_an_error_that_shows_them() -> None:
    done = execute(str(SCRIPTS / "rdzv"), "--server", "::1:29500", "status")
    assert done.returncode == 2
    assert "[::1]:29500" in done.stderr


@needs_ipv6
@pytest.mark.parametrize("which", ["main", "http"])
def test_a_server_holds_the_ipv6_side_of_its_port_or_warns(cluster: Cluster, which: str) -> None:
    server = cluster.server("--http-port", str(http_port := free_port()))
    other = ("::1", server.port if which == "main" else http_port)
    with pytest.raises(OSError, match="already in use"):
        socket.create_server(other, family=socket.AF_INET6)
    assert server.stop() == 0
    with socket.create_server(other, family=socket.AF_INET6):
        server.start()
        assert f"port={other[1]}" in server.logged("ipv6_side_taken")


@needs_ipv6
def test_nobody_else_answers_for_the_page_at_localhost(cluster: Cluster) -> None:
    server = cluster.server()
    ui, link = start_ui(cluster, server.endpoint)
    other = ("::1", urlsplit(link).port)
    with pytest.raises(OSError, match="already in use"):
        socket.create_server(other, family=socket.AF_INET6)
    ui.signal(signal.SIGINT)
    assert ui.wait() == 0
    with socket.create_server(other, family=socket.AF_INET6):
        late = cluster.spawn(*RDZV, "--server", server.endpoint, "ui", "--port", str(other[1]))
        assert late.wait() == 1
    assert f"cannot listen on [::1]:{other[1]}" in late.log


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_listening_ports_have_the_full_backlog(cluster: Cluster, loop: str) -> None:
    """By default, asyncio and uvloop reset the backlog of a listening socket to 100."""
    if shutil.which("ss") is None:
        pytest.skip("needs ss, of iproute2")
    server = cluster.server("--loop", loop)
    store = cluster.client(server, "ports", worker_store="server").join().store_port
    most = int(Path("/proc/sys/net/core/somaxconn").read_text())
    for port in (server.port, store):
        shown = execute("ss", "-ltnH", f"sport = :{port}").stdout.splitlines()
        assert shown
        assert {int(line.split()[2]) for line in shown} == {min(BACKLOG, most)}
