"""A client reports how its `with` block or its process ended."""

import asyncio
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner

from rdzv import AsyncClient, Client
from rdzv.cli.commands import command
from rdzv.errors import GenerationEnded
from tests.kit.cluster import Cluster
from tests.kit.wait import TIMEOUT_S


def test_a_node_that_exits_with_0_has_finished_and_stays_in_the_members(cluster: Cluster) -> None:
    endpoint = cluster.server().endpoint
    a, b = (Client(endpoint, run="r", max_nodes=2, name=name, lease_s=120) for name in "ab")
    with a, b, ThreadPoolExecutor() as pool:
        g, _ = pool.map(lambda client: client.join(TIMEOUT_S), (a, b))
        with pytest.raises(SystemExit), b:
            sys.exit(0)
        g.kv.set("still", "alive")
        assert sorted(m.name for m in g.members) == ["a", "b"]
        unused = a.join(TIMEOUT_S)
        assert len(a.join(TIMEOUT_S).members) == 1
        assert len(g.members) == 2
        with pytest.raises(GenerationEnded):
            len(unused.members)


def test_a_block_that_never_reached_a_server_does_not_wait_for_one() -> None:
    async def block() -> None:
        async with AsyncClient("127.0.0.1:1", run="r", connect_timeout_s=0):
            pass

    with Client("127.0.0.1:1", run="r", connect_timeout_s=0):
        asyncio.run(block())


def test_commands_take_negative_numbers_and_any_bytes_but_no_empty_run(cluster: Cluster) -> None:
    server, run = ["--server", cluster.server().endpoint, "--timeout", "60"], CliRunner().invoke
    assert run(command, [*server, "kv", "add", "r", "n", "-1"]).stdout == "-1\n"
    assert run(command, [*server, "kv", "set", "r", "loss", "-0.5"]).exit_code == 0
    assert run(command, [*server, "kv", "add", "r", "--timeout", "5"]).exit_code == 2
    run(command, [*server, "kv", "set", "r", "k", "\udcff"])
    assert run(command, [*server, "kv", "get", "r", "k"]).stdout_bytes == b"\xff"
    assert "run id" in run(command, [*server, "close", "", "--yes"]).output


def test_an_exit_with_0_from_a_signal_handler_counts_as_drained(cluster: Cluster) -> None:
    endpoint = cluster.server().endpoint
    a, b = (Client(endpoint, run="r", max_nodes=2, name=name, lease_s=120) for name in "ab")
    before = signal.signal(signal.SIGUSR1, lambda number, frame: sys.exit(0))
    try:
        with a, b, ThreadPoolExecutor() as pool:
            g, _ = pool.map(lambda client: client.join(TIMEOUT_S), (a, b))
            with pytest.raises(SystemExit), b:
                signal.raise_signal(signal.SIGUSR1)
            with pytest.raises(GenerationEnded, match="drained"):
                g.kv.set("still", "alive")
    finally:
        signal.signal(signal.SIGUSR1, before)


def check_endings(cluster: Cluster, script: str, endings: dict[str, str]) -> None:
    """Let the script end one node in each way, and look for the words in the server's log."""
    server = cluster.server()
    words = [sys.executable, "-c", script, server.endpoint, *endings]
    subprocess.run(words, check=True, timeout=3 * TIMEOUT_S)
    server.logged("node_left", count=len(endings))
    for line, said in zip(server.log_lines("node_left"), endings.values(), strict=True):
        assert said in line


ENDINGS = """
import contextlib, os, signal, sys
from rdzv.torch import init_method

signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
for ending in sys.argv[2:]:
    if os.fork() == 0:  # This saves an import of torch for each ending.
        next(init_method.handler(f"rdzv://{sys.argv[1]}/r{os.getpid()}?min=1"))
        exec(ending)
        break
    os.wait()
"""


@pytest.mark.slow
def test_a_main_process_reports_how_it_exits(cluster: Cluster) -> None:
    endings = {
        "signal.raise_signal(signal.SIGTERM)": "drained",
        "sys.exit(143)": "drained",
        "sys.exit(3)": "failed",
        "sys.exit(0)": "finished",
        "with contextlib.suppress(SystemExit): sys.exit(2)": "finished",
    }
    check_endings(cluster, ENDINGS, {code: f"kind={kind}" for code, kind in endings.items()})


CHILD_ENDINGS = """
import contextlib, multiprocessing, signal, sys
from rdzv.torch import init_method

def child(number, ending):
    next(init_method.handler(f"rdzv://{sys.argv[1]}/r{number}?min=1"))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    exec(ending)

for arguments in enumerate(sys.argv[2:]):
    process = multiprocessing.get_context("fork").Process(target=child, args=arguments)
    process.start()
    process.join()
"""


@pytest.mark.slow
def test_a_child_of_multiprocessing_reports_how_it_exits(cluster: Cluster) -> None:
    endings = {
        "signal.raise_signal(signal.SIGTERM)": "kind=drained",
        "raise SystemExit(3)": "exit code 3",
        "raise ValueError('the loss is NaN')": "ValueError: the loss is NaN",
        "with contextlib.suppress(SystemExit): sys.exit(2)": "kind=finished",
    }
    check_endings(cluster, CHILD_ENDINGS, endings)


CHILDREN = """
import os, signal, sys, torch.multiprocessing
from rdzv.torch import init_method

def child(index):
    os.getppid = lambda: 1  # torch swallows it only if the parent has died.
    signal.signal(signal.SIGINT, [signal.default_int_handler, lambda *_: None][index])
    next(init_method.handler(f"rdzv://{sys.argv[1]}/child{index}?min=1"))
    signal.raise_signal(signal.SIGINT)

torch.multiprocessing.start_processes(child, nprocs=2, start_method="fork")
"""


@pytest.mark.slow
def test_an_interrupt_that_torch_swallows_counts_as_drained(cluster: Cluster) -> None:
    server = cluster.server()
    words = [sys.executable, "-c", CHILDREN, server.endpoint]
    subprocess.run(words, check=True, timeout=3 * TIMEOUT_S)
    server.logged("node_left", count=2)
    for line in server.log_lines("node_left"):
        assert ("kind=drained" if "child0" in line else "kind=finished") in line
