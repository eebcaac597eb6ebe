"""`init_method="rdzv://…"`: real processes without torchrun."""

import os
import re
import signal
import sys

import pytest

from tests.kit.cluster import Cluster
from tests.kit.processes import succeed
from tests.kit.server import Server
from tests.kit.wait import until

pytestmark = pytest.mark.torch


def init(server: Server, query: str) -> str:
    """Return the worker step that calls init_process_group with this query in its URL."""
    return f"init=rdzv://{server.endpoint}/job?{query}"


@pytest.mark.slow
def test_four_processes_meet_and_every_kind_of_group_works(cluster: Cluster) -> None:
    server = cluster.server()
    work = ("collectives", "groups", "mesh", "ddp", "destroy")
    processes = [cluster.start("worker", init(server, "min=4"), *work) for _ in range(4)]
    succeed(processes)
    inits = [p.wait_for("init") for p in processes]
    assert sorted(row["rank"] for row in inits) == [0, 1, 2, 3]
    assert {(row["world"], row["generation"]) for row in inits} == {(4, 1)}
    for process in processes:
        assert "ended" not in process.log, "a normal finish causes no warning"
    assert len({p.wait_for("ddp")["weight"] for p in processes}) == 1
    run = server.status("job")
    assert run.ended is not None
    assert (run.phase, run.ended.kind) == ("ended", "finished")


@pytest.mark.slow
def test_fully_sharded_training_works(cluster: Cluster) -> None:
    server = cluster.server()
    processes = [
        cluster.start("worker", init(server, "min=2"), "fsdp", "destroy") for _ in range(2)
    ]
    succeed(processes)
    assert len({p.wait_for("fsdp")["weight"] for p in processes}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("store", ["rank0", "server"])
def test_rpc_shares_a_generation_but_a_new_group_does_not(cluster: Cluster, store: str) -> None:
    server = cluster.server()
    query = f"min=2&worker_store={store}"
    processes = [
        cluster.start(
            "worker", init(server, query), "collectives", "rpc", "reinit", "collectives", "destroy"
        )
        for _ in (1, 2)
    ]
    succeed(processes)
    for process in processes:
        assert [row["generation"] for row in process.events("init", "reinit")] == [1, 2]
        assert len(process.events("collectives")) == 2
    ranks = [[row["rank"] for row in p.events("init", "reinit")] for p in processes]
    assert all(first == second for first, second in ranks), "survivors keep their ranks"


def test_explicit_ranks_are_honored(cluster: Cluster) -> None:
    server = cluster.server()
    processes = [
        cluster.start("worker", init(server, f"min=1&max=9 {r} 2"), "destroy") for r in (1, 0)
    ]
    succeed(processes)
    assert [p.wait_for("init")["rank"] for p in processes] == [1, 0]


@pytest.mark.slow
def test_an_impossible_rank_fails_the_node_that_asked_for_it(cluster: Cluster) -> None:
    server = cluster.server()
    gap = cluster.start("worker", init(server, "min=2&max=9&last_call_timeout=0 5"))
    plain = cluster.start("worker", init(server, "min=2&max=9&last_call_timeout=0"))
    assert gap.wait() == 1
    assert re.search(
        r"ValueError: .*rank=5 was asked for, but this process is rank 0 of 2", gap.log
    )
    assert plain.wait(20) == 1, "the store will never be served, and it does not wait for it"
    assert "failed: ValueError in init_process_group" in plain.log.rstrip().splitlines()[-1]
    (line,) = server.log_lines("generation_ended")
    assert "kind=failed" in line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "words"),
    [
        ("mn=2", "unknown parameter 'mn': did you mean 'min'?"),
        ("max=2", "min is missing; the form is rdzv://"),
        ("min=2&timeout=soon", "join_timeout=soon: must be a number of seconds"),
    ],
)
def test_a_wrong_url_is_named_at_once(cluster: Cluster, query: str, words: str) -> None:
    process = cluster.start("worker", init(cluster.server(), query))
    assert words in process.error()


@pytest.mark.slow
def test_a_join_timeout_reports_how_many_nodes_came(cluster: Cluster) -> None:
    process = cluster.start("worker", init(cluster.server(), "min=2&timeout=1"))
    last = process.error()
    assert "JoinTimeout" in last
    assert "1 of min 2" in last


