"""TLS checks the certificates of both sides, and they can be rotated under running jobs."""

import datetime
import socket
import ssl
from pathlib import Path
from typing import Any

import pytest
import trustme

from rdzv import Client
from rdzv.cli.verdict import diagnosis
from rdzv.credentials import Credentials
from rdzv_proto.framing import PREAMBLE
from rdzv_server.tls import RECORDS_MAX
from tests.kit.agents import in_world
from tests.kit.checkup import page
from tests.kit.cluster import Cluster
from tests.kit.keys import Keys
from tests.kit.peer import Peer
from tests.kit.processes import succeed
from tests.kit.server import Server, refusal
from tests.kit.wait import TIMEOUT_S, until

PAST = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
EXPIRED: dict[str, Any] = {"not_before": PAST, "not_after": PAST + datetime.timedelta(days=30)}
SERVER_NAMES = ("rdzv.example", "127.0.0.1")


class Encrypted:
    """A server that speaks TLS, and asks clients for certificates."""

    def __init__(self, cluster: Cluster) -> None:
        self.keys = Keys(cluster.folder)
        self.cert = self.keys.cert(*SERVER_NAMES)
        more = ["--tls-client-ca", str(self.keys.ca_file)]
        operator = Credentials(**self.keys.node("operator"))
        self.server: Server = cluster.server(
            "--tls-cert", str(self.cert), *more, credentials=operator
        )


@pytest.fixture
def encrypted(cluster: Cluster) -> Encrypted:
    return Encrypted(cluster)


def serial(server: Server, ca: Path, cert: Path) -> int:
    """Return the serial number of the certificate that a new connection gets."""
    context = ssl.create_default_context(cafile=str(ca))
    context.load_cert_chain(cert)
    with (
        socket.create_connection(("127.0.0.1", server.port), 10) as sock,
        context.wrap_socket(sock, server_hostname=SERVER_NAMES[0]) as tls,
    ):
        found: Any = tls.getpeercert()
        return int(found["serialNumber"], 16)


def test_t4_a_certificate_is_valid_for_one_node(cluster: Cluster, encrypted: Encrypted) -> None:
    tls = encrypted.keys.node("node-3")
    cluster.node(encrypted.server, "job", node_id="node-3", **tls).joined(1)
    made_up = cluster.node(encrypted.server, "other", name="node-3", **tls)
    made_up.joined(1)
    assert made_up.node_id.startswith("node-3-")
    thief = cluster.node(encrypted.server, "job", node_id="node-4", **tls)
    refused = thief.wait_for("refused")
    assert "the certificate is for node-3, not for node id 'node-4'" in refused["message"]
    assert [m.node_id for m in encrypted.server.members("job")] == ["node-3"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["none", "of another authority", "expired"])
def test_t4_bad_client_certificates_are_refused(
    cluster: Cluster, encrypted: Encrypted, kind: str
) -> None:
    keys = encrypted.keys
    tls = {"tls_ca": str(keys.ca_file)}
    if kind == "of another authority":
        tls["tls_cert"] = str(keys.cert("node-3", ca=trustme.CA()))
    elif kind == "expired":
        tls["tls_cert"] = str(keys.cert("node-3", **EXPIRED))
    done = encrypted.server.rdzv("--timeout", "1", "status", **tls)
    assert done.returncode == 4
    (line,) = done.stderr.splitlines()
    assert "certificate" in line
    encrypted.server.logged("handshake_failed")
    assert encrypted.server.rdzv("status").returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("of another authority", "an authority that is not in"),
        ("for another name", "the server's certificate is not for '127.0.0.1'"),
    ],
)
def test_t4_bad_server_certificates_are_refused(cluster: Cluster, kind: str, text: str) -> None:
    keys = Keys(cluster.folder)
    cert = {
        "of another authority": lambda: keys.cert(*SERVER_NAMES, ca=trustme.CA()),
        "for another name": lambda: keys.cert("elsewhere.example"),
    }[kind]()
    server = cluster.server("--tls-cert", str(cert))
    done = server.rdzv("--timeout", "30", "status", tls_ca=str(keys.ca_file))
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert text in line
    assert "RDZV-E014" in line


@pytest.mark.slow
def test_tls_server_name_overrides_the_host(cluster: Cluster) -> None:
    keys = Keys(cluster.folder)
    server = cluster.server("--tls-cert", str(keys.cert("elsewhere.example")))
    done = server.rdzv("status", tls_ca=str(keys.ca_file), tls_server_name="elsewhere.example")
    assert done.returncode == 0


@pytest.mark.slow
def test_t4_plain_text_on_the_tls_port_is_closed(encrypted: Encrypted) -> None:
    for data in (PREAMBLE, b"GET / HTTP/1.1\r\n\r\n", b"\0" * 64):
        with Peer(encrypted.server) as peer:
            peer.send(data)
            answer = peer.read_to_end(10)
            assert b"RDZV" not in answer
            assert b"HTTP" not in answer
    plain = encrypted.server.rdzv("--timeout", "1", "status", tls_ca="")
    assert plain.returncode == 4
    assert "tls_ca" in plain.stderr


@pytest.mark.slow
def test_tls_to_a_plain_server_names_the_setting(cluster: Cluster) -> None:
    server, keys = cluster.server(), Keys(cluster.folder)
    done = server.rdzv("--timeout", "1", "status", tls_ca=str(keys.ca_file))
    assert done.returncode == 4
    assert "tls_ca" in done.stderr
    assert len(done.stderr.splitlines()) == 1


