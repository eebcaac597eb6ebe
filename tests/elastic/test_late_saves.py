"""A node that stops must not spoil the checkpoint, or the nodes that go on."""

import signal

import pytest

from rdzv.torch.inprocess.patience import CHECK_S, LEAVING_S
from tests.elastic.job import RUN, Job, signal_host
from tests.kit.agents import Agent
from tests.kit.cluster import Cluster
from tests.kit.processes import kill, succeed
from tests.kit.wait import TIMEOUT_S, stays, until

pytestmark = [pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(300)]

BOTH = {"expected_nodes": "node-0+node-1"}
ELASTIC = "the workers are elastic"
"""Until it logs this, an agent may not have heard its workers."""


def slow_and_fast(job: Job, workers: int = 1, **both: str) -> tuple[Agent, Agent]:
    slow = job.add("late_saves:writes_shards", BOTH, environment=both | {"SLOW_DISK": "1"})
    fast = job.add("late_saves:writes_shards", BOTH, environment=both)
    slow.wait_for("writing", count=workers)
    slow.logs(ELASTIC)
    return slow, fast


def test_a_node_that_is_interrupted_in_a_distributed_save_fails_no_other(cluster: Cluster) -> None:
    slow, fast = slow_and_fast(Job(cluster, "1:2", restarts=0))
    slow.signal(signal.SIGINT)
    succeed([fast])
    assert [(one["size"], one["source"]) for one in fast.events("saved")] == [(1, "memory")]


def test_virtual_local_ranks_do_not_take_the_next_node_for_their_own(cluster: Cluster) -> None:
    job, virtual = Job(cluster, "1:2", nproc=2, restarts=0), {"VIRTUAL": "1"}
    fast = job.add("late_saves:writes_shards", BOTH, environment=virtual)
    slow = job.add("late_saves:writes_shards", BOTH, environment=virtual | {"SLOW_DISK": "1"})
    slow.wait_for("writing", count=2)
    slow.logs(ELASTIC)
    slow.signal(signal.SIGINT)
    succeed([fast])


@pytest.mark.parametrize("how", [{}, {"OWN_GROUP": "1"}])
def test_a_worker_stops_writing_a_shard_that_the_others_will_write_again(
    cluster: Cluster, how: dict[str, str]
) -> None:
    slow, fast = slow_and_fast(Job(cluster, "1:2", nproc=2, restarts=0), 2, **how)
    kill(slow.worker_pids()[0], signal.SIGKILL)
    succeed([fast])
    slow.error()
    assert len(slow.events("stopped")) == len(slow.events("cleanup")) == 1


def test_a_drained_worker_stops_writing_its_shard(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"pause_timeout": "10"})
    slow, fast = slow_and_fast(job, GOES_ON="1")
    assert not job.server.rdzv("drain", slow.name, "--run", RUN, "--now", "--yes").returncode
    fast.wait_for("saved")
    slow.wait_for("stopped")
    fast.release()
    succeed([fast, slow])


def test_a_save_that_needs_no_other_rank_outlives_their_deaths(cluster: Cluster) -> None:
    job = Job(cluster, "1", nproc=2, restarts=0)
    node = job.add("late_saves:writes_shards", environment={"SLOW_DISK": "1", "ALONE": "1"})
    node.wait_for("writing", count=2)
    node.logs(ELASTIC)
    kill(node.worker_pids()[0], signal.SIGKILL)
    node.logs("cannot go on")
    stays(lambda: not node.events("stopped"), 2.0, "the other worker writes on")
    node.release()
    node.error()
    assert node.events("saved")


def test_the_workers_of_a_node_fail_together_if_the_save_of_one_fails(cluster: Cluster) -> None:
    job = Job(cluster, "1", nproc=2, restarts=0)
    node = job.add("late_saves:writes_shards", environment={"FULL_DISK": "1"})
    node.error()
    assert len(node.events("cleanup")) == 2


def test_a_rank_that_only_waits_for_a_save_gives_its_node_no_more_time(cluster: Cluster) -> None:
    node = Job(cluster, "1", nproc=2).add(
        "late_saves:writes_shards", environment={"EVALUATES": "0"}
    )
    node.wait_for("evaluates")
    assert not node.wait_for("waits")["is_under_way"]
    node.logs(ELASTIC)
    node.signal(signal.SIGTERM)
    # The agent takes SIGTERM over at torchrun's next poll. Until then, its workers get the signal.
    endings = "leaves the job", "cannot go on: local worker"
    until(lambda: any(one in node.log for one in endings), TIMEOUT_S, "it stops waiting")
    node.wait_for("cleanup")


