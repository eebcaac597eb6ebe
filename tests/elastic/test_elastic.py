"""Elastic jobs under real torchrun agents. `job.wrong()` compares every step with a plain run."""

import signal

import pytest

from tests.elastic.job import RUN, Job, command, last_step, signal_host, sources
from tests.kit.cluster import Cluster
from tests.kit.processes import succeed
from tests.kit.wait import TIMEOUT_S, until

pytestmark = [pytest.mark.torch, pytest.mark.timeout(300)]
slow = pytest.mark.slow


def test_the_survivor_of_rank_0_goes_on_and_hands_its_state_to_a_newcomer(cluster: Cluster) -> None:
    job = Job(cluster, "1:3")
    first, survivor = job.start(2)
    assert job.server.status(RUN).elastic
    first.kill()
    job.trains([survivor])
    newcomer = job.add()
    job.trains([survivor, newcomer])
    job.finish([survivor, newcomer])
    assert sources(survivor) == ["checkpoint", "memory", "memory"]
    assert sources(newcomer) == ["peer"]
    steps = [step["step"] for step in survivor.events("step")]
    assert steps == list(range(1, len(steps) + 1))
    assert not job.wrong()


@slow
def test_a_ddp_object_lives_on_beside_a_newcomer_with_rank_0(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", style="kept-ddp", conf={"rank": "5", "worker_store": "server"})
    (old,) = job.start(1)
    new = job.add(conf={"rank": "0"})
    job.trains([old, new])
    assert new.last("step")["rank"] == 0
    job.finish([old, new])
    assert old.starts == 1
    assert not job.wrong()


@slow
@pytest.mark.parametrize("moment", ["store", "connect", "transfer"])
def test_a_second_death_while_the_world_forms_is_survived(cluster: Cluster, moment: str) -> None:
    job = Job(cluster, "1:3")
    first, second, survivor = job.start(3)
    command(second, f"die-at-{moment}")
    first.kill()
    job.trains([survivor])
    assert survivor.starts == 1
    assert not job.wrong()


@slow
def test_a_frozen_node_is_left_out_and_catches_up_when_it_thaws(cluster: Cluster) -> None:
    job = Job(cluster, "1:2")
    frozen, survivor = job.start(2)
    signal_host(frozen, signal.SIGSTOP)
    job.trains([survivor])
    signal_host(frozen, signal.SIGCONT)
    job.trains([frozen, survivor])
    assert (survivor.starts, sources(frozen)[-1]) == (1, "peer")
    assert not job.wrong()


@slow
@pytest.mark.root
def test_a_node_whose_network_is_cut_is_left_out(cluster: Cluster) -> None:
    net = cluster.net()
    hosts = [net.host(1), net.host(2)]
    server = cluster.server("--insecure-no-auth", host=hosts[1].address, prefix=hosts[1].prefix())
    job = Job(cluster, "1:2", server=server)
    nodes = [job.add(prefix=h.prefix(), environment={"GLOO_SOCKET_IFNAME": "eth0"}) for h in hosts]
    job.trains(nodes)
    hosts[0].cut()
    job.trains(nodes[1:])
    assert nodes[1].starts == 1
    assert not job.wrong()


@slow
def test_nodes_leave_after_the_same_step_as_the_others(cluster: Cluster) -> None:
    job = Job(cluster, "1:4")
    nodes = job.start(4)
    for leave in (
        lambda node: node.signal(signal.SIGTERM),
        lambda node: signal_host(node, signal.SIGTERM),
        lambda node: command(node, "leave"),
    ):
        fence = job.trains(nodes)
        leaver, *nodes = nodes
        leave(leaver)
        assert "has left the job" in leaver.error()
        job.trains(nodes)
        assert {last_step(node, fence) for node in nodes} == {leaver.last("end")["step"]}
    assert "a collective" not in nodes[0].log
    assert "a preemption notice" in nodes[0].last("world")["why"]
    assert not job.wrong()


@slow
def test_a_drain_is_a_pause_and_the_status_shows_its_cost(cluster: Cluster) -> None:
    job = Job(cluster, "1:2")
    drained, other = nodes = job.start(2)
    fence = job.trains(nodes)
    assert not job.server.rdzv("drain", drained.name, "--run", RUN, "--now", "--yes").returncode
    job.trains([other])
    assert last_step(drained, fence) == last_step(other, fence)
    assert not job.server.rdzv("undrain", drained.name, "--run", RUN, "--yes").returncode
    job.trains(nodes)
    assert drained.last("world")["why"] == "this node joined"
    status = job.server.rdzv("status", RUN).stdout
    assert "2 elastic nodes" in status
    assert "2 pauses" in status
    assert (drained.starts, other.starts) == (1, 1)
    assert not job.wrong()


@slow
def test_a_warm_spare_takes_over_and_an_unused_one_exits_with_0(cluster: Cluster) -> None:
    job = Job(cluster, "2", server=cluster.durable_server())
    victim, survivor, spare = job.add(), job.add(), job.add(conf={"spare": "yes"})
    fence = job.trains([victim, survivor])
    job.stands_by(spare)
    job.server.restart()
    job.stands_by(spare)
    assert job.trains([victim, survivor]) == fence
    victim.kill()
    job.trains([survivor, spare])
    unused = job.add(conf={"spare": "yes"})
    job.stands_by(unused)
    job.finish([survivor, spare])
    succeed([unused])
    assert (survivor.starts, spare.starts, sources(unused)) == (1, 1, [])
    assert not unused.events("end"), "its cleanup could overwrite the result"
    assert not job.wrong()


@slow
def test_a_spare_that_finds_no_state_starts_again_to_read_the_checkpoint(cluster: Cluster) -> None:
    job = Job(cluster, "1")
    (only,) = job.start(1)
    spare = job.add()
    job.stands_by(spare)
    only.kill()
    job.trains([spare])
    assert (spare.starts, sources(spare)) == (2, ["checkpoint"])
    assert "no rank has the newest state" in spare.log


@slow
def test_the_state_survives_a_server_that_has_lost_its_own(cluster: Cluster) -> None:
    job = Job(cluster, "2", conf={"elastic": "yes"})
    nodes = job.start(2)
    fence = job.trains(nodes)
    job.server.restart()
    job.trains(nodes, after=fence)
    nodes[0].signal(signal.SIGKILL)
    until(lambda: not nodes[0].worker_pids(), TIMEOUT_S, "the orphan exits")
    assert nodes[1].starts == 1
    assert not job.wrong()


@slow
def test_a_spare_that_reaches_an_empty_server_first_does_not_take_the_job(cluster: Cluster) -> None:
    job = Job(cluster, "1")
    (holder,) = job.start(1)
    spare = job.add()
    job.stands_by(spare)
    spare.logs("standby")
    fence = job.trains([holder])
    holder.signal(signal.SIGSTOP)
    job.server.restart()
    spare.logs("last call for 1 that had a rank")
    holder.signal(signal.SIGCONT)
    job.trains([holder], after=fence)
    assert (sources(holder), sources(spare)) == (["checkpoint", "memory"], [])


@slow
def test_a_loss_during_a_barrier_of_the_library_ends_only_the_world(cluster: Cluster) -> None:
    job = Job(cluster, "1:2")
    survivor, other = job.start(2)
    command(survivor, "barrier")
    other.kill()
    job.trains([survivor])
    assert (survivor.starts, sources(survivor)) == (1, ["checkpoint", "memory"])


@slow
def test_an_ordinary_script_makes_the_job_restart_as_ever(cluster: Cluster) -> None:
    job = Job(cluster, "1:2")
    (first,) = job.start(1)
    ordinary = job.add("ordinary")
    job.trains([first, ordinary])
    assert {step["size"] for step in ordinary.events("step")} == {2}
    assert first.starts == 2
    assert "is not known to be elastic" in first.log
    first.logs("some ranks run a script that does not use elastic()")
    assert not job.server.status(RUN).elastic


@slow
def test_a_reconfigured_group_loses_rank_0_and_gains_a_rank(cluster: Cluster) -> None:
    job = Job(cluster, "1:2")
    first, survivor = job.add("reconfigured"), job.add("reconfigured")
    job.trains([first, survivor])
    first.kill()
    job.trains([survivor])
    newcomer = job.add("reconfigured")
    job.trains([survivor, newcomer])
    job.finish([survivor, newcomer])
    assert survivor.starts == 1


@slow
def test_each_group_is_freed_after_its_world(cluster: Cluster) -> None:
    worker = cluster.start("tests.elastic.trainer:three_worlds")
    until(lambda: len(worker.events("kept")) == 3, TIMEOUT_S, lambda: worker.describe("is done"))
    assert [row["count"] for row in worker.events("kept")] == [0] * 3


@slow
def test_a_newcomer_with_another_number_of_workers_is_warned(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"})
    (first,) = job.start(1)
    job.add(nproc=2).logs("different numbers of workers: 2 of 3 are on this one")
    assert "different numbers" not in first.log


@slow
def test_a_child_from_a_fork_server_sees_the_current_world(cluster: Cluster) -> None:
    job = Job(cluster, "1:2")
    nodes = first, survivor = [job.add("forks_from_a_server") for _ in range(2)]
    for node in nodes:
        node.wait_for("child", timeout_s=2 * TIMEOUT_S)
    first.kill()
    succeed([survivor])
    assert [one["size"] for one in survivor.events("child")] == ["2", "1"]


@slow
def test_a_missing_with_block_is_reported_at_the_first_step(cluster: Cluster) -> None:
    node = Job(cluster, "1", restarts=0).add("without_with")
    assert node.wait() == 1
    assert "must be inside `with world:`" in node.log
    assert not node.events("step")


@slow
def test_an_interrupted_evaluation_does_not_leave_gradients_turned_off(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("evaluates_without_gradients")
    succeed([node])
    assert [one["gradients"] for one in node.events("world")] == [True, True]


@slow
def test_the_use_of_a_group_from_an_earlier_world_is_an_error(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", restarts=0)
    survivor, lost = (job.add("keeps_a_group") for _ in range(2))
    for node in (survivor, lost):
        node.wait_for("world", timeout_s=2 * TIMEOUT_S)
    lost.kill()
    survivor.error()
    assert "a process group of an earlier world" in survivor.log
    assert len(survivor.events("world")) == 2


@slow
def test_a_job_that_asks_gloo_to_connect_lazily_is_elastic(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", restarts=0)
    survivor, lost = (job.add(environment={"TORCH_GLOO_LAZY_INIT": "1"}) for _ in range(2))
    job.trains([survivor, lost])
    lost.kill()
    job.trains([survivor])
    assert sources(survivor) == ["checkpoint", "memory"]


@slow
def test_a_script_without_ddp_runs_at_the_highest_debug_level(cluster: Cluster) -> None:
    job = Job(cluster, "1", restarts=0)
    succeed([job.add("only_reports", environment={"TORCH_DISTRIBUTED_DEBUG": "DETAIL"})])
