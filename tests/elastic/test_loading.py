"""Data loaders in an elastic loop outlive a scheduler's SIGTERM, but not their worker."""

import signal

import pytest

from rdzv.torch.inprocess.patches.loaders import HURRIED_S
from tests.elastic.job import Job, signal_host
from tests.kit import roles
from tests.kit.agents import Agent
from tests.kit.cluster import Cluster
from tests.kit.processes import alive, kill, succeed
from tests.kit.wait import TIMEOUT_S, until

pytestmark = [pytest.mark.torch, pytest.mark.timeout(300), pytest.mark.slow]


def add(job: Job, role: str, **environment: str) -> Agent:
    return job.add(
        command=roles.command(f"tests.elastic.loading:{role}")[1:], environment=environment
    )


@pytest.mark.parametrize("start", ["fork", "spawn", "forkserver"])
def test_a_sigterm_to_all_processes_lets_all_ranks_save_the_same_step(
    cluster: Cluster, start: str
) -> None:
    job = Job(cluster, "2")
    nodes = [add(job, "trains", START=start) for _ in range(2)]
    job.trains(nodes)
    loaders = [node.last("loader") for node in nodes]
    for node, loader in zip(nodes, loaders, strict=True):
        for pid in {loader["pid"], loader["parent"], node.last("step")["pid"], node.pid}:
            kill(pid, signal.SIGTERM)
    for node in nodes:
        node.error()
    first, second = (node.last("saved") for node in nodes)
    assert first["step"] == second["step"]
    assert first["own_init"]
    assert {(one["program"], one["child"]) for one in loaders} == {(-signal.SIGTERM, 0)}
    until(lambda: not any(alive(one["pid"]) for one in loaders), TIMEOUT_S, "the loaders end")


@pytest.mark.parametrize("start", ["fork", "forkserver"])
def test_a_stuck_loader_does_not_hold_up_the_exit(cluster: Cluster, start: str) -> None:
    node = add(Job(cluster, "1"), "ends_beside_a_stuck_loader", START=start)
    succeed([node])
    assert "DataLoader worker" not in node.log


def test_a_busy_loader_ends_with_its_worker(cluster: Cluster) -> None:
    node = add(Job(cluster, "1"), "dies_beside_a_busy_loader")
    pid = node.wait_for("loader")["pid"]
    until(lambda: not alive(pid), TIMEOUT_S, "the loader ends")


@pytest.mark.parametrize("to_all", [True, False])
def test_a_stuck_loader_does_not_hold_up_the_save_after_sigterm(
    cluster: Cluster, to_all: bool
) -> None:
    node = add(Job(cluster, "1"), "leaves_a_stuck_loader")
    node.wait_for("hangs")
    if to_all:
        signal_host(node, signal.SIGTERM)
    else:
        kill(node.pid, signal.SIGTERM)
    node.error()
    assert node.events("saved")


def test_stuck_loaders_share_one_wait_after_ctrl_c(cluster: Cluster) -> None:
    node = add(Job(cluster, "1"), "leaves_three_stuck_loaders")
    until(lambda: len(node.events("hangs")) == 3, TIMEOUT_S, "all loaders hang")
    kill(node.pid, signal.SIGINT)
    node.error()
    first, *others = node.last("saved")["waits"]
    assert first > HURRIED_S
    assert set(others) == {HURRIED_S}


def test_a_busy_loader_may_finish_its_batch_after_a_sigterm_that_the_script_ignores(
    cluster: Cluster,
) -> None:
    node = add(Job(cluster, "1"), "reads_under_a_lock", IGNORES_SIGTERM="1")
    assert node.wait_for("dropped")["free"]


def test_a_busy_loader_may_finish_its_batch_when_a_node_arrives(cluster: Cluster) -> None:
    job = Job(cluster, "1:2")
    first = add(job, "reads_under_a_lock")
    first.wait_for("locked")
    add(job, "reads_under_a_lock")
    assert first.wait_for("dropped")["free"]


def test_loaders_that_cannot_be_protected_are_left_as_they_are(cluster: Cluster) -> None:
    node = add(Job(cluster, "1"), "uses_other_loaders")
    succeed([node])
    assert [one["protected"] for one in node.events("loaded")] == [True, False, False]


def test_a_loader_stays_unchanged_while_it_starts_so_threads_can_share_it(cluster: Cluster) -> None:
    node = add(Job(cluster, "1"), "looks_at_a_starting_loader")
    succeed([node])
    assert node.last("looked")["unchanged"]


TOP_LEVEL = """
import multiprocessing, os, pickle, signal, sys, torch
from rdzv.torch import elastic

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
signal.signal(signal.SIGUSR1, lambda *_: print("a helper saves", flush=True))
if __name__ != "__main__":
    signal.raise_signal(signal.SIGUSR1)
    if sys.argv[1] == "inits":
        torch.distributed.init_process_group("gloo")

def begin(number=0):
    pickle.loads(pickle.dumps(multiprocessing.current_process().name))  # As in a log record.
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())
    signal.raise_signal(signal.SIGUSR1)

def unpickle():
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):
        signal.raise_signal(number)
    return [0]

class Samples(list):
    def __reduce__(self):
        return unpickle, ()

class Sampler:
    def __iter__(self):
        if sys.argv[1] == "samples in a pool":
            with multiprocessing.get_context(sys.argv[2]).Pool(1) as pool:
                pool.apply(begin)
        yield 0

if __name__ == "__main__":
    for world in elastic(model, optimizer):
        with world:
            optimizer.step()
            list(torch.utils.data.DataLoader(
                Samples([0]), sampler=Sampler(), num_workers=1, worker_init_fn=begin,
                multiprocessing_context=sys.argv[2],
            ))
"""


def add_script(cluster: Cluster, *words: str) -> Agent:
    (script := cluster.folder / "train.py").write_text(TOP_LEVEL)
    return Job(cluster, "1", restarts=0).add(command=[str(script), *words])


@pytest.mark.parametrize("start", ["fork", "forkserver", "spawn"])
def test_no_loader_or_fork_server_dies_of_a_signal_or_runs_a_handler_of_the_script(
    cluster: Cluster, start: str
) -> None:
    succeed([node := add_script(cluster, "only loads", start)])
    assert "a helper saves" not in node.log


def test_a_group_at_the_top_of_the_script_is_blamed_on_the_missing_guard(cluster: Cluster) -> None:
    node = add_script(cluster, "inits", "forkserver")
    node.logs("init_process_group() was reached while a child process")


def test_a_child_that_a_sampler_spawns_has_the_handlers_of_the_script(cluster: Cluster) -> None:
    succeed([node := add_script(cluster, "samples in a pool", "spawn")])
    assert node.log.count("a helper saves") == 2, "at the child's import, and in its task"
