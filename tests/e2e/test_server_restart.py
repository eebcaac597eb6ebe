"""B13, S26-S29, L7, L12: the server restarts, runs out of disk space or finds damaged state."""

import contextlib
import random
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from rdzv_proto.messages import Fence
from tests.e2e.test_history import completed
from tests.kit.agents import LEASE_S, Agent, in_world
from tests.kit.cluster import Cluster, need_root
from tests.kit.nodes import Node, joined, parse_fence
from tests.kit.processes import alive, execute
from tests.kit.server import SERVER, Server, refusal
from tests.kit.wait import stays, until

BACK_S = 15.0
"""This only catches a client that is stuck. The benchmarks check the bounds of L7."""

STOPPED_S = 5.0
"""The server must exit this soon after SIGTERM (L12)."""

ROOM_FOR_ONE: dict[str, Any] = {"max_nodes": 4, "expected_nodes": ["n0", "n1", "n2"]}
"""The first world is the trio, however long each takes to start."""


def trio(cluster: Cluster, server: Server, run: str, **options: Any) -> list[Node]:
    """Form a world of three nodes that may shrink to two."""
    return cluster.world(server, run, 3, **{"min_nodes": 2, "max_nodes": 3, **options})


def wait_for_reconnects(server: Server, run: str, count: int, timeout_s: float) -> None:
    """Wait until `count` participants have reconnected."""

    def states() -> list[str]:
        return [member.state for member in server.members(run)]

    until(
        lambda: states().count("participant") == count,
        timeout_s,
        lambda: f"{count} participants of {run} are back: {states()}",
    )


def count_lines(agent: Agent, what: str) -> int:
    """Count the agent's log lines about its connection that contain a text."""
    return sum("connection to" in line and what in line for line in agent.log.splitlines())


@pytest.mark.slow
@pytest.mark.torch
@pytest.mark.timeout(240)
def test_b13_training_survives_a_server_kill_and_can_scale_up(cluster: Cluster) -> None:
    server = cluster.durable_server()
    work = ("gloo", "hold")
    agents = cluster.agents(3, server, "b13", "2:4", *work)
    in_world(agents, 3, event="gloo")
    first = server.fence("b13")
    pids = {agent.name: agent.worker_pids() for agent in agents}
    assert all(pids.values())

    for times, outage_s in enumerate((5, 40) if cluster.full else (2,), 1):
        server.kill()
        stays(
            lambda: all(alive(pid) for each in pids.values() for pid in each),
            outage_s,
            "workers live while there is no server",
        )
        server.start()
        status = server.live("b13", 3, 5)
        wait_for_reconnects(server, "b13", 3, 5)
        assert status.fence == first
        for agent in agents:
            until(lambda a=agent, n=times: count_lines(a, "restored") == n, 5, "it is back")  # type: ignore[misc]
            assert count_lines(agent, "lost:") == times, agent.log
    assert {agent.name: agent.worker_pids() for agent in agents} == pids
    assert [agent.starts for agent in agents] == [1, 1, 1]
    assert {agent.events("start")[0]["TORCHELASTIC_RESTART_COUNT"] for agent in agents} == {"0"}
    assert "node_lost" not in server.log
    assert len({line.split("epoch=")[1] for line in server.log_lines("ready")}) == 1

    fourth = cluster.agent(server, "b13", "2:4", *work)
    server.wait_for_members("b13", 4)
    server.live("b13", 4, 10)
    in_world([*agents, fourth], 4, event="gloo")
    assert server.fence("b13") == Fence(first.epoch, first.generation + 1)


@pytest.mark.slow
@pytest.mark.torch
@pytest.mark.full
@pytest.mark.timeout(240)
def test_an_agent_that_died_during_an_outage_is_removed(cluster: Cluster) -> None:
    server = cluster.durable_server()
    agents = cluster.agents(3, server, "gone", "2:3", "gloo", "hold")
    in_world(agents, 3, event="gloo")
    server.kill()
    agents.pop().kill()
    server.start()
    server.live("gone", 2, LEASE_S + 5, above=1)
    for agent in agents:
        agent.in_world(2, event="gloo")
        assert agent.last("start")["TORCHELASTIC_RESTART_COUNT"] == "0"


