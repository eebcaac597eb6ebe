"""Real supervisors and a real server. The tests play the workers."""

import copy
import dataclasses
import math
import signal
import threading
import time
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

from rdzv.engine.latch import Latch
from rdzv.torch.handler import RdzvHandler
from rdzv.torch.inprocess.agent.absence import NO_CLEANUP, Absence
from rdzv.torch.inprocess.agent.entry import EntryDeadline
from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.agent.shapes import PAUSE_KEY, STATE_KEY, NodeShape, ranks_of
from rdzv.torch.inprocess.agent.supervisor import Supervisor
from rdzv.torch.inprocess.channel import Did, Do, new_socket
from rdzv.torch.inprocess.patience import LEAVING_S, PROGRESS_STEPS, RETRY_DELAYS_S
from rdzv.torch.node import Node
from rdzv_proto import messages as msg
from rdzv_proto.limits import REJOIN_S
from tests.kit.cluster import Cluster
from tests.kit.wait import TIMEOUT_S, stays, until
from tests.lab import some
from tests.unit.client.torch.inprocess.agent.hosts import Host, pair

pytestmark = pytest.mark.torch


def replace_beside(cluster: Cluster, other: Host, busy: Host) -> Host:
    """Let a spare take the other's place in a world that the busy worker does not enter."""
    spare = Host(cluster, "c")
    spare.gets(Do.STAND_BY)
    other.sock.close()
    busy.shuts()
    busy.gets(Do.ENTER)
    spare.gets(Do.ENTER)
    spare.say(Did.ENTER)
    return spare


def broken_pair(cluster: Cluster) -> tuple[Host, Host]:
    """Return two nodes that have shut their gates after a failed collective."""
    hosts = pair(cluster)
    hosts[0].say(Did.BREAK)
    for host in hosts:
        host.shuts()
    return hosts


def stop_after_one_step(hosts: Sequence[Host]) -> None:
    for host in hosts:
        host.gets(Do.HOLD)
        host.say(Did.HOLD, steps=7)
    for host in hosts:
        host.gets(Do.STOP_AFTER)
        host.say(Did.PAUSE)


def test_s38_no_worker_may_abort_until_the_last_gate_is_shut(cluster: Cluster) -> None:
    a, b = pair(cluster)
    a.say(Did.BREAK, "a link went down")
    a.shuts()
    assert "a link went down" in b.gets(Do.SHUT).text
    assert cluster.servers[0].status("job").waiting_for == ["b"]
    assert not any((a.has_order, a.restarts, b.restarts))
    b.say(Did.SHUT)
    assert not any(host.enters().outdated for host in (a, b))


def test_l14_all_workers_stop_after_the_step_of_the_furthest(cluster: Cluster) -> None:
    a, b = pair(cluster)
    b.supervisor.leave("maintenance")
    for host, steps in ((a, 8), (b, 7)):
        host.gets(Do.HOLD)
        host.say(Did.HOLD, steps=steps)
    assert [host.gets(Do.STOP_AFTER).steps for host in (a, b)] == [8, 8]
    for host in (a, b):
        host.say(Did.PAUSE)
        host.shuts()
    b.gets(Do.RELEASE)
    assert b.supervisor.left == "maintenance"
    assert a.enters().environment["WORLD_SIZE"] == "1"


def test_the_last_nodes_keep_their_places_while_their_workers_save(cluster: Cluster) -> None:
    hosts = pair(cluster)
    for host in hosts:
        host.supervisor.leave("it got SIGTERM")
    stop_after_one_step(hosts)
    for host in hosts:
        host.shuts()
        host.gets(Do.RELEASE)
        assert host.supervisor.left
    assert cluster.servers[0].status("job").participants == len(hosts)
    assert not hosts[0].node.engine.view.ended
    until(lambda: cluster.servers[0].status("job").changing, TIMEOUT_S, "the report of the save")


