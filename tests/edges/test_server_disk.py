"""The server on storage that hangs, is full, or was put back from a copy."""

import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from rdzv import Client
from rdzv.cli.admin import Admin
from rdzv.errors import RequestTimeout
from tests.disk import full
from tests.kit import etcd, roles
from tests.kit.checkup import PATIENCE_S, job, page, status
from tests.kit.cluster import Cluster
from tests.kit.server import Server
from tests.kit.wait import until
from tests.ports import free_port


def check_outage(server: Server, words: str, heal: Callable[[], None]) -> None:
    """Check that a job waits, that the cause is shown, and that the job resumes after `heal`."""
    with ThreadPoolExecutor(1) as pool:
        try:
            waiting = pool.submit(job, server.endpoint, "waits")
            until(lambda: words in page(server, "/readyz"), PATIENCE_S, "/readyz says why")
            assert page(server, "/readyz").startswith("503")
            assert page(server, "/healthz").startswith("200")
            assert words in status(server.endpoint)
            assert 'rdzv_state{state="read_only"} 1' in page(server, "/metrics")
            assert words in "".join(server.log_lines("storage_failed"))
            assert not waiting.done()
        finally:
            heal()
        waiting.result(PATIENCE_S)
    until(lambda: page(server, "/readyz").startswith("200"), PATIENCE_S, "it is ready again")
    assert server.log_lines("storage_works_again")


def test_a_hanging_disk_is_reported_like_a_failing_one(cluster: Cluster) -> None:
    switch = cluster.folder / "hang"
    flags = ("--data-dir", str(cluster.folder / "data"), "--http-port", "0")
    server = cluster.server(*flags, command=roles.command("hanging_server", switch=str(switch)))
    switch.touch()
    check_outage(server, "a commit to sqlite has been hanging", switch.unlink)


@pytest.mark.slow
def test_an_action_that_cannot_be_stored_names_the_reason(cluster: Cluster) -> None:
    switch = cluster.folder / "hang"
    flags = ("--data-dir", str(cluster.folder / "data"))
    server = cluster.server(*flags, command=roles.command("hanging_server", switch=str(switch)))
    cluster.client(server, "job").join()
    with closing(Admin(server.endpoint, timeout_s=5)) as admin:
        switch.touch()
        try:
            with pytest.raises(RequestTimeout, match="a commit to sqlite has been hanging"):
                admin.close_run("job", "")
        finally:
            switch.unlink()


@pytest.mark.slow
def test_nodes_are_told_of_a_long_outage_of_the_disk(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    switch = cluster.folder / "hang"
    flags = ("--data-dir", str(cluster.folder / "data"))
    server = cluster.server(*flags, command=roles.command("hanging_server", switch=str(switch)))
    keys = cluster.client(server, "job").join().kv
    switch.touch()
    with ThreadPoolExecutor(1) as pool:
        written = pool.submit(keys.set, "key", b"value")
        try:
            until(lambda: "cannot store its state" in caplog.text, PATIENCE_S, "the notice")
        finally:
            switch.unlink()
        written.result(PATIENCE_S)


@pytest.mark.slow
@pytest.mark.skipif(not etcd.installed(), reason="needs etcd (Debian: etcd-server)")
def test_a_hanging_etcd_is_reported_like_a_failing_one(cluster: Cluster) -> None:
    store = cluster.etcd()
    flags = ("--state", store.state(), "--leader-lease", "60s", "--http-port", "0")
    server = cluster.server(*flags, port=free_port())
    (member,) = store.members
    member.signal(signal.SIGSTOP)
    check_outage(server, "etcd", lambda: member.signal(signal.SIGCONT))
    assert "has been hanging" in server.log_lines("storage_failed")[0]


@pytest.mark.slow
def test_the_server_answers_and_stops_while_a_commit_and_a_reload_hang(cluster: Cluster) -> None:
    folder = cluster.folder
    flags = ("--data-dir", str(folder / "data"), "--log-level-file", str(folder / "level"))
    server = cluster.server(
        *flags, command=roles.command("hanging_server", switch=str(folder / "hang"))
    )
    (folder / "hang").touch()
    server.signal(signal.SIGHUP)
    cluster.node(server, "r", min_nodes=1)
    until(lambda: "hanging" in status(server.endpoint), PATIENCE_S, "status says why")
    assert server.stop(PATIENCE_S) == 0
    assert not server.log_lines("reloaded")
    (folder / "hang").unlink()
    server.start()
    job(server.endpoint)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[tuple[Path, list[str]]]:
    """Mount 2 MiB in a private namespace. Yield its path from here and a wrapper to enter it."""
    if (why := full.available()) is not None:
        pytest.skip(why)
    (disk := tmp_path / "disk").mkdir()
    script = 'mount -t tmpfs -o size=2m tmpfs "$0" && echo && exec cat'
    command = ["unshare", "-m", "sh", "-c", script, str(disk)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline()
        yield Path(f"/proc/{holder.pid}/root{disk}"), ["nsenter", "-m", "-t", str(holder.pid)]


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.parametrize("before", ["stopped", "killed", "never started"])
def test_the_server_starts_on_a_full_disk_and_goes_on_when_there_is_room(
    cluster: Cluster, small_disk: tuple[Path, list[str]], before: str
) -> None:
    disk, prefix = small_disk
    flags = ("--data-dir", str(cluster.folder / "disk"))
    if before != "never started":
        server = cluster.server(*flags, prefix=prefix)
        with Client(server.endpoint, run="kept") as client:
            client.kv.set("key", b"value")
        if before == "stopped":
            server.stop()
        else:
            server.kill()
    with pytest.raises(OSError, match="No space left"):
        (disk / "filler").write_bytes(bytes(4 << 20))
    server = cluster.server(*flags, "--http-port", "0", prefix=prefix)
    until(lambda: "make room" in page(server, "/readyz"), PATIENCE_S, "it says so unasked")
    check_outage(server, "make room", (disk / "filler").unlink)
    if before != "never started":
        with Client(server.endpoint, run="kept") as client:
            assert client.kv.get("key") == b"value"


def test_a_restored_backup_never_repeats_a_fence(cluster: Cluster) -> None:
    data, copy = cluster.folder / "data", cluster.folder / "copy"
    server = cluster.server("--data-dir", str(data))
    job(server.endpoint)
    server.stop()
    shutil.copytree(data, copy)
    server.start()
    forgotten = {run: job(server.endpoint, run) for run in ("job", "new")}
    server.stop()
    shutil.copytree(copy, data, dirs_exist_ok=True)
    server.start()
    for run, fence in forgotten.items():
        assert job(server.endpoint, run) > fence


def test_sighup_does_not_end_a_server_that_is_opening_its_state(cluster: Cluster) -> None:
    program = """
from signal import SIG_DFL, SIGHUP, raise_signal, signal
from rdzv_server.cli import main
from rdzv_server.storage.sqlite.store import SqliteStore
signal(SIGHUP, SIG_DFL)
load = SqliteStore.load
SqliteStore.load = lambda store: raise_signal(SIGHUP) or load(store)
main()
"""
    flags = ("--data-dir", str(cluster.folder / "data"))
    job(cluster.server(*flags, command=[sys.executable, "-c", program]).endpoint)
