"""S30, T23: two servers share a real etcd, and the leader is killed, paused or cut off."""

import json
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from rdzv import Client
from tests.kit import etcd
from tests.kit.agents import in_world
from tests.kit.checkup import page
from tests.kit.cluster import Cluster
from tests.kit.etcd import Etcd
from tests.kit.keys import Keys
from tests.kit.proxy import Proxy
from tests.kit.server import Server, refusal
from tests.kit.wait import until
from tests.ports import free_port

LEASE_S = 2
"""This is the shortest leader lease allowed. The tests wait for it to expire."""

PATIENCE_S = 30.0

pytestmark = [
    pytest.mark.skipif(not etcd.installed(), reason="needs etcd (Debian: etcd-server)"),
    pytest.mark.timeout(180),
]


@pytest.fixture
def store(cluster: Cluster) -> Etcd:
    return cluster.etcd()


def server(cluster: Cluster, state: str, *flags: str) -> Server:
    return cluster.server(
        "--state", state, "--leader-lease", f"{LEASE_S}s", *flags, port=free_port()
    )


def two(cluster: Cluster, state: str, *flags: str) -> tuple[Server, Server]:
    """Start a leader and a standby."""
    first, second = (server(cluster, state, *flags) for _ in range(2))
    first.logged("leading")
    second.logged("standby")
    return first, second


def endpoints(*servers: Server) -> str:
    return ",".join(each.endpoint for each in servers)


@pytest.mark.slow
def test_s30_a_standby_redirects_clients_to_the_leader(cluster: Cluster, store: Etcd) -> None:
    first, second = two(cluster, store.state())
    with Client(second.endpoint, run="r", min_nodes=1) as client:
        world = client.join(timeout=20)
        assert world.fence.epoch == int(first.ready["epoch"])
    shown = json.loads(second.rdzv("status", "-o", "json").stdout)
    assert shown["server"]["leader"] == first.endpoint
    assert shown["server"]["state"] == "etcd"
    people = second.rdzv("status", "-o", "wide").stdout
    assert f"state etcd · leader {first.endpoint}" in people


@pytest.mark.slow
def test_a_standby_is_alive_and_not_ready(cluster: Cluster, store: Etcd) -> None:
    first, second = two(cluster, store.state(), "--http-port", "0")
    assert page(first, "/readyz")[:3] == page(second, "/healthz")[:3] == "200"
    text = page(second, "/readyz")
    assert text.startswith("503")
    assert f"standby: {first.endpoint} leads" in text
    assert 'state="standby"} 1.0' in page(second, "/metrics")
    first.kill()
    second.logged("leading")
    assert page(second, "/readyz").startswith("200")
    epoch = next(
        row for row in page(second, "/metrics").splitlines() if row.startswith("rdzv_epoch ")
    )
    assert float(epoch.split()[1]) == float(first.ready["epoch"])


def test_a_leader_that_shuts_down_hands_over_at_once(cluster: Cluster, store: Etcd) -> None:
    first, second = two(cluster, store.state(), "--leader-lease", "60s")
    with Client(endpoints(first, second), run="r", min_nodes=1) as client:
        world = client.join(timeout=20)
        assert first.stop() == 0
        assert world.kv.add("n", 1) == 1, "the handover does not wait for the lease"
        assert not world.ended
    assert second.log_lines("leading")


@pytest.mark.slow
def test_s30_failover_keeps_the_generation_and_all_writes(cluster: Cluster, store: Etcd) -> None:
    first, second = two(cluster, store.state())
    with Client(endpoints(first, second), run="r", min_nodes=1) as client:
        world = client.join(timeout=20)
        large = {f"k{i}": bytes([i % 256]) * 1000 for i in range(400)}
        world.kv.multi_set(list(large), list(large.values()))
        for turn in range(4):
            leader, other = (first, second) if turn % 2 == 0 else (second, first)
            for _ in range(20):
                world.kv.add("n", 1)
            leader.kill()
            assert world.kv.add("n", 1) == 21 * (turn + 1)
            assert other.log_lines("leading")
            leader.start()
            assert leader.ready["epoch"] == "0", "it stands by"
        assert world.kv.multi_get(list(large)) == list(large.values())
        assert not world.ended
        assert world.fence.generation == 1
        status = second.run("r") if "leading" in second.log.splitlines()[-1] else first.run("r")
        assert status is None or status.fence == world.fence


