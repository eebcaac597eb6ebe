"""A file and SIGHUP change the log level of a running server."""

from pathlib import Path

import pytest

from tests.kit.checkup import page
from tests.kit.cluster import Cluster
from tests.kit.server import refusal
from tests.kit.wait import TIMEOUT_S, until
from tests.ports import free_port


def test_sighup_applies_a_valid_level_and_ignores_others(cluster: Cluster, tmp_path: Path) -> None:
    path = tmp_path / "log-level"
    server = cluster.server("--log-level-file", str(path), "--http-port", str(free_port()))
    node = cluster.node(server, "levels", min_nodes=1, max_nodes=1)
    node.joined(1)
    server.live("levels", 1, 5)
    server.logged("ready")  # Info is the default.
    assert not server.log_lines("connection_opened")

    path.write_text("debug\n")
    assert "was=info now=debug" in server.reload("log_level")
    server.members("levels")
    for event in ("connection_opened", "connection_welcomed", "connection_closed"):
        server.logged(event)
        assert all("peer=" in line for line in server.log_lines(event))
    assert "protocol=1" in server.logged("connection_welcomed")

    path.write_text("warning\n")
    assert "was=debug now=warning" in server.reload("log_level")
    before = server.log
    other = cluster.node(server, "more", min_nodes=1, max_nodes=1)
    other.joined(1)
    other.kill()
    server.logged("node_lost")
    since = server.log[len(before) :]
    assert "level=info" not in since
    assert "level=debug" not in since

    path.write_text("loud\n")
    line = server.reload("reload_failed")
    assert f"log level file {path}: 'loud' is not a level" in line
    assert "the previous value stays in force" in line
    assert server.run("levels") is not None, "it keeps serving"
    assert "rdzv_reload_failing 1.0" in page(server, "/metrics")
    until(lambda: "RELOAD:" in server.rdzv("status").stdout, TIMEOUT_S, "the status warns")

    path.unlink()
    assert "was=warning now=info" in server.reload("log_level")
    until(lambda: "RELOAD:" not in server.rdzv("status").stdout, TIMEOUT_S, "the warning ends")
    assert not node.events("ended")


@pytest.mark.slow
@pytest.mark.parametrize("given", ["flag", "variable"])
def test_an_unknown_level_prevents_the_start(tmp_path: Path, given: str) -> None:
    path = tmp_path / "log-level"
    path.write_text("verbose")
    flags = ["--log-level-file", str(path)] if given == "flag" else []
    variables = {} if flags else {"RDZV_LOG_LEVEL_FILE": str(path)}
    assert refusal(*flags, **variables) == (
        f"rdzv-server: log level file {path}: 'verbose' is not a level; it must be debug, info, warning, error\n"
    )