@pytest.mark.slow
@pytest.mark.torch
@pytest.mark.timeout(180)
def test_collectives_survive_the_loss_of_the_store_on_the_server(cluster: Cluster) -> None:
    """torch never reconnects to a store, so only the next generation has one again."""
    server = cluster.durable_server()
    options: dict[str, Any] = {"conf": {"worker_store": "server"}, "restarts": 3}
    agents = cluster.agents(2, server, "served", "2:3", "gloo", "forever", **options)
    in_world(agents, 2, event="step")
    old = {agent.last("start")["MASTER_PORT"] for agent in agents}
    completed(server, "served", "starts")  # Otherwise the agents restart their starting workers.
    server.restart()
    server.live("served", 2, 5)
    wait_for_reconnects(server, "served", 2, 5)
    steps = [len(agent.events("step")) for agent in agents]
    for agent, done in zip(agents, steps, strict=True):
        agent.in_world(2, event="step", above=done + 10)
        assert agent.starts == 1
        agent.logs("another init_process_group would hang")
        assert agent.log.count("the workers' store has ended") == 1
    shown = server.rdzv("status", "served").stdout
    assert "lost" in shown, "the status shows the store as lost"

    agents.append(cluster.agent(server, "served", "2:3", "gloo", "forever", **options))
    server.live("served", 3, above=1)
    in_world(agents, 3, event="step")
    new = {agent.last("start")["MASTER_PORT"] for agent in agents}
    assert len(new) == 1
    assert new != old
    shown = server.rdzv("status", "served").stdout
    assert "workers' store: 3 of 3 connected" in shown


@pytest.mark.slow
@pytest.mark.torch
def test_workers_that_lose_their_store_before_they_connect_are_restarted(cluster: Cluster) -> None:
    server = cluster.durable_server()
    options: dict[str, Any] = {"conf": {"worker_store": "server"}}
    agents = cluster.agents(2, server, "served", "2", "hold", "gloo", **options)
    in_world(agents, 2)
    server.restart()
    server.live("served", 2, above=1)
    for agent in agents:
        agent.release()
    assert [agent.wait() for agent in agents] == [0, 0]


@pytest.mark.alone
def test_b13_a_node_that_died_during_an_outage_expires_after_a_lease(cluster: Cluster) -> None:
    server = cluster.durable_server()
    *survivors, victim = trio(cluster, server, "died", lease_s=2)
    server.kill()
    victim.kill()
    server.start()
    ready = time.monotonic()
    joined(survivors, 2, 2 + 5, above=1)
    (lost,) = server.log_lines("node_lost")
    assert f"node={victim.node_id} " in lost
    formed = min(node.wait_for("joined", count=2)["at"] for node in survivors)
    assert formed - ready > 1, "it had a lease to come back"


@pytest.mark.slow
def test_b13_a_node_that_started_during_an_outage_joins_afterwards(cluster: Cluster) -> None:
    server = cluster.durable_server()
    nodes = trio(cluster, server, "came", **ROOM_FOR_ONE)
    server.kill()
    nodes.append(cluster.node(server, "came", min_nodes=2, name="n4", **ROOM_FOR_ONE))
    until(lambda: nodes[-1].events("started"), 10, "it has started without a server")
    stays(lambda: not nodes[-1].events("refused"), 0.5, "it keeps trying")
    server.start()
    fences = {node.joined(4, above=1)["fence"] for node in nodes}
    assert fences == {f"{server.ready['epoch']}.2"}
    assert "node_lost" not in server.log


@pytest.mark.slow
def test_b13_sessions_are_not_reused_after_two_restarts(cluster: Cluster) -> None:
    """A newcomer must not receive the recorded replies of another node."""
    server = cluster.durable_server()
    nodes = trio(cluster, server, "twice", **ROOM_FOR_ONE)
    for _ in range(2):
        server.restart()
        wait_for_reconnects(server, "twice", 3, 10)
    nodes.append(cluster.node(server, "twice", min_nodes=2, name="n4", **ROOM_FOR_ONE))
    rows = joined(nodes, 4, above=1)
    assert sorted(row["rank"] for row in rows) == [0, 1, 2, 3]
    assert [row["number"] for row in rows] == [2] * 4
    assert len(nodes[-1].events("joined")) == 1


