"""The library under threads, signal handlers, forks, a held GIL and thousands of calls at once."""

import asyncio
import contextlib
import pickle
import queue
import signal
import socket
import sys
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from rdzv import AsyncClient, Client
from rdzv.errors import JoinTimeout, RdzvError, RequestTimeout
from tests.kit.cluster import Cluster
from tests.kit.processes import execute, succeed
from tests.kit.wait import TIMEOUT_S


@contextlib.asynccontextmanager
async def async_client(endpoint: str) -> AsyncIterator[AsyncClient]:
    client = AsyncClient(endpoint, run="r", lease_s=120)
    try:
        yield client
    finally:
        await client.close()


@pytest.mark.parametrize(
    "name",
    [
        "handler_uses_the_client",
        "handler_raises",
        "signal_that_interrupts_no_wait",
        "finalizer_on_the_clients_thread",
        "blocked_log",
        "dropped_clients",
        "fork_while_connecting",
        "fork_in_a_generation",
    ],
)
def test_the_client_survives(cluster: Cluster, name: str) -> None:
    succeed([cluster.start("library_edges", name, cluster.server().endpoint)])


CALLS_AT_THE_END = """
import os, sys, rdzv

class Trainer:
    def __del__(self, write=os.write):
        try:
            self.client.kv.set("k", "v")
        except RuntimeError as error:
            write(1, str(error).encode())
        self.client.close()

trainer = Trainer()
trainer.client = rdzv.Client(sys.argv[1], run="r", min_nodes=1)
trainer.client.join()
"""


def test_a_call_in_del_at_the_programs_end_raises_at_once(cluster: Cluster) -> None:
    done = execute(sys.executable, "-c", CALLS_AT_THE_END, cluster.server().endpoint)
    assert "Python is exiting" in done.stdout
    assert "Traceback" not in done.stderr


BLOCKS_AT_THE_END = """
import asyncio, sys, threading, rdzv

def suspended():
    with rdzv.Client(sys.argv[1], run="r", min_nodes=1) as client:
        yield client.join()

async def late():
    threading.main_thread().join()
    async with rdzv.AsyncClient(sys.argv[1], run="other", min_nodes=1) as client:
        await client.join()
    print("closed")

next(generator := suspended())
threading.Thread(target=asyncio.run, args=(late(),)).start()
"""


def test_with_blocks_that_outlast_the_main_thread_end_quietly(cluster: Cluster) -> None:
    done = execute(sys.executable, "-c", BLOCKS_AT_THE_END, cluster.server().endpoint)
    assert (done.stdout, done.stderr) == ("closed\n", "")


IMPORTS_IN_THREADS = """
import sys, threading, rdzv

def note(event, arguments):
    if event == "import" and threading.current_thread() is not threading.main_thread():
        print(arguments[0])

sys.addaudithook(note)
with rdzv.Client(sys.argv[1], run="r", min_nodes=1) as client:
    client.join().barrier("b")
"""


def test_the_clients_threads_import_nothing_that_a_fork_could_inherit_half_done(
    cluster: Cluster,
) -> None:
    done = execute(sys.executable, "-c", IMPORTS_IN_THREADS, cluster.server().endpoint)
    assert (done.returncode, done.stdout) == (0, "")


@pytest.mark.slow
def test_a_process_that_held_the_gil_learns_what_to_set(cluster: Cluster) -> None:
    server = cluster.server()
    process = cluster.start("library_edges", "gil", server.endpoint)
    process.wait_for("joined")
    server.logged("node_lost")
    process.finish()
    assert "could not send heartbeats for" in process.log


def test_a_listener_may_use_the_client(cluster: Cluster) -> None:
    sums: queue.Queue[int] = queue.Queue()
    with closing(Client(cluster.server().endpoint, run="r")) as client:
        client.join().ended.when_set(lambda: sums.put(client.kv.add("n")))
        client.join()
        assert sums.get(timeout=TIMEOUT_S) == 1


