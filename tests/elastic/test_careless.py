"""An elastic script can count on Python's cleanup, and sees its warnings, like any other."""

import signal

import pytest

from tests.elastic.careless import (
    FAILS_ALONE,
    FAILS_EACH_EPOCH,
    FORGETFUL,
    NO_OPTIMIZER,
    OUT_OF_MEMORY_ONCE,
    SKIPS,
    SKIPS_ALONE,
    STEPS_IN_A_GENERATOR,
    SWALLOWS,
    TOO_DEEP,
    UNCLOSED,
)
from tests.elastic.job import Job
from tests.kit import roles
from tests.kit.agents import Agent
from tests.kit.cluster import Cluster
from tests.kit.processes import succeed
from tests.kit.wait import until

pytestmark = [pytest.mark.torch, pytest.mark.timeout(300), pytest.mark.slow]


@pytest.mark.parametrize("ending", ["completes", "raises"])
def test_a_file_that_the_script_leaves_open_is_flushed(cluster: Cluster, ending: str) -> None:
    script, results = cluster.folder / "script.py", cluster.folder / "results"
    script.write_text(UNCLOSED)
    node = Job(cluster, "1").add(command=[str(script), str(results), ending], restarts=0)
    assert node.wait(120) == (ending == "raises")
    assert results.read_text() == "all of it"


@pytest.mark.parametrize("rebuilt", ["no", "yes"])
def test_the_model_can_be_freed_after_the_loop(cluster: Cluster, rebuilt: str) -> None:
    command = roles.command("tests.elastic.careless:frees")[1:]
    node = Job(cluster, "1").add(command=command, environment={"REBUILT": rebuilt})
    succeed([node])
    assert node.last("after")["alive"] == []


def test_a_warning_before_the_loop_is_shown_without_any_logging_setup(cluster: Cluster) -> None:
    script = cluster.folder / "script.py"
    script.write_text(FORGETFUL)
    node = Job(cluster, "1").add(command=[str(script)])
    succeed([node])
    assert "a StepLR is not part of the state" in node.log


def test_a_block_around_each_step_gets_one_warning(cluster: Cluster) -> None:
    script = cluster.folder / "script.py"
    script.write_text(TOO_DEEP)
    node = Job(cluster, "1").add(command=[str(script)])
    succeed([node])
    assert node.log.count("the job is no longer elastic") == 1


def test_a_script_that_swallows_a_pause_fails_and_says_why(cluster: Cluster) -> None:
    script, job = cluster.folder / "script.py", Job(cluster, "1:2")
    script.write_text(SWALLOWS)
    node = job.add(command=[str(script)], restarts=0)
    until(lambda: "trains" in node.log, 120, "the first node trains")
    job.add(command=[str(script)], restarts=0)
    assert node.wait(120) == 1
    assert "swallows the exception that ends a world" in node.log


def survivor_of_a_skipping_script(cluster: Cluster, *arguments: str) -> Agent:
    script, job = cluster.folder / "script.py", Job(cluster, "1:2")
    script.write_text(SKIPS)
    nodes = [job.add(command=[str(script), *arguments], restarts=0) for _ in range(2)]
    assert nodes[0].wait(120) == -signal.SIGKILL
    return nodes[1]


@pytest.mark.parametrize(
    "death",
    ["forward 1", "forward 5", "backward 5", "forward 5 join"],
    ids=["buckets", "buffers", "gradients", "join"],
)
def test_a_script_that_skips_bad_batches_skips_none_when_a_node_dies(
    cluster: Cluster, death: str
) -> None:
    node = survivor_of_a_skipping_script(cluster, "Exception", *death.split())
    succeed([node])
    assert "real steps: 50" in node.log
    assert "skipped" not in node.log


def test_a_script_that_swallows_a_death_fails_long_before_its_last_batch(cluster: Cluster) -> None:
    node = survivor_of_a_skipping_script(cluster, "everything", "backward", "5")
    assert node.wait(120) == 1
    assert "swallows the exception that ends a world" in node.log
    assert "skipped 49" not in node.log


@pytest.mark.parametrize(("counts", "code"), [("epochs", 1), ("steps", 0)])
def test_a_failure_at_each_epochs_end_is_final_only_if_the_epoch_is_repeated(
    cluster: Cluster, counts: str, code: int
) -> None:
    script = cluster.folder / "script.py"
    script.write_text(FAILS_EACH_EPOCH)
    node = Job(cluster, "1").add(command=[str(script), counts], restarts=0)
    assert node.wait(120) == code
    assert ("worlds in a row have failed" in node.log) == bool(code)


@pytest.mark.parametrize(
    ("generator", "code", "text"),
    [("kept", 1, "The generator train of"), ("new", 0, "steps: 10"), ("stateless", 0, "steps: 10")],
)
def test_a_generator_that_ended_with_a_world_does_not_complete_the_training(
    cluster: Cluster, generator: str, code: int, text: str
) -> None:
    script = cluster.folder / "script.py"
    script.write_text(STEPS_IN_A_GENERATOR)
    node = Job(cluster, "1").add(command=[str(script), generator], restarts=0)
    assert node.wait(120) == code
    assert text in node.log


def test_a_rank_that_has_skipped_batches_alone_does_not_complete_the_job(cluster: Cluster) -> None:
    script, job = cluster.folder / "script.py", Job(cluster, "2")
    script.write_text(SKIPS_ALONE)
    nodes = [job.add(command=[str(script)], restarts=0) for _ in range(2)]
    assert [node.wait(120) for node in nodes] == [1, 1]
    assert any("skipped batches alone" in node.log for node in nodes)


def test_a_caught_error_in_backward_costs_one_batch_and_not_all_later_ones(
    cluster: Cluster,
) -> None:
    script = cluster.folder / "script.py"
    script.write_text(OUT_OF_MEMORY_ONCE)
    node = Job(cluster, "1").add(command=[str(script)], restarts=0)
    succeed([node])
    assert "real steps: 49" in node.log


def alone_until_another_arrives(cluster: Cluster, source: str) -> tuple[Agent, Agent]:
    script, job = cluster.folder / "script.py", Job(cluster, "1:2")
    script.write_text(source)
    first = job.add(command=[str(script)], conf={"expected_nodes": "node-0"}, restarts=0)
    until(lambda: "works alone" in first.log, 120, "the first node works")
    return first, job.add(command=[str(script)], restarts=0)


def test_a_world_of_one_ends_at_a_collective_if_it_has_no_optimizer(cluster: Cluster) -> None:
    first, second = alone_until_another_arrives(cluster, NO_OPTIMIZER)
    succeed([first, second])
    assert "has the state: True" in second.log


def test_the_collectives_of_a_world_of_one_work_again_after_the_loop(cluster: Cluster) -> None:
    first, _ = alone_until_another_arrives(cluster, FAILS_ALONE)
    assert first.wait(120) == 1
    assert "has saved" in first.log.splitlines()
