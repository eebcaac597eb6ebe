"""Real supervisors whose worlds fail, on a training network that a test breaks."""

import dataclasses
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from rdzv import interfaces
from rdzv.blocking import Generation
from rdzv.errors import JoinTimeout
from rdzv.interfaces import TrainingAddress
from rdzv.torch.inprocess.agent.network import isolation, monitor, ping, rdma, ruling
from rdzv.torch.inprocess.agent.network.partition import (
    REFUSED,
    TOO_LARGE,
    Needs,
    PingTarget,
    Result,
)
from rdzv.torch.inprocess.agent.retries import Retries
from rdzv.torch.inprocess.agent.shapes import NodeShape
from rdzv.torch.inprocess.channel import Did, Do
from rdzv.torch.inprocess.patience import RETRIES_MAX
from rdzv.torch.port import bind_free_port
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Error, Interface
from tests.kit.cluster import Cluster
from tests.kit.wait import TIMEOUT_S, stays, until
from tests.unit.client.torch.inprocess.agent.hosts import Host, pair
from tests.unit.client.torch.inprocess.agent.network.adapters import Adapter

pytestmark = pytest.mark.torch

WORKING, DEAD = TrainingAddress("127.0.0.1"), TrainingAddress(fault="ib0 has no link")


@pytest.fixture(autouse=True)
def _hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "CHECK_S", 0.02)
    monkeypatch.setattr(isolation, "CHECK_S", 0.02)
    monkeypatch.setattr(ruling, "CUT_OFF_S", 10 * TIMEOUT_S)


def plug(host: Host, address: TrainingAddress) -> None:
    held = vars(host.supervisor.network)
    held["plugged"], held["_address"] = address, lambda: held["plugged"]


def status(cluster: Cluster) -> str:
    return " ".join(cluster.servers[0].rdzv("status", "job").stdout.split())


def states(cluster: Cluster) -> list[str]:
    return [member.state for member in cluster.servers[0].members("job")]


def fail(hosts: Sequence[Host]) -> None:
    hosts[0].say(Did.BREAK, "it timed out")
    for host in hosts:
        host.shuts()


def fail_twice(hosts: Sequence[Host]) -> None:
    fail(hosts)
    for host in hosts:
        host.enters()
    fail(hosts)


def fail_and_never_connect(hosts: Sequence[Host]) -> None:
    fail(hosts)
    for host in hosts:
        host.gets(Do.ENTER)
        host.say(Did.ENTER)
    fail(hosts)


