"""Jobs in a row under one run id: their nodes and their keys."""

import pytest

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Error, Join, KvAdd, KvCount, KvNumber, Launch
from tests.lab import Lab, Node, policy


def half_finished(lab: Lab) -> Node:
    """Host a has finished and left. Returns the node of host b."""
    a, b = (lab.node(name).join(launch=Launch(script="train")) for name in "ab")
    a.leave()
    return b


def number(node: Node, ask: KvAdd | KvCount) -> int:
    reply = node.ask(ask)
    assert isinstance(reply, KvNumber)
    return reply.value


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
    assert fast.joined is not None
    assert (fast.joined.group_rank, fast.joined.world_size) == (1, 2)


def test_surplus_nodes_do_not_run_the_job_again() -> None:
    lab = Lab()
    a, b = lab.world("a", "b", rules=policy(2))
    early = lab.node("a", node_id="early").join()
    a.leave()
    spare = lab.node("a", node_id="spare").join(launch=Launch(spare=True))
    elsewhere = lab.node("c").join()
    first, second = (lab.node("a", node_id=one).join() for one in ("a2", "a3"))
    b.leave()
    assert {n.code for n in (early, spare, elsewhere, second)} == {ErrorCode.RUN_FINISHED}
    assert first.answer is None


def test_the_next_job_never_fills_a_place_of_a_job_that_restarts() -> None:
    lab = Lab()
    slow = half_finished(lab)
    fast = lab.node("a", node_id="a2").join()
    slow.join()
    assert fast.code is slow.code is ErrorCode.RUN_FAILED


def test_deferred_joins_keep_their_deadlines_and_must_agree() -> None:
    lab = Lab()
    a, b, c = lab.world("a", "b", "c", rules=policy(3))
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
def test_after_the_loss_of_all_nodes_only_a_new_start_of_a_job_that_ran_has_fresh_keys(
    formed: bool, returns: bool, writes_first: bool
) -> None:
    lab = Lab()
    a = lab.node("a", rules=policy(1 if formed else 2)).join()
    a.ask(KvAdd(key="n", delta=1))
    a.lose()
    lab.advance(6)
    assert lab.status().phase == "ended"
    node = a.hello() if returns else lab.node("b")
    if writes_first:
        node.ask(KvAdd(key="new", delta=1))
    assert number(node.join(), KvCount()) == (returns or not formed) + writes_first


def test_a_node_of_the_last_job_that_leaves_does_not_fail_the_next_one_while_it_forms() -> None:
    lab = Lab()
    a, b = lab.world("a", "b", rules=policy(2, 3))
    a.leave()
    b.leave()
    a.join()
    b.join()
    a.leave()
    assert b.answer is None


def test_run_keys_last_until_the_last_finished_node_has_left() -> None:
    lab = Lab()
    for count, node in enumerate(lab.world("a", "b", rules=policy(2)), 1):
        node.finish()
        assert number(node, KvAdd(key="n", delta=1)) == count
        node.leave()
    assert number(lab.node("next"), KvCount()) == 0


@pytest.mark.parametrize("launch", [None, Launch(script="train", opaque=True)])
def test_a_successor_with_the_same_command_is_a_replacement_if_the_job_restarts(
    launch: Launch | None,
) -> None:
    lab = Lab()
    b, a = (lab.node(name, hint=rank).join(launch=launch) for rank, name in enumerate("ba"))
    a.leave()
    again = lab.node("a", node_id="a2", hint=1).join(launch=launch)
    b.join(launch=launch)
    assert again.joined is not None
    assert (again.joined.group_rank, again.joined.world_size) == (1, 2)


@pytest.mark.parametrize("finish_comes_last", [False, True])
def test_run_keys_end_if_the_last_survivor_finishes(finish_comes_last: bool) -> None:
    lab = Lab()
    a, b = lab.world("a", "b", rules=policy(2))
    a.ask(KvAdd(key="n", delta=1))
    a.leave("drained" if finish_comes_last else "finished")
    b.leave("finished" if finish_comes_last else "drained")
    assert number(lab.node("visitor"), KvCount()) == (0 if finish_comes_last else 1)
