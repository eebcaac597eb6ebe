"""The tally of a worker that has left the block reaches all others."""

import copy

import pytest

from rdzv.torch.inprocess.channel import Did, Do
from tests.kit.cluster import Cluster
from tests.unit.client.torch.inprocess.agent.hosts import Host, pair

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("how", [Did.COMPLETE, Did.EXIT])
def test_the_others_get_the_tally_even_if_its_worker_exits_at_once(
    cluster: Cluster, how: Did
) -> None:
    stays, stops = pair(cluster)
    stops.say(Did.TALLY, tally={7: 42})
    stops.say(how)
    order = stays.gets(Do.COMPARE)
    assert (order.text, order.tally) == ("b", {7: 42})


def test_a_tally_counts_only_in_its_own_world(cluster: Cluster) -> None:
    hosts = a, b = pair(cluster)
    b.say(Did.TALLY, tally={7: 42})
    a.gets(Do.COMPARE)
    a.say(Did.BREAK)
    for host in hosts:
        host.shuts()
    for host in hosts:
        host.enters()
    a.say(Did.TALLY, tally={7: 1})
    assert b.gets(Do.COMPARE).tally == {7: 1}


def test_a_worker_also_gets_the_tally_of_its_sibling(cluster: Cluster) -> None:
    cluster.server()
    late, first = Host(cluster, "a", workers=2), Host(cluster, "b")
    sibling = copy.copy(late)
    sibling.attach(cluster, 1, 2)
    for host in (late, sibling, first):
        host.enters()
    first.say(Did.TALLY, tally={7: 42})
    assert late.gets(Do.COMPARE).tally == {7: 42}
    sibling.say(Did.TALLY, tally={8: 42})
    assert late.gets(Do.COMPARE).tally == {8: 42}