@pytest.mark.parametrize("case", ["alone", "signalled", "leaving", "replaceable"])
def test_a_failed_worker_is_killed_soon_only_if_the_job_has_its_state(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    host, other = pair(cluster)
    if case == "alone":
        other.sock.close()
        host.shuts()
        host.enters()
    killed: list[bool] = []
    monkeypatch.setattr(host.supervisor._pool, "kill", lambda: killed.append(True))
    host.sets_timeout(0.01)
    if case == "signalled":
        host.supervisor.note_signal()
    elif case == "leaving":
        host.supervisor._departure.asked = "it got SIGTERM"
    host.say(Did.FAIL, "a bad shard")
    until(lambda: host.supervisor._over, TIMEOUT_S, "the failure is known")
    if case == "replaceable":
        until(lambda: killed, TIMEOUT_S, "the worker is killed")
    else:
        stays(lambda: not killed, 0.5, "the worker saves")


def test_a_worker_that_does_not_answer_costs_only_its_own_node_a_restart(cluster: Cluster) -> None:
    a, b = pair(cluster, timeout_s=2.0)
    a.say(Did.BREAK)
    a.shuts()
    assert a.enters().environment["WORLD_SIZE"] == "1"
    until(lambda: b.restarts, TIMEOUT_S, "b is handed back to torchrun")
    assert not a.restarts


def test_a_suspension_does_not_use_up_the_time_to_answer(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair(cluster)
    a.say(Did.BREAK)
    a.shuts()
    b.gets(Do.SHUT)
    poll, pollers = b.pool.poll, list[threading.Thread]()

    def suspended_once(timeout_s: float | None) -> None:
        pollers.append(threading.current_thread())
        poll(timeout_s)

    def monotonic() -> float:
        return time.monotonic() + 10 * TIMEOUT_S * (threading.current_thread() in pollers)

    monkeypatch.setattr(b.pool, "poll", suspended_once)
    clock = SimpleNamespace(monotonic=monotonic)
    monkeypatch.setattr("rdzv.torch.inprocess.agent.supervisor.time", clock)
    until(lambda: len(pollers) > 1 or b.restarts, TIMEOUT_S, "b runs again")
    assert not b.restarts
    b.say(Did.SHUT)
    assert b.gets(Do.ENTER).environment["WORLD_SIZE"] == "2"


def test_a_worker_with_the_only_state_may_take_long_to_answer(cluster: Cluster) -> None:
    other, busy = pair(cluster, timeout_s=2.0)
    until(lambda: busy.supervisor._up, TIMEOUT_S, "it has the state")
    other.node.leave("failed", "")
    busy.gets(Do.SHUT)
    stays(lambda: not busy.restarts, 3.5, "a call holds the GIL")
    busy.say(Did.SHUT)
    assert not busy.enters().outdated


def test_the_loop_completes_on_all_nodes_or_on_none(cluster: Cluster) -> None:
    a, b = pair(cluster)
    a.say(Did.COMPLETE)
    cluster.servers[0].wait_for_arrivals("job", "rdzv/elastic/complete", 1)
    b.sock.close()
    a.shuts()
    a.enters()
    assert not b.restarts, "torchrun must see the failure itself, and count it"
    a.say(Did.COMPLETE)
    a.gets(Do.FINISH)


def test_the_loop_ends_although_the_server_never_answers(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, _ = pair(cluster)
    monkeypatch.setattr("rdzv.torch.inprocess.agent.supervisor.COMPLETE_S", 0)
    a.sets_timeout(0)
    monkeypatch.setattr(a.supervisor._server, "meet", lambda *_: Latch())
    a.say(Did.COMPLETE)
    a.gets(Do.FINISH)


def test_a_node_that_is_leaving_does_not_wait_long_for_a_silent_server(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, _ = pair(cluster)
    a.sets_timeout(10 * TIMEOUT_S)
    monkeypatch.setattr("rdzv.torch.inprocess.agent.last_step.AGREE_S", 0)
    monkeypatch.setattr(a.supervisor._server, "meet", lambda *_: Latch())
    a.supervisor.leave("it got SIGTERM")
    a.gets(Do.HOLD)
    a.say(Did.HOLD, steps=3)
    a.shuts()
    a.gets(Do.RELEASE)


def test_the_rest_of_a_node_is_stopped_if_torchrun_misses_a_death(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    signals: list[int] = []
    monkeypatch.setattr(
        "rdzv.torch.inprocess.agent.pool.os",
        SimpleNamespace(kill=lambda _, one: signals.append(one)),
    )
    cluster.server()
    host = Host(cluster, "c", timeout_s=0.1, workers=2)
    dead = host.sock
    host.attach(cluster, 1, 2)
    until(lambda: host.supervisor._pool.complete, TIMEOUT_S, "both have attached")
    dead.close()
    until(lambda: signals, TIMEOUT_S, "the other worker gets a signal")
    assert signals[0] == signal.SIGTERM


def test_a_worker_that_keeps_its_siblings_waiting_at_the_end_is_named(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv.torch.inprocess.agent.supervisor.COMPLETE_S", 0)
    cluster.server()
    host, other = Host(cluster, "a", workers=2), Host(cluster, "b")
    host.attach(cluster, 1, 2)
    other.enters()
    host.enters()
    lines: list[str] = []
    monkeypatch.setattr(host.supervisor, "_log", lambda _, text: lines.append(text))
    host.say(Did.COMPLETE)
    until(lambda: any("same number of steps" in one for one in lines), TIMEOUT_S, "a warning")
    assert not host.has_order


def test_a_stranger_on_the_socket_changes_nothing(cluster: Cluster) -> None:
    hosts = pair(cluster)
    with new_socket() as sock:
        sock.connect(f"\0{hosts[0].pool.address}")
        sock.send(b"\xc1 nonsense")
        assert sock.recv(1) == b""
    for host in hosts:
        host.say(Did.COMPLETE)
    for host in hosts:
        host.gets(Do.FINISH)


def test_ranks_follow_the_sizes_and_roles_of_the_nodes() -> None:
    shapes = [NodeShape("trainer", 4), NodeShape("reader", 1), NodeShape("trainer", 2)]
    assert ranks_of(shapes, 2, 1) == {
        "RANK": 6, "WORLD_SIZE": 7, "GROUP_RANK": 2, "GROUP_WORLD_SIZE": 3, "ROLE_RANK": 5,
        "ROLE_WORLD_SIZE": 6,
    }  # fmt: skip


def test_a_node_that_was_about_to_leave_lets_a_completed_job_finish(cluster: Cluster) -> None:
    a, b = pair(cluster)
    b.supervisor.leave("it got SIGTERM")
    for host in (a, b):
        host.gets(Do.HOLD)
    for host in (a, b):
        host.say(Did.COMPLETE)
    b.gets(Do.FINISH)
    b.gets(Do.RELEASE)
    with new_socket() as sock:  # Its answer shows that the thread has moved on.
        sock.connect(f"\0{b.pool.address}")
        sock.send(b"\xc1")
        assert sock.recv(1) == b""
    assert not b.supervisor.left
    a.gets(Do.FINISH)
    a.gets(Do.RELEASE)
    b.node.leave("drained", "")
    until(lambda: a.node.engine.view.ended, TIMEOUT_S, "a hears of it")
    assert not a.restarts


def test_a_spare_stays_outdated_when_the_server_loses_its_state(cluster: Cluster) -> None:
    hosts = pair(cluster)
    spares = Host(cluster, "c"), Host(cluster, "d")
    for spare in spares:
        spare.gets(Do.STAND_BY)
    for host in hosts:
        host.supervisor.close()
    cluster.servers[0].restart()  # It keeps the places for their former holders for half a minute.
    assert all(spare.enters().outdated for spare in spares)


def test_a_worker_that_has_counted_fewer_steps_does_not_hold_up_a_pause(cluster: Cluster) -> None:
    cluster.server()
    ahead, other = Host(cluster, "a", workers=2), Host(cluster, "b")
    behind = copy.copy(ahead)
    behind.attach(cluster, 1, 2)
    for host in (ahead, behind, other):
        host.enters()
    other.node.client.generation.kv.set(PAUSE_KEY, "a test")  # type: ignore[union-attr]
    for host, steps in ((ahead, 42), (behind, 40), (other, 40)):
        host.gets(Do.HOLD)
        host.say(Did.HOLD, steps=steps)
    ahead.gets(Do.STOP_AFTER)
    ahead.say(Did.PAUSE)
    ahead.shuts()


def test_failed_collectives_are_in_a_row_only_without_progress_between(cluster: Cluster) -> None:
    hosts, retries = pair(cluster), []
    for steps in (0, 1, 200, 0, 200):
        hosts[0].say(Did.BREAK, "a timeout", steps)
        for host in hosts:
            host.shuts()
        retries.append([host.enters().retries for host in hosts])
    assert retries == [[count, count] for count in (1, 2, 1, 2, 1)]


@pytest.mark.parametrize("connects", [False, True])
def test_only_worlds_that_cannot_connect_are_retried_slowly(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, connects: bool
) -> None:
    monkeypatch.setitem(RETRY_DELAYS_S, 2, 10 * TIMEOUT_S)
    hosts = a, b = broken_pair(cluster)
    for host in hosts:
        host.gets(Do.ENTER)
        host.say(Did.ENTER)
        if connects:
            host.say(Did.CONNECT)
    a.say(Did.BREAK, "connection refused")
    for host in hosts:
        host.shuts()
    if not connects:
        stays(lambda: not (a.has_order or b.has_order), 1.0, "the network gets time")
        b.supervisor.leave("it got SIGTERM")
    assert a.gets(Do.ENTER).retries == 2


def test_a_planned_change_waits_for_a_step_beyond_the_join_timeout(cluster: Cluster) -> None:
    a, b = pair(cluster)
    a.node.client.options = dataclasses.replace(a.node.client.options, join_timeout_s=0)
    b.node.client.generation.kv.set(PAUSE_KEY, "a test")  # type: ignore[union-attr]
    for host in (a, b):
        host.gets(Do.HOLD)
        host.say(Did.HOLD, steps=5)
    a.gets(Do.STOP_AFTER)
    stays(lambda: not a.has_order, 0.3, "the evaluation goes on")
    a.say(Did.PAUSE)
    a.shuts()


def test_the_time_to_connect_begins_when_all_have_entered_and_ends_before_the_state(
    cluster: Cluster,
) -> None:
    a, b = broken_pair(cluster)
    b.gets(Do.ENTER)
    b.say(Did.ENTER)
    a.gets(Do.ENTER)
    cluster.servers[0].wait_for_arrivals("job", "rdzv/elastic/entered", 1)
    b.supervisor._timeout_s = 0.01
    stays(lambda: not b.has_order, 1.5, "a is still busy")
    b.say(Did.CONNECT)
    a.say(Did.ENTER)
    stays(lambda: not b.has_order, 1.5, "b waits for the state")
    a.supervisor._timeout_s = 0.5
    a.shuts()
    assert "did not connect to all ranks within 1 s" in b.gets(Do.SHUT).text


def test_the_time_to_connect_does_not_run_while_the_server_with_the_store_is_away(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = a, b = broken_pair(cluster)
    for host in hosts:
        host.gets(Do.ENTER)
    monkeypatch.setattr(Node, "store_ended", False)
    a.node.server_store = True
    with monkeypatch.context() as outage:
        outage.setattr(type(a.node.engine), "away_s", 1.0)
        a.say(Did.ENTER)
        a.sets_timeout(0.1)
        b.say(Did.ENTER)
        stays(lambda: not a.has_order, 2.5, "the store does not answer")
    assert "did not connect to all ranks" in a.gets(Do.SHUT).text


@pytest.mark.slow
def test_a_stall_that_the_session_misses_does_not_use_up_the_time_to_connect(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = a, b = broken_pair(cluster)
    for host in hosts:
        host.gets(Do.ENTER)
    monkeypatch.setattr(Node, "store_ended", False)
    monkeypatch.setattr(type(a.node.engine), "away_s", 0.0)
    a.node.server_store = True
    a.say(Did.ENTER)
    a.sets_timeout(3.0)
    b.say(Did.ENTER)
    until(lambda: a.supervisor._retries._connect_by < math.inf, TIMEOUT_S, "its time runs")
    cluster.servers[0].signal(signal.SIGSTOP)
    try:
        stays(lambda: not a.has_order, 8.0, "the store does not answer")
    finally:
        cluster.servers[0].signal(signal.SIGCONT)
    assert "did not connect to all ranks" in a.gets(Do.SHUT).text


def test_a_drain_does_not_wait_for_the_step_of_a_worker_that_hangs(cluster: Cluster) -> None:
    a, b = pair(cluster, timeout_s=3.0)
    assert not cluster.servers[0].rdzv("drain", "b", "--run", "job", "--now", "--yes").returncode
    for host in (a, b):
        host.gets(Do.HOLD)
        host.say(Did.HOLD, steps=5)
    for host in (a, b):
        host.gets(Do.STOP_AFTER)
    for host in (b, a):
        host.shuts()
    assert a.enters().environment["WORLD_SIZE"] == "1"
    b.gets(Do.STAND_BY)


def test_a_busy_worker_with_the_only_state_is_waited_for(cluster: Cluster) -> None:
    other, busy = pair(cluster, timeout_s=2.0)
    until(lambda: busy.supervisor._up, TIMEOUT_S, "it has the state")
    replace_beside(cluster, other, busy)
    stays(lambda: not busy.restarts, 3.5, "the evaluation goes on")
    busy.node.client.options = dataclasses.replace(busy.node.client.options, join_timeout_s=0)
    until(lambda: busy.restarts, TIMEOUT_S, "this wait has a deadline too")


def test_a_newcomer_gets_no_worker_restarted_that_has_no_step_to_stop_at(cluster: Cluster) -> None:
    cluster.server()
    busy = Host(cluster, "a", timeout_s=2.0, last_call_timeout_s=0.1)
    busy.enters()
    until(lambda: busy.supervisor._up, TIMEOUT_S, "it is up")
    new = Host(cluster, "b", last_call_timeout_s=0.1)

    def go_on_without_needing_its_state() -> None:
        busy.gets(Do.ENTER)
        while new._channel.receive().what is not Do.ENTER:  # type: ignore[union-attr]
            pass
        new.world = new.pool.world
        new.say(Did.ENTER)  # Otherwise its own deadline would end the world.
        new.node.client.generation.kv.set(STATE_KEY, "")  # type: ignore[union-attr]

    busy.gets(Do.HOLD)
    busy.say(Did.HOLD)
    busy.shuts()
    go_on_without_needing_its_state()
    stays(lambda: not busy.restarts, 3.5, "its setup goes on")
    new.say(Did.BREAK, "its init has timed out")
    for host in (new, busy):
        host.shuts()
    go_on_without_needing_its_state()
    until(lambda: busy.restarts, TIMEOUT_S, "it counts as hanging")


def test_a_newcomer_without_the_state_leaves_without_a_last_step(cluster: Cluster) -> None:
    other, old = pair(cluster)
    new = Host(cluster, "c")
    new.gets(Do.STAND_BY)
    other.sock.close()
    old.shuts()
    old.enters()
    new.gets(Do.ENTER)
    new.say(Did.ENTER)
    new.supervisor.leave("a test")
    for host in (new, old):
        host.gets(Do.HOLD)
        host.say(Did.HOLD, steps=0)
    new.shuts()


def test_a_newcomer_whose_init_times_out_does_not_make_a_busy_worker_a_hanging_one(
    cluster: Cluster,
) -> None:
    other, busy = pair(cluster)
    spare = replace_beside(cluster, other, busy)
    spare.say(Did.BREAK, "its init has timed out")
    for host in (spare, busy):
        host.shuts()
    assert busy.gets(Do.ENTER).retries == 0
    assert busy.supervisor._entry.is_needed


@pytest.mark.parametrize("shards", [("", ""), ("1", "1"), ("1", "2")], ids=str)
def test_a_busy_worker_is_restarted_once_another_has_brought_the_same_state(
    cluster: Cluster, shards: tuple[str, str]
) -> None:
    hosts = other, busy = pair(cluster, timeout_s=2.0)
    for host, shard in zip(hosts, shards, strict=True):
        host.say(Did.RESTORE, shard)
    other.node.client.generation.kv.set(PAUSE_KEY, "a test")  # type: ignore[union-attr]
    for host in hosts:
        host.gets(Do.HOLD)
        host.say(Did.HOLD)
    for host in hosts:
        host.shuts()
    for host in hosts:
        host.gets(Do.ENTER)
    stays(lambda: not busy.restarts, 3.5, "both evaluate")
    other.say(Did.ENTER)
    if shards[0] == shards[1]:
        until(lambda: busy.restarts, TIMEOUT_S, "the job can do without it")
    else:
        stays(lambda: not busy.restarts, 4.5, "it has the only copy of its shard")


def test_a_spare_waits_for_the_cleanup_of_the_only_node_after_its_failure(cluster: Cluster) -> None:
    host, other = pair(cluster)
    other.node.leave("failed", "")
    host.shuts()
    host.enters()
    host.say(Did.FAIL, "a bad sample")
    host.gets(Do.RELEASE)
    stays(lambda: not host.node.engine.view.ended, 1.0, "the node keeps its place")
    assert host.supervisor._join.stage is None
    host.supervisor.close()
    assert host.supervisor._join.stage == "starting"


def test_the_last_nodes_keep_their_places_also_if_only_their_workers_got_sigterm(
    cluster: Cluster,
) -> None:
    hosts = pair(cluster)
    for host in hosts:
        host.say(Did.SIGTERM)
    stop_after_one_step(hosts)
    for host in hosts:
        host.shuts()
        host.gets(Do.RELEASE)
        assert host.supervisor._join.stage is None


@pytest.mark.parametrize("how", [Did.COMPLETE, Did.EXIT])
def test_workers_that_left_the_loop_alone_get_no_free_restart_for_the_failure_that_follows(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, how: Did
) -> None:
    complete_s = "rdzv.torch.inprocess.agent.supervisor.COMPLETE_S"
    monkeypatch.setattr(complete_s, 0.01)
    stuck, done = pair(cluster)
    killed: list[bool] = []
    monkeypatch.setattr(done.supervisor._pool, "kill", lambda: killed.append(True))
    done.ends_block(how)
    done.gets(Do.FINISH)
    done.gets(Do.RELEASE)
    monkeypatch.setattr(complete_s, 10 * TIMEOUT_S)
    stuck.say(Did.BREAK, "connection closed by peer")
    stuck.shuts()
    until(lambda: done.node.engine.view.ended, TIMEOUT_S, "it hears of the failure")
    assert not done.restarts
    assert not killed
    monkeypatch.setattr(complete_s, 0)
    assert not done.restarts
    assert killed


@pytest.mark.parametrize("other", [Did.COMPLETE, Did.EXIT, Did.BREAK])
@pytest.mark.parametrize("doubt", ["", "signal", "first steps"])
def test_a_doubtful_exit_with_0_is_a_finish_only_if_the_others_complete_the_loop(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, doubt: str, other: Did
) -> None:
    monkeypatch.setattr("rdzv.torch.inprocess.agent.completion.DOUBT_S", TIMEOUT_S)
    stays, stops = pair(cluster)
    stops.say(Did.PROGRESS, steps=None if doubt == "first steps" else PROGRESS_STEPS)
    stops.ends_block(Did.EXIT, "it got a signal" if doubt == "signal" else "")
    stops.gets(Do.FINISH)
    stays.say(other)
    if other is Did.BREAK:
        stays.shuts()
    cause = stops.supervisor.stopped_alone()
    assert doubt in cause if doubt and other is Did.BREAK else not cause


@pytest.mark.parametrize("is_own", [False, True])
def test_an_exit_with_0_keeps_its_save_if_the_later_generation_is_the_nodes_own(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_own: bool
) -> None:
    host, other = pair(cluster)
    supervisor, own = host.supervisor, some(host.node.client.generation).fence
    supervisor._absence._woke_at = math.inf

    def is_overtaken(_: object) -> bool:
        if is_own:
            later = msg.Fence(own.epoch, own.generation + 1)
            supervisor._join.reply = msg.Joined(
                fence=later, previous=own, group_rank=0, world_size=2, elastic=True, digest=b"",
                reason="",
            )  # fmt: skip
        return True

    monkeypatch.setattr(supervisor._absence, "is_overtaken", is_overtaken)
    host.say(Did.EXIT)
    host.gets(Do.CLEAN_UP if is_own else Do.STAND_BY)
    assert not other.has_order


def test_a_doubtful_exit_with_0_is_a_finish_if_another_node_has_finished(cluster: Cluster) -> None:
    done, saves = pair(cluster)
    generation = done.node.client.generation
    assert generation is not None
    done.node.client._calls.ask(msg.Finished(fence=generation.fence), msg.Done, TIMEOUT_S)
    saves.ends_block(Did.EXIT, "it got a signal")
    saves.gets(Do.FINISH)
    assert not saves.supervisor.stopped_alone()


def test_workers_that_are_still_connecting_leave_a_store_that_has_ended(cluster: Cluster) -> None:
    a, b = broken_pair(cluster)
    b.enters()
    a.gets(Do.ENTER)
    a.supervisor._timeout_s = 600
    a.node.server_store, a.node._instance = True, "an earlier server"
    a.say(Did.ENTER)
    assert "the server restarted" in a.gets(Do.SHUT).text


def test_workers_leave_the_store_of_their_first_world_too_if_it_has_ended() -> None:
    pool = Pool()
    pool.close()
    pool.workers.append(worker := cast("Any", SimpleNamespace(said={Did.ENTER: None})))
    me: Any = SimpleNamespace(_pool=pool, _node=SimpleNamespace(store_ended=True))
    me._entry = EntryDeadline()
    Supervisor._note_entry(me, cast("Any", None), [])
    assert "the server restarted" in worker.said[Did.BREAK].text


def test_workers_that_have_completed_the_loop_need_no_new_store(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = pair(cluster)
    for host in hosts:
        host.say(Did.COMPLETE)
    node, supervisor = hosts[0].node, hosts[0].supervisor
    until(lambda: not supervisor.in_charge, TIMEOUT_S, "torchrun has its workers back")
    monkeypatch.setattr(Node, "store_lost", True)
    handler = RdzvHandler.__new__(RdzvHandler)
    handler._node, handler._run = node, "job"
    handler._supervisor = handler._warm_up_port = None
    assert handler.num_nodes_waiting() == 1
    handler._supervisor = supervisor
    assert handler.num_nodes_waiting() == 0


def test_only_the_workers_of_a_node_that_leaves_are_told_so(cluster: Cluster) -> None:
    hosts = pair(cluster)
    hosts[0].supervisor.leave("it got SIGTERM")
    for host in hosts:
        host.gets(Do.HOLD)
        host.say(Did.HOLD, steps=7)
    assert [host.gets(Do.STOP_AFTER).leaves for host in hosts] == [True, False]


def test_s39_a_waiting_node_loses_its_cleanup_only_after_a_long_time_without_a_server(
    cluster: Cluster,
) -> None:
    a, _ = pair(cluster)
    engine = a.node.engine
    a.say(Did.BREAK)
    a.shuts()
    cluster.servers[0].kill()
    until(lambda: not engine.connected, TIMEOUT_S, "the server is gone")
    a.supervisor._paused_at -= 2 * engine.lease_s
    engine.session.reconnect.away_since += TIMEOUT_S
    assert not a.supervisor._left_behind
    engine.session.reconnect.away_since -= TIMEOUT_S + engine.lease_s
    assert a.supervisor._left_behind


def test_s39_a_frozen_worker_leaves_its_node_behind_until_that_has_joined(cluster: Cluster) -> None:
    a, b = pair(cluster)
    a.say(Did.BREAK)
    a.shuts()
    b.gets(Do.SHUT)
    absence = b.supervisor._absence
    until(lambda: absence._late_at < math.inf, TIMEOUT_S, "b waits for its worker")
    absence._late_at -= REJOIN_S
    assert b.supervisor._left_behind
    b.say(Did.SHUT)
    b.gets(Do.ENTER)
    assert not b.supervisor._left_behind


@pytest.mark.parametrize("steps", [False, True])
def test_s39_only_a_step_shows_a_node_without_a_server_that_the_others_are_still_with_it(
    cluster: Cluster, steps: bool
) -> None:
    a, _ = pair(cluster)
    a.say(Did.PROGRESS)
    until(lambda: a.pool.first(Did.PROGRESS), TIMEOUT_S, "the worker trains")
    cluster.servers[0].kill()
    a.gets(Do.REPORT_STEP)
    if steps:
        a.say(Did.STEP)
        until(lambda: not a.pool.awaits_step, TIMEOUT_S, "the step is known")
    a.node.engine.session.reconnect.away_since -= a.node.engine.lease_s + LEAVING_S
    assert a.supervisor._left_behind is not steps


@pytest.mark.parametrize("signalled", [False, True])
def test_the_agent_says_once_why_its_workers_skip_their_cleanup(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, signalled: bool
) -> None:
    a, _ = pair(cluster)
    lines: list[str] = []
    monkeypatch.setattr(a.supervisor, "_log", lambda _, text: lines.append(text))
    monkeypatch.setattr(a.pool, "kill", lambda: None)  # The worker is this process.
    monkeypatch.setattr(Absence, "is_left_behind", lambda *_, **__: True)
    if signalled:
        a.supervisor.note_signal()
    a.say(Did.GIVE_UP)
    until(lambda: a.supervisor._over, TIMEOUT_S, "the workers are handed back")
    assert lines.count(NO_CLEANUP) == 1
