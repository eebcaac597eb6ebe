"""Jobs that `elastic_launch` starts from a process which outlives them."""

import os
import signal
from typing import Any

import pytest

from tests.elastic.job import RUN
from tests.kit.cluster import Cluster
from tests.kit.processes import Process
from tests.kit.server import Server
from tests.kit.wait import TIMEOUT_S, until

pytestmark = [pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(300)]


def notebook(cluster: Cluster, server: Server, work: str, **options: Any) -> Process:
    return cluster.start("tests.elastic.notebook", server.endpoint, work, **options)


def test_an_interrupted_launch_leaves_the_run_and_can_be_repeated(cluster: Cluster) -> None:
    server = cluster.server()
    kernel = notebook(cluster, server, "holds", cells=2)
    for count in (1, 2):
        kernel.wait_for("start", count=count, timeout_s=2 * TIMEOUT_S)
        kernel.signal(signal.SIGINT)
        kernel.wait_for("interrupted", count=count)
        assert "running" not in [member.state for member in server.members(RUN)]
    kernel.wait_for("idle")
    assert "every change will restart" not in kernel.log


def test_a_second_signal_does_not_free_the_place_of_workers_that_save(cluster: Cluster) -> None:
    server = cluster.server()
    kernel = notebook(cluster, server, "saves_slowly", elastic="no")
    worker = kernel.wait_for("start", timeout_s=2 * TIMEOUT_S)["pid"]
    for count in (1, 2):
        kernel.signal(signal.SIGTERM)
        kernel.wait_for("saving", count=count)
    assert [member.state for member in server.members(RUN)] == ["participant"]
    os.kill(worker, signal.SIGKILL)
    kernel.wait_for("interrupted")
    assert "participant" not in [member.state for member in server.members(RUN)]


def test_a_forked_worker_compiles_again_for_a_new_world(cluster: Cluster) -> None:
    server = cluster.server()
    first = notebook(cluster, server, "steps")
    first.wait_for("step", timeout_s=2 * TIMEOUT_S)
    notebook(cluster, server, "steps", elastic="yes")
    until(lambda: first.last("step")["size"] == 2, 2 * TIMEOUT_S, "a world of two")
    assert {(one["size"], one["compiled"]) for one in first.events("step")} == {(1, 1), (2, 2)}


@pytest.mark.parametrize("cell", ["main", "after_a_trial"])
def test_a_forked_worker_that_warms_up_does_not_run_its_handler(
    cluster: Cluster, cell: str
) -> None:
    role, endpoint = f"tests.elastic.notebook:{cell}", cluster.server().endpoint
    kernel = cluster.start(role, endpoint, "saves_on_signal", elastic="yes")
    kernel.wait_for("start", timeout_s=2 * TIMEOUT_S)
    kernel.signal(signal.SIGTERM)
    kernel.wait_for("idle")
    assert not kernel.events("saved")


@pytest.mark.parametrize(
    ("number", "error"), [(signal.SIGTERM, "SystemExit"), (signal.SIGINT, "KeyboardInterrupt")]
)
def test_a_forked_worker_ends_as_a_spawned_one_when_the_agent_gets_a_signal(
    cluster: Cluster, number: signal.Signals, error: str
) -> None:
    kernel = notebook(cluster, cluster.server(), "steps")
    kernel.wait_for("step", count=20, timeout_s=2 * TIMEOUT_S)
    kernel.signal(number)
    assert kernel.wait_for("cleanup")["error"] == error


def test_a_signal_that_breaks_the_timer_of_torch_still_counts_as_a_signal(cluster: Cluster) -> None:
    server = cluster.server()
    kernel = cluster.start("tests.elastic.notebook:interrupted_as_a_poll_begins", server.endpoint)
    kernel.wait_for("interrupted", timeout_s=2 * TIMEOUT_S)
    assert "via signal SIGINT" in kernel.log
    until(lambda: "kind=drained" in server.log, TIMEOUT_S, "the node leaves as drained")


def test_an_interrupted_forked_worker_fails_its_launch(cluster: Cluster) -> None:
    kernel = notebook(cluster, cluster.server(), "steps")
    os.kill(kernel.wait_for("step", count=20, timeout_s=2 * TIMEOUT_S)["pid"], signal.SIGINT)
    assert kernel.wait(TIMEOUT_S) != 0
    assert "ChildFailedError" in kernel.log
    assert kernel.events("saved")


def test_a_fork_server_is_not_taken_for_a_shell(cluster: Cluster) -> None:
    kernel = notebook(cluster, cluster.server(), "completes", method="forkserver", elastic="yes")
    kernel.wait_for("idle", timeout_s=2 * TIMEOUT_S)
    assert kernel.events("world")
    assert "the shell around" not in kernel.log


def test_a_worker_that_inherits_a_group_fails_and_says_why(cluster: Cluster) -> None:
    kernel = cluster.start("tests.elastic.notebook:with_a_group", cluster.server().endpoint)
    assert kernel.wait(2 * TIMEOUT_S) != 0
    assert "Call destroy_process_group() before the launch" in kernel.log
