"""B19, B23, B26: the keys of a run are private to it, and are freed when it ends."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest

from rdzv import Generation
from rdzv.errors import GenerationEnded
from tests.kit.cluster import Cluster
from tests.kit.server import Server
from tests.kit.wait import stays, until

SCOPES = ("run", "generation")
MB = 1_000_000


@pytest.mark.slow
@pytest.mark.parametrize("end", ["finished", "killed"])
def test_b19_keys_of_a_run_are_gone_when_it_starts_again(cluster: Cluster, end: str) -> None:
    server = cluster.server()
    first = cluster.world(server, "j1", 2, "a")
    for scope in SCOPES:
        first[0].ask("set", key="k", value="old", scope=scope)
        assert first[1].ask("get", key="k", scope=scope)["value"] == "old"
    for node in first:
        if end == "killed":
            node.kill()
        else:
            node.ask("finished")
            node.ask("leave", kind="finished")
    until(lambda: not server.members("j1"), 20, "all of the first run are gone")
    second = cluster.world(server, "j1", 2, "b")
    for node, scope in itertools.product(second, SCOPES):
        assert node.ask("get", key="k", scope=scope)["error"] == "WaitTimeout"
        assert node.ask("count", scope=scope)["value"] == 0
    for scope in SCOPES:
        assert second[0].ask("add", key="k", scope=scope)["value"] == 1


@pytest.mark.slow
def test_b23_runs_share_no_keys_or_barriers(cluster: Cluster) -> None:
    server = cluster.server()
    names = ("success", "failure", "killed", "broken", "steady")
    runs = {run: cluster.world(server, run, 2, run) for run in names}
    for scope in SCOPES:
        runs["success"][0].ask("set", key="k", value="1", scope=scope)
    held = [nodes[0].start("barrier", name="b", timeout=150) for nodes in runs.values()]
    many = runs["success"][0].start("barrier", name="b", count=2, timeout=60)
    until(lambda: all(server.arrived(run, "b") == 1 for run in names), 10, "each waits in its own")
    runs["success"][1].ask("leave", kind="finished")
    runs["success"][0].ask("leave", kind="finished")
    runs["failure"][1].ask("leave", kind="failed", exit_code=1)
    for node in runs["killed"]:
        node.kill()
    runs["broken"][1].do("garbage")
    assert not runs["success"][0].outcome(held[0])["good"]
    assert not runs["success"][0].outcome(many)["good"]
    assert not runs["failure"][0].outcome(held[1])["good"]
    server.logged("frame_too_large")
    steady = runs["steady"]
    stays(lambda: server.arrived("steady", "b") == 1, cluster.quiet_s(60, 3), "it still waits")
    for scope in SCOPES:
        assert steady[0].ask("check", keys=["k"], scope=scope)["value"] is False
    last = steady[1].start("barrier", name="b", timeout=150)
    assert steady[0].outcome(held[4])["round"] == 1
    assert steady[1].outcome(last)["round"] == 1
    assert server.generation("steady") == 1
    for line in server.log_lines("barrier_failed"):
        assert " run=steady " not in line


def short_runs(cluster: Cluster, server: Server, kind: str, numbers: range) -> None:
    process = cluster.start("short_runs", server.endpoint, kind, numbers=list(numbers))
    process.wait_for("ready")
    process.kill()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_b26_short_runs_leave_nothing_behind(cluster: Cluster) -> None:
    server = cluster.server("--run-keep", "10s" if cluster.full else "2s", "--log-level", "warning")
    each, batch = (667, 29) if cluster.full else (60, 20)
    short_runs(cluster, server, "close", range(20))
    until(lambda: not server.runs(), 30, "the warm-up runs are gone")
    before = server.rss_bytes()
    for first in range(0, each, batch):
        for kind in ("close", "kill", "half"):
            short_runs(cluster, server, kind, range(first, first + batch))
    until(lambda: not server.runs(), 60, f"no run is left: {list(server.runs())[:5]}")
    until(lambda: server.rss_bytes() - before <= 30 * MB, 10, "the memory is given back")


@pytest.mark.timeout(600)
def test_b26_memory_does_not_grow_with_generations(cluster: Cluster) -> None:
    server = cluster.server("--log-level", "warning")
    generations, block = (500, 100) if cluster.full else (60, 20)
    clients = [cluster.client(server, "long", min_nodes=2) for _ in range(2)]
    with ThreadPoolExecutor() as pool:
        worlds: list[list[Generation]] = []
        sizes: list[int] = []
        for number in range(1, generations + 1):
            worlds.append(list(pool.map(lambda client: client.join(60), clients)))
            world = worlds[-1]
            assert [g.number for g in world] == [number, number]
            keys = [f"{number}/{i}" for i in range(100)]
            world[0].kv.multi_set(keys, [b"x" * 1024] * 100)
            assert {m.round for m in pool.map(lambda g: g.barrier(f"b{g.number}"), world)} == {1}
            if number % block == 0:
                sizes.append(server.rss_bytes())
        shown = server.details("long")
        assert (shown.keys, shown.run_keys) == (100, 0), "only the last generation's keys remain"
        assert shown.value_bytes < 2 * 100 * 1100
        assert worlds[-1][0].kv.list(f"{generations - 2}/") == []
        with pytest.raises(GenerationEnded):
            worlds[-3][0].kv.get(f"{generations - 2}/0", timeout=0)
        grown = [after - before for before, after in itertools.pairwise(sizes)]
        assert max(grown) < 5 * MB