@pytest.mark.slow
def test_s30_a_paused_leader_steps_down_without_serving(cluster: Cluster, store: Etcd) -> None:
    first, second = two(cluster, store.state())
    with (
        Client(first.endpoint, run="r", min_nodes=1, lease_s=600) as stays_there,
        Client(endpoints(second, first), run="other", min_nodes=1) as goes_on,
    ):
        old, new = stays_there.join(timeout=20), goes_on.join(timeout=20)
        assert old.kv.add("n", 1) == 1
        first.signal(signal.SIGSTOP)
        second.logged("leading")
        # The old leader must not serve these requests when it wakes up.
        seen_by = first.log_lines("node_resumed")
        first.signal(signal.SIGCONT)
        assert old.kv.add("n", 1) == 2
        assert new.kv.add("n", 1) == 1
        first.logged("deposed")
        until(
            lambda: len(first.log_lines("standby")) == 1, PATIENCE_S, "it stands by for the other"
        )
        assert first.log_lines("node_resumed") == seen_by, "the old leader served no client"
        assert not old.ended
        assert not new.ended
    assert store.ctl("get", "/rdzv/test/leader", "--print-value-only") == second.endpoint


@pytest.mark.slow
def test_s30_a_cut_off_leader_steps_down_before_failover(cluster: Cluster, store: Etcd) -> None:
    member = store.members[0]
    proxy = cluster.proxy(member.client_port)
    first = server(cluster, f"etcd://{proxy.endpoint}/rdzv/test")
    second = server(cluster, store.state())
    with Client(endpoints(first, second), run="r", min_nodes=1) as client:
        world = client.join(timeout=20)
        proxy.freeze()
        assert world.kv.add("n", 1) == 1, "the write waits for the next leader"
        second.logged("leading")
        deposed = first.log_lines("deposed")
        assert deposed, first.log
        assert _stamp(deposed[0]) < _stamp(second.log_lines("leading")[0])
        assert not world.ended
    first.logged("etcd_unreachable")
    proxy.drop()
    first.logged("etcd_reachable")
    until(lambda: second.endpoint in first.log.splitlines()[-1], PATIENCE_S, "it stands by")


@pytest.mark.slow
def test_a_leader_that_no_node_reaches_steps_down(cluster: Cluster, store: Etcd) -> None:
    good = server(cluster, store.state())
    nowhere = f"127.0.0.1:{free_port()}"
    deaf = server(cluster, store.state(), "--advertise", nowhere, "--http-port", str(free_port()))
    with Client(good.endpoint, run="r", min_nodes=1, lease_s=3) as client:
        world = client.join(timeout=20)
        good.stop()
        deaf.logged("all_nodes_silent")
        cluster.server("--state", store.state(), port=good.port)
        until(lambda: "CUT OFF" in deaf.rdzv("status").stdout, PATIENCE_S, "status says why")
        assert "hears no node" in deaf.rdzv("doctor").stdout
        assert world.kv.add("n", 1) == 1, "the write waits for the next leader"
        assert "no node reaches it" in deaf.logged("deposed")
        assert not world.ended
    deaf.logged("standby", count=2)
    assert "rdzv_hears_nobody 1.0" in page(deaf, "/metrics"), "the alert outlasts the term"


def test_a_deposed_leader_never_lets_go_of_its_ports(cluster: Cluster, store: Etcd) -> None:
    leader = server(cluster, store.state(), "--http-port", str(free_port()))

    def listening() -> set[str]:
        """Return the inodes of its listening sockets."""
        ends = [f":{int(leader.ready[name]):04X}" for name in ("port", "http_port")]
        rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
        return {row[9] for row in rows if row[1].endswith(tuple(ends)) and row[3] == "0A"}

    page(leader, "/healthz")
    before = listening()
    store.ctl("del", "/rdzv/test/leader")
    leader.logged("leading", count=2)
    assert listening() == before != set()
    assert "rdzv_" in page(leader, "/metrics")


