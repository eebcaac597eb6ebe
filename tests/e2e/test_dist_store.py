"""Process groups over gloo that use `RdzvStore` through torch's own C++ code."""

import pytest

from tests.kit.cluster import Cluster
from tests.kit.processes import events, succeed

pytestmark = pytest.mark.torch

WORK = ("collectives", "groups", "mesh", "ddp", "destroy")


@pytest.mark.slow
def test_torchrun_workers_form_groups_over_the_store(cluster: Cluster) -> None:
    agents = cluster.agents(2, cluster.server(), "store", "2", "store", *WORK, nproc=2)
    succeed(agents)
    assert sorted(row["rank"] for row in events(agents, "store")) == [0, 1, 2, 3]
    assert len({row["weight"] for row in events(agents, "ddp")}) == 1


def test_groups_and_rpc_work_without_torchrun(cluster: Cluster) -> None:
    steps = (f"store={cluster.server().endpoint}", "collectives", "groups", "rpc", "destroy")
    workers = [cluster.start("worker", *steps) for _ in range(2)]
    succeed(workers)
    assert [row["world"] for row in events(workers, "store")] == [2, 2]


@pytest.mark.slow
def test_a_second_generation_never_sees_the_keys_of_the_first(cluster: Cluster) -> None:
    """With stock torchrun, a fast rank reads the addresses of the failed attempt."""
    steps = ("store", "collectives", "fail_once", "destroy")
    agents = cluster.agents(2, cluster.server(), "again", "2", *steps, restarts=2)
    succeed(agents)
    assert [agent.last("store")["generation"] for agent in agents] == [2, 2]
