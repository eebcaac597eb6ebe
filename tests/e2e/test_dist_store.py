"""`RdzvStore` under gloo: process groups whose store is the daemon, through torch's own C++ code."""

import pytest

from tests.kit.cluster import Cluster
from tests.kit.processes import events, succeed

pytestmark = pytest.mark.torch

WORK = ("collectives", "groups", "mesh", "ddp", "destroy")


def test_workers_of_torchrun_form_groups_over_the_keys_of_their_generation(
    cluster: Cluster,
) -> None:
    agents = cluster.agents(2, cluster.server(), "store", "2", "store", *WORK, nproc=2)
    succeed(agents)
    assert sorted(row["rank"] for row in events(agents, "store")) == [0, 1, 2, 3]
    assert len({row["weight"] for row in events(agents, "ddp")}) == 1


def test_processes_that_joined_by_themselves_do_too_and_rpc_works_over_it(cluster: Cluster) -> None:
    steps = (f"store={cluster.server().endpoint}", "collectives", "groups", "rpc", "destroy")
    workers = [cluster.start("worker", *steps) for _ in range(2)]
    succeed(workers)
    assert [row["world"] for row in events(workers, "store")] == [2, 2]


def test_a_second_generation_never_sees_the_keys_of_the_first(cluster: Cluster) -> None:
    """The agents' fault of stock torchrun: a fast rank reads the dead attempt's addresses."""
    steps = ("store", "collectives", "fail_once", "destroy")
    agents = cluster.agents(2, cluster.server(), "again", "2", *steps, restarts=2)
    succeed(agents)
    assert [agent.last("store")["generation"] for agent in agents] == [2, 2]