def test_a_leader_whose_proxy_dies_steps_down(cluster: Cluster, store: Etcd) -> None:
    port = free_port()
    proxy = Proxy(port)
    try:
        first = cluster.server("--state", store.state(), "--advertise", proxy.endpoint, port=port)
        second = server(cluster, store.state())
        second.logged("standby")
        nodes = [cluster.client(second, "r", min_nodes=2) for _ in range(2)]
        with ThreadPoolExecutor() as pool:
            worlds = list(pool.map(lambda node: node.join(timeout=PATIENCE_S), nodes))
    finally:
        proxy.close()
    assert f"{proxy.endpoint} (--advertise) refuses" in first.logged("deposed")
    assert [world.kv.add("n", 1) for world in worlds] == [1, 2]
    assert not any(world.ended for world in worlds)


@pytest.mark.slow
def test_a_leader_whose_proxy_accepts_but_no_longer_forwards_steps_down(
    cluster: Cluster, store: Etcd
) -> None:
    proxy = cluster.proxy(port := free_port())
    first = cluster.server("--state", store.state(), "--advertise", proxy.endpoint, port=port)
    second = server(cluster, store.state())
    nodes = [cluster.client(second, "r", min_nodes=3) for _ in range(3)]
    with ThreadPoolExecutor() as pool:
        worlds = list(pool.map(lambda node: node.join(timeout=PATIENCE_S), nodes))
    until(lambda: proxy.ended >= 2, PATIENCE_S, "the leader has tried its address in both ways")
    proxy.target = free_port()
    proxy.drop()
    assert f"{proxy.endpoint} (--advertise) refuses" in first.logged("deposed")
    assert [world.kv.add("n", 1) for world in worlds] == [1, 2, 3]
    assert not any(world.ended for world in worlds)


def test_a_leader_behind_a_working_proxy_stays_if_its_last_node_dies(
    cluster: Cluster, store: Etcd
) -> None:
    proxy = cluster.proxy(port := free_port())
    leader = cluster.server("--state", store.state(), "--advertise", proxy.endpoint, port=port)
    (node,) = cluster.world(proxy, "r", 1)
    node.kill()
    leader.logged("node_lost")
    assert not leader.log_lines("deposed")


def test_a_leader_that_was_never_able_to_reach_its_own_address_stays_if_its_last_node_dies(
    cluster: Cluster, store: Etcd
) -> None:
    leader = server(cluster, store.state(), "--advertise", f"127.0.0.1:{free_port()}")
    (node,) = cluster.world(leader, "r", 1)
    node.kill()
    until(lambda: leader.log_lines("node_lost") or leader.log_lines("deposed"), PATIENCE_S, "ends")
    assert not leader.log_lines("deposed")


def _stamp(line: str) -> str:
    return line.split(maxsplit=1)[0]


@pytest.mark.slow
def test_a_job_survives_an_outage_of_etcd(cluster: Cluster, store: Etcd) -> None:
    first, second = two(cluster, store.state())
    member = store.members[0]
    with Client(endpoints(first, second), run="r", min_nodes=1) as client:
        world = client.join(timeout=20)
        world.kv.set("k", b"v")
        member.kill()
        first.logged("etcd_unreachable")
        second.logged("etcd_unreachable")
        store.start(member)
        assert world.kv.get("k", timeout=PATIENCE_S) == b"v"
        assert not world.ended


def refused(*flags: str) -> str:
    """Return the error of a server that refuses to start."""
    return refusal("--port", str(free_port()), *flags).splitlines()[-1]


@pytest.mark.slow
def test_t23_the_prefix_of_another_cluster_is_refused(cluster: Cluster, store: Etcd) -> None:
    server(cluster, store.state(), "--cluster-id", "east")
    line = refused("--state", store.state(), "--cluster-id", "west")
    assert "belongs to cluster 'east', but this server is in cluster 'west'" in line
    assert server(cluster, store.state("rdzv/west"), "--cluster-id", "west").ready["epoch"] != "0"


@pytest.mark.slow
def test_t23_a_prefix_with_foreign_keys_is_refused(cluster: Cluster, store: Etcd) -> None:
    store.ctl("put", "/registry/pods/a", "x")
    line = refused("--state", store.state("registry"))
    assert "keys of another program under this prefix (b'/registry/pods/a')" in line