def test_a_node_that_leaves_lets_a_long_distributed_save_end(cluster: Cluster) -> None:
    slow, fast = slow_and_fast(Job(cluster, "1:2"))
    slow.signal(signal.SIGTERM)
    stays(lambda: "leaves the job" not in slow.log, LEAVING_S + 2, "the node stays for the save")
    slow.release()
    assert fast.wait_for("saved")["size"] == 2


def test_s39_a_drained_worker_loses_its_handlers_even_if_it_is_busy(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"pause_timeout": "10"})
    busy = job.add("late_saves:evaluates", BOTH, environment={"BUSY": "with a handler"})
    other = job.add("late_saves:evaluates", BOTH)
    busy.wait_for("evaluates")
    busy.logs(ELASTIC)
    assert not job.server.rdzv("drain", busy.name, "--run", RUN, "--now", "--yes").returncode
    until(lambda: other.last("evaluates").get("size") == 1, TIMEOUT_S, "the other goes on alone")
    busy.wait_for("muted")
    kill(busy.worker_pids()[0], signal.SIGTERM)  # Slurm signals the workers too.
    busy.signal(signal.SIGTERM)
    busy.error()
    assert not busy.events("saved")


def test_s39_an_interrupted_evaluation_does_not_save_its_own_weights(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("late_saves:evaluates", environment={"BUSY": "swapped"})
    node.wait_for("evaluates")
    node.logs(ELASTIC)
    node.signal(signal.SIGTERM)
    node.error()
    assert "it does not have the job's state" in node.log
    assert not node.events("saved")


def test_the_only_survivor_saves_even_if_it_is_late_for_its_world(cluster: Cluster) -> None:
    job = Job(cluster, "1:2")
    busy = job.add("late_saves:evaluates", BOTH, environment={"BUSY": "for good"})
    other = job.add("late_saves:evaluates", BOTH)
    busy.wait_for("evaluates")
    busy.logs(ELASTIC)
    other.kill()
    busy.logs("group rank 0 of 1")
    busy.signal(signal.SIGTERM)
    busy.error()
    assert busy.events("saved")


@pytest.mark.parametrize("place", ["in the block", "before the block"])
@pytest.mark.parametrize("fate", ["drained", "suspended", "stays"])
def test_a_script_that_raises_saves_only_if_the_job_has_not_gone_on(
    cluster: Cluster, fate: str, place: str
) -> None:
    job = Job(cluster, "1:2", conf={"pause_timeout": "10"}, restarts=0)
    late = job.add("late_saves:reads", BOTH, environment={"RAISES": place})
    other = job.add("late_saves:reads", BOTH)
    late.wait_for("reads", timeout_s=2 * TIMEOUT_S)
    late.logs(ELASTIC)
    if fate == "drained":
        assert not job.server.rdzv("drain", late.name, "--run", RUN, "--now", "--yes").returncode
    elif fate == "suspended":
        signal_host(late, signal.SIGSTOP)
    if fate != "stays":
        other.logs("group rank 0 of 1")
        stays(lambda: not other.events("saved"), 3 * CHECK_S, "the other node gets ahead")
    late.release()
    signal_host(late, signal.SIGCONT)
    until(lambda: late.events("saved") or "without cleanup" in late.log, TIMEOUT_S, "it ends")
    assert bool(late.events("saved")) is (fate == "stays")


@pytest.mark.parametrize("fate", ["overtaken", "expired", "without a server"])
def test_a_script_that_exits_with_0_saves_unless_the_server_has_a_later_world(
    cluster: Cluster, fate: str
) -> None:
    job = Job(cluster, "1:2" if fate == "overtaken" else "2", restarts=0)
    late = job.add("late_saves:reads", BOTH, environment={"RAISES": "in the block", "EXITS": "1"})
    other = job.add("late_saves:reads", BOTH)
    late.wait_for("reads", timeout_s=2 * TIMEOUT_S)
    late.logs(ELASTIC)
    signal_host(late, signal.SIGSTOP)
    until(lambda: job.server.status(RUN).ended, TIMEOUT_S, "the suspended node is lost")
    if fate == "overtaken":
        other.logs("group rank 0 of 1")
    elif fate == "without a server":
        job.server.kill()
    stays(lambda: not late.events("saved"), 3 * CHECK_S, "the suspension outlasts the lease")
    late.release()
    signal_host(late, signal.SIGCONT)
    until(lambda: late.events("saved") or "without cleanup" in late.log, TIMEOUT_S, "it ends")
    assert bool(late.events("saved")) is (fate != "overtaken")
