"""Elastic jobs under real torchrun agents. `job.wrong()` compares every step with a plain run."""

import signal

import pytest

from tests.elastic.job import RUN, Job, command, last_step, signal_host
from tests.kit.agents import Agent
from tests.kit.cluster import Cluster
from tests.kit.processes import kill, succeed
from tests.kit.wait import TIMEOUT_S, until

pytestmark = [pytest.mark.torch, pytest.mark.timeout(300)]
slow = pytest.mark.slow


def need_sharding() -> None:
    if not hasattr(pytest.importorskip("torch").cpu.Stream, "record_event"):
        pytest.skip("this torch cannot run fully_shard on a CPU")


def sources(node: Agent) -> list[str]:
    return [world["source"] for world in node.events("world")]


def script(cluster: Cluster, name: str, role: str = "main", more: str = "") -> str:
    path = cluster.folder / name
    call = f"trainer.{role}('cpu', 8, False, 'ddp')"
    path.write_text(f"from tests.elastic import trainer\n{call}\n{more}")
    return str(path)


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
    assert "node-1 restarted its workers" in job.server.rdzv("status", RUN).stdout
    if role == "main":
        assert "Look for a firewall" in newcomer.log
        assert not job.wrong()


@slow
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


@slow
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


@slow
def test_a_script_without_state_may_succeed_without_a_step_after_a_failure(
    cluster: Cluster,
) -> None:
    node = Job(cluster, "1", restarts=1).add("fails_once_without_state")
    succeed([node])
    assert "the evaluation has failed" in node.log