@pytest.mark.slow
def test_t23_etcd_with_mutual_tls(cluster: Cluster) -> None:
    keys = Keys(cluster.folder)
    cert, mine = keys.cert("127.0.0.1"), keys.cert("rdzv")
    tls = (f"--cert-file={cert}", f"--key-file={cert}", f"--trusted-ca-file={keys.ca_file}")
    running = cluster.etcd(*tls, "--client-cert-auth", scheme="https")
    flags = ("--etcd-ca", str(keys.ca_file), "--etcd-cert", str(mine))
    first = server(cluster, running.state(), *flags)
    with Client(first.endpoint, run="r", min_nodes=1) as client:
        assert client.join(timeout=20).kv.add("n", 1) == 1
    line = refused("--state", running.state(), "--etcd-ca", str(keys.ca_file))
    assert "no answer from etcd" in line


@pytest.mark.alone
def test_t23_etcd_with_users_and_passwords(cluster: Cluster, store: Etcd) -> None:
    store.ctl("user", "add", "root:a root password")
    store.ctl("user", "grant-role", "root", "root")
    store.ctl("role", "add", "rdzv")
    store.ctl("role", "grant-permission", "rdzv", "readwrite", "/rdzv/", "--prefix")
    store.ctl("user", "add", "rdzv:the password of rdzv")
    store.ctl("user", "grant-role", "rdzv", "rdzv")
    store.ctl("auth", "enable")
    folder = cluster.folder / "secrets"
    folder.mkdir()
    good, bad = folder / "good", folder / "bad"
    good.write_text("the password of rdzv\n")
    bad.write_text("something else\n")
    for path in (good, bad):
        path.chmod(0o600)
    user = ("--etcd-user", "rdzv", "--etcd-password-file")
    first = server(cluster, store.state(), *user, str(good))
    with Client(first.endpoint, run="r", min_nodes=1) as client:
        assert client.join(timeout=20).kv.add("n", 1) == 1
    line = refused("--state", store.state("rdzv/two"), *user, str(bad))
    assert "etcd refuses" in line
    assert "--etcd-password-file" in line
    line = refused("--state", store.state("elsewhere"), *user, str(good))
    assert "permission denied" in line
    assert str(folder / "none") in refused("--state", store.state(), *user, str(folder / "none"))


@pytest.mark.slow
def test_an_unreachable_etcd_is_named_in_one_line(cluster: Cluster) -> None:
    port = free_port()
    began = time.monotonic()
    line = refused("--state", f"etcd://127.0.0.1:{port}/rdzv")
    assert f"etcd://127.0.0.1:{port}/rdzv: no answer from etcd within" in line
    assert time.monotonic() - began < 30


@pytest.mark.slow
@pytest.mark.torch
@pytest.mark.timeout(240)
def test_s30_training_does_not_notice_a_failover(cluster: Cluster, store: Etcd) -> None:
    first, second = two(cluster, store.state())
    where = endpoints(first, second)
    agents = cluster.agents(2, where, "ha", "2:4", "gloo", "hold")
    in_world(agents, 2, event="gloo")
    pids = {agent.name: agent.worker_pids() for agent in agents}
    fence = first.generation("ha")
    first.kill()
    second.logged("leading")
    until(
        lambda: [m.state for m in second.members("ha")] == ["participant"] * 2,
        PATIENCE_S,
        lambda: f"both are back: {second.members('ha')}",
    )
    assert {agent.name: agent.worker_pids() for agent in agents} == pids
    assert [agent.starts for agent in agents] == [1, 1]
    assert second.generation("ha") == fence
    third = cluster.agent(where, "ha", "2:4", "gloo", "hold")
    in_world((*agents, third), 3, event="gloo")


@pytest.mark.slow
def test_s40_the_next_leader_has_the_history(cluster: Cluster, store: Etcd) -> None:
    first, second = two(cluster, store.state())
    with Client(first.endpoint, run="r") as client:
        client.join(timeout=PATIENCE_S)
        client.join(timeout=PATIENCE_S)
    with first.admin() as admin:
        before = admin.history("r").entries
    first.kill()
    second.logged("leading")
    with second.admin() as admin:
        assert admin.history("r").entries == before
    assert [entry.event for entry in before] == ["end", "restart", "start"]
