"""Tests of consecutive jobs under one run id."""

import pytest
from msgspec.structs import replace

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import (
    Allocation,
    Error,
    Heartbeat,
    Join,
    Joined,
    KvAdd,
    KvCount,
    Launch,
    Progress,
)
from rdzv_server.core.settings import Settings
from tests.lab import RUN, Lab, Node, beat_all, policy, some, value


def half_finished(lab: Lab) -> Node:
    """Host a has finished and left. Returns the node of host b."""
    a, b = (lab.node(name).join(launch=Launch(script="train")) for name in "ab")
    a.leave()
    return b


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("node_id", ["a", "a2"])
def test_the_next_job_of_a_fast_host_waits_for_the_slow_one(node_id: str, restart: bool) -> None:
    lab, rules, launch = Lab(), policy(1, 2), Launch(script="eval", exclusive=True)
    slow = half_finished(lab)
    fast = lab.node("a", node_id=node_id, incarnation=2, rules=rules, hint=1).join(launch=launch)
    if restart:
        lab.restart()
        slow.resume()
        fast.resume()
        fast.join(launch=launch)
    slow.leave()
    lab.node("b", node_id="b2", rules=rules, hint=0).join(launch=launch)
    assert (fast.assignment.group_rank, fast.assignment.world_size) == (1, 2)


@pytest.mark.parametrize("restart", [False, True])
def test_the_next_job_forms_although_its_nodes_enter_one_by_one(restart: bool) -> None:
    lab, rules = Lab(Settings(answers_per_step=1)), policy(4)
    *fast, slow = (lab.node(name, rules=rules).join() for name in "abcd")
    lab.advance(0.1)
    for node in fast:
        node.leave()
    following = [lab.node(name, node_id=f"{name}2", rules=rules).join() for name in "abc"]
    slow.leave()
    assert len(lab.run().successors) == 2
    if restart:
        lab.restart()
        for node in following:
            node.resume().join()
    following.append(lab.node("d", node_id="d2", rules=rules).join())
    lab.advance(0.1)
    assert [node.rank for node in following] == [0, 1, 2, 3]


def test_a_node_of_the_next_job_is_no_standby_of_this_one(lab: Lab) -> None:
    slow = half_finished(lab)
    fast, standby = lab.node("a", node_id="a2").join(), lab.node("c").join()
    lab.advance(1.5)
    news = [some(node.wire.last(Progress)).stands_by_for for node in (fast, standby)]
    assert news == [replace(slow.live_fence(), generation=2), slow.live_fence()]


