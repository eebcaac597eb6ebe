"""Endpoints that are wrong, unrelated or far away."""

import contextlib

import pytest
from click.testing import CliRunner

from rdzv import Client
from rdzv.cli import commands
from rdzv.cli.common import Target
from rdzv.cli.wait import _find_elsewhere
from rdzv.credentials import Credentials
from rdzv.errors import RdzvError
from tests.kit import etcd
from tests.kit.cluster import Cluster
from tests.kit.keys import Keys
from tests.kit.wait import until
from tests.lab import some
from tests.ports import free_port

PATIENCE_S = 30.0


def test_unrelated_servers_in_one_list_are_refused(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv.engine.epochs.TIMEOUT_S", PATIENCE_S)
    a, b = cluster.server(), cluster.server()
    with (
        pytest.raises(RdzvError, match=f"{a.endpoint} .* and {b.endpoint} .* share no state"),
        Client(f"{a.endpoint},{b.endpoint}", run="job") as client,
    ):
        client.join()
    assert not a.runs()
    assert not b.runs()


@pytest.mark.slow
def test_a_node_follows_a_restart_but_never_an_unrelated_server(cluster: Cluster) -> None:
    own, port = cluster.server(port=free_port()), free_port()
    with Client(f"{own.endpoint},127.0.0.1:{port}", run="job") as client:
        first = client.join()
        other = cluster.server("--log-level", "debug", port=port)
        own.kill()
        until(
            lambda: first.ended or other.log_lines("connection_closed"),
            PATIENCE_S,
            "it tries the other one",
        )
        assert not first.ended
        own.start()
        assert client.join().fence.epoch == int(own.ready["epoch"])
        assert not other.runs()


@pytest.mark.slow
@pytest.mark.skipif(not etcd.installed(), reason="needs etcd (Debian: etcd-server)")
def test_a_leader_that_returns_with_a_wrong_prefix_takes_no_node_along(cluster: Cluster) -> None:
    state = cluster.etcd().state()
    first = cluster.server("--state", state, port=free_port())
    second = cluster.server("--state", state, port=free_port())
    with Client(f"{first.endpoint},{second.endpoint}", run="job") as client:
        generation = client.join()
        second.stop()
        first.stop()
        stray = cluster.server("--state", f"{state}-typo", port=first.port)
        session = client._engine.session
        until(
            lambda: generation.ended or "shares no state" in session.reconnect.remark,
            PATIENCE_S,
            "it meets the other state",
        )
        second.start()
        generation.kv.set("still", b"here")
        assert not generation.ended
        assert not stray.runs()


@pytest.mark.parametrize(
    ("arguments", "code"),
    [("close job --yes", 2), ("drain n --yes", 2), ("status", 0), ("history job", 0)],
)
def test_a_command_does_not_pass_over_an_unrelated_server(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, arguments: str, code: int
) -> None:
    monkeypatch.setattr("rdzv.engine.epochs.TIMEOUT_S", PATIENCE_S)
    own, stray = cluster.server(), cluster.server()
    generation = cluster.client(own, "job", node_id="n").join()
    line = f"--server {own.endpoint},{stray.endpoint} --timeout {PATIENCE_S} {arguments}"
    result = CliRunner().invoke(commands.command, line)
    assert result.exit_code == code, result.output
    assert "share no state" in result.stderr
    generation.kv.set("still", b"here")


def test_a_wait_looks_for_its_run_on_the_other_servers(cluster: Cluster) -> None:
    stray, own = cluster.server(), cluster.server()
    target = Target(f"{stray.endpoint},{own.endpoint}", PATIENCE_S, Credentials())
    assert _find_elsewhere(target, "job") is None
    with Client(own.endpoint, run="job") as client:
        client.join()
        assert some(_find_elsewhere(target, "job")).server == own.endpoint


def test_the_http_port_is_named_as_such(cluster: Cluster) -> None:
    port = int(cluster.server("--http-port", "0").ready["http_port"])
    with contextlib.closing(Client(f"127.0.0.1:{port}", run="job")) as client:
        engine = client._engine
        engine.start()
        advice = f"HTTP port of rdzv-server; the rendezvous port is one lower by default: try 127.0.0.1:{port - 1}"
        until(
            lambda: advice in engine.session.last_error,
            PATIENCE_S,
            lambda: engine.session.last_error,
        )


@pytest.mark.slow
def test_a_distant_node_survives_a_broken_connection(cluster: Cluster) -> None:
    token = str(Keys(cluster.folder).master()[1])
    server = cluster.server("--token-file", token)
    link = cluster.proxy(server.port, delay_s=0.4)
    with Client(link.endpoint, run="job", token_file=token) as client:
        generation = client.join()
        for _ in range(2):  # After two calls, the server knows the round-trip time.
            generation.kv.add("calls", 1)
        link.drop()
        assert generation.kv.add("calls", 1) == 3
        link.delay_s = 0