@pytest.mark.slow
def test_a_killed_process_is_reported_to_its_peers_and_logged(cluster: Cluster) -> None:
    server = cluster.server()
    processes = [
        cluster.start("worker", init(server, "min=2"), "collectives", "ended", "hold")
        for _ in (1, 2)
    ]
    rows = [p.wait_for("collectives") for p in processes]
    os.kill(rows[1]["pid"], signal.SIGKILL)
    ended = processes[0].wait_for("ended")
    assert ended["kind"] == "lost"
    assert "its connection closed" in ended["reason"]
    (line,) = server.log_lines("node_lost")
    assert f"-{rows[1]['pid']}-" in line
    processes[0].logs("generation 1 ended: ")
    assert processes[0].code is None, "it is neither restarted nor killed"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "code", "said"),
    [(["destroy"], 0, "kind=finished"), (["destroy", "crash"], 1, 'kind=failed reason="')],
)
def test_a_process_reports_its_exit(
    cluster: Cluster, words: list[str], code: int, said: str
) -> None:
    server = cluster.server()
    process = cluster.start("worker", init(server, "min=1"), "collectives", *words)
    assert process.wait() == code, process.log
    (line,) = until(lambda: server.log_lines("node_left"), 10, "it leaves")
    assert said in line
    if code:
        assert "RuntimeError: the loss is NaN" in line


SPAWN = """
import sys
import torch.distributed as dist
import torch.multiprocessing as mp


def work(number, url):
    import rdzv.torch.init_method

    dist.init_process_group("gloo", init_method=url)
    dist.barrier()
    dist.destroy_process_group()
    if number == 1:
        sys.exit(3)


if __name__ == "__main__":
    try:
        mp.spawn(work, args=(sys.argv[1],), nprocs=2)
    except mp.ProcessExitedException as error:
        sys.exit(error.exit_code)
"""


@pytest.mark.slow
def test_multiprocessing_children_report_their_exit_codes(cluster: Cluster) -> None:
    server = cluster.server()
    script = cluster.folder / "spawn.py"
    script.write_text(SPAWN)
    process = cluster.spawn(sys.executable, str(script), f"rdzv://{server.endpoint}/job?min=2")
    assert process.wait() == 3, process.log
    server.logged("node_left", count=2)
    lines = server.log_lines("node_left")
    assert any("exit code 3" in line for line in lines), lines


RESIZE = """
import sys
import torch.distributed as dist
from rdzv.torch import current_generation, init_method

dist.init_process_group("gloo", init_method=sys.argv[1] + "?min=2")
print("first world", flush=True)
current_generation().ended.wait()
dist.destroy_process_group()
dist.init_process_group("gloo", init_method=sys.argv[1] + "?min=1&timeout=20&worker_store=server")
print("then a world of", dist.get_world_size(), flush=True)
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_a_survivor_changes_the_size_although_another_process_stands_by(cluster: Cluster) -> None:
    server = cluster.server()
    survivor = cluster.spawn(sys.executable, "-c", RESIZE, f"rdzv://{server.endpoint}/job")
    lost = cluster.start("worker", init(server, "min=2"), "hold")
    survivor.logs("first world")
    standby = cluster.start("worker", init(server, "min=2"), "hold")
    server.wait_for_members("job", 3)
    os.kill(lost.wait_for("init")["pid"], signal.SIGKILL)
    assert survivor.wait(60) == 0, survivor.log
    assert "then a world of 1" in survivor.log
    assert "changed its settings" in standby.error()


RETRY = """
import sys, torch.distributed as dist, rdzv.torch.init_method
try:
    dist.init_process_group("gloo", init_method=sys.argv[1])
except dist.DistNetworkError:
    print("the first init failed", flush=True)  # Its traceback lives on during the next call.
    dist.init_process_group("gloo", init_method=sys.argv[1])
dist.barrier()
dist.destroy_process_group()
"""

DIE = """
import os, sys, torch.distributed as dist, rdzv.torch.init_method
next(dist.rendezvous(sys.argv[1]))
os._exit(9)
"""


@pytest.mark.slow
def test_an_init_fails_without_its_lost_peer_and_can_be_repeated(cluster: Cluster) -> None:
    url = f"rdzv://{cluster.server().endpoint}/job?min=2&rank="
    survivor = cluster.spawn(sys.executable, "-c", RETRY, f"{url}0")
    cluster.spawn(sys.executable, "-c", DIE, f"{url}1")
    survivor.logs("the first init failed")
    assert "init will fail, because its generation has ended" in survivor.log
    succeed([survivor, cluster.spawn(sys.executable, "-c", RETRY, f"{url}1")])