def test_the_documented_training_loop_admits_a_newcomer(cluster: Cluster) -> None:
    server = cluster.server()
    a, b = (Client(server.endpoint, run="r", max_nodes=2, last_call_timeout_s=0) for _ in "ab")
    with ThreadPoolExecutor() as pool, closing(a), closing(b):
        g = a.join()
        newcomer = pool.submit(b.join)
        assert g.ended.wait(TIMEOUT_S)
        assert g.ended.kind == "scale_up"
        g.kv.set("checkpoint", "there is still time for it")
        assert a.join().world_size == newcomer.result(TIMEOUT_S).world_size == 2


@pytest.mark.slow
def test_thousands_of_calls_beside_long_waits_are_each_done_once(cluster: Cluster) -> None:
    server = cluster.server("--data-dir", str(cluster.folder / "state"))

    async def main() -> None:
        async with async_client(server.endpoint) as client, async_client(server.endpoint) as other:
            g = await client.join()
            barrier = asyncio.ensure_future(client.barrier("b", 2, timeout=600))
            waits = asyncio.gather(*(g.kv.get("stop") for _ in range(2000)))
            adds = [asyncio.ensure_future(g.kv.add("n")) for _ in range(5000)]
            await adds[1500]
            server.restart()
            assert await asyncio.gather(*adds) == list(range(1, 5001))
            await g.kv.set("stop", "now")
            assert set(await waits) == {b"now"}
            assert await other.barrier("b", 2) == await barrier

    asyncio.run(main())


def test_cancelled_waits_do_not_pile_up_at_the_server(cluster: Cluster) -> None:
    async def main(endpoint: str) -> None:
        async with async_client(endpoint) as client:
            for _ in range(12):
                waits = [asyncio.ensure_future(client.kv.get("never")) for _ in range(100)]
                await asyncio.ensure_future(client.kv.add("n"))  # It is sent after the waits.
                assert {wait.cancel() for wait in waits} == {True}

    asyncio.run(main(cluster.server().endpoint))


@pytest.mark.slow
def test_timeouts_hold_without_a_server() -> None:
    async def main(endpoint: str) -> None:
        with closing(Client(endpoint, run="r")) as blocking:
            async with async_client(endpoint) as client:
                calls = asyncio.gather(
                    client.join(0.1),
                    asyncio.to_thread(blocking.join, 0.1),
                    client.barrier("b", 2, timeout=0.1),
                    asyncio.to_thread(blocking.kv.get, "k", 0.1),
                    return_exceptions=True,
                )
                errors = await asyncio.wait_for(calls, TIMEOUT_S)
        assert [type(error) for error in errors] == [JoinTimeout] * 2 + [RequestTimeout] * 2
        assert all("there is no connection" in str(error) for error in errors)

    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        asyncio.run(main(f"127.0.0.1:{refusing.getsockname()[1]}"))


@pytest.mark.slow
@pytest.mark.parametrize("stopped", [False, True])
def test_a_join_that_timed_out_is_in_no_later_world(cluster: Cluster, stopped: bool) -> None:
    server = cluster.server()
    a, ghost, b, c = (Client(server.endpoint, run="r", min_nodes=3, name=name) for name in "agbc")
    with ThreadPoolExecutor(4) as pool, closing(a), closing(ghost), closing(b), closing(c):
        joins = [pool.submit(a.join, 600)]
        server.logged("node_joined")
        ghost.connect()
        if stopped:
            server.signal(signal.SIGSTOP)
        with pytest.raises(JoinTimeout):
            pool.submit(ghost.join, 0.1).result(TIMEOUT_S)
        server.signal(signal.SIGCONT)
        ghost.kv.add("still alive")
        joins += [pool.submit(node.join) for node in (b, c)]
        for join in joins:
            assert [member.name for member in join.result(TIMEOUT_S).members] == ["a", "b", "c"]


def test_a_client_that_is_pickled_or_closed_says_what_to_do(cluster: Cluster) -> None:
    with Client(cluster.server().endpoint, run="r") as client:
        keys = client.join().kv
        for one in (client, keys):
            with pytest.raises(TypeError, match="Create another in the new process"):
                pickle.dumps(one)
    with pytest.raises(RdzvError, match="only inside its `with` block"):
        client.join()
