"""What `rdzv doctor` makes of a server's status and of this node's environment."""

import json
import socket
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from rdzv import interfaces
from rdzv.cli import commands
from rdzv.cli.doctor.node import check_node
from rdzv.cli.doctor.server import refusal
from rdzv.errors import ConnectionLost
from rdzv_proto.messages import WorkersUp
from tests.kit.fleet import Fleet
from tests.unit.client.certificates import DAY, NOW, Authority, server_context
from tests.unit.client.fake_server import FakeServer


@pytest.mark.parametrize(
    ("status", "environ", "expected"),
    [
        ({}, {"NCCL_SOCKET_IFNAME": "nosuch"}, ("interface", "failed")),
        ({}, {"GLOO_SOCKET_IFNAME": "lo"}, ("interface", "warning")),
        ({}, {"RDZV_TOKEN_FILE": "/nowhere"}, ("token file", "failed")),
        ({}, {"RDZV_TLS_CA": "/nowhere"}, ("TLS files", "failed")),
        ({"now_ms": 1}, {}, ("clock", "warning")),
        ({"protocol": 2}, {}, ("versions", "warning")),
        ({"state": "memory"}, {}, ("state", "warning")),
        ({"read_only": "the disk is full"}, {}, ("state", "failed")),
        ({"damaged": True}, {}, ("state", "failed")),
        ({"reload_failing": True}, {}, ("reload", "warning")),
        ({"log_trouble": "broken pipe"}, {}, ("log", "warning")),
    ],
)
def test_one_fault_gives_one_finding_with_a_fix(
    status: dict[str, Any], environ: dict[str, str], expected: tuple[str, str]
) -> None:
    runner = CliRunner(env={"NCCL_SOCKET_IFNAME": "", "GLOO_SOCKET_IFNAME": ""} | environ)
    with FakeServer() as server:
        server.status = replace(server.status, **{"state": "sqlite"} | status)
        result = runner.invoke(commands.command, f"--server {server.address} doctor -o json")
    (row,) = (row for row in json.loads(result.output)["checks"] if row["result"] != "ok")
    assert (row["check"], row["result"]) == expected
    assert row["fix"]
    assert result.exit_code == (expected[1] == "failed")


@pytest.mark.parametrize(("failed_worlds", "result"), [(0, "ok"), (2, "warning")])
def test_a_live_run_passes_only_if_it_needs_no_look(failed_worlds: int, result: str) -> None:
    fleet = Fleet()
    (node,) = fleet.world("a", run="job")
    node.ask(WorkersUp(fence=node.live_fence(), elastic=True))
    for _ in range(failed_worlds):
        node.join(workers="ready")
    with fleet.serve() as server:
        said = CliRunner().invoke(commands.command, f"--server {server.address} doctor job -o json")
    rows = json.loads(said.output)["checks"]
    assert [row["result"] for row in rows if row["check"] == "run"] == [result]


def test_an_interface_that_has_lost_its_lease_gets_a_warning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "ib0")
    monkeypatch.setattr(interfaces, "addresses", lambda *_: [("ib0", "fe80::1/64")])
    *_, found = check_node("127.0.0.1", "", 60)
    assert (found.result, "only a link-local address" in found.text) == ("warning", True)


@pytest.mark.parametrize("selected", ["lo", "without-address"])
def test_an_interface_without_a_link_fails(monkeypatch: pytest.MonkeyPatch, selected: str) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", selected)
    monkeypatch.setattr(interfaces, "dead_link", lambda *_: "ib0")
    *_, found = check_node("127.0.0.1", "", 60)
    assert (found.result, found.text) == ("failed", "ib0 has no link or no address")


def test_each_server_behind_a_name_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    look_up = socket.getaddrinfo

    def both(host: str, *more: Any, **options: Any) -> list[Any]:
        hosts = ("127.0.0.1", "127.0.0.2") if host == "servers" else (host,)
        return [row for one in hosts for row in look_up(one, *more, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", both)
    with FakeServer() as server:
        name = server.address.replace("127.0.0.1", "servers")
        result = CliRunner().invoke(commands.command, f"--server {name} doctor -o json")
    rows = json.loads(result.output)["checks"]
    assert [(row["group"], row["result"]) for row in rows if row["check"] == "TCP"] == [
        (f"Server {name} at 127.0.0.1", "ok"),
        (f"Server {name} at 127.0.0.2", "failed"),
    ]


def test_a_silent_handshake_may_be_a_matter_of_the_mtu() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        flags = f"--server 127.0.0.1:{silent.getsockname()[1]} --tls-ca system --timeout 0.2"
        result = CliRunner().invoke(commands.command, f"{flags} doctor -o json")
    (row,) = (row for row in json.loads(result.output)["checks"] if row["result"] == "failed")
    assert row["check"] == "TLS"
    assert "MTU" in row["fix"]


@pytest.mark.parametrize(("valid", "result"), [(True, "ok"), (False, "warning")])
def test_the_dates_of_the_authority_and_of_the_nodes_certificate_are_checked(
    tmp_path: Path, valid: bool, result: str
) -> None:
    authority = Authority(tmp_path)
    (cert, key), (ca, _) = (authority.files(name, valid=valid) for name in ("node", "ca"))
    line = f"--server 127.0.0.1:1 --tls-ca {ca} --tls-cert {cert} --tls-key {key} doctor -o json"
    rows = json.loads(CliRunner().invoke(commands.command, line).output)["checks"]
    assert [row["result"] for row in rows if row["check"] == "TLS files"] == [result] * 2


@pytest.mark.parametrize(
    ("name", "node_id", "result"),
    [
        ("gpu-7", "", "ok"),
        ("gpu-7.example", "", "warning"),
        ("gpu-7.example", "gpu-7.example", "ok"),
        ("gpu-7", "pod-0", "warning"),
    ],
)
def test_the_nodes_certificate_must_have_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, node_id: str, result: str
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "gpu-7")
    authority, cert = Authority(tmp_path), tmp_path / "node.pem"
    authority.ca.issue_cert(name).private_key_and_cert_chain_pem.write_to_path(cert)
    cert.chmod(0o600)
    line = f"--server 127.0.0.1:1 --tls-ca {authority.file} --tls-cert {cert} doctor -o json"
    output = CliRunner(env={"RDZV_NODE_ID": node_id}).invoke(commands.command, line).output
    rows = json.loads(output)["checks"]
    assert [row["result"] for row in rows if row["check"] == "certificate"] == [result]


def test_the_authority_that_the_server_uses_is_checked_although_a_newer_one_is_trusted(
    tmp_path: Path,
) -> None:
    old, new = Authority(tmp_path, "old", until=NOW + 2 * DAY), Authority(tmp_path, "new")
    both = tmp_path / "both.pem"
    both.write_bytes(old.ca.cert_pem.bytes() + new.ca.cert_pem.bytes())
    results = []
    for authority in (old, new):
        with FakeServer(tls=server_context(authority.issue("127.0.0.1"))) as server:
            line = f"--server {server.address} --tls-ca {both} doctor -o json"
            rows = json.loads(CliRunner().invoke(commands.command, line).output)["checks"]
        results.append([row["result"] for row in rows if row["check"] == "TLS"])
    assert results == [["ok", "warning"], ["ok"]]


@pytest.mark.parametrize(("text", "blames"), [("this server stands by", True), ("full", False)])
def test_a_standby_that_cannot_prove_its_redirect_lacks_the_tokens(text: str, blames: bool) -> None:
    error = ConnectionLost(
        f"cannot reach it; last error: a sent an unauthenticated refusal: {text}"
    )
    assert ("--token-file" in refusal(error).fix) is blames
