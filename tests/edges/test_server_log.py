"""With a broken stdout or stderr, the server still answers, counts lost lines and stops."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.checkup import PATIENCE_S, job, page, status
from tests.kit.cluster import Cluster
from tests.kit.server import SERVER
from tests.kit.shipper import Shipper
from tests.kit.wait import until
from tests.ports import free_port

JOBS = 20
"""Their lines fill the shipper's pipe several times."""


@pytest.fixture
def shipper(cluster: Cluster) -> Iterator[Shipper]:
    with contextlib.closing(Shipper(cluster.folder / "server0.log", cluster.marker)) as made:
        yield made


def shown(endpoint: str, pattern: str) -> None:
    until(lambda: re.search(pattern, status(endpoint)), PATIENCE_S, lambda: status(endpoint))


def test_the_server_outlives_its_terminal(cluster: Cluster) -> None:
    master, slave = os.openpty()
    try:
        server = cluster.server(prefix=("sh", "-c", 'exec "$@" 2>"$0"', os.ttyname(slave)))
    finally:
        os.close(slave)
        os.close(master)
    server.signal(signal.SIGHUP)
    job(server.endpoint)
    shown(server.endpoint, r"LOG: [1-9]\d* lines lost.*Input/output error")
    assert server.stop(PATIENCE_S) == 0


def test_lines_lost_to_a_dead_pipe_are_reported(cluster: Cluster, shipper: Shipper) -> None:
    server = cluster.server("--http-port", "0", prefix=shipper.prefix)
    shipper.kill()
    job(server.endpoint)
    shown(server.endpoint, r"LOG: [1-9]\d* lines lost.*Broken pipe")
    metrics = page(server, "/metrics")
    assert re.search(r"\nrdzv_log_lines_lost_total [1-9]", metrics)
    assert "\nrdzv_log_failing 1" in metrics
    assert page(server, "/readyz").startswith("200")
    shipper.start()
    job(server.endpoint, "next")
    server.logged("log_lines_lost")
    shown(server.endpoint, "works again")


@pytest.mark.slow
def test_a_full_pipe_blocks_neither_jobs_nor_shutdown(cluster: Cluster, shipper: Shipper) -> None:
    server = cluster.server(prefix=shipper.prefix)
    shipper.pause()
    for number in range(JOBS):
        job(server.endpoint, f"job{number}")
    shown(server.endpoint, "it is not being read")
    assert server.stop(PATIENCE_S) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("streams", "reason"),
    [(">/dev/full 2>&1", "No space left"), ("<&- >&- 2>&-", "Bad file descriptor")],
    ids=["full", "closed"],
)
def test_the_server_starts_without_stdout(tmp_path: Path, streams: str, reason: str) -> None:
    port = free_port()
    flags = ["--port", str(port), "--data-dir", str(tmp_path)]
    shell = ["sh", "-c", f'exec "$@" {streams}', "sh"]
    with subprocess.Popen([*shell, *SERVER, *flags]) as server:
        try:
            job(f"127.0.0.1:{port}")
            shown(f"127.0.0.1:{port}", reason)
            server.terminate()
            assert server.wait(PATIENCE_S) == 0
        finally:
            server.kill()


def test_warnings_and_tracebacks_do_not_block() -> None:
    script = """
import logging, warnings
from rdzv_server import log
log.install()
text = 'x' * 2**20
warnings.warn(text)
logging.getLogger('asyncio').error(text)
raise ValueError(text)
"""
    with subprocess.Popen([sys.executable, "-c", script], stderr=subprocess.PIPE) as process:
        try:
            assert process.wait(PATIENCE_S) == 1
            assert process.stderr is not None
            assert b"UserWarning: xxx" in process.stderr.read()
        finally:
            process.kill()
