"""A script's handlers and `finally` blocks run if it has the job's state, and only then."""

import os
import re
import signal

import pytest

from tests.elastic.job import RUN, Job, command, last_step, signal_host
from tests.kit.cluster import Cluster
from tests.kit.processes import alive, kill, succeed
from tests.kit.wait import TIMEOUT_S, stays, until

pytestmark = [pytest.mark.torch, pytest.mark.timeout(300)]
slow = pytest.mark.slow


@slow
def test_a_script_that_leaves_from_its_own_handler_runs_its_cleanup(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", style="own-handler")
    leaver, other = nodes = job.start(2)
    fence = job.trains(nodes)
    leaver.signal(signal.SIGTERM)
    leaver.error()
    job.trains([other])
    assert leaver.last("end").get("step") == last_step(other, fence)


@slow
@pytest.mark.parametrize(
    "place", ["evaluation", "evaluation with a handler", "evaluation with leave()", "step", "load"]
)
def test_sigterm_during_long_work_runs_the_cleanup_if_the_state_is_whole(
    cluster: Cluster, place: str
) -> None:
    node = Job(cluster, "1").add("cleanup:busy", environment={"BUSY": place})
    node.wait_for("busy")
    if "handler" not in place:  # That script leaves by itself, and ignores torchrun's signal.
        node.signal(signal.SIGTERM)
    node.error()
    whole = "evaluation" in place
    assert bool(node.events("saved")) is whole
    assert ("exits without cleanup" in node.log) is not whole


@slow
@pytest.mark.parametrize(
    "place", ["evaluation", "evaluation with a slow save", "evaluation without a server", "step"]
)
def test_a_rank_that_waits_in_a_collective_runs_the_cleanup_if_its_state_is_whole(
    cluster: Cluster, place: str
) -> None:
    job = Job(cluster, "2")
    nodes = [job.add("cleanup:waits_for_a_busy_peer", environment={"BUSY": place}) for _ in "ab"]
    first = min(nodes, key=lambda node: node.wait_for("busy")["rank"])
    if "server" in place:  # The others might have gone on.
        job.server.kill()
    first.signal(signal.SIGTERM)
    first.error()
    assert bool(first.events("saved")) is (place in ("evaluation", "evaluation with a slow save"))


@slow
def test_sigterm_lets_a_save_end_and_interrupts_the_work_after_it(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:saves_slowly")
    node.wait_for("busy")
    node.signal(signal.SIGTERM)
    node.error()
    assert node.events("renamed")
    assert node.events("end")


@slow
def test_the_death_of_the_data_loaders_does_not_cut_the_cleanup_short(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:saves_at_the_end", environment={"LEAVES": "1"})
    node.release()
    node.error()
    assert node.events("saved")
    assert "DataLoader worker" not in node.log


@slow
def test_the_death_of_a_data_loader_does_not_cut_a_periodic_save_short(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:saves_slowly", environment={"LEAVES": "1"})
    node.error()
    assert node.events("renamed")


@slow
@pytest.mark.parametrize("place", ["in a handler", "in a finally block"])
def test_a_node_stays_until_the_script_behind_its_shell_has_saved(
    cluster: Cluster, place: str
) -> None:
    job = Job(cluster, "1")
    node = job.add("cleanup:behind_a_shell", environment={"SAVES": place})
    shell = node.wait_for("world")["parent"]
    node.logs("the workers are elastic")
    node.signal(signal.SIGTERM)
    script = node.wait_for("saving")["pid"]
    until(lambda: not alive(shell), TIMEOUT_S, "the shell is gone")
    stays(lambda: alive(script) and job.server.status(RUN).participants, 3.0, "the script saves")
    node.release()
    node.error()
    assert node.events("saved")


@slow
def test_a_shell_that_outlives_its_failed_script_does_not_keep_the_node_from_restarting(
    cluster: Cluster,
) -> None:
    conf = {"pause_timeout": "3", "join_timeout": "15"}
    node = Job(cluster, "1").add("cleanup:behind_a_shell_that_stays", conf, restarts=1)
    node.wait_for("restarted", timeout_s=2 * TIMEOUT_S)
    assert "sending SIGTERM to the shell" in node.log


@slow
def test_a_shell_that_retries_a_refused_script_is_ended(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:retries_forever")
    assert node.wait(4 * TIMEOUT_S) == 1
    assert len(node.events("failed")) in (3, 4)


@slow
def test_the_exit_of_another_worker_does_not_cut_the_cleanup_short(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:raises_and_saves")
    node.error()
    assert node.events("saved")


@slow
def test_an_error_on_the_way_out_of_a_world_is_logged_with_its_place(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:fails_while_unwinding")
    succeed([node])
    assert 'write_text("a checkpoint")' in node.log
    assert "the shell around" not in node.log


@slow
def test_a_script_says_that_its_shell_has_an_outdated_rank(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:first_of_two_programs")
    succeed([node])
    assert "the shell around this script still has the RANK" in node.log


@slow
def test_a_load_that_fails_runs_no_cleanup(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:saves_too_early", environment={"STOPS": "", "CHILD": "1"})
    children = node.wait_for("children")
    node.error()
    assert len(children["helpers"]) == 3
    until(lambda: not any(map(alive, children["helpers"])), TIMEOUT_S, "its helpers have ended")
    assert alive(children["writer"])
    kill(children["writer"])
    assert not node.events("saved")
    assert 'raise OSError("a stale file handle")' in node.log
    assert re.search(r"error_file: .*error\.json", node.log), node.log


@slow
def test_a_worker_that_still_waits_for_its_first_world_runs_no_cleanup(cluster: Cluster) -> None:
    job = Job(cluster, "2")
    node = job.add("cleanup:saves_too_early", environment={"STOPS": ""})
    late = job.add("cleanup:saves_too_early", environment={"STOPS": "before the loop"})
    late.wait_for("stopped")
    node.wait_for("connecting")
    node.signal(signal.SIGTERM)
    node.error()
    assert not node.events("saved")


@slow
@pytest.mark.parametrize(
    "place", ["before the loop", "in load", "after a step in load", "after its own step"]
)
def test_a_handler_for_sigterm_runs_only_once_there_is_something_to_save(
    cluster: Cluster, place: str
) -> None:
    node = Job(cluster, "1").add(
        "cleanup:saves_too_early", environment={"STOPS": place, "SAVES": "SIGTERM"}
    )
    node.wait_for("stopped")
    node.signal(signal.SIGTERM)
    node.error()
    assert bool(node.events("saved")) is (place == "after its own step")


@slow
@pytest.mark.parametrize("place", ["before the loop", "in load"])
@pytest.mark.parametrize("name", ["SIGINT", "SIGUSR1"])
def test_no_other_handler_runs_before_the_checkpoint_is_loaded(
    cluster: Cluster, name: str, place: str
) -> None:
    node = Job(cluster, "1").add(
        "cleanup:saves_too_early", environment={"STOPS": place, "SAVES": name}
    )
    node.wait_for("stopped")
    os.kill(node.last("stopped")["pid"], signal.Signals[name])
    if name == "SIGUSR1":  # It is ignored. Python runs handlers in the order of their numbers.
        node.signal(signal.SIGTERM)
    node.error()
    assert not node.events("saved")


@slow
@pytest.mark.parametrize(("fault", "nodes"), [("its peer fails", 2), ("bad state", 1)])
def test_an_error_before_the_first_world_runs_no_cleanup(
    cluster: Cluster, fault: str, nodes: int
) -> None:
    job = Job(cluster, str(nodes), restarts=0)
    for _ in range(nodes):
        job.add("cleanup:saves_too_early", environment={"STOPS": "", "GROUP": fault})
    for node in job.nodes:
        node.error()
        assert not node.events("saved")


@slow
@pytest.mark.parametrize("place", ["before", "after"])
@pytest.mark.parametrize("style", ["restores", "loads"])
def test_a_rebuilt_model_is_saved_only_once_it_is_restored(
    cluster: Cluster, place: str, style: str
) -> None:
    node = Job(cluster, "1").add(
        "cleanup:fails_while_building", environment={"STOPS": place, "STYLE": style}
    )
    node.error()
    assert "FileNotFoundError: no data" in node.log
    assert 'raise FileNotFoundError("no data")' in node.log
    assert bool(node.events("saved")) is (place == "after")


@slow
@pytest.mark.parametrize("style", ["restores", "loads"])
def test_a_handler_waits_until_a_rebuilt_model_is_restored(cluster: Cluster, style: str) -> None:
    node = Job(cluster, "1").add("cleanup:signalled_while_building", environment={"STYLE": style})
    assert node.wait(TIMEOUT_S) == 0, node.log
    assert node.last("saved")["biases"] == [7, 7]


@slow
def test_ctrl_c_ends_a_worker_that_waits_for_a_world_with_a_half_built_model(
    cluster: Cluster,
) -> None:
    job = Job(cluster, "2")
    node, lost = (job.add("cleanup:pauses_while_building") for _ in range(2))
    worker = node.wait_for("building", timeout_s=2 * TIMEOUT_S)["pid"]
    lost.kill()

    def interrupt() -> bool:  # A signal before the pause is deferred, so it must be repeated.
        kill(worker, signal.SIGINT)
        return not alive(worker)

    until(interrupt, TIMEOUT_S, "Ctrl-C ends the worker")
    assert not node.events("saved")


@slow
def test_a_loader_from_before_the_loop_runs_no_handler_of_the_script(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:signals_its_loader")
    assert node.wait(TIMEOUT_S) == 0, node.log
    assert not node.events("saved")


@slow
def test_a_worker_of_a_mixed_job_gets_its_handlers_back(cluster: Cluster) -> None:
    job = Job(cluster, "2")
    for elastic in ("auto", "no"):
        job.add("cleanup:handles_a_signal", conf={"elastic": elastic})
    succeed(job.nodes)
    assert all(node.events("saved") for node in job.nodes)


@slow
def test_a_late_handler_gets_the_signal_and_its_script_is_not_left_waiting(
    cluster: Cluster,
) -> None:
    job = Job(cluster, "2")
    node, other = nodes = job.start(2)
    command(node, "handle-sigterm")
    for _ in range(4):
        job.trains(nodes)
    node.signal(signal.SIGTERM)
    until(lambda: node.events("handled"), TIMEOUT_S, "the handler runs")
    job.trains(nodes)
    signal_host(other, signal.SIGKILL)
    node.error()
    assert node.events("end")


@slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_no_signal_runs_the_handlers_of_a_node_that_warms_up(
    cluster: Cluster, number: signal.Signals
) -> None:
    node = Job(cluster, "1").add("cleanup:saves_on_signal", conf={"elastic": "yes"})
    node.wait_for("start")
    node.signal(number)
    node.error()
    assert not node.events("saved")


@slow
def test_sigterm_for_a_worker_that_warms_up_ends_it_without_its_handler(cluster: Cluster) -> None:
    node = Job(cluster, "1", restarts=0).add("cleanup:saves_on_signal", conf={"elastic": "yes"})
    node.wait_for("start")
    kill(node.worker_pids()[0], signal.SIGTERM)
    until(lambda: node.events("saved") or not node.worker_pids(), TIMEOUT_S, "it reacts")
    assert not node.events("saved")


@slow
def test_a_handler_from_before_the_loop_runs_only_with_a_rank(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:prepares", conf={"elastic": "yes"})
    succeed([node])
    assert [one["placed"] for one in node.events("saved")] == [True]


@slow
def test_a_signal_for_a_new_child_is_not_taken_for_the_workers_own(cluster: Cluster) -> None:
    job = Job(cluster, "1")
    nodes = job.start(1)
    fence = job.trains(nodes)
    command(nodes[0], "start-children")
    assert [job.trains(nodes) for _ in range(3)] == 3 * [fence]


@slow
def test_a_script_that_catches_ctrl_c_does_not_wait_for_the_other_nodes(cluster: Cluster) -> None:
    job = Job(cluster, "2")
    node, _ = [job.add("cleanup:catches_interrupt") for _ in range(2)]
    node.wait_for("world")
    node.signal(signal.SIGINT)
    node.error()
    assert node.events("end")


@slow
def test_a_second_elastic_script_of_one_worker_is_told_why_it_cannot_run(cluster: Cluster) -> None:
    node = Job(cluster, "1", restarts=0).add("cleanup:two_scripts")
    node.error()
    assert "has already had an elastic loop" in node.log
    assert "agent is gone" not in node.log


def test_a_worker_whose_agent_was_killed_before_the_loop_does_not_train(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:early_orphan")
    until(lambda: node.events("orphaned"), TIMEOUT_S, "an orphan")
    until(lambda: not alive(node.last("orphaned")["worker"]), TIMEOUT_S, "its end")
    assert "its torchrun agent is gone" in node.log
    assert not node.events("saved")


@slow
def test_a_worker_that_has_outlived_a_restart_does_not_train(cluster: Cluster) -> None:
    node = Job(cluster, "1", restarts=1).add("cleanup:outlives_restart")
    node.logs("its torchrun agent has replaced it")
    assert not node.events("saved")


@slow
def test_an_orphan_that_never_had_a_place_runs_no_cleanup(cluster: Cluster) -> None:
    worker = cluster.start("tests.elastic.cleanup:orphan")
    assert worker.wait(TIMEOUT_S) == 1
    assert "cannot reach its torchrun agent" in worker.log
    assert not worker.events("saved")


@slow
@pytest.mark.parametrize("cancelled", [None, signal.SIGTERM, signal.SIGINT])
def test_a_node_that_returns_after_the_end_of_the_job_runs_no_cleanup(
    cluster: Cluster, cancelled: signal.Signals | None
) -> None:
    job = Job(cluster, "1:2")
    frozen, survivor = job.start(2)
    signal_host(frozen, signal.SIGSTOP)
    job.trains([survivor])
    job.finish([survivor])
    if cancelled:
        frozen.signal(cancelled)
    signal_host(frozen, signal.SIGCONT)
    frozen.wait(TIMEOUT_S)
    assert survivor.events("end")
    assert not frozen.events("end")


@slow
@pytest.mark.parametrize("before", ["nothing", "asyncio"])
def test_torchruns_signal_after_a_schedulers_spares_the_cleanup(
    cluster: Cluster, before: str
) -> None:
    node = Job(cluster, "1").add("cleanup:uploads_at_the_end", environment={"BEFORE": before})
    worker = node.wait_for("step", count=3, timeout_s=2 * TIMEOUT_S)["pid"]
    node.signal(signal.SIGTERM)
    os.kill(worker, signal.SIGTERM)
    node.wait_for("uploading")
    until(lambda: "closing signal" in node.log, TIMEOUT_S, "torchrun's signal")
    (cluster.folder / "go").touch()
    assert node.wait_for("uploaded")["code"] == 0


@slow
def test_nodes_that_get_sigterm_a_moment_apart_stay_until_they_have_saved(cluster: Cluster) -> None:
    job = Job(cluster, "2")
    nodes = [job.add("cleanup:lingers_in_its_last_step") for _ in range(2)]
    for node in nodes:
        node.wait_for("step", timeout_s=2 * TIMEOUT_S)
    for node in nodes:
        node.signal(signal.SIGTERM)
        for one in nodes:
            one.wait_for("last")
    (cluster.folder / "last").touch()
    for node in nodes:
        node.wait_for("saving")
    assert len(job.server.members(RUN)) == 2


@slow
def test_nodes_that_count_no_steps_also_stay_until_they_have_saved(cluster: Cluster) -> None:
    job = Job(cluster, "2")
    for node in [job.add("cleanup:leaves_without_state") for _ in range(2)]:
        node.wait_for("saving", timeout_s=2 * TIMEOUT_S)
    assert len(job.server.members(RUN)) == 2


@slow
@pytest.mark.parametrize("role", ["raises_in_a_handler", "spawns_a_writer"])
def test_a_handler_has_its_usual_effect(cluster: Cluster, role: str) -> None:
    node = Job(cluster, "1").add(f"cleanup:{role}")
    node.wait(2 * TIMEOUT_S)
    assert node.events("saved"), node.log


@slow
def test_a_handler_for_sigterm_may_take_its_time_between_two_worlds(cluster: Cluster) -> None:
    job = Job(cluster, "2")
    node, lost = (job.add("cleanup:uploads_in_a_handler") for _ in range(2))
    node.wait_for("world", timeout_s=2 * TIMEOUT_S)
    lost.kill()
    until(lambda: job.states().get(node.name) != "participant", TIMEOUT_S, "it joins again")
    node.signal(signal.SIGTERM)
    node.error()
    assert node.events("uploaded"), node.log


@slow
@pytest.mark.parametrize("size", [1, 2])
def test_a_save_outlasts_its_agent_only_if_no_other_node_goes_on(
    cluster: Cluster, size: int
) -> None:
    job = Job(cluster, str(size))
    node, *_ = [job.add("cleanup:loses_its_agent_in_a_save") for _ in range(size)]
    worker = node.wait_for("saving", timeout_s=2 * TIMEOUT_S)["pid"]
    node.signal(signal.SIGKILL)
    until(lambda: not alive(worker), TIMEOUT_S, "the worker exits")
    assert bool(node.events("saved")) is (size == 1)


@slow
def test_a_script_that_acts_on_sigterm_is_not_interrupted_by_the_exit_of_a_worker(
    cluster: Cluster,
) -> None:
    node = Job(cluster, "1", nproc=2).add("cleanup:uploads_after_a_step")
    node.wait(3 * TIMEOUT_S)
    assert node.events("saved"), node.log


@slow
def test_a_child_that_torch_has_spawned_is_guarded_like_a_worker(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:trains_in_a_child")
    node.wait_for("prepared", timeout_s=2 * TIMEOUT_S)
    assert not node.events("saved")


@slow
def test_a_script_without_state_can_step_after_its_own_handler(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:handles_sigterm_in_the_loop")
    node.wait_for("step", count=50, timeout_s=2 * TIMEOUT_S)
    node.signal(signal.SIGTERM)
    node.error()
    assert node.events("saved"), node.log


@slow
def test_a_timer_saves_no_state_that_is_half_loaded(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("cleanup:saves_on_a_timer")
    succeed([node])
    assert [one["place"] for one in node.events("saved")] == ["before", *3 * ["world"]]


@slow
@pytest.mark.parametrize("waits", [False, True], ids=["it leaves", "it has no world"])
def test_a_script_that_handles_ctrl_c_runs_its_cleanup(cluster: Cluster, waits: bool) -> None:
    job = Job(cluster, str(1 + waits))
    environment = {} if waits else {"LEAVES": "1"}
    node, *others = (
        job.add("cleanup:leaves_on_ctrl_c", environment=environment) for _ in range(1 + waits)
    )
    node.wait_for("step", timeout_s=2 * TIMEOUT_S)
    for lost in others:
        lost.kill()
        until(lambda: job.states().get(node.name) != "participant", TIMEOUT_S, "it joins again")
    node.signal(signal.SIGINT)
    node.wait(2 * TIMEOUT_S)
    assert node.events("saved"), node.log


@slow
@pytest.mark.parametrize(
    "fault", ["hangs", "holds the GIL", "fails and lingers", "keeps an object"]
)
def test_a_worker_with_a_whole_state_saves_it_before_its_node_restarts(
    cluster: Cluster, fault: str
) -> None:
    conf = {"pause_timeout": "5", "join_timeout": "10" if "lingers" in fault else "600"}
    job = Job(cluster, "1", nproc=2, conf=conf)
    node = job.add("cleanup:saves_after_a_fault", environment={"FAULT": fault})
    node.wait_for("saved")
    assert fault != "hangs" or re.search(r"line \d+ in saves_after_a_fault", node.log)


@slow
def test_a_save_after_the_failure_of_another_worker_has_the_whole_shutdown_timeout(
    cluster: Cluster,
) -> None:
    environment = {"FAULT": "fails", "SAVE_S": "33", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "120"}
    node = Job(cluster, "1", nproc=2).add("cleanup:saves_after_a_fault", environment=environment)
    until(lambda: node.events("saved"), 2 * TIMEOUT_S, "the save has ended")


@slow
@pytest.mark.parametrize(
    "environment", [{}, {"HANDLER": "1"}, {"DESTROYS": "1"}], ids=["finally", "handler", "no group"]
)
def test_a_cleanup_between_two_worlds_has_its_rank_and_cannot_save_a_shard_as_the_model(
    cluster: Cluster, environment: dict[str, str]
) -> None:
    job = Job(cluster, "1", nproc=2, restarts=0, conf={"pause_timeout": "5"})
    node = job.add("meshes:saves_a_shard", environment=environment)
    until(lambda: node.events("destroyed"), 2 * TIMEOUT_S, "the cleanup has run")
    node.error()
    assert (0, 2) in {(one["rank"], one["size"]) for one in node.events("saves")}
    assert "the world has ended: this worker is stopping" in node.log
    assert not list(cluster.folder.glob("saved/*"))
    assert node.log.count("RuntimeError: the world has ended, so this") > ("HANDLER" in environment)


@slow
@pytest.mark.parametrize("elastic", ["yes", "no"])
def test_an_exit_handler_saves_with_all_ranks(cluster: Cluster, elastic: str) -> None:
    node = Job(cluster, "1", nproc=2, conf={"elastic": elastic}).add("meshes:saves_at_exit")
    succeed([node])
    assert len(list(cluster.folder.glob("saved/*.distcp"))) == 2
