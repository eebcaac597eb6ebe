"""A replacement does not load the checkpoint while the last workers may be saving it."""

import pytest

from rdzv.torch.inprocess.channel import Did, Do
from rdzv_server.core.rules.quorum import SAVING
from tests.kit.cluster import Cluster
from tests.kit.wait import TIMEOUT_S, until
from tests.unit.client.torch.inprocess.agent.hosts import Host, pair

pytestmark = pytest.mark.torch


def is_replaced_only_after_its_save(cluster: Cluster, last: Host, *, leaves: bool = False) -> None:
    spare = Host(cluster, "spare", last_call_timeout_s=0.1)
    until(lambda: cluster.servers[0].status("job").reason == SAVING, TIMEOUT_S, "the spare waits")
    assert not spare.has_order
    last.supervisor.close()
    if leaves:
        last.node.leave("drained", "")
    spare.gets(Do.ENTER)


def test_a_node_saves_after_a_failure_that_its_peer_does_not_survive(cluster: Cluster) -> None:
    host, other = pair(cluster)
    host.say(Did.FAIL, "a bad sample")
    host.gets(Do.RELEASE)
    other.node.leave("failed", "")
    is_replaced_only_after_its_save(cluster, host)


def test_a_node_saves_although_it_has_left_between_two_worlds(cluster: Cluster) -> None:
    host, other = pair(cluster)
    host.say(Did.BREAK, "a link went down")
    host.shuts()
    until(lambda: host.supervisor._join.stage, TIMEOUT_S, "it waits for the next world")
    host.supervisor.leave("it got SIGTERM")
    host.gets(Do.RELEASE)
    other.node.leave("failed", "")
    is_replaced_only_after_its_save(cluster, host)


def test_a_node_saves_after_its_handler_has_exited_with_0(cluster: Cluster) -> None:
    host, other = pair(cluster)
    host.ends_block(Did.EXIT)
    host.gets(Do.FINISH)
    other.node.leave("failed", "")
    is_replaced_only_after_its_save(cluster, host, leaves=True)


def test_a_signalled_node_does_not_ask_for_another_world_after_its_save(cluster: Cluster) -> None:
    host, other = pair(cluster)
    other.sock.close()
    host.shuts()
    host.enters()
    host.supervisor.note_signal()
    host.gets(Do.STOP)
    host.say(Did.FAIL, "KeyboardInterrupt")
    host.gets(Do.RELEASE)
    host.supervisor.close()
    assert host.supervisor._join.stage is None
