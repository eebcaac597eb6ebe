"""`rdzv barrier` and `rdzv kv` against a real server, as shell scripts use them."""

import json
import signal
import subprocess
import sys

import pytest

from tests.kit.cluster import Cluster
from tests.kit.server import RDZV, Server
from tests.kit.wait import TIMEOUT_S, until


def command(server: Server, *arguments: str) -> list[str]:
    return [*RDZV, "--server", server.endpoint, *arguments]


def rdzv(server: Server, *arguments: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        command(server, *arguments), input=data, capture_output=True, timeout=TIMEOUT_S, check=False
    )


def test_scripts_meet_at_a_barrier_again_and_again(cluster: Cluster) -> None:
    server = cluster.server()
    for number in (1, 2):
        waiting = [
            cluster.spawn(*command(server, "barrier", "job", "start", "--count", "3"))
            for _ in range(2)
        ]
        server.wait_for_arrivals("job", "start", 2)
        last = rdzv(server, "barrier", "job", "start", "--count", "3")
        assert last.returncode == 0
        assert last.stdout.decode() == f"start: all 3 have arrived (round {number})\n"
        for process in waiting:
            assert (process.wait(), process.log) == (0, last.stdout.decode())


@pytest.mark.slow
def test_a_barrier_timeout_names_the_arrivals(cluster: Cluster) -> None:
    server = cluster.server()
    late = rdzv(server, "barrier", "job", "b", "--count", "2", "--timeout", "0.3", "--as", "alice")
    assert late.returncode == 1
    (line,) = late.stderr.decode().splitlines()
    assert "1 of 2 arrived within 0.3 s" in line
    assert "alice" in line
    assert "RDZV-E009" in line


def test_ctrl_c_while_the_command_loads_prints_no_traceback() -> None:
    script = (
        "import signal, sys\n"
        "from rdzv.__main__ import main\n"
        "def interrupt(event, args):\n"
        "    if event == 'import' and args[0] == 'click':\n"
        "        signal.default_int_handler(signal.SIGINT, None)\n"
        "sys.addaudithook(interrupt)\n"
        "main()\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, timeout=TIMEOUT_S, check=False
    )
    assert (done.returncode, done.stderr) == (-signal.SIGINT, b"")


@pytest.mark.slow
def test_ctrl_c_withdraws_an_arrival(cluster: Cluster) -> None:
    server = cluster.server()
    process = cluster.spawn(*command(server, "barrier", "job", "b", "--count", "2"))
    server.wait_for_arrivals("job", "b", 1)
    process.signal(signal.SIGINT)
    assert process.wait() == -signal.SIGINT, "only then does a shell script stop too"
    assert "Traceback" not in process.log
    server.wait_for_arrivals("job", "b", 0)


@pytest.mark.slow
def test_keys_of_a_run_from_the_shell(cluster: Cluster) -> None:
    server = cluster.server()
    raw = bytes(range(256))
    assert rdzv(server, "kv", "set", "job", "raw", "-", data=raw).stdout == b"1\n"
    assert rdzv(server, "kv", "get", "job", "raw").stdout == raw
    assert rdzv(server, "kv", "add", "job", "n", "5").stdout == b"5\n"
    assert rdzv(server, "kv", "add", "job", "n", "--", "-2").stdout == b"3\n"
    assert rdzv(server, "kv", "set", "job", "lr", "0.1", "--if-absent").stdout == b"4\n"
    again = rdzv(server, "kv", "set", "job", "lr", "0.2", "--if-absent")
    assert again.returncode == 1
    assert b"lr was not set: it has revision 4" in again.stderr
    assert rdzv(server, "kv", "set", "job", "lr", "0.3", "--if-revision", "4").stdout == b"5\n"
    rows = json.loads(rdzv(server, "kv", "list", "job", "l", "--values", "-o", "json").stdout)
    assert rows == [{"key": "lr", "revision": 5, "value_bytes": 3, "value": "0.3"}]
    assert rdzv(server, "kv", "delete", "job", "lr", "n", "none").stdout == b"2\n"
    assert [line.split()[0] for line in rdzv(server, "kv", "list", "job").stdout.splitlines()] == [
        b"KEY",
        b"raw",
    ]


def test_kv_get_waits_for_a_key(cluster: Cluster) -> None:
    server = cluster.server()
    waiting = cluster.spawn(*command(server, "kv", "get", "job", "address", "--wait", "50"))
    until(lambda: server.run("job") is not None, TIMEOUT_S, "it waits")
    rdzv(server, "kv", "set", "job", "address", "10.0.0.4:7000")
    assert (waiting.wait(), waiting.log) == (0, "10.0.0.4:7000")


def test_a_missing_key_and_a_missing_run_are_one_line_each(cluster: Cluster) -> None:
    server = cluster.server()
    rdzv(server, "kv", "set", "job", "k", "v")
    for run, said in (("job", b"has no key 'nope'"), ("jbo", b"there is no run 'jbo'")):
        failed = rdzv(server, "kv", "get", run, "nope")
        assert failed.returncode == (1 if run == "job" else 3)
        assert said in failed.stderr
        assert len(failed.stderr.splitlines()) == 1