def test_b13_barriers_and_waits_in_progress_are_completed_after_a_kill(cluster: Cluster) -> None:
    server = cluster.durable_server()
    n1, n2, n3 = trio(cluster, server, "waits")
    n1.ask("set", key="before", value="kept")
    n1.ask("set", key="before", value="too", scope="run")
    waits = [
        n1.start("barrier", name="meet", payload="one"),
        n1.start("barrier", name="crowd", count=3),
        n1.start("wait", keys=["before", "later"]),
    ]
    others = [
        n2.start("barrier", name="meet", payload="two"),
        n2.start("barrier", name="crowd", count=3),
        n2.start("get", key="later", timeout=60),
        n2.start("get", key="of the run", timeout=60, scope="run"),
    ]
    server.wait_for_arrivals("waits", "meet", 2)
    server.wait_for_arrivals("waits", "crowd", 2)
    assert n1.ask("barrier", name="alone", timeout=0.1)["error"] == "BarrierTimeout"

    server.restart()
    wait_for_reconnects(server, "waits", 3, 10)
    assert server.arrived("waits", "meet") == 2
    assert not n1.events("outcome")
    assert n3.ask("get", key="before")["value"] == "kept"
    assert n3.ask("get", key="before", scope="run")["value"] == "too"
    n3.ask("set", key="later", value="now")
    n3.ask("set", key="of the run", value="now", scope="run")
    met = n3.ask("barrier", name="meet", payload="three")
    n3.ask("barrier", name="crowd", count=3)
    for node, tags in ((n1, waits), (n2, others)):
        outcomes = [node.outcome(tag) for tag in tags]
        assert all(one["good"] for one in outcomes), outcomes
        assert outcomes[0]["payloads"] == met["payloads"]
        assert outcomes[0]["round"] == met["round"] == 1
    assert sorted(met["payloads"]) == ["one", "three", "two"]
    # A late arrival gets the result that the round had before the kill.
    same = n3.ask("barrier", name="alone", timeout=5)
    assert same["error"] == "BarrierTimeout", same
    assert {node.number for node in (n1, n2, n3)} == {1}
    assert not any(node.events("ended") for node in (n1, n2, n3))


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_b13d_l12_waits_survive_a_graceful_restart(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """Every fifth client waits for a key or a barrier."""
    server = cluster.durable_server()
    size = 100 if cluster.full else 20
    pool = cluster.enter_context(ThreadPoolExecutor(size))
    clients = [cluster.client(server, "b13d", min_nodes=size, lease_s=10) for _ in range(size)]
    worlds = list(pool.map(lambda client: client.join(timeout=60), clients))
    waiting = list(range(0, size, 5))
    ranks = [worlds[i].rank for i in (*waiting[::2], 1)]  # Client 1 arrives last.
    ends: list[Future[Any]] = [
        pool.submit(worlds[i].barrier, "meet", members=ranks, payload=b"p")
        if i in waiting[::2]
        else pool.submit(worlds[i].kv.get, "later", 60)
        for i in waiting
    ]
    server.wait_for_arrivals("b13d", "meet", len(ranks) - 1)
    for i in waiting:  # The reply to a later request proves that the server has the wait.
        flight = clients[i]._engine.session._in_flight
        until(lambda flight=flight: len(list(flight)) == 1, 5, "it waits")  # type: ignore[misc]
        worlds[i].kv.check(["x"])

    assert server.stop(STOPPED_S) == 0
    until(lambda: caplog.text.count("shutting down") == size, 5, "all clients log the shutdown")
    assert not any(end.done() for end in ends)

    server.start()
    until(lambda: caplog.text.count("restored after") == size, BACK_S, "all are back")
    worlds[1].kv.set("later", b"now")
    assert len(worlds[1].barrier("meet", members=ranks, payload=b"p").payloads) == len(ranks)
    for i, end in zip(waiting, ends, strict=True):
        if i in waiting[::2]:
            assert end.result(10).payloads == [b"p"] * len(ranks)
        else:
            assert end.result(10) == b"now"
    assert not any(world.ended for world in worlds)


@pytest.mark.timeout(900)
def test_s26_l7_counters_and_barriers_stay_exact_over_many_kills(cluster: Cluster) -> None:
    kills, size, pace_s = (50, 200, 0.2) if cluster.full else (5, 20, 0.05)
    server, rng = cluster.durable_server(), random.Random(13)
    herd = cluster.start("counters", server.endpoint, "herd", size=size, every=5, pace_s=pace_s)
    fence = herd.wait_for("formed")["fence"]
    for number in range(kills):
        # Every fifth kill comes while the clients are still reconnecting.
        pause_s = 0.01 if number % 5 == 4 else rng.uniform(0.05, 0.6)
        stays(lambda: herd.code is None, pause_s, "the clients work")
        server.restart()
        if number % 5 != 3:
            herd.ask("back", instance=server.ready["instance"])
        assert str(server.fence("herd")) == fence
    herd.ask("stop")  # This checks the counters.
    assert "node_lost" not in server.log


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_l12_the_next_server_completes_requests_that_met_a_shutdown(cluster: Cluster) -> None:
    """The clients always have requests in flight, so each SIGTERM interrupts some."""
    stops, size = (20, 100) if cluster.full else (3, 20)
    server = cluster.durable_server()
    herd = cluster.start("counters", server.endpoint, "stops", size=size, every=25, pace_s=0)
    herd.wait_for("formed")
    for _ in range(stops):
        assert server.stop(STOPPED_S) == 0
        server.start()
        herd.ask("back", instance=server.ready["instance"])
    herd.ask("stop")  # This checks the counters.


def test_s29_without_state_a_restart_is_the_end_of_every_generation(cluster: Cluster) -> None:
    server = cluster.server("--state", "memory")
    nodes = [cluster.node(server, "s29", min_nodes=2, name=f"n{i}") for i in (1, 2)]
    old = {node.joined(2)["fence"] for node in nodes}
    wait = nodes[0].start("get", key="never", timeout=60)
    server.restart()
    for node in nodes:
        ended = node.wait_for("ended")
        assert ended["kind"] == "server_restarted"
        assert ended["number"] == 1
    assert nodes[0].outcome(wait, 5)["error"] == "UnknownEpoch"  # It is a GenerationEnded.
    new = {node.wait_for("joined", count=2)["fence"] for node in nodes}
    assert len(old) == len(new) == 1
    assert parse_fence(new.pop()) > parse_fence(old.pop())


@pytest.mark.slow
@pytest.mark.torch
@pytest.mark.full
@pytest.mark.timeout(240)
def test_s29_without_state_a_restart_restarts_the_workers_once(cluster: Cluster) -> None:
    server = cluster.server("--state", "memory")
    agents = cluster.agents(2, server, "s29a", "2", "gloo", "hold")
    old = {agent.in_world(2, event="gloo")["RDZV_FENCE"] for agent in agents}
    server.restart()
    rows = in_world(agents, 2, event="gloo", above=1)
    assert not {row["RDZV_FENCE"] for row in rows} & old
    assert [agent.starts for agent in agents] == [2, 2]
    assert all(agent.code is None for agent in agents)


def test_s30_a_second_server_on_the_same_state_is_refused_in_one_line(cluster: Cluster) -> None:
    server = cluster.durable_server()
    node = cluster.node(server, "one", min_nodes=1)
    node.joined(1)
    folder = cluster.folder / "state"
    line = refusal("--data-dir", str(folder))
    assert str(folder) in line
    assert f"in use by another server (process {server.pid})" in line
    node.ask("set", key="still", value="here")
    assert server.generation("one") == 1
    assert (folder.stat().st_mode & 0o777) == 0o700
    assert {path.stat().st_mode & 0o777 for path in folder.iterdir()} == {0o600}


@pytest.mark.parametrize("where", ["value", pytest.param("page", marks=pytest.mark.full)])
def test_s27_a_damaged_database_is_refused_until_repaired(cluster: Cluster, where: str) -> None:
    server = cluster.durable_server()
    node = cluster.node(server, "damaged", min_nodes=1)
    node.joined(1)
    values = {f"k{number}": f"needle-{number:02d}" * 100 for number in range(60)}
    node.ask("multi_set", keys=list(values), values=list(values.values()), scope="run")
    assert server.stop(STOPPED_S) == 0
    path = cluster.folder / "state" / "rdzv.db"
    data = bytearray(path.read_bytes())
    at = data.index(b"needle-30") if where == "value" else len(data) // 2 // 4096 * 4096
    for place in range(at, at + (1 if where == "value" else 16)):
        data[place] ^= 0x10
    path.write_bytes(data)
    line = refusal("--data-dir", str(path.parent))
    assert str(path) in line
    assert "rdzv-server --repair" in line
    refusal("--data-dir", str(path.parent))  # The first attempt must not have repaired it.
    assert path.read_bytes() == bytes(data)

    mended = execute(*SERVER, "--data-dir", str(path.parent), "--repair")
    assert mended.returncode == 0, mended.stderr
    assert f"{path}: kept " in mended.stdout
    server.start()
    node.wait_for("joined", count=2)
    kept = node.ask("count", prefix="k", scope="run")["value"]
    assert 0 < kept <= len(values)


SMALL_DISK = 'mkdir -p "$0" && mount -t tmpfs -o size=1m,mode=700 tmpfs "$0" && exec "$@"'


class SmallDisk:
    """A server whose state is on a 1 MiB file system in a private mount namespace."""

    def __init__(self, cluster: Cluster) -> None:
        need_root("unshare", "mount")
        self.folder = cluster.folder / "small"
        self.server = cluster.server(
            "--data-dir",
            str(self.folder / "state"),
            prefix=["unshare", "--mount", "sh", "-c", SMALL_DISK, str(self.folder)],
        )
        self._filler = Path(f"/proc/{self.server.pid}/root{self.folder}/filler")

    def fill(self) -> None:
        with open(self._filler, "wb", buffering=0) as file, contextlib.suppress(OSError):
            while file.write(b"x" * 4096):
                pass

    def make_room(self) -> None:
        self._filler.unlink()


@pytest.mark.alone
@pytest.mark.root
def test_s28_a_full_disk_delays_writes_and_loses_no_node(cluster: Cluster) -> None:
    disk = SmallDisk(cluster)
    server = disk.server
    n1, n2, n3 = trio(cluster, server, "full", lease_s=1)
    n1.ask("set", key="k", value="old")
    disk.fill()
    waiting = [(n1, n1.start("set", key="k", value="x" * 200_000))]
    server.logged("storage_failed")
    read = n2.start("get", key="k", timeout=60)
    added = n3.start("add", key="n")
    waiting += [(n3, added)] + [(node, node.start("barrier", name="meet")) for node in (n1, n2, n3)]
    stays(
        lambda: not any(node.ended(tag) for node, tag in waiting) and "node_lost" not in server.log,
        3 * 1,
        "no write is acknowledged and no node is lost for three leases",
    )
    seen = n2.ended(read)
    assert seen is None or seen["value"] == "old", "an unstored write cannot be read"
    (line,) = server.log_lines("storage_failed")
    assert str(disk.folder / "state" / "rdzv.db") in line
    assert "make room" in line
    shown = server.rdzv("status", "full")
    assert shown.returncode == 0, shown.stderr
    for text in ("READ-ONLY: ", str(disk.folder / "state" / "rdzv.db"), "make room"):
        assert text in shown.stdout

    disk.make_room()
    for node, tag in (*waiting, (n2, read)):
        outcome = node.outcome(tag)
        assert outcome["good"], outcome
    server.logged("storage_works_again")
    assert n3.ask("add", key="n")["value"] == 2
    assert len(n2.ask("get", key="k")["value"]) == 200_000
    assert not any(node.events("ended") for node in (n1, n2, n3))
    with server.admin() as admin:
        assert admin.status()[0].read_only == ""
    assert "READ-ONLY" not in server.rdzv("status", "full").stdout


@pytest.mark.alone
@pytest.mark.root
def test_s28_a_node_survives_a_reconnect_while_the_disk_is_full(cluster: Cluster) -> None:
    disk = SmallDisk(cluster)
    server = disk.server
    proxy = cluster.proxy(server.port)
    nodes = [
        cluster.node(where, "again", min_nodes=2, name=f"n{i}", lease_s=1)
        for i, where in enumerate((server.endpoint, proxy.endpoint))
    ]
    joined(nodes, 2)
    disk.fill()
    tag = nodes[0].start("set", key="k", value="x" * 200_000)
    server.logged("storage_failed")
    proxy.drop()
    nodes[1].logs("lost:")
    stays(lambda: "node_lost" not in server.log, 3 * 1, "the node is not lost")
    disk.make_room()
    assert nodes[0].outcome(tag)["good"]
    nodes[1].logs("restored after")
    assert server.generation("again") == 1
    assert not any(node.events("ended") for node in nodes)
