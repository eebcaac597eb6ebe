"""What the server and the command load before they are of use. Imports are most of their start."""

import sys
import urllib.request
from pathlib import Path

import pytest

from tests.kit.cluster import Cluster
from tests.kit.processes import execute
from tests.kit.server import RDZV, Server
from tests.kit.wait import TIMEOUT_S

OWN = {"rdzv", "rdzv_proto", "rdzv_server"}
BASIC = {"click", "msgspec", "typing_extensions"}


def imported(log: str) -> set[str]:
    """Return the modules in the output of `python -v`, except those that Python itself loads."""

    def names(text: str) -> set[str]:
        return {line.split("'")[1] for line in text.splitlines() if line.startswith("import '")}

    return names(log) - names(execute(sys.executable, "-v", "-c", "").stderr)


def libraries(modules: set[str]) -> set[str]:
    packages = {name.partition(".")[0] for name in modules if not name.startswith("_")}
    return packages - sys.stdlib_module_names - OWN


def readyz(server: Server) -> bytes:
    url = f"http://127.0.0.1:{server.ready['http_port']}/readyz"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(url, timeout=TIMEOUT_S) as page:
        return bytes(page.read())


def test_the_server_loads_the_http_libraries_only_for_their_first_client(cluster: Cluster) -> None:
    server = cluster.durable_server("--http-port", "0", environment={"PYTHONVERBOSE": "1"})
    cluster.client(server, "job").join()
    modules = imported(server.log)
    assert libraries(modules) <= {*BASIC, "uvloop"}
    assert len(modules) < 380  # There are about 300, and 480 with the HTTP libraries.
    assert readyz(server) == b"ok\n"
    assert "aiohttp" in imported(server.log)


def test_the_http_port_opens_although_no_thread_can_be_started(cluster: Cluster) -> None:
    (cluster.folder / "sitecustomize.py").write_text(
        "import asyncio\n"
        "def to_thread(*_): raise RuntimeError('cannot start a new thread')\n"
        "asyncio.to_thread = to_thread\n"
    )
    server = cluster.server("--http-port", "0", environment={"PYTHONPATH": str(cluster.folder)})
    assert readyz(server) == b"ok\n"


def test_a_broken_http_library_closes_its_port_and_no_job(cluster: Cluster) -> None:
    (cluster.folder / "aiohttp.py").write_text("raise ImportError('half installed')")
    server = cluster.server("--http-port", "0", environment={"PYTHONPATH": str(cluster.folder)})
    with pytest.raises(OSError, match="reset"):
        readyz(server)
    assert "half installed" in server.logged("http_failed")
    with cluster.client(server, "job") as client:
        assert client.join().world_size == 1
    assert server.stop() == 0


def test_the_status_loads_no_more_than_it_needs(cluster: Cluster) -> None:
    done = execute(*RDZV, "--server", cluster.server().endpoint, "status", PYTHONVERBOSE="1")
    assert done.returncode == 0
    modules = imported(done.stderr)
    assert libraries(modules) <= BASIC
    assert not modules & {"asyncio", "rdzv.blocking", "rdzv_server"}
    assert 100 < len(modules) < 250  # There are about 200.


def test_both_programs_work_with_the_oldest_dependencies(cluster: Cluster) -> None:
    """An install keeps the versions that a training image has, if pyproject.toml allows them."""
    oldest = Path(sys.prefix, "oldest")
    assert (oldest / "click").is_dir(), "`make test` installs these"
    server = cluster.durable_server("--http-port", "0", environment={"PYTHONPATH": str(oldest)})
    cluster.client(server, "job").join()
    assert readyz(server) == b"ok\n"
    for words in ("status job", "history job -o json", "kv set job a b", "wait job", "ui --help"):
        done = execute(*RDZV, "--server", server.endpoint, *words.split(), PYTHONPATH=str(oldest))
        assert done.returncode == 0, done.stderr
    assert server.stop() == 0
