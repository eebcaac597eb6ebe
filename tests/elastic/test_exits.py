"""A script may leave the loop early. It then neither hangs nor takes the job for finished."""

import signal
import sys

import pytest

from rdzv.torch.inprocess.patience import LEFT_IDLE, LEFT_ON_SIGNAL, PREMATURE
from tests.elastic.job import Job
from tests.kit.cluster import Cluster
from tests.kit.processes import kill, succeed
from tests.kit.wait import TIMEOUT_S

pytestmark = [pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(300)]


def test_a_script_that_has_no_step_left_exits_as_usual(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("exits:exits_without_a_step")
    succeed([node])
    assert node.events("saved")


def test_an_exit_waits_until_the_old_groups_are_freed(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("exits:exits_while_a_group_is_freed")
    succeed([node])
    assert node.events("freed")


def test_an_exit_in_a_handler_that_had_to_wait_does_not_finish_the_job(cluster: Cluster) -> None:
    node = Job(cluster, "1", restarts=0).add("exits:preempted_while_building")
    node.error()
    assert "failed: SystemExit: 0" in node.log


@pytest.mark.parametrize("style", ["restores", "asyncio", "uvloop"])
def test_a_script_sees_sigterms_default_and_can_return_to_it(cluster: Cluster, style: str) -> None:
    node = Job(cluster, "1").add("exits:passes_sigterm_on", environment={"STYLE": style})
    node.wait_for("saved", timeout_s=2 * TIMEOUT_S)
    assert node.events("could_save")


def test_a_handler_that_restores_the_default_has_still_handled_its_signal(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("exits:handles_one_sigterm")
    succeed([node])
    assert node.last("judged")["is_guarded"]
    assert not node.last("judged")["as_unhandled"]


def test_a_schedulers_sigterm_in_the_final_evaluation_lets_the_job_finish(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("exits:evaluates_until_sigterm")
    kill(node.wait_for("evaluating", timeout_s=2 * TIMEOUT_S)["pid"], signal.SIGTERM)
    node.wait_for("published")


def test_a_script_that_kills_itself_does_not_finish_the_job(cluster: Cluster) -> None:
    node = Job(cluster, "1").add("exits:dies_after_its_save")
    node.error()
    assert node.events("saved")
    assert not node.events("published")


def test_sigterm_for_a_worker_alone_uses_one_of_its_restarts(cluster: Cluster) -> None:
    node = Job(cluster, "1", restarts=1).add("exits:terminates_itself")
    node.wait_for("saved", count=2, timeout_s=2 * TIMEOUT_S)
    node.error()
    assert len(node.events("saved")) == 2


def test_a_flag_from_torchruns_signal_ends_the_wait_for_a_world(cluster: Cluster) -> None:
    job = Job(cluster, "2")
    node, lost = [job.add("exits:ends_its_steps_on_a_signal") for _ in range(2)]
    node.wait_for("world", timeout_s=2 * TIMEOUT_S)
    lost.kill()
    node.wait_for("left")
    node.signal(signal.SIGHUP)
    node.wait(2 * TIMEOUT_S)
    assert node.events("cleaned_up")


def test_a_script_that_ends_its_steps_on_torchruns_signal_waits_for_nobody(
    cluster: Cluster,
) -> None:
    job = Job(cluster, "2")
    node, _ = [job.add("exits:ends_its_steps_on_a_signal") for _ in range(2)]
    node.wait_for("world", timeout_s=2 * TIMEOUT_S)
    node.signal(signal.SIGHUP)
    node.wait_for("saved")


def test_a_signal_to_the_worker_alone_does_not_take_it_out_of_the_job(cluster: Cluster) -> None:
    job = Job(cluster, "1:2")
    conf = {"expected_nodes": "node-0+node-1"}
    node, other = [job.add("exits:ends_its_steps_on_a_signal", conf=conf) for _ in range(2)]
    kill(node.wait_for("world", timeout_s=2 * TIMEOUT_S)["pid"], signal.SIGUSR1)
    node.wait_for("completed")
    other.kill()
    succeed([node])
    assert len(node.events("world")) == 2


@pytest.mark.parametrize(
    "role", ["trains_to_its_own_last_step", "skips_its_restore", "hands_nothing_over"]
)
def test_a_newcomer_that_completes_the_block_too_early_leaves_alone(
    cluster: Cluster, role: str
) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0.1"})
    first = job.add(f"exits:{role}", environment={"STEPS": str(10**9)})
    first.wait_for("step", timeout_s=2 * TIMEOUT_S)
    newcomer = job.add(f"exits:{role}", environment={"STEPS": "0"})
    newcomer.error(3 * TIMEOUT_S)
    assert PREMATURE in newcomer.log
    assert LEFT_IDLE in newcomer.log
    first.wait_for("step", count=len(first.events("step")) + 1)
    assert len({event["pid"] for event in first.events("step")}) == 1
    assert PREMATURE not in first.log


@pytest.mark.parametrize("is_new", [True, False], ids=["a newcomer", "at the start"])
def test_a_rank_0_without_data_does_not_pass_its_epochs_on(cluster: Cluster, is_new: bool) -> None:
    job, role, files = Job(cluster, "2"), "exits:counts_epochs_over_its_files", str(10**9)
    other = job.add(role, {"rank": "1"}, environment={"STEPS": files})
    if is_new:
        lost = job.add(role, {"rank": "0"}, environment={"STEPS": files})
        other.wait_for("step", timeout_s=2 * TIMEOUT_S)
        lost.kill()
    idle = job.add(role, {"rank": "0"}, environment={"STEPS": "0"})
    idle.error(3 * TIMEOUT_S)
    assert LEFT_IDLE in idle.log
    good = job.add(role, {"rank": "0"}, environment={"STEPS": files})
    assert good.wait_for("step", timeout_s=2 * TIMEOUT_S)["epoch"] == 0
    other.wait_for("step")
    assert len({event["pid"] for event in other.events("step")}) == 1


def test_a_rank_0_without_data_or_replica_does_not_pass_its_epochs_on(cluster: Cluster) -> None:
    job, role = Job(cluster, "2"), "exits:counts_epochs_of_a_sharded_model"
    other = job.add(role, {"rank": "1"}, environment={"STEPS": "1"})
    idle = job.add(role, {"rank": "0"}, environment={"STEPS": "0"})
    idle.error(3 * TIMEOUT_S)
    assert LEFT_IDLE in idle.log
    assert {event["epoch"] for event in other.events("world")} == {0}


@pytest.mark.parametrize(("is_alone", "destroys"), [(True, ""), (True, "its group"), (False, "")])
def test_a_worker_that_completes_the_block_on_a_signal_finishes_only_with_the_others(
    cluster: Cluster, is_alone: bool, destroys: str
) -> None:
    job, steps = Job(cluster, "2"), {"STEPS": str(10**9), "DESTROYS": destroys}
    early, late = [job.add("exits:trains_to_its_own_last_step", environment=steps) for _ in "ab"]
    pids = [node.wait_for("step", timeout_s=2 * TIMEOUT_S)["pid"] for node in (early, late)]
    kill(pids[0], signal.SIGUSR1)
    if is_alone:
        early.error(2 * TIMEOUT_S)
        assert LEFT_ON_SIGNAL in early.log
        job.add("exits:trains_to_its_own_last_step", environment=steps).wait_for(
            "step", timeout_s=2 * TIMEOUT_S
        )
        assert late.last("step")["pid"] == pids[1]
    else:
        early.wait_for("completed")
        kill(pids[1], signal.SIGUSR1)
        succeed([early, late])


def test_the_others_notice_an_exit_that_closes_no_connection(cluster: Cluster) -> None:
    job = Job(cluster, "2")
    early, late = [job.add("exits:exits_on_a_signal_and_leaves_a_child") for _ in "ab"]
    kill(early.wait_for("world", timeout_s=2 * TIMEOUT_S)["pid"], signal.SIGUSR1)
    late.logs("has left the loop too early")
    assert "can be replaced" in early.error()


def test_a_newcomer_without_a_step_does_not_disturb_the_last_save(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", conf={"last_call_timeout": "0.1"})
    first = job.add("exits:saves_beside_an_idle_newcomer")
    first.wait_for("step", timeout_s=2 * TIMEOUT_S)
    newcomer = job.add("exits:saves_beside_an_idle_newcomer")
    succeed([first, newcomer])
    assert len(first.events("saved")) == 1
    assert PREMATURE in newcomer.log


def test_ctrl_c_before_torchruns_first_look_at_its_workers_lets_them_save(cluster: Cluster) -> None:
    job = Job(cluster, "1", flags=["--monitor-interval=600"])
    node = job.add("cleanup:leaves_on_ctrl_c", environment={"LEAVES": "1"})
    node.wait_for("step", timeout_s=2 * TIMEOUT_S)
    node.wake_with(signal.SIGINT)
    node.wait(2 * TIMEOUT_S)
    assert node.events("saved"), node.log


BROKEN_AGENT = """
import runpy, sys
from rdzv.torch import export, handler

handler.CRASHING_S_MAX = 0.5
export.WorkerExport.publish = lambda *_: 1 / 0
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def test_an_agent_whose_own_error_keeps_coming_makes_way(cluster: Cluster) -> None:
    job = Job(cluster, "1", restarts=100, conf={"elastic": "yes"})
    node = job.add(prefix=[sys.executable, "-c", BROKEN_AGENT])
    assert node.wait(3 * TIMEOUT_S) == 1
    assert "s without a step: ZeroDivisionError" in node.log
    assert "kind=failed" in job.server.log