def test_surplus_nodes_do_not_run_the_job_again(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    early = lab.node("a", node_id="early").join()
    a.leave()
    spare = lab.node("a", node_id="spare").join(launch=Launch(spare=True))
    elsewhere = lab.node("c").join()
    first, second = (lab.node("a", node_id=one).join() for one in ("a2", "a3"))
    b.leave()
    assert {n.code for n in (early, spare, elsewhere, second)} == {ErrorCode.RUN_FINISHED}
    assert first.answer is None


def test_the_next_job_never_fills_a_place_of_a_job_that_restarts(lab: Lab) -> None:
    slow = half_finished(lab)
    fast = lab.node("a", node_id="a2").join()
    slow.join()
    assert slow.code is ErrorCode.RUN_FAILED
    assert lab.node("b", node_id="b2").join().live_fence() == fast.live_fence()


def test_another_job_is_refused_if_a_preempted_node_may_come_back(lab: Lab) -> None:
    slow = half_finished(lab)
    fast = lab.node("a", node_id="a2").join()
    slow.leave("drained")
    assert fast.code is ErrorCode.RUN_FAILED


def test_deferred_joins_keep_their_deadlines_and_must_agree(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    a.leave()
    b.leave()
    first = lab.node("a", node_id="a2")
    first.ask(Join(policy=policy(2), timeout_ms=2000))
    second = lab.node("b", node_id="b2", rules=policy(4)).join()
    lab.advance(1.5)
    c.finish()
    assert second.code is ErrorCode.POLICY_MISMATCH
    lab.advance(1)
    assert [error.code for error in first.wire.all(Error)] == [ErrorCode.JOIN_TIMEOUT]


@pytest.mark.parametrize("writes_first", [False, True])
@pytest.mark.parametrize("returns", [False, True])
@pytest.mark.parametrize("formed", [False, True])
def test_run_keys_are_reset_only_when_new_nodes_restart_a_lost_job(
    lab: Lab, formed: bool, returns: bool, writes_first: bool
) -> None:
    a = lab.node("a", rules=policy(1 if formed else 2)).join()
    a.ask(KvAdd(key="n", delta=1))
    a.lose()
    lab.advance(6)
    assert lab.status().phase == "ended"
    node = a.hello() if returns else lab.node("b")
    if writes_first:
        node.ask(KvAdd(key="new", delta=1))
    assert value(node.join().ask(KvCount())) == (returns or not formed) + writes_first


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("has_standby", [False, True])
def test_b19_a_job_that_is_started_again_within_the_lease_inherits_no_keys(
    lab: Lab, has_standby: bool, restarts: bool
) -> None:
    old = lab.world("a", "b", "c", rules=policy(3))
    old[0].ask(KvAdd(key="n", delta=1))
    standbys = [lab.node("standby", rules=policy(3)).join()] if has_standby else []
    lab.advance(1)
    if restarts:
        lab.restart()
        for node in standbys:
            node.resume().join()
    else:
        for node in old:
            node.lose()
    lab.advance(0.5)
    new = [lab.node(name, rules=policy(3)).join() for name in "xyz"[len(standbys) :]]
    for _ in range(20):
        lab.advance(1)
        for node in (*standbys, *new):
            node.ask(Heartbeat())
    assert new[0].assignment.world_size == 3
    assert value(new[0].ask(KvCount())) == has_standby
    assert bool(lab.reported("keys_dropped")) != has_standby


def test_a_standby_that_came_after_the_last_heartbeat_of_a_node_keeps_its_keys(lab: Lab) -> None:
    (a,) = lab.world("a", rules=policy(1))
    a.ask(KvAdd(key="n", delta=1))
    lab.advance(a.lease_s / 4)
    standby = lab.node("standby", rules=policy(1)).join()
    for _ in range(20):
        lab.advance(1)
        standby.ask(Heartbeat())
    assert standby.assignment.world_size == 1
    assert value(standby.ask(KvCount())) == 1


def test_a_lost_job_keeps_its_keys_if_its_standby_returns_first(lab: Lab) -> None:
    (a,) = lab.world("a", rules=policy(1))
    standby = lab.node("standby", rules=policy(1)).join()
    a.ask(KvAdd(key="n", delta=1))
    standby.lose()
    a.lose()
    lab.advance(6)
    assert lab.status().phase == "ended"
    standby.hello().join(stood_by=1)
    assert value(a.hello().join().ask(KvCount())) == 1
    assert not lab.reported("keys_dropped")


def test_a_leaving_node_of_the_last_job_does_not_fail_the_next(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(2, 3))
    a.leave()
    b.leave()
    a.join()
    b.join()
    a.leave()
    assert b.answer is None


def test_run_keys_last_until_the_last_finished_node_has_left(lab: Lab) -> None:
    for count, node in enumerate(lab.world("a", "b"), 1):
        node.finish()
        assert value(node.ask(KvAdd(key="n", delta=1))) == count
        node.leave()
    assert value(lab.node("next").ask(KvCount())) == 0


@pytest.mark.parametrize("launch", [None, Launch(script="train", opaque=True)])
def test_a_successor_with_the_same_command_joins_a_restart(lab: Lab, launch: Launch | None) -> None:
    b, a = (lab.node(name, hint=rank).join(launch=launch) for rank, name in enumerate("ba"))
    a.leave()
    again = lab.node("a", node_id="a2", hint=1).join(launch=launch)
    b.join(launch=launch)
    assert (again.assignment.group_rank, again.assignment.world_size) == (1, 2)


@pytest.mark.parametrize("finish_comes_last", [False, True])
def test_run_keys_end_if_the_last_survivor_finishes(lab: Lab, finish_comes_last: bool) -> None:
    a, b = lab.world("a", "b")
    a.ask(KvAdd(key="n", delta=1))
    a.leave("drained" if finish_comes_last else "finished")
    b.leave("finished" if finish_comes_last else "drained")
    assert value(lab.node("visitor").ask(KvCount())) == (0 if finish_comes_last else 1)


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("survivor_dies", [False, True])
def test_the_next_job_waits_until_a_failed_one_has_stopped(
    lab: Lab, survivor_dies: bool, restart: bool
) -> None:
    a, b = lab.world("a", "b")
    a.leave("failed")
    fast = lab.node("a", node_id="a2", rules=policy(1)).join()
    if restart:
        lab.restart()
        b.resume()
        fast.resume().join()
    assert fast.answer is None
    if survivor_dies:
        b.lose()
        lab.advance(2)
    else:
        assert b.join().code is ErrorCode.RUN_FAILED
    assert fast.assignment.world_size == 1


@pytest.mark.parametrize(("below_min", "spare"), [("wait", False), ("stop", True)])
def test_a_failed_node_can_still_be_replaced(lab: Lab, below_min: str, spare: bool) -> None:
    a, b = lab.world("a", "b", rules=policy(2, below_min=below_min))
    a.leave("failed")
    new = lab.node("a", node_id="a2", rules=a.rules).join(launch=Launch(spare=spare))
    assert b.join().live_fence() == new.live_fence()


def test_a_lost_node_that_returns_in_time_still_saves_its_job(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c", rules=policy(2, 3))
    a.leave("failed")
    b.lose()
    lab.advance(2)
    b.hello().join()
    c.join()
    lab.advance(2.5)
    assert b.live_fence() == c.live_fence()


def test_a_declared_spare_is_not_taken_for_a_duplicate_agent(lab: Lab) -> None:
    for node_id in "ab":
        lab.node("host", node_id=node_id).join()
    assert not lab.node("other").join(launch=Launch(spare=True)).notices


@pytest.mark.parametrize(
    ("hosts", "restart", "waits_s"),
    [("ab", True, 2), ("aa", False, 2), ("ab", False, 15)],
    ids=["disconnected", "silent", "kept by a server that hears nobody"],
)
def test_a_job_that_meets_a_dying_one_gets_in_with_the_same_request(
    lab: Lab, hosts: str, restart: bool, waits_s: float
) -> None:
    for number, host in enumerate(hosts):
        lab.node(host, node_id=f"n{number}", rules=policy(2)).join()
    if restart:
        lab.restart()
    lab.advance(3)
    new, ask, began = lab.node("c", lease_s=15), Join(policy=policy(1), timeout_ms=60_000), lab.now
    new.ask(ask, 900)
    while isinstance(reply := new.wire.replies(900)[-1], Error):
        assert "Try again" in reply.action, "an older client does not repeat it"
        assert reply.retry_after_ms
        beat_all(lab, [new], reply.retry_after_ms / 1000, every=reply.retry_after_ms / 2000)
        new.ask(ask, 900)
    assert isinstance(reply, Joined)
    assert lab.now - began == pytest.approx(waits_s, abs=1)


def test_a_mismatch_is_final_once_a_node_of_the_job_is_back(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    lab.restart()
    a.resume()
    assert not some(lab.node("c", rules=policy(1)).join().error).retry_after_ms


def test_a_join_is_not_put_off_beyond_its_timeout(lab: Lab) -> None:
    lab.world("a", "b")
    lab.restart()
    error = some(lab.node("c", rules=policy(1)).join(timeout_ms=1000).error)
    assert not error.retry_after_ms
    assert "they expire in 5.0 s" in error.action


AGENT = Launch(script="train", job="7")


def revived(lab: Lab, kind: str, launch: Launch = AGENT) -> tuple[Node, Node, Node]:
    """Host a leaves and starts again, and d takes its place. Return the nodes of a, b and d."""
    a, b = (node.join(launch=AGENT) for node in lab.nodes("a", "b"))
    a.leave(kind)
    again = lab.node("a", node_id="a2").join(launch=launch)
    d = lab.node("d").join(launch=AGENT)
    assert b.join(launch=AGENT).live_fence() == d.live_fence()
    return again, b, d


@pytest.mark.parametrize(
    ("kind", "launch", "replaces"),
    [("failed", AGENT, True), ("finished", AGENT, False), ("failed", Launch(script="x"), False)],
)
def test_only_a_restarted_host_stands_by_for_a_revived_job(
    lab: Lab, kind: str, launch: Launch, replaces: bool
) -> None:
    again, b, d = revived(lab, kind, launch)
    d.leave("drained")
    b.join(launch=AGENT)
    if replaces:
        assert again.live_fence() == b.live_fence()
    else:
        assert b.answer is None


def test_a_host_that_failed_is_never_a_certain_spare(lab: Lab) -> None:
    again, b, d = revived(lab, "failed")
    spare = lab.node("e").join(launch=AGENT)
    b.finish()
    d.finish()
    assert again.code is ErrorCode.RUN_FINISHED
    assert [node.error and node.error.same_launch for node in (again, spare)] == [False, True]


@pytest.mark.parametrize("order", ["abd", "bad", "bda"])
@pytest.mark.parametrize("launch", [AGENT, Launch(script="other")])
def test_a_server_restart_does_not_change_who_stands_by_for_a_revived_job(
    lab: Lab, launch: Launch, order: str
) -> None:
    a, b = (node.join(launch=AGENT) for node in lab.nodes("a", "b"))
    a.leave("failed")
    again = lab.node("a", node_id="a2").join(launch=launch)
    d = lab.node("d").join(launch=AGENT)
    lab.restart()
    for node in ({"a": again, "b": b, "d": d}[name] for name in order):
        node.resume().join(launch=launch if node is again else AGENT)
    assert b.live_fence() == d.live_fence()
    assert again.answer is None
    d.leave("drained")
    b.join(launch=AGENT)
    assert (again.joined is not None) == (launch is AGENT)


def test_a_successor_joins_a_restart_that_began_before_it_had_reconnected(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    fence = b.live_fence()
    a.leave()
    again = lab.node("a", node_id="a2").join()
    lab.restart()
    b.resume().join(last=fence)
    assert again.resume().join().live_fence() == b.live_fence()


def test_waiting_hosts_keep_one_copy_of_the_next_jobs_lists(lab: Lab) -> None:
    *fast, slow = lab.world("a", "b", "c")
    for node in fast:
        node.leave()
    for name in "ab":
        allocation = Allocation(source="LIST", me=name, size=3, nodes="a,b,c")
        node = lab.node(name, node_id=f"{name}2", rules=policy(3), expected=list("abc"))
        node.join(allocation=allocation)
    run = lab.core.tables.runs[RUN]
    kept = [some(member.deferred) for member in run.successors.values()]
    assert [bool(ask.expected_nodes or some(ask.allocation).nodes) for ask in kept] == [False, True]
    slow.leave()
    assert (list(run.expected), some(run.allocation).nodes) == (list("abc"), "a,b,c")


@pytest.mark.parametrize("connects_first", [False, True])
def test_a_standby_does_not_repeat_a_job_that_finished_during_a_server_restart(
    lab: Lab, connects_first: bool
) -> None:
    a, b, standby = (lab.node(name).join(launch=AGENT) for name in "abs")
    lab.restart()
    if connects_first:
        standby.resume()
    for node in (a, b):
        node.resume().finish()
    if not connects_first:
        standby.resume()
    error = some(standby.join(launch=AGENT).error)
    assert (error.code, error.same_launch) == (ErrorCode.RUN_FINISHED, True)


@pytest.mark.parametrize("old_client", [False, True])
def test_a_standby_that_was_cut_off_does_not_repeat_the_job_that_finished(
    lab: Lab, old_client: bool
) -> None:
    for node in [lab.node(name).join(launch=AGENT) for name in "ab"]:
        node.finish()
    job = None if old_client else lab.run().fence
    standby = lab.node("standby").join(launch=AGENT, stood_by=2, stood_by_for=job)
    assert standby.code is ErrorCode.RUN_FINISHED


def test_a_successor_that_was_cut_off_still_runs_the_next_job(lab: Lab) -> None:
    slow = half_finished(lab)
    fast = lab.node("a", node_id="a2").join(launch=AGENT)
    lab.advance(2)
    news = some(fast.progress)
    fast.leave("drained")
    slow.leave()
    again = lab.node("a", node_id="a3")
    assert again.join(launch=AGENT, stood_by=2, stood_by_for=news.stands_by_for).code is None


def test_an_earlier_job_in_a_backup_does_not_send_the_standby_of_a_later_one_away(lab: Lab) -> None:
    for node in [lab.node(name).join(launch=AGENT) for name in "ab"]:
        node.finish()
    later = replace(some(lab.run().fence), generation=7)
    assert lab.node("standby").join(launch=AGENT, stood_by=2, stood_by_for=later).code is None