@slow
def test_a_failed_newcomer_is_not_named_by_the_rank_of_its_warm_up(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", restarts=0)
    (first,) = job.start(1)
    job.trains([first, newcomer := job.add()])
    command(newcomer, "raise")
    newcomer.error()
    assert "failed with exit code 1: worker local rank 0" in job.server.log


@slow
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


@slow
def test_a_worker_that_hangs_for_many_timeouts_does_not_fail_the_others(cluster: Cluster) -> None:
    job = Job(cluster, "2", conf={"pause_timeout": "600"})
    healthy, _ = [job.add("impatient") for _ in range(2)]
    healthy.logs("generation 9: ", 3 * TIMEOUT_S)
    assert "worlds in a row" not in healthy.log


@slow
def test_s39_ranks_at_the_same_step_with_different_weights_are_made_equal(cluster: Cluster) -> None:
    job = Job(cluster, "2", style="kept-ddp")
    _, second = nodes = job.start(2)
    for action in ("break", "stray"):
        fence = job.trains(nodes)
        command(second, action)
        job.trains(nodes, after=fence)
    assert sources(second) == ["checkpoint", "memory", "peer"]
    assert not job.wrong()


@slow
def test_s39_a_batch_norm_is_made_equal_without_sending_the_weights(cluster: Cluster) -> None:
    node = Job(cluster, "1", nproc=2).add("batch_norm")
    succeed([node])
    one, other = [world for world in node.events("world") if world["number"] == 1]
    assert one["state"] == other["state"]
    assert (one["source"], other["source"]) == ("memory", "memory")


@slow
def test_a_collective_that_fails_again_and_again_ends_the_job(cluster: Cluster) -> None:
    (node,) = Job(cluster, "1").start(1)
    for _ in range(6):
        command(node, "break")
    assert node.wait() == 1
    assert "6 worlds in a row have failed" in node.log


@slow
def test_the_steps_of_a_script_without_state_count_as_progress(cluster: Cluster) -> None:
    job = Job(cluster, "1")
    node = job.add("stateless")
    fence = job.trains([node])
    for _ in range(6):
        until(lambda: node.last("step")["step"] >= 10, TIMEOUT_S, "ten good steps")
        command(node, "break")
        fence = job.trains([node], after=fence)
    assert node.starts == 1


@slow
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
def test_s39_a_newcomers_broadcast_before_restore_does_not_reach_the_state(
    cluster: Cluster,
) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"})
    old = job.add("wraps_before_restoring", {"rank": "5"})
    job.trains([old])
    (cluster.folder / "begun").touch()
    new = job.add("wraps_before_restoring", {"rank": "0"})
    job.trains([old, new])
    assert new.last("step")["rank"] == 0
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
def test_a_script_that_never_joins_does_not_count_as_a_success(cluster: Cluster) -> None:
    node = cluster.agent(cluster.server(), RUN, "1", conf={"elastic": "yes"}, real=True)
    assert "did not complete the loop" in node.error()


@slow
def test_shards_come_from_a_replica(cluster: Cluster) -> None:
    need_sharding()
    job = Job(cluster, "1:2", style="hsdp", nproc=2)
    (first,) = job.start(1)
    second = job.add()
    job.trains([first, second])
    first.kill()
    job.trains([second])
    assert sources(second) == ["peer", "peer", "memory", "memory"]
    assert not job.wrong()


@slow
def test_shards_without_a_replica_are_loaded_in_the_same_process(cluster: Cluster) -> None:
    need_sharding()
    job = Job(cluster, "1:2", style="fsdp")
    victim, survivor = job.start(2)
    victim.kill()
    job.trains([survivor])
    assert (survivor.starts, sources(survivor)) == (1, ["checkpoint", "checkpoint"])
    assert not job.wrong()


@slow
def test_a_reconfigured_group_loses_rank_0_and_gains_a_rank(cluster: Cluster) -> None:
    if not hasattr(pytest.importorskip("torch.distributed"), "_reconfigure"):
        pytest.skip("needs torch 2.14: make torch-matrix")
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
@pytest.mark.parametrize("old_torch", [False, True])
def test_an_old_torch_frees_each_group_one_world_later(cluster: Cluster, old_torch: bool) -> None:
    worker = cluster.start("tests.elastic.trainer:three_worlds", old_torch=old_torch)
    until(lambda: len(worker.events("kept")) == 3, TIMEOUT_S, lambda: worker.describe("is done"))
    assert [row["count"] for row in worker.events("kept")] == [int(old_torch)] * 3


@slow
@pytest.mark.parametrize("role", ["stages", "virtual_ranks"])
def test_each_stage_of_a_pipeline_keeps_its_own_settings(cluster: Cluster, role: str) -> None:
    node = Job(cluster, "1", nproc=2).add(role)
    succeed([node])
    assert sorted((one["stage"], one["rate"]) for one in node.events("stage")) == [(0, 0), (1, 1)]


@slow
def test_state_that_can_no_longer_be_sent_costs_a_restart_and_not_the_job(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", restarts=0)
    (first,) = job.start(1)
    command(first, "keep-an-object")
    job.trains([first, job.add()])
    assert "elastic() cannot send dicts[0]['odd']" in first.log


@slow
def test_the_error_of_an_earlier_world_fails_the_worker(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("stale_future")
    node.error()
    assert "the error of an earlier world" in node.log
    assert len(node.events("world")) == 2


@slow
def test_a_newcomer_with_another_number_of_workers_is_warned(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"})
    (first,) = job.start(1)
    job.add(nproc=2).logs("different numbers of workers: 2 of 3 are on this one")
    assert "different numbers" not in first.log


@slow
def test_each_node_of_a_new_command_is_told_whose_state_it_gets(cluster: Cluster) -> None:
    job, path = Job(cluster, "1:2", conf={"elastic": "yes"}), script(cluster, "train.py")
    old = job.add(command=[path, "--lr=1"])
    job.trains([old])
    first = job.add(command=[path, "--lr=2"])
    job.trains([old, first])
    old.kill()
    job.trains([first])
    second = job.add(command=[path, "--lr=2"])
    job.trains([first, second])
    for node in (first, second):
        assert node.log.count("the state of train.py with other arguments") == 1
    assert "gets the state of" not in old.log


@slow
def test_the_state_of_another_script_is_not_loaded(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"})
    old = job.add(command=[script(cluster, "pretrain.py")])
    job.trains([old])
    new = job.add(command=[script(cluster, "tune.py")])
    new.logs("runs tune.py, but the job's state is that of pretrain.py", 2 * TIMEOUT_S)
    assert new.wait() == 1
    assert not new.events("world")
    job.trains([old])


@slow
def test_a_script_that_has_stopped_using_elastic_does_not_train_alone(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"})
    old = job.add(command=[script(cluster, "train.py", more="lambda: elastic()")])
    job.trains([old])
    new = job.add(command=[script(cluster, "train.py", "ordinary", "# lambda: elastic()")])
    assert new.wait_for("step", timeout_s=2 * TIMEOUT_S)["size"] == 2


@slow
def test_s39_compiled_code_follows_its_rank_through_many_worlds(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", restarts=0)
    first, survivor = (job.add("compiled", conf={"rank": str(rank)}) for rank in range(2))
    for node in (first, survivor):
        node.wait_for("world", timeout_s=2 * TIMEOUT_S)
    first.kill()
    assert survivor.wait(2 * TIMEOUT_S) == 0, survivor.log
    worlds = survivor.events("world")
    assert [one["seen"] for one in worlds] == [[1, 2, 2, 2], *11 * [[0, 1, 1, 2]]]
    assert worlds[-1]["graphs"] == 1


@slow
@pytest.mark.parametrize("store", ["rank0", "server"])
def test_s39_a_newcomer_with_another_learning_rate_fails_alone(
    cluster: Cluster, store: str
) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0", "worker_store": store}, restarts=0)
    old = job.add("own_rate", environment={"RATE": "0.5"})
    job.trains([old])
    new = job.add("own_rate", environment={"RATE": "0.25"})
    new.logs("learning rate 0.25 where the running ranks have 0.5", 2 * TIMEOUT_S)
    assert new.wait() == 1
    job.trains([old])
    assert old.starts == 1


@slow
@pytest.mark.parametrize(
    ("mistake", "store"), [("no-ddp", "rank0"), ("shared-noise", "server"), ("", "rank0")]
)
def test_replicas_that_drift_apart_after_a_newcomer_get_a_warning(
    cluster: Cluster, mistake: str, store: str
) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0", "worker_store": store})
    nodes = []
    for _ in range(2):
        nodes.append(job.add("drifts", environment={"MISTAKE": mistake}))
        job.trains(nodes)
    until(lambda: all(one.last("step")["step"] > 8 for one in nodes), TIMEOUT_S, "nine steps")
    warnings = sum(one.log.count("other weights than its replicas") for one in nodes)
    assert warnings in ((1, 2) if mistake else (0,))


@slow
def test_a_newcomer_that_seeds_from_its_rank_before_the_loop_is_warned(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"}, nproc=2)
    nodes = []
    for _ in range(2):
        nodes.append(job.add("drifts", environment={"MISTAKE": "early-seed"}))
        job.trains(nodes)
    nodes[1].logs("rank 2 has the seed 0 like another rank")


@slow
def test_a_newcomer_with_another_format_of_the_state_fails_alone(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"}, restarts=0)
    (old,) = job.start(1)
    new = job.add("other_format", conf={"elastic": "yes"})
    new.logs("Install the same version of rdzv on all nodes", 2 * TIMEOUT_S)
    assert new.wait() == 1
    job.trains([old])
    assert old.starts == 1
    assert not job.wrong()


@slow
def test_a_scheduler_that_is_created_inside_the_loop_gets_one_warning(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("new_scheduler")
    succeed([node])
    assert node.log.count("a LinearLR is not part of the state") == 1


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
@pytest.mark.parametrize("role", ["caches_plans", "saves_in_a_process"])
def test_each_world_writes_a_whole_checkpoint(cluster: Cluster, role: str) -> None:
    if pytest.importorskip("torch").__version__ < (2, 7):
        pytest.skip("this torch has no such way to save")
    job = Job(cluster, "1:2", restarts=0)
    survivor, lost = (job.add(role, conf={"rank": str(rank)}) for rank in range(2))
    for node in (survivor, lost):
        node.wait_for("saved", timeout_s=2 * TIMEOUT_S)
    lost.kill()
    survivor.wait_for("saved", count=2, timeout_s=2 * TIMEOUT_S)
    job.add(role)
    survivor.wait_for("saved", count=3, timeout_s=3 * TIMEOUT_S)
    saved = [(one["size"], one["total"]) for one in survivor.events("saved")]
    assert saved == [(2, 4), (1, 4), (2, 4)]


@slow
def test_a_node_that_dies_while_the_saving_processes_start_costs_no_restart(
    cluster: Cluster,
) -> None:
    if pytest.importorskip("torch").__version__ < (2, 7):
        pytest.skip("this torch has no such way to save")
    job = Job(cluster, "1:2", restarts=0)
    survivor, lost = (job.add("saves_in_a_process", conf={"rank": str(rank)}) for rank in range(2))
    for node in (survivor, lost):
        node.wait_for("saving", timeout_s=2 * TIMEOUT_S)
    lost.kill()
    until(lambda: survivor.last("saved").get("size") == 1, 2 * TIMEOUT_S, "a save alone")
    assert "cannot go on" not in survivor.log


@slow
def test_a_save_after_sigterm_starts_a_new_saving_process(cluster: Cluster) -> None:
    if pytest.importorskip("torch").__version__ < (2, 7):
        pytest.skip("this torch has no such way to save")
    patient = {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "120"}  # The new process has to import torch.
    node = Job(cluster, "1").add("saves_in_a_process_at_the_end", environment=patient)
    node.wait_for("saved", timeout_s=2 * TIMEOUT_S)
    node.signal(signal.SIGTERM)
    node.wait(3 * TIMEOUT_S)
    assert (cluster.folder / "saved-last" / ".metadata").exists(), node.log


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
