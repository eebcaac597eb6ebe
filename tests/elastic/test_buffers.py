"""Buffers outside the state dict stay right when nodes come and go."""

import pytest

from tests.elastic.job import Job
from tests.kit.cluster import Cluster

pytestmark = [pytest.mark.torch, pytest.mark.timeout(300), pytest.mark.slow]


@pytest.mark.parametrize(("style", "rank"), [("before", 0), ("inside", 0), ("inside", 1)])
def test_a_newcomer_joins_a_model_that_fills_its_own_buffers(
    cluster: Cluster, style: str, rank: int
) -> None:
    job = Job(cluster, "2", style=style, restarts=0)
    nodes = [job.add("buffers:fills_tables", conf={"rank": str(one)}) for one in range(2)]
    for _ in range(2):  # The second newcomer meets a rank that has hidden the tables before.
        job.trains(nodes)
        nodes[rank].kill()
        nodes[rank] = job.add("buffers:fills_tables", conf={"rank": str(rank)})
    job.trains(nodes)
    assert {tuple(one["seen"][:2]) for node in nodes for one in node.events("step")} == {(4, 6)}
    assert len({one["seen"][2] for node in nodes for one in node.events("step")}) == 1
    assert "_Tables.filled, _Tables.fixed, _Tables.grown" in nodes[rank].log


@pytest.mark.parametrize(
    "style", ["inside", "inside, local", "inside, double", "before", "before, local"]
)
def test_a_newcomer_gets_the_constants_but_no_replaced_table(cluster: Cluster, style: str) -> None:
    job = Job(cluster, "1:2", style=style, restarts=0, conf={"last_call_timeout": "0.1"})
    old = job.add("buffers:stretches_a_table")
    job.trains([old])
    new = job.add("buffers:stretches_a_table")
    job.trains([old, new])
    step = new.last("step")
    assert step["table"] == old.last("step")["table"] == 1
    assert step["random"] == old.last("step")["pid"]
    assert "_Stretches.random" in new.log


def test_a_model_with_a_table_keeps_its_compilation(cluster: Cluster) -> None:
    job = Job(cluster, "1:2", restarts=0)
    survivor, lost = (job.add("buffers:compiles_with_a_table") for _ in range(2))
    job.trains([survivor, lost])
    lost.kill()
    job.trains([survivor])
    assert {one["graphs"] for one in survivor.events("step")} == {1}


def test_a_loss_does_not_make_ddp_broadcast_a_table_that_began_as_none(cluster: Cluster) -> None:
    job = Job(cluster, "2:3", restarts=0)
    nodes = [job.add("buffers:outgrows_tables") for _ in range(3)]
    job.trains(nodes)
    nodes.pop().kill()
    job.trains(nodes)
