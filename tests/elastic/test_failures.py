"""Elastic jobs whose workers fail or hang."""

import os
import re
import signal

import pytest

from rdzv.torch.inprocess.patience import PROGRESS_STEPS
from tests.elastic.job import RUN, Job, command
from tests.kit.cluster import Cluster
from tests.kit.processes import kill, succeed
from tests.kit.wait import TIMEOUT_S, until

pytestmark = [pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.parametrize("role", ["main", "stateless"])
def test_a_newcomer_that_cannot_connect_fails_alone(cluster: Cluster, role: str) -> None:
    job = Job(cluster, "1:2", conf={"pause_timeout": "5", "last_call_timeout": "0"}, restarts=0)
    healthy = job.add(role)
    job.trains([healthy])
    newcomer = job.add("cut_off", conf={"elastic": "yes"}, environment={"CUT_OFF": role})
    assert newcomer.wait() == 1
    job.trains([healthy])
    assert healthy.starts == 1
    assert "the world could not start with the new node-1" in healthy.log
    assert "the workers of node-1 ended" in job.server.rdzv("status", RUN).stdout
    if role == "main":
        assert "Look for a firewall" in newcomer.log
        assert not job.wrong()


@pytest.mark.root
def test_only_the_node_that_the_training_network_cuts_off_loses_its_workers(
    cluster: Cluster,
) -> None:
    control, training = cluster.net(), cluster.net("10.77.2")
    hosts = [control.host(number) for number in (1, 2, 3)]
    for number, host in enumerate(hosts, 1):
        training.attach(host, number, "train0")
    server = cluster.server("--insecure-no-auth", host=hosts[1].address, prefix=hosts[1].prefix())
    job = Job(cluster, "2:3", server=server, conf={"pause_timeout": "5"}, restarts=0)
    environment = {"GLOO_SOCKET_IFNAME": "train0", "COLLECTIVE_TIMEOUT": "10"}
    broken, *healthy = [job.add(prefix=one.prefix(), environment=environment) for one in hosts]
    job.trains([broken, *healthy])
    training.set_port(hosts[0], "nomaster")  # Its link stays up.
    broken.logs("new workers start when this node reaches the others", 3 * TIMEOUT_S)
    job.trains(healthy)
    assert re.search("network separates node-0 from node-., node-.: ", healthy[0].log)
    training.set_port(hosts[0], "master br0")
    job.trains([broken, *healthy])
    assert [node.starts for node in (broken, *healthy)] == [2, 1, 1]
    assert not job.wrong()


def test_a_newcomer_that_dies_in_the_middle_of_the_weights_fails_alone(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"}, restarts=0)
    healthy = job.add("transfers:large")
    job.trains([healthy])
    for transfer in ("state", "ddp"):
        newcomer = job.add("transfers:large", environment={"DIES_IN": transfer})
        assert newcomer.wait() == 1
        assert len(newcomer.events("world")) == (transfer == "ddp")
        job.trains([healthy])
        assert healthy.starts == 1


def test_a_replacement_without_its_data_does_not_end_a_job_of_a_fixed_size(
    cluster: Cluster,
) -> None:
    job = Job(cluster, "2", restarts=0)
    environment = {"STOPS_ON_FLAG": "1"}
    healthy, gone = nodes = [job.add("transfers:large", environment=environment) for _ in range(2)]
    job.trains(nodes)
    os.kill(gone.worker_pids()[0], signal.SIGUSR1)  # Its exit with 0 must not end the job either.
    assert gone.wait() == 1
    assert "the other nodes had not finished" in gone.log
    wrong = job.add("transfers:large", environment={"DATA": "mistyped"})
    assert wrong.wait() == 1
    assert wrong.events("step")
    idle = job.add("transfers:large", environment={"DATA": "empty"})
    assert idle.wait() == 1
    assert "called sys.exit() before its first step" in idle.log
    assert not idle.events("cleanup")
    right = job.add("transfers:large")
    job.trains([healthy, right])
    assert healthy.starts == 1
    until(lambda: len(right.events("step")) > PROGRESS_STEPS, TIMEOUT_S, "it has proved itself")
    kill(right.worker_pids()[0])  # Once it has trained, its failure is the job's.
    assert "cannot continue" in healthy.error()


def test_only_the_node_with_a_failed_worker_restarts_and_keeps_its_rank(cluster: Cluster) -> None:
    job = Job(cluster, "2", nproc=2, restarts=1)
    healthy, broken = nodes = job.start(2)
    fence = job.trains(nodes)
    command(broken, "raise")
    until(lambda: job.states()[broken.name] == "warming", TIMEOUT_S, "it keeps its seat")
    job.trains(nodes, after=fence)
    assert (healthy.starts, broken.starts) == (2, 4)
    assert {world["rank"] for world in broken.events("world")} == {2, 3}
    assert "ValueError: a bug in the script" in healthy.log
    kill(broken.worker_pids()[0])
    assert broken.wait() == 1
    assert "cannot continue" in healthy.error()
    assert not job.wrong()


@pytest.mark.parametrize(("nnodes", "step"), [("1:2", 3), ("2", 3), ("2", 2)])
def test_a_failure_that_no_step_follows_is_not_a_success(
    cluster: Cluster, nnodes: str, step: int
) -> None:
    job, both = Job(cluster, nnodes, restarts=1), {"expected_nodes": "node-0+node-1"}
    failing, other = (
        job.add("fails_to_save", {**both, "rank": rank}, environment={"FAILS_AT": str(step)})
        for rank in "01"
    )
    succeed([other])
    assert failing.wait() == (step == 3)
    assert ("the disk is full. The job finished" in failing.log) is (step == 3)
    assert ("ran again without a step" in other.log) is (step == 3)


def test_a_script_without_state_may_succeed_without_a_step_after_a_failure(
    cluster: Cluster,
) -> None:
    node = Job(cluster, "1", restarts=1).add("fails_once_without_state")
    succeed([node])
    assert "the evaluation has failed" in node.log


def test_a_failed_newcomer_is_not_named_by_the_rank_of_its_warm_up(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", restarts=0, style="kept-ddp")
    (first,) = job.start(1)
    job.trains([first, newcomer := job.add()])
    command(newcomer, "raise")
    newcomer.error()
    assert "failed with exit code 1: worker local rank 0" in job.server.log
    assert set(re.findall(r"^(?:\[rank\d+\]: )+", newcomer.log, re.MULTILINE)) == {"[rank1]: "}


def test_a_worker_that_hangs_is_restarted_and_the_log_says_why(cluster: Cluster) -> None:
    job = Job(cluster, "1:3")
    (healthy,) = job.start(1)
    stuck, victim = job.add(conf={"pause_timeout": "5"}), job.add()
    job.trains([healthy, stuck, victim])
    command(stuck, "hang")
    victim.kill()
    job.trains([healthy, stuck])
    assert (healthy.starts, stuck.starts) == (1, 2)
    assert "did not leave the old world within 5 s" in stuck.log
    assert not job.wrong()


def test_a_worker_that_hangs_for_many_timeouts_does_not_fail_the_others(cluster: Cluster) -> None:
    job = Job(cluster, "2", conf={"pause_timeout": "600"})
    healthy, _ = [job.add("impatient") for _ in range(2)]
    healthy.logs("generation 9: ", 3 * TIMEOUT_S)
    assert "worlds in a row" not in healthy.log


def test_a_collective_that_fails_again_and_again_ends_the_job(cluster: Cluster) -> None:
    (node,) = Job(cluster, "1").start(1)
    for _ in range(6):
        command(node, "break")
    assert node.wait() == 1
    assert "6 worlds in a row have failed" in node.log


def test_the_steps_of_a_script_without_state_count_as_progress(cluster: Cluster) -> None:
    job = Job(cluster, "1")
    node = job.add("stateless")
    fence = job.trains([node])
    for _ in range(6):
        until(lambda: node.last("step")["step"] >= 10, TIMEOUT_S, "ten good steps")
        command(node, "break")
        fence = job.trains([node], after=fence)
    assert node.starts == 1


def test_a_scripts_own_exit_or_error_is_never_swallowed(cluster: Cluster) -> None:
    job = Job(cluster, "1:3")
    quitter, victim, last = job.start(3)
    command(quitter, "exit")
    job.trains([victim, last])
    quitter.wait_for("end")
    command(last, "raise-late")
    victim.kill()
    assert last.wait() == 1
    assert "ValueError: a bug in the script" in last.log


def test_a_script_that_never_joins_does_not_count_as_a_success(cluster: Cluster) -> None:
    node = cluster.agent(cluster.server(), RUN, "1", conf={"elastic": "yes"}, real=True)
    assert "did not complete the loop" in node.error()


def test_the_error_of_an_earlier_world_fails_the_worker(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("stale_future")
    node.error()
    assert "the error of an earlier world" in node.log
    assert len(node.events("world")) == 2
