"""How the state of an elastic job reaches the next world, and its checkpoints."""

import signal

import pytest

from tests.elastic.job import Job, command, sources
from tests.kit.cluster import Cluster
from tests.kit.processes import succeed
from tests.kit.wait import TIMEOUT_S, until

pytestmark = [pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(300)]


def need_sharding() -> None:
    if not hasattr(pytest.importorskip("torch").cpu.Stream, "record_event"):
        pytest.skip("this torch cannot run fully_shard on a CPU")


def script(cluster: Cluster, name: str, role: str = "main", more: str = "") -> str:
    path = cluster.folder / name
    call = f"trainer.{role}('cpu', 8, False, 'ddp')"
    path.write_text(f"from tests.elastic import trainer\n{call}\n{more}")
    return str(path)


def test_s39_ranks_at_the_same_step_with_different_weights_are_made_equal(cluster: Cluster) -> None:
    job = Job(cluster, "2", style="kept-ddp")
    _, second = nodes = job.start(2)
    for action in ("break", "stray"):
        fence = job.trains(nodes)
        command(second, action)
        job.trains(nodes, after=fence)
    assert sources(second) == ["checkpoint", "memory", "peer"]
    assert [node.log.count("have changed since the last step") for node in nodes] == [0, 1]
    assert not job.wrong()


def test_s39_a_batch_norm_is_made_equal_without_sending_the_weights(cluster: Cluster) -> None:
    node = Job(cluster, "1", nproc=2).add("batch_norm")
    succeed([node])
    one, other = [world for world in node.events("world") if world["number"] == 1]
    assert one["state"] == other["state"]
    assert (one["source"], other["source"]) == ("memory", "memory")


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


def test_shards_without_a_replica_are_loaded_in_the_same_process(cluster: Cluster) -> None:
    need_sharding()
    job = Job(cluster, "1:2", style="fsdp")
    victim, survivor = job.start(2)
    victim.kill()
    job.trains([survivor])
    assert (survivor.starts, sources(survivor)) == (1, ["checkpoint", "checkpoint"])
    assert not job.wrong()


@pytest.mark.parametrize("role", ["stages", "virtual_ranks"])
def test_each_stage_of_a_pipeline_keeps_its_own_settings(cluster: Cluster, role: str) -> None:
    node = Job(cluster, "1", nproc=2).add(f"pipelines:{role}")
    succeed([node])
    assert sorted((one["stage"], one["rate"]) for one in node.events("stage")) == [(0, 0), (1, 1)]


@pytest.mark.parametrize("is_behind", [False, True])
def test_s39_stages_keep_their_state_if_they_have_made_the_same_iterations(
    cluster: Cluster, is_behind: bool
) -> None:
    environment = {"BEHIND": "1"} if is_behind else {}
    node = Job(cluster, "1", nproc=2).add("pipelines:uneven_stages", environment=environment)
    succeed([node])
    source = "checkpoint" if is_behind else "memory"
    assert [one["source"] for one in node.events("stage")] == [source, source]
    assert ("they stopped at different steps" in node.log) == is_behind


def test_workers_that_are_not_elastic_share_only_the_weights_of_replicas(cluster: Cluster) -> None:
    need_sharding()
    node = Job(cluster, "1", nproc=2, conf={"elastic": "no"}).add("meshes:unseeded_replicas")
    succeed([node])
    assert {one["rank"]: one["weight"] for one in node.events("replica")} == {0: 0, 1: 0}


@pytest.mark.parametrize("is_seeded", [False, True])
def test_a_mesh_gets_the_timeout_of_the_loop_and_a_warning_if_its_buffers_differ(
    cluster: Cluster, is_seeded: bool
) -> None:
    environment = {"SEEDED": "1"} if is_seeded else {}
    node = Job(cluster, "1", nproc=2).add("meshes:random_buffers", environment=environment)
    succeed([node])
    assert [one["timeouts"] for one in node.events("mesh")] == [[123, 99], [123, 99]]
    assert ("differ between its shards" in node.log) != is_seeded


def test_a_node_that_leaves_hands_its_state_to_a_newcomer_that_still_builds_its_model(
    cluster: Cluster,
) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"})
    old = job.add("meshes:builds_slowly")
    old.wait_for("restored")
    new = job.add("meshes:builds_slowly", environment={"SLOW": "1"})
    new.wait_for("builds")
    old.signal(signal.SIGTERM)
    assert new.wait_for("restored")["source"] == "peer"