def test_t4_a_reload_rotates_the_certificate(cluster: Cluster, encrypted: Encrypted) -> None:
    keys, server = encrypted.keys, encrypted.server
    node = cluster.node(server, "job", node_id="node-3", **keys.node("node-3"))
    node.joined(1)
    own = keys.cert("operator")
    before = serial(server, keys.ca_file, own)
    keys.reissue(encrypted.cert, *SERVER_NAMES)
    encrypted.server.reload()
    assert serial(server, keys.ca_file, own) != before
    assert node.ask("set", key="k", value="v")["good"]
    assert node.number == 1


@pytest.mark.slow
@pytest.mark.parametrize("refuser", ["the server", "the node"])
def test_the_status_names_a_node_that_a_certificate_keeps_out_after_a_restart(
    cluster: Cluster, refuser: str
) -> None:
    keys, other = Keys(cluster.folder), trustme.CA()
    clients, trusted = cluster.folder / "clients.pem", cluster.folder / "trusted.pem"
    for path in (clients, trusted):
        path.write_bytes(keys.ca_file.read_bytes() + other.cert_pem.bytes())
    server = cluster.durable_server(
        "--tls-cert", str(keys.cert(*SERVER_NAMES)), "--tls-client-ca", str(clients),
        credentials=Credentials(**keys.node("operator")),
    )  # fmt: skip
    own = {"tls_ca": str(trusted), "tls_cert": str(keys.cert("node-3", ca=other))}
    cluster.node(server, "job", node_id="node-3", **own).joined(1)
    if refuser == "the server":
        clients.write_bytes(keys.ca_file.read_bytes())
    else:
        trusted.write_bytes(other.cert_pem.bytes())
    server.restart()
    (row,) = until(lambda: diagnosis(server.status("job")).refused, TIMEOUT_S, "the refusal")
    assert (row.node, row.peer) == ("node-3", "127.0.0.1")
    assert ("verify failed" if refuser == "the server" else "unknown ca") in row.reason


@pytest.mark.slow
def test_a_bad_new_certificate_is_logged_and_the_old_one_stays(encrypted: Encrypted) -> None:
    keys, server = encrypted.keys, encrypted.server
    own = keys.cert("operator")
    before = serial(server, keys.ca_file, own)
    encrypted.cert.write_text("rubbish")
    server.reload("reload_failed")
    assert serial(server, keys.ca_file, own) == before


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["--tls-cert", "--tls-key", "--tls-client-ca"])
def test_a_bad_file_is_one_line_and_exit_code_2(cluster: Cluster, flag: str) -> None:
    keys = Keys(cluster.folder)
    missing = str(keys.folder / "missing")
    flags = {"--tls-cert": str(keys.cert(*SERVER_NAMES)), flag: missing}
    assert f"{missing}: No such file" in refusal(*(word for pair in flags.items() for word in pair))


@pytest.mark.torch
def test_a_job_with_mutual_tls_and_a_token_survives_a_node_loss(cluster: Cluster) -> None:
    keys = Keys(cluster.folder)
    master, file = keys.master()
    host = socket.gethostname()
    access = Credentials(token_file=str(file), **keys.node(host))
    tls = ("--tls-cert", str(keys.cert(*SERVER_NAMES)), "--tls-client-ca", str(keys.ca_file))
    server = cluster.server("--token-file", str(file), *tls, credentials=access)
    conf = {"token_file": str(keys.of_run(master, "job")), **keys.node(host)}
    succeed(cluster.agents(2, server, "job", "2", "attach", conf=conf))
    agents = cluster.agents(2, server, "job", "1:2", "gloo", "hold", restarts=3, conf=conf)
    in_world(agents, 2, event="gloo")
    agents[0].kill()
    agents[1].in_world(1, event="gloo")


def test_an_authenticated_client_may_send_many_records(encrypted: Encrypted) -> None:
    tls: dict[str, Any] = {**encrypted.keys.node("a"), "node_id": "a"}
    endpoint = f"127.0.0.1:{encrypted.server.port}"
    with Client(endpoint, run="job", min_nodes=1, max_nodes=1, **tls) as client:
        kv = client.join().kv
        for _ in range(2 * RECORDS_MAX):
            kv.set("key", b"value")
    encrypted.server.logged("node_left")
    assert "TLS records" not in encrypted.server.log
    assert "resumed" not in encrypted.server.log


def test_the_server_does_not_start_with_an_expired_certificate(cluster: Cluster) -> None:
    """Nodes wait for a server that is down. One that they cannot reach would declare them lost."""
    cert = Keys(cluster.folder).cert(*SERVER_NAMES, **EXPIRED)
    assert "it has expired" in refusal("--state", "memory", "--tls-cert", str(cert))


def test_the_metrics_show_when_the_certificate_expires(cluster: Cluster) -> None:
    keys, ends = Keys(cluster.folder), PAST.replace(year=2100)
    flags = "--tls-cert", str(keys.cert("a", not_after=ends)), "--tls-client-ca", str(keys.ca_file)
    text = page(cluster.server(*flags, "--http-port", "0"), "/metrics")
    seconds = text.partition('_expiry_timestamp_seconds{flag="tls-cert"} ')[2].split()[0]
    assert float(seconds) == ends.timestamp()