def cut_off(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> tuple[Host, Host]:
    """Return the node that has given up, and the other one."""
    monkeypatch.setattr(ruling, "CUT_OFF_S", 0.1)
    hosts = broken, healthy = pair(cluster)
    plug(broken, DEAD)
    fail_twice(hosts)
    broken.gets(Do.RELEASE)
    return broken, healthy


def test_only_the_node_that_is_cut_off_restarts_and_the_history_says_why(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken, healthy = cut_off(cluster, monkeypatch)
    order = healthy.enters()
    assert (order.environment["WORLD_SIZE"], order.outdated, order.retries) == ("1", False, 0)
    assert (broken.restarts, healthy.restarts) == (True, False)
    assert "the network cut off a" in cluster.servers[0].rdzv("history", "job").stdout


def test_a_network_that_returns_in_time_costs_no_restart_and_no_try(cluster: Cluster) -> None:
    hosts = a, b = pair(cluster)
    plug(b, DEAD)
    fail_twice(hosts)
    until(lambda: "separates b from a" in cluster.servers[0].log, TIMEOUT_S, "the server knows")
    stays(lambda: not (a.has_order or b.has_order), 0.3, "no world is tried in vain")
    until(lambda: "after the network cut off b" in status(cluster), TIMEOUT_S, "it is named")
    plug(b, WORKING)
    orders = [host.enters() for host in hosts]
    assert [(one.environment["WORLD_SIZE"], one.retries) for one in orders] == [("2", 2)] * 2


def test_the_status_forgets_an_interface_that_was_gone_once_it_is_back(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = _, b = pair(cluster)
    plug(b, DEAD)
    monkeypatch.setattr(interfaces, "in_use", lambda *_: [Interface("gloo", "ib0", "")])
    fail_twice(hosts)
    until(lambda: "after the network cut off b" in status(cluster), TIMEOUT_S, "it is named")
    assert "matches no interface" in status(cluster)
    monkeypatch.setattr(interfaces, "in_use", lambda *_: [])
    plug(b, WORKING)
    assert [host.enters().retries for host in hosts] == [2, 2]
    assert "matches no interface" not in status(cluster)


def test_the_job_waits_if_all_nodes_lose_the_address_that_they_have_trained_with(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [("ib0", "127.0.0.1/8"), ("ib0", "::1/128")]
    monkeypatch.setattr(interfaces, "addresses", lambda *_: [*rows])
    monkeypatch.setattr(monitor.NetworkMonitor, "_settings", {"GLOO_SOCKET_IFNAME": "ib0"})
    hosts = pair(cluster)
    until(lambda: all(one.node.network.host for one in hosts), TIMEOUT_S, "both have trained")
    lost = rows.pop(0)
    fail_and_never_connect(hosts)
    until(lambda: "lost its address 127.0.0.1" in cluster.servers[0].log, TIMEOUT_S, "it is found")
    rows.insert(0, lost)
    assert [host.enters().retries for host in hosts] == [2, 2]


@pytest.mark.parametrize("error", ["timed out", REFUSED])
def test_the_job_waits_for_a_master_addr_that_nobody_reaches(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, error: str
) -> None:
    hosts = pair(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(ping, "ping_all", lambda peers, *_: {k: error for k in peers if k < 0})
        fail_and_never_connect(hosts)
        found = "b did not reach MASTER_ADDR"
        until(lambda: found in cluster.servers[0].log, TIMEOUT_S, "the server knows")
    assert [host.enters().retries for host in hosts] == [2, 2]


def test_a_node_that_has_missed_master_addr_returns_when_it_reaches_that(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ruling, "CUT_OFF_S", 0.1)
    hosts = _, broken = pair(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(ping, "ping_all", lambda peers, *_: {k: "no route" for k in peers if k < 0})
        fail_and_never_connect(hosts)
        broken.gets(Do.RELEASE)
    broken.supervisor.network.await_return(lambda: pytest.fail("it waits"))


def test_a_switch_that_has_every_master_addr_singles_out_no_rank_0(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.server()
    hosts = [Host(cluster, name, min_nodes=3) for name in "abc"]
    for host in hosts:
        host.enters()
        plug(host, TrainingAddress("127.0.0.2"))
    until(lambda: all(one.node.network.has_trained for one in hosts), TIMEOUT_S, "they train")

    def ping_all(peers: dict[int, PingTarget], *_: object) -> dict[int, str]:
        return {rank: "timed out" for rank, one in peers.items() if one.host != "127.0.0.2"}

    monkeypatch.setattr(ping, "ping_all", ping_all)
    fail_and_never_connect(hosts)
    until(lambda: "separates" in caplog.text, TIMEOUT_S, "the test has a result")
    assert "separates b, c from a, and either side may be at fault" in caplog.text


def test_a_store_needs_no_large_packets(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    hosts = pair(cluster)
    monkeypatch.setattr(ping, "ping_all", lambda peers, *_: {k: TOO_LARGE for k in peers if k < 0})
    fail_and_never_connect(hosts)
    assert [host.enters().retries for host in hosts] == [2, 2]


def test_without_a_store_on_rank_0_the_port_is_open_only_on_the_training_network() -> None:
    node = Mock(server_store=True, client=Mock(options=Mock(join_timeout_s=1)))
    with closing(monitor.NetworkMonitor(node, Mock(), Mock(), Mock(), Mock())) as own:
        for host, other in (("127.0.0.2", "127.0.0.3"), ("127.0.0.3", "127.0.0.2")):
            port = own._listen(host)
            peers = {0: PingTarget("n", True, host, port), 1: PingTarget("n", True, other, port)}
            assert ping.ping_all(peers, "", time.sleep) == {1: REFUSED}


def test_a_master_addr_that_is_a_name_is_tried_too() -> None:
    node = Mock(server_store=False, client=Mock(options=Mock(join_timeout_s=1)))
    own = monitor.NetworkMonitor(node, Mock(), Mock(), lambda *_: None, lambda: False)
    with ping.listen() as first:
        targets = [PingTarget("n", True, "127.0.0.1", first.getsockname()[1], has_trained=True)] * 2
        good, bad = (
            own._ping(Mock(rank=1, master=Mock(host=name)), targets, "")
            for name in ("localhost", "a..b")
        )
    assert good == Result({})
    assert "name lookup failed" in bad.master_error


@pytest.mark.parametrize("ports", [1, 2])
def test_a_node_whose_rdma_port_is_down_gives_up_alone_and_returns_if_it_has_another(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, ports: int
) -> None:
    monkeypatch.setattr(ruling, "CUT_OFF_S", 0.1)
    monkeypatch.setattr(monitor.NetworkMonitor, "_settings", {"GLOO_SOCKET_IFNAME": "lo"})
    monkeypatch.setattr(rdma, "SYS_CLASS", tmp_path)
    devices = [Adapter(tmp_path, number) for number in range(ports)]
    for one in devices:
        cluster.enter_context(one.file.open())
    hosts = healthy, broken = pair(cluster)
    until(lambda: all(one.supervisor.network._rdma_ports for one in hosts), TIMEOUT_S, "they train")
    healthy.supervisor.network._rdma_ports = []  # Both nodes share this process.
    devices[0].set_state("1: DOWN")
    fail_twice(hosts)
    broken.gets(Do.RELEASE)
    assert healthy.enters().environment["WORLD_SIZE"] == "1"
    assert "on b, the RDMA port mlx5_0:1 is down" in cluster.servers[0].log
    assert broken.supervisor.network._restart_mends("the RDMA port mlx5_0:1 is down") == (ports > 1)
    waits = Mock(return_value=True)
    broken.supervisor.network.await_return(waits)
    assert waits.called == (ports == 1)


@pytest.mark.parametrize("size", [25, monitor.MASTER_PINGS_MAX, 300])
def test_the_pings_of_a_whole_job_do_not_overflow_the_port_of_rank_0(size: int) -> None:
    node = Mock(server_store=False, client=Mock(options=Mock(join_timeout_s=1)))
    own = monitor.NetworkMonitor(node, Mock(), Mock(), lambda *_: None, lambda: False)
    with ping.listen() as first, ping.listen() as others, bind_free_port() as store:
        targets = [
            PingTarget("n", True, "127.0.0.1", one.getsockname()[1], has_trained=True)
            for one in [first] + [others] * (size - 1)
        ]
        master = Mock(host="127.0.0.1", port=store.getsockname()[1])
        for rank in range(1, size):
            assert own._ping(Mock(rank=rank, master=master), targets, "") == Result({})
            ping.drop_pings(others)


def test_the_last_port_of_a_switch_that_reboots_gets_its_own_time(cluster: Cluster) -> None:
    hosts = a, b = pair(cluster)
    for host in hosts:
        plug(host, DEAD)
    fail_twice(hosts)
    until(lambda: "separates b from a" in cluster.servers[0].log, TIMEOUT_S, "the server knows")
    for host in hosts:
        host.supervisor.network._judge._longest_s = 1e6
        host.supervisor.network._judge.outage._changed_at -= 10 * TIMEOUT_S
    plug(a, WORKING)
    stays(lambda: not (a.has_order or b.has_order), 0.5, "the job waits for b")
    plug(b, WORKING)
    assert [host.enters().environment["WORLD_SIZE"] for host in hosts] == ["2", "2"]


def test_a_test_that_the_server_has_held_up_throws_nobody_out(cluster: Cluster) -> None:
    hosts = _, b = pair(cluster)
    plug(b, DEAD)
    fail_twice(hosts)
    until(lambda: "separates b from a" in cluster.servers[0].log, TIMEOUT_S, "the server knows")

    def last_look() -> TrainingAddress:
        for host in hosts:
            host.supervisor.network._judge.outage._changed_at -= 10 * TIMEOUT_S
        plug(b, WORKING)
        return DEAD

    vars(b.supervisor.network)["_address"] = last_look
    assert [host.enters().environment["WORLD_SIZE"] for host in hosts] == ["2", "2"]


def test_at_the_start_only_the_node_without_a_link_fails_and_then_waits(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ruling, "CUT_OFF_S", 0.1)
    cluster.server()
    hosts = broken, healthy = Host(cluster, "a"), Host(cluster, "b")
    monkeypatch.setattr(broken.pool, "kill", lambda: None)  # The test is its worker.
    plug(broken, DEAD)
    for _ in range(2):
        for host in hosts:
            host.gets(Do.ENTER)
            host.say(Did.ENTER)
        fail(hosts)
    broken.gets(Do.RELEASE)
    assert (healthy.enters().retries, broken.restarts) == (0, False)
    looks = iter([False, True])
    broken.supervisor.network.await_return(looks.__next__)
    assert not [*looks]


@pytest.mark.parametrize("error", [REFUSED, TOO_LARGE])
@pytest.mark.parametrize("connects", [False, True])
def test_a_world_that_has_connected_refutes_a_ping_that_has_not(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, connects: bool, error: str
) -> None:
    monkeypatch.setattr(ruling, "CUT_OFF_S", 0.1)
    monkeypatch.setattr(ping, "ping_all", lambda peers, *_: dict.fromkeys(peers, error))
    hosts = a, _ = pair(cluster)
    fail(hosts)
    for host in hosts:
        host.gets(Do.ENTER)
        host.say(Did.ENTER)
        if connects:
            host.say(Did.CONNECT)
    fail(hosts)
    is_refuted = connects and error == REFUSED
    assert a.enters().environment["WORLD_SIZE"] == ("2" if is_refuted else "1")


def test_a_long_wait_is_reported_again(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "REPORT_S", 0.05)
    hosts = pair(cluster)
    plug(hosts[1], DEAD)
    fail_twice(hosts)
    until(lambda: cluster.servers[0].log.count("separates") > 3, TIMEOUT_S, "several joins")
    plug(hosts[1], WORKING)
    assert [host.enters().retries for host in hosts] == [2, 2]


def test_the_failure_of_the_world_in_which_the_workers_started_counts() -> None:
    retries = Retries()
    retries.note_generation([NodeShape("default", 1, survivor=True, broke=True)], 1)
    assert retries.count == 1


def test_a_node_that_the_job_needs_gives_up_only_for_a_spare(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ruling, "CUT_OFF_S", 0.1)
    hosts = broken, healthy = pair(cluster, min_nodes=2)
    plug(broken, DEAD)
    fail_twice(hosts)
    stays(lambda: not broken.has_order, 0.7, "it keeps its workers")
    Host(cluster, "c", min_nodes=2)
    broken.gets(Do.RELEASE)
    assert healthy.enters().environment["WORLD_SIZE"] == "2"


def test_the_next_workers_of_a_node_know_that_it_has_trained(cluster: Cluster) -> None:
    host, _ = pair(cluster)
    until(lambda: host.node.network.has_trained, TIMEOUT_S, "the node has trained")
    server = Mock()
    later = monitor.NetworkMonitor(host.node, host.pool, server, lambda *_: None, lambda: False)
    cluster.callback(later.close)
    later.check(Mock(ended=None), 2, has_state=False)
    (_, _, target, _), _ = server.meet.call_args
    assert (target.has_state, target.has_trained) == (False, True)


def test_one_failure_tests_nothing(cluster: Cluster) -> None:
    hosts = pair(cluster)
    plug(hosts[1], DEAD)
    fail(hosts)
    assert [host.enters().retries for host in hosts] == [1, 1]


def test_a_node_may_leave_while_the_job_waits_for_the_network(cluster: Cluster) -> None:
    hosts = a, b = pair(cluster)
    plug(b, DEAD)
    fail_twice(hosts)
    until(lambda: "separates b from a" in cluster.servers[0].log, TIMEOUT_S, "the server knows")
    b.supervisor.leave("it got SIGTERM")
    b.gets(Do.RELEASE)
    assert a.enters().environment["WORLD_SIZE"] == "1"


def test_a_waiting_node_tries_no_world_whose_end_it_first_learns_from_a_barrier() -> None:
    node = Mock(server_store=False, client=Mock(options=Mock(join_timeout_s=1)))
    generation, server = Mock(ended=None), Mock()
    server.meet().value = Error(code=ErrorCode.STALE_GENERATION, message="b has left")

    def wait(condition: Callable[[], object], _timeout_s: float) -> None:
        if not condition():
            generation.ended = Mock()

    own = monitor.NetworkMonitor(node, Mock(), server, wait, lambda: False)
    vars(own)["_address"] = lambda: DEAD
    node.network.returns = 0
    own._judge.outage.note(0, Mock(), 1)
    assert own.check(generation, 2, has_state=True)


def test_a_node_that_does_not_know_its_address_is_not_blamed(cluster: Cluster) -> None:
    hosts = pair(cluster)
    plug(hosts[1], TrainingAddress())
    fail_twice(hosts)
    assert [host.enters().retries for host in hosts] == [2, 2]


def test_new_workers_start_only_when_the_node_is_back(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken, _ = cut_off(cluster, monkeypatch)
    looks: list[None] = []

    def is_refused() -> bool:
        looks.append(None)
        if len(looks) == 3:
            plug(broken, WORKING)
        return False

    broken.supervisor.network.await_return(is_refused)
    assert len(looks) == 3


def test_a_node_that_is_cut_off_again_returns_when_its_link_holds_or_the_job_needs_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(isolation, "ASK_S", 0.0)
    broken, healthy = cut_off(cluster, monkeypatch)
    healthy.enters()
    plug(broken, WORKING)
    broken.supervisor.network.await_return(lambda: pytest.fail("it waits the first time"))
    clock = SimpleNamespace(now=0.0)
    links = iter([WORKING] * 20 + [DEAD] + [WORKING] * 32)

    def sleep(_seconds: float) -> None:
        clock.now += 1
        plug(broken, next(links))

    monkeypatch.setattr(isolation, "time", Mock(monotonic=lambda: clock.now, sleep=sleep))
    monkeypatch.setattr(ping, "ping_all", lambda *_: {})
    broken.supervisor.network.await_return(lambda: False)
    assert len([*links]) == 1, "it has looked 31 times since the break"

    healthy.supervisor._join.send("starting")
    until(lambda: "participant" not in states(cluster), TIMEOUT_S, "nobody trains")
    links = iter([WORKING])
    broken.supervisor.network.await_return(lambda: False)


@pytest.mark.parametrize(
    ("others", "is_needed"),
    [("joining idle", False), ("joining standby", False), ("joining warming", True)],
)
def test_a_job_that_only_regroups_does_not_need_the_node(others: str, is_needed: bool) -> None:
    members = [Mock(state=state, drained=False, domain="") for state in others.split()]
    alone = isolation.Isolation(ruling.Watch([]), Needs(min_nodes=2), lambda: WORKING)
    assert alone._is_needed(Mock(members=members)) is is_needed


@pytest.mark.parametrize(
    ("minutes_ago", "steady_s"),
    [([], 0), ([61], 0), ([59], 30), ([61, 9, 2], 60), ([5, 4, 3, 2], 240), ([1] * 20, 300)],
)
def test_the_link_must_hold_for_longer_each_time(minutes_ago: list[int], steady_s: int) -> None:
    assert isolation.probation_s([-60.0 * one for one in minutes_ago], 0.0, 600.0) == steady_s


def test_the_others_keep_the_port_open_that_the_node_knows(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken, healthy = cut_off(cluster, monkeypatch)
    healthy.enters()
    assert broken.supervisor.network._isolation is not None
    (known,) = broken.supervisor.network._isolation.watch.peers
    socket.create_connection((known.host, known.port), TIMEOUT_S).close()


def test_a_test_that_passes_closes_no_port_because_a_refusal_means_that_a_node_is_back(
    cluster: Cluster,
) -> None:
    hosts = pair(cluster)
    fail_twice(hosts)
    for host in hosts:
        host.enters()
        assert host.supervisor.network._listener is not None


def test_the_wait_of_a_node_without_a_link_ends_with_the_job_or_with_its_time(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken, _ = cut_off(cluster, monkeypatch)
    broken.supervisor.network.await_return(lambda: True)
    client = broken.node.client
    client.options = dataclasses.replace(client.options, join_timeout_s=0.1)
    with pytest.raises(JoinTimeout, match=r"ib0 has no link, and it has waited 0\.1 s"):
        broken.supervisor.network.await_return(lambda: False)


def test_a_node_whose_own_pings_pass_a_firewall_does_not_return_at_once(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ping_all(peers: dict[int, PingTarget], *_: object) -> dict[int, str]:
        return {rank: "timed out" for rank, peer in peers.items() if peer.name == "b"}

    monkeypatch.setattr(ruling, "CUT_OFF_S", 0.1)
    monkeypatch.setattr(ping, "ping_all", ping_all)
    hosts = _, closed = pair(cluster)
    fail_and_never_connect(hosts)
    closed.gets(Do.RELEASE)
    looks = iter([False, True])
    closed.supervisor.network.await_return(looks.__next__)
    assert not [*looks]


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_node_stops_waiting_for_others_that_have_left_the_job(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_drained: bool
) -> None:
    monkeypatch.setattr(isolation, "ASK_S", 0.0)
    broken, healthy = cut_off(cluster, monkeypatch)
    healthy.enters()
    monkeypatch.setattr(ping, "ping_all", lambda peers, *_: dict.fromkeys(peers, "timed out"))
    plug(broken, WORKING)
    looks = iter([False, False, True])
    broken.supervisor.network.await_return(looks.__next__)
    assert not [*looks]
    if is_drained:
        cluster.servers[0].rdzv("drain", "b", "--run", "job", "--yes", "--force", "--now")
    else:
        healthy.supervisor.close()
        healthy.node.close("drained", "", None, TIMEOUT_S)
    broken.supervisor.network.await_return(iter([False]).__next__)


def test_a_node_whose_port_flaps_gives_up_before_all_do(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    hosts = a, b = pair(cluster)
    for _ in range(ruling.FLAPPING_WORLDS - 1):
        fail(hosts)
        for host in hosts:
            host.enters()
    plug(b, DEAD)
    fail(hosts)
    b.gets(Do.RELEASE)
    assert a.enters().environment["WORLD_SIZE"] == "1"
    until(lambda: "so the job does not wait" in caplog.text, TIMEOUT_S, "the log says why")


@pytest.mark.parametrize("at_last", [DEAD, WORKING])
def test_even_a_node_that_is_needed_gives_up_for_its_flapping_port_before_all_do(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, at_last: TrainingAddress
) -> None:
    monkeypatch.setattr(ruling, "CUT_OFF_S", 0.1)
    cluster.server()
    hosts = healthy, broken = [Host(cluster, name, min_nodes=2) for name in "ab"]
    for _ in range(RETRIES_MAX - 1):
        for host in hosts:
            host.enters()
        until(
            lambda: all(one.node.network.has_trained for one in hosts),
            TIMEOUT_S,
            "both have the state",
        )
        plug(broken, DEAD)
        found = cluster.servers[0].log.count("separates")
        fail(hosts)
        until(
            lambda: broken.has_order or cluster.servers[0].log.count("separates") > found,  # noqa: B023
            TIMEOUT_S, "the next world or a wait",
        )  # fmt: skip
        plug(broken, WORKING)
    assert [host.enters().retries for host in hosts] == [RETRIES_MAX - 1] * 2
    plug(broken, at_last)
    fail(hosts)
    broken.gets(Do.RELEASE)
    assert not healthy.restarts
    named = "the workers of b are still starting, after the network cut off b"
    until(lambda: named in status(cluster), TIMEOUT_S, "the status says why")
    Host(cluster, "c", min_nodes=2)
    order = healthy.enters()
    assert (order.retries, order.outdated) == (0, False)


@pytest.mark.parametrize("has_trained", [False, True])
def test_a_node_whose_link_dies_again_as_it_returns_uses_up_no_restart(
    cluster: Cluster, has_trained: bool
) -> None:
    hosts = holder, back = pair(cluster)
    until(lambda: back.node.network.has_trained, TIMEOUT_S, "both have trained")
    back.supervisor._new, back.node.network.has_trained = True, has_trained
    plug(back, DEAD)
    fail_and_never_connect(hosts)
    assert holder.enters().environment["WORLD_SIZE"] == ("1" if has_trained else "2")
    until(lambda: back.restarts is has_trained, TIMEOUT_S, "it asks for a free restart")


def test_a_node_counts_as_returning_only_a_few_times_after_it_saw_the_network_return(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "probation_s", lambda *_: 0.0)
    broken, healthy = cut_off(cluster, monkeypatch)
    healthy.enters()
    server = Mock()
    later = monitor.NetworkMonitor(broken.node, broken.pool, server, lambda *_: None, lambda: False)
    cluster.callback(later.close)

    def comes_as_returning(address: TrainingAddress) -> bool:
        plug(broken, address)
        broken.supervisor.network.await_return(lambda: True)
        later.check(Mock(ended=None), 2, has_state=False)
        return bool(server.meet.call_args.args[2].is_returning)

    assert not comes_as_returning(DEAD)
    said = [comes_as_returning(WORKING) for _ in range(monitor.RETURNS_MAX + 1)]
    assert said == [True] * monitor.RETURNS_MAX + [False]
    later.note_success()
    assert comes_as_returning(WORKING)


def test_a_node_with_another_format_spoils_only_the_test(cluster: Cluster) -> None:
    hosts = _, other = pair(cluster)
    meet = other.supervisor._server.meet

    def meet_in_other_format(generation: Generation, name: Any, value: object, *rest: Any) -> Any:
        return meet(generation, name, [value] if name == "addresses" else value, *rest)

    vars(other.supervisor._server)["meet"] = meet_in_other_format
    fail_twice(hosts)
    assert [host.enters().retries for host in hosts] == [2, 2]


def test_a_link_that_the_job_may_not_need_delays_nothing(cluster: Cluster) -> None:
    host, _ = pair(cluster)
    plug(host, DEAD)
    host.supervisor.network.await_return(lambda: pytest.fail("it waits"))