def test_state_that_can_no_longer_be_sent_costs_a_restart_and_not_the_job(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", restarts=0)
    (first,) = job.start(1)
    command(first, "keep-an-object")
    job.trains([first, job.add()])
    assert "elastic() cannot send dicts[0]['odd']" in first.log


def test_a_state_may_ask_for_its_world_and_a_checkpoint_need_not_be_sendable(
    cluster: Cluster,
) -> None:
    job = Job(cluster, "1:2", restarts=0, conf={"last_call_timeout": "0"})
    role, barrier = "careless:keeps_odd_state", {"TORCH_DIST_INIT_BARRIER": "1"}
    job.trains([first := job.add(role, environment=barrier)])
    job.trains([first, second := job.add(role, environment=barrier)])
    assert (sources(first), sources(second)) == (["checkpoint", "memory"], ["peer"])
    assert second.last("saved_in")["size"] == 1

    (cluster.folder / "dated").touch()
    first.wait_for("dated")
    second.kill()
    first.logs("every change will restart the workers: elastic() cannot send dicts[0]['at']")
    first.wait_for("load", count=3)  # It restarts once more, into a world that is not elastic.
    job.trains([first])
    assert (first.last("world")["step"], len(first.events("load"))) == (1000, 3)
    job.trains([first, job.add(role, environment=barrier)])


def test_a_node_remembers_its_fall_back_if_a_newcomer_interrupts_its_start(
    cluster: Cluster,
) -> None:
    job = Job(cluster, "1:2", restarts=0, conf={"last_call_timeout": "0", "elastic": "yes"})
    role, slow = "careless:keeps_odd_state", cluster.folder / "slow"
    for path in (slow, cluster.folder / "dated"):
        path.touch()
    first = job.add(role, environment={"MAY_BE_SLOW": "1"})
    first.wait_for("slow")
    assert not first.events("step"), "it would fail if another node stopped its workers first"
    second = job.add(role)
    until(lambda: len(first.events("slow")) == 2, TIMEOUT_S, "the newcomer restarts it")
    assert first.log.count("this node joins once its workers run") == 1
    slow.unlink()
    job.trains([first, second])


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


def test_the_state_of_another_script_is_not_loaded(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"})
    old = job.add(command=[script(cluster, "pretrain.py")])
    job.trains([old])
    cold = job.add(command=[script(cluster, "tune.py")])
    assert "this node would restart it" in cold.error()
    new = job.add(command=[script(cluster, "tune.py")], conf={"elastic": "yes"})
    new.logs("runs tune.py, but the job's state is that of pretrain.py", 2 * TIMEOUT_S)
    assert new.wait() == 1
    assert not new.events("world")
    job.trains([old])


def test_a_replica_of_a_sharded_model_with_other_types_fails_alone(cluster: Cluster) -> None:
    need_sharding()
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0", "elastic": "yes"}, restarts=0)
    old = job.add("meshes:typed_replicas")
    job.trains([old])
    for name, what in ("WEIGHTS", "weights"), ("REDUCE", "gradients reduced"):
        new = job.add("meshes:typed_replicas", environment={name: "bfloat16"})
        assert new.wait(2 * TIMEOUT_S) == 1
        assert f"{what} in torch.bfloat16" in new.log
        job.trains([old])


def test_a_script_that_has_stopped_using_elastic_does_not_train_alone(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"})
    old = job.add(command=[script(cluster, "train.py", more="lambda: elastic()")])
    job.trains([old])
    new = job.add(command=[script(cluster, "train.py", "ordinary", "# lambda: elastic()")])
    assert new.wait_for("step", timeout_s=2 * TIMEOUT_S)["size"] == 2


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
    assert not new.events("step")
    job.trains([old])
    assert old.starts == 1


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


def test_a_newcomer_that_seeds_from_its_rank_before_the_loop_is_warned(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"}, nproc=2)
    nodes = []
    for _ in range(2):
        nodes.append(job.add("drifts", environment={"MISTAKE": "early-seed"}))
        job.trains(nodes)
    nodes[1].logs("rank 2 has the seed 0 like another rank")


def test_a_newcomer_with_another_format_of_the_state_fails_alone(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0"}, restarts=0)
    (old,) = job.start(1)
    new = job.add("other_format", conf={"elastic": "yes"})
    new.logs("Install the same version of rdzv on all nodes", 2 * TIMEOUT_S)
    assert new.wait() == 1
    job.trains([old])
    assert old.starts == 1
    assert not job.wrong()


def test_a_scheduler_that_is_created_inside_the_loop_gets_one_warning(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("new_scheduler")
    succeed([node])
    assert node.log.count("a LinearLR is not part of the state") == 1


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


def test_a_save_after_sigterm_starts_a_new_saving_process(cluster: Cluster) -> None:
    if pytest.importorskip("torch").__version__ < (2, 7):
        pytest.skip("this torch has no such way to save")
    patient = {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "120"}  # The new process has to import torch.
    node = Job(cluster, "1").add("saves_in_a_process_at_the_end", environment=patient)
    node.wait_for("saved", timeout_s=2 * TIMEOUT_S)
    node.signal(signal.SIGTERM)
    node.wait(3 * TIMEOUT_S)
    assert (cluster.folder / "saved-last" / ".metadata").exists(), node.log
