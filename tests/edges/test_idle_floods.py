"""Strangers open idle connections at every kind of port.

The unit tests of admission check in virtual time how soon an honest client gets in.
"""

import contextlib
import socket
from collections.abc import Iterator

import pytest

from rdzv import Client
from rdzv_proto import codec
from rdzv_proto.framing import PREAMBLE
from rdzv_proto.messages import HelloAdmin
from tests.kit.cluster import Cluster
from tests.kit.keys import Keys
from tests.kit.roles.floods import IDLE_MAX

PATIENCE_S = 25.0

OPENINGS = {"nothing": b"", "one byte": b"R", "a hello": PREAMBLE + codec.encode(1, HelloAdmin())}


@contextlib.contextmanager
def idlers(
    cluster: Cluster, port: int, source: str, opening: bytes, head_start: int = IDLE_MAX
) -> Iterator[None]:
    """Flood a port during the block, which begins after `head_start` connections."""
    flood = cluster.start(
        "floods:idlers", port=port, source=source, opening=opening.hex(), head_start=head_start
    )
    flood.wait_for("flooding")
    yield
    assert flood.code is None, "the flood ended early"
    flood.kill()


def joins(endpoint: str, token_file: str, tls_ca: str = "") -> bool:
    with Client(
        endpoint, run="honest", connect_timeout_s=PATIENCE_S, token_file=token_file, tls_ca=tls_ca
    ) as client:
        return client.join().world_size == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "opening", "tls"),
    [("one", "nothing", False), ("same", "a hello", False), ("many", "one byte", True)],
)
def test_a_token_holder_gets_in(cluster: Cluster, source: str, opening: str, tls: bool) -> None:
    keys = Keys(cluster.folder)
    token = str(keys.master()[1])
    flags = ["--tls-cert", str(keys.cert("127.0.0.1"))] if tls else []
    server = cluster.server("--token-file", token, *flags)
    with idlers(cluster, server.port, source, OPENINGS[opening]):
        assert joins(server.endpoint, token, str(keys.ca_file) if tls else "")


def test_a_flood_at_a_store_port_keeps_out_neither_workers_nor_nodes(cluster: Cluster) -> None:
    token = str(Keys(cluster.folder).master()[1])
    server = cluster.server("--token-file", token)
    with Client(server.endpoint, run="job", worker_store="server", token_file=token) as node:
        port = node.join().store_port
        with idlers(cluster, port, "same", b""):
            with socket.create_connection((server.host, port), PATIENCE_S) as worker:
                worker.sendall(bytes.fromhex("00cef7853c0d") + b"ping")  # TCPStore: hello, ping
                assert worker.recv(4) == b"ping"
            assert joins(server.endpoint, token)


@pytest.mark.slow
@pytest.mark.parametrize(
    "opening", [b"", b"GET /healthz HTTP/1.1\r\n"], ids=["nothing", "half a request"]
)
def test_probes_are_answered_during_a_flood(cluster: Cluster, opening: bytes) -> None:
    port = int(cluster.server("--http-port", "0").ready["http_port"])
    with idlers(cluster, port, "one", opening, head_start=300), contextlib.ExitStack() as held:
        for number in range(80):  # This exceeds the port's limit on connections.
            source = (f"127.0.2.{1 + number % 4}", 0)
            held.enter_context(socket.create_connection(("127.0.0.1", port), PATIENCE_S, source))
        for _ in range(5):
            with socket.socket() as probe:
                probe.settimeout(PATIENCE_S)
                # The handshake ends with the request, so the probe never looks idle.
                probe.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)
                probe.connect(("127.0.0.1", port))
                probe.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
                assert probe.recv(4096).startswith(b"HTTP/1.1 200")
