"""Jobs survive an etcd that is full, is rebuilt or changes its certificates."""

import json
import re
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import trustme

from rdzv import Client
from rdzv_server.storage.etcd.padding import ENTRY_BYTES
from tests.kit import etcd
from tests.kit.checkup import page
from tests.kit.cluster import Cluster
from tests.kit.etcd import Etcd
from tests.kit.keys import Keys
from tests.kit.server import Server
from tests.kit.wait import until
from tests.ports import free_port

PATIENCE_S = 30.0

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not etcd.installed(), reason="needs etcd (Debian: etcd-server)"),
]


def server(cluster: Cluster, store: Etcd, *flags: str) -> Server:
    return cluster.server("--state", store.state(), *flags, port=free_port())


def test_a_job_survives_a_full_etcd_and_the_cause_is_reported(cluster: Cluster) -> None:
    store = cluster.etcd("--quota-backend-bytes=1000000")
    ctl = ["etcdctl", "--endpoints", f"127.0.0.1:{store.members[0].client_port}"]
    first, second = (server(cluster, store, "--http-port", "0") for _ in range(2))
    with Client(f"{first.endpoint},{second.endpoint}", run="r", min_nodes=1) as client:
        world = client.join(timeout=PATIENCE_S)
        again = client._engine.session.reconnect
        usual_s = again.timeout_s
        put = subprocess.run(
            [*ctl, "put", "x"],
            input=b"x" * 1_100_000,
            capture_output=True,
            check=False,
            timeout=PATIENCE_S,
        )
        assert b"space exceeded" in put.stderr
        first.stop()
        until(lambda: again.timeout_s > usual_s, PATIENCE_S, "the client waits longer")
        assert "space exceeded" in again.remark
        assert re.match("503 .*space exceeded", page(second, "/readyz"), re.DOTALL)
        store.ctl("alarm", "disarm")
        assert world.kv.add("n", 1) == 1
        assert len(second.log_lines("etcd_unreachable")) == 1


def test_empty_entries_push_a_large_write_out_of_etcds_memory(cluster: Cluster) -> None:
    store = cluster.etcd()

    def entries() -> int:
        (member,) = json.loads(store.ctl("endpoint", "status", "--write-out=json"))
        return int(member["Status"]["raftIndex"])

    with Client(server(cluster, store).endpoint, run="r") as client:
        client.connect()
        before = entries()
        client.kv.set("large", bytes(60 * ENTRY_BYTES))
        until(lambda: entries() >= before + 50, PATIENCE_S, "etcd has fifty more entries")


def test_a_node_accepts_its_former_standby_after_etcd_was_emptied(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv.session.reconnect.OTHER_STATE_S", 1.0)
    store = cluster.etcd()
    first, second = server(cluster, store), server(cluster, store)
    with Client(f"{first.endpoint},{second.endpoint}", run="r", min_nodes=1) as client:
        world = client.join(timeout=PATIENCE_S)
        (member,) = store.members
        member.kill()
        second.kill()  # From now on it cannot tell the client that it knows the old leader.
        first.kill()
        shutil.rmtree(cluster.folder / member.name)
        store.start(member)
        second.start()
        assert client.join(timeout=PATIENCE_S).fence.epoch != world.fence.epoch


def test_the_certificates_for_etcd_are_reloaded(cluster: Cluster) -> None:
    keys = Keys(cluster.folder)
    cert, mine, ca = str(keys.cert("127.0.0.1")), keys.cert("rdzv"), str(keys.ca_file)
    flags = ("--cert-file", cert, "--key-file", cert, "--trusted-ca-file", ca, "--client-cert-auth")
    store = cluster.etcd(*flags, scheme="https")
    one = server(cluster, store, "--etcd-ca", ca, "--etcd-cert", str(mine), "--leader-lease=60s")
    with Client(one.endpoint, run="r", min_nodes=1) as client:
        world = client.join(timeout=PATIENCE_S)
        mine.write_text("half written")
        one.reload("reload_failed")
        assert world.kv.add("n", 1) == 1

        authority = trustme.CA()
        authority.cert_pem.write_to_path(ca)
        for path in (cert, str(mine)):
            authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(path)
        store.members[0].kill()
        store.start(store.members[0])
        one.signal(signal.SIGHUP)
        assert world.kv.add("n", 1) == 2
        assert not one.log_lines("deposed")


SLOW_RESTORE = """
import time
from rdzv_server import cli
from rdzv_server.core.durable import restoring
restore = restoring.restore
restoring.restore = lambda *arguments: (time.sleep(5), restore(*arguments))
cli.main()
"""


def test_a_leader_keeps_its_lease_while_it_restores_a_large_state(cluster: Cluster) -> None:
    store = cluster.etcd()
    first = server(cluster, store)
    assert first.rdzv("kv", "set", "r", "k", "kept").returncode == 0
    first.stop()
    flags = "--state", store.state(), "--leader-lease=4s"
    slow = cluster.server(*flags, port=free_port(), command=[sys.executable, "-c", SLOW_RESTORE])
    assert "kept" in slow.rdzv("kv", "get", "r", "k").stdout
    assert not slow.log_lines("deposed")


def test_s26_a_new_leader_takes_a_bundle_over(cluster: Cluster) -> None:
    store = cluster.etcd()
    first, second = (server(cluster, store) for _ in range(2))
    keys = [f"k{number}" for number in range(10_000)]
    with Client(f"{first.endpoint},{second.endpoint}", run="r", min_nodes=1) as client:
        world = client.join(timeout=PATIENCE_S)
        world.kv.multi_set(keys, len(keys) * [b"old"])
        first.kill()
        world.kv.set(keys[0], b"new")  # It is moved last.
        listing = "get", "-w", "json", "--prefix", "--keys-only", "/rdzv/test/records/bundle"
        until(lambda: "kvs" not in store.ctl(*listing), PATIENCE_S, "the bundle is moved")
        second.kill()
        cluster.server("--state", store.state(), port=first.port)
        assert world.kv.multi_get(keys[:2]) == [b"new", b"old"]
        assert world.kv.count() == len(keys)


def test_a_hanging_etcd_shows_in_the_metrics_after_the_term_has_ended(cluster: Cluster) -> None:
    store = cluster.etcd()
    one = server(cluster, store, "--leader-lease=6s", "--http-port", str(free_port()))
    (member,) = store.members
    with Client(one.endpoint, run="r") as client, ThreadPoolExecutor(1) as pool:
        client.kv.set("k", "stored")
        member.signal(signal.SIGSTOP)
        write = pool.submit(client.kv.set, "k", "hangs")
        one.logged("deposed")
        one.logged("etcd_unreachable")  # The next term has begun, with a new HTTP server.
        lines = page(one, "/metrics").splitlines()
        assert {"rdzv_commit_failures_total 1.0", "rdzv_terms_lost_total 1.0"} <= set(lines)
        member.signal(signal.SIGCONT)
        write.result(PATIENCE_S)


def test_s30_a_deposed_leader_does_not_adopt_a_reinstalled_member(cluster: Cluster) -> None:
    store = cluster.etcd(members=3)
    leader = server(cluster, store)
    leader.logged("leading")
    for member in store.members:
        member.kill()
    shutil.rmtree(cluster.folder / member.name)
    member.start(member.peer)
    leader.logged("deposed", PATIENCE_S)
    until(
        lambda: "restart this server" in "".join(leader.log_lines("etcd_unreachable")),
        PATIENCE_S,
        "it refuses the stray member",
    )
    assert len(leader.log_lines("leading")) == 1
