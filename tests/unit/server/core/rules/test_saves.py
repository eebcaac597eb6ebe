"""A world without the training state waits for the workers that may be saving it."""

import pytest

from rdzv.cli.verdict import Fact, judge
from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_server.core.rules.quorum import SAVING
from tests.lab import RUN, Lab, Node, beat_all, expect, policy
from tests.unit.server.core.rules.test_diagnosis import blamed
from tests.unit.server.core.rules.test_elastic import join, training

SAVE_S = 60


def steps_aside(node: Node, *, leaves: bool = True) -> None:
    node.ask(msg.Saving(for_ms=1000 * SAVE_S))
    if leaves:
        node.leave("drained")
    else:
        join(node, workers="starting")


@pytest.mark.parametrize("leaves", [False, True])
@pytest.mark.parametrize("end", ["exits", "is killed"])
def test_a_replacement_waits_and_learns_that_its_checkpoint_may_be_old(
    lab: Lab, leaves: bool, end: str
) -> None:
    rules = policy(1, join_timeout_s=2 * SAVE_S)
    (old,) = training(lab, rules, "a")
    steps_aside(old, leaves=leaves)
    join(new := lab.node("b", rules=rules))
    beat_all(lab, [old, new], SAVE_S - 10)
    assert (new.joined, lab.status().reason) == (None, SAVING)
    assert blamed(lab) == ("Saving", ["a"])
    if end == "exits":
        old.ask(msg.Saving(for_ms=0))
    else:
        old.lose()
        lab.advance(2)
    assert new.assignment.idle_ms == 0


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("end", ["exits", "is killed", "hangs"])
def test_s42_survivors_of_an_ordinary_job_wait_for_the_whole_save_of_a_preempted_node(
    lab: Lab, restart: bool, end: str
) -> None:
    survivor, old = lab.world("a", "b", rules=policy(1, 2, join_timeout_s=4 * SAVE_S))
    first = survivor.live_fence()
    old.ask(msg.Saving(for_ms=1000 * SAVE_S, leaves=True))
    if restart:
        lab.restart()
        survivor.resume()
        old.resume()
    survivor.join()
    beat_all(lab, [survivor, old], SAVE_S - 10)
    assert survivor.answer is None
    assert blamed(lab) == ("Saving", ["b"])
    if end == "exits":
        old.leave("drained", saved=True)
    elif end == "is killed":
        old.lose()
        lab.advance(2)
    else:
        beat_all(lab, [survivor, old], 11)
    assert survivor.live_fence() > first


def test_a_save_that_is_over_delays_nobody_after_a_restart_of_the_server(lab: Lab) -> None:
    (old,) = training(lab, policy(1), "a")
    steps_aside(old)
    old.ask(msg.Saving(for_ms=0))
    lab.restart()
    join(new := lab.node("b", rules=policy(1)))
    assert new.joined is not None


def test_a_world_whose_last_node_saves_before_it_leaves_is_about_to_change(lab: Lab) -> None:
    survivor, old = training(lab, policy(1, 2), "a", "b")
    steps_aside(old)
    join(survivor)
    survivor.ask(msg.Saving(for_ms=1000 * SAVE_S))
    assert (lab.status().phase, lab.status().changing) == ("live", False)
    survivor.ask(msg.Saving(for_ms=1000 * SAVE_S, leaves=True))
    assert (lab.status().phase, lab.status().changing) == ("live", True)


def test_a_job_that_saves_after_a_cancel_shows_as_stopping_since_then(lab: Lab) -> None:
    nodes = training(lab, policy(2), "a", "b")
    beat_all(lab, nodes, 600)
    for node in nodes:
        node.ask(msg.Saving(for_ms=1000 * SAVE_S, leaves=True))
        beat_all(lab, nodes, 10)
    assert blamed(lab) == ("Stopping", ["a", "b"])
    shown = judge(lab.status())
    assert (shown.state, shown.since, shown.group) == ("stopping", "for 20 s", "running")
    nodes[0].leave("drained")
    assert blamed(lab) == ("Stopping", ["b"])
    assert (judge(lab.status()).state, judge(lab.status()).since) == ("stopping", "for 10 s")
    nodes[1].lose()
    assert blamed(lab) == ("Stopping", ["b"]), "a scheduler kills a save that takes too long"


def test_a_job_is_not_stopping_because_one_of_its_nodes_is(lab: Lab) -> None:
    _, b = lab.world("a", "b")
    b.ask(msg.Saving(for_ms=0, leaves=True))
    assert (blamed(lab)[0], lab.status().changing) == ("Running", True)
    assert lab.status().reason == "b is stopping"


@pytest.mark.parametrize("finishes_first", [False, True])
def test_a_signal_for_a_node_that_finishes_changes_nothing(lab: Lab, finishes_first: bool) -> None:
    _, b = lab.world("a", "b")
    asks: list[msg.AnyRequest] = [
        msg.Saving(for_ms=0, leaves=True),
        msg.Finished(fence=b.live_fence()),
    ]
    for ask in reversed(asks) if finishes_first else asks:
        b.ask(ask)
    assert not lab.status().changing


def test_no_newcomer_enters_a_world_that_a_node_is_about_to_leave(lab: Lab) -> None:
    rules = policy(2, 3, last_call_s=0)
    survivor, old = training(lab, rules, "a", "b")
    old.ask(msg.Saving(for_ms=0, leaves=True))
    join(new := lab.node("c", rules=rules))
    beat_all(lab, [survivor, old, new], 25)
    assert not lab.core.tables.runs[RUN].announced
    old.leave("drained")
    join(survivor)
    assert new.assignment.world_size == 2


def test_the_next_job_learns_that_its_workers_may_have_started_before_the_save(lab: Lab) -> None:
    (old,) = training(lab, policy(1), "a")
    old.ask(msg.Saving(for_ms=0, leaves=True))
    old.leave("drained")
    lab.advance(1)
    (new,) = training(lab, policy(1), "b")
    assert new.assignment.idle_ms == pytest.approx(1000, abs=100)


def test_a_drain_does_not_rely_on_a_node_that_is_about_to_leave(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(1, 2))
    drain = msg.Drain(run=RUN, nodes=["b"], now=True)
    a.ask(msg.Saving(for_ms=0, leaves=True))
    assert "below its minimum" in expect(msg.Error, lab.send(lab.admin(), 2, drain)).message
    b.ask(msg.Saving(for_ms=0, leaves=True))
    assert "already stopping" in expect(msg.Acted, lab.send(lab.admin(), 2, drain)).effect


def test_a_drain_does_not_take_the_spare_that_a_stopping_job_will_need(lab: Lab) -> None:
    (a,) = lab.world("a")
    lab.node("spare", rules=a.rules).join()
    a.ask(msg.Saving(for_ms=0, leaves=True))
    drain = msg.Drain(run=RUN, nodes=["spare"])
    assert "below its minimum" in expect(msg.Error, lab.send(lab.admin(), 2, drain)).message


@pytest.mark.parametrize("min_nodes", [1, 2])
@pytest.mark.parametrize("has_left", [False, True])
@pytest.mark.parametrize("goes_on", [False, True])
def test_a_job_that_goes_on_gives_a_fixed_node_id_away_at_once(
    lab: Lab, min_nodes: int, has_left: bool, goes_on: bool
) -> None:
    other, old = training(lab, policy(min_nodes, 2), "a", "b")
    old.ask(msg.Saving(for_ms=1000 * SAVE_S, leaves=True))
    if has_left:
        old.leave("drained")
        join(other)
    if not goes_on:
        other.ask(msg.Saving(for_ms=0, leaves=True))
    assert (lab.node("b", incarnation=2).refused is None) is goes_on


@pytest.mark.parametrize("end", ["exits", "is killed", "hangs"])
def test_an_ended_job_names_the_node_that_still_saves(lab: Lab, end: str) -> None:
    (old,) = training(lab, policy(1), "a")
    steps_aside(old)
    assert (lab.status().phase, blamed(lab)[1]) == ("ended", ["a"])
    assert judge(lab.status()).facts[0] == Fact("saving", "a")
    if end == "exits":
        old.ask(msg.Saving(for_ms=0))
    elif end == "is killed":
        old.lose()
    else:
        beat_all(lab, [old], SAVE_S + 1)
    assert blamed(lab)[1] == []


def test_a_further_signal_does_not_end_the_wait_for_a_save(lab: Lab) -> None:
    (old,) = training(lab, policy(1), "a")
    steps_aside(old)
    old.ask(msg.Saving(for_ms=0, leaves=True))
    join(new := lab.node("b", rules=policy(1)))
    assert (new.joined, lab.status().reason) == (None, SAVING)


def test_a_node_with_the_state_does_not_wait(lab: Lab) -> None:
    survivor, old = training(lab, policy(1, 2), "a", "b")
    steps_aside(old)
    join(survivor)
    assert survivor.assignment.world_size == 1


def test_a_survivor_whose_workers_have_restarted_waits(lab: Lab) -> None:
    survivor, old = training(lab, policy(1, 2), "a", "b")
    steps_aside(old)
    join(survivor, workers="starting")
    join(survivor)
    assert survivor.joined is None


@pytest.mark.parametrize("join_timeout_s", [SAVE_S // 2, 2 * SAVE_S])
def test_l3_a_save_that_hangs_does_not_cost_the_job(lab: Lab, join_timeout_s: int) -> None:
    rules = policy(1, join_timeout_s=join_timeout_s)
    (old,) = training(lab, rules, "a")
    steps_aside(old)
    join(new := lab.node("b", rules=rules))
    beat_all(lab, [old, new], min(join_timeout_s, SAVE_S) + 1)
    assert new.rank == 0


@pytest.mark.parametrize("returns", [False, True])
def test_l13_a_restart_of_all_nodes_waits_briefly_for_the_one_that_saved_last(
    lab: Lab, returns: bool
) -> None:
    nodes = quick, slow = training(lab, policy(1, 2), "a", "b")
    for node in nodes:
        steps_aside(node, leaves=False)
    for node in nodes:
        node.ask(msg.Saving(for_ms=0))
        beat_all(lab, nodes, 4)
    join(quick)
    beat_all(lab, nodes, 4)
    assert blamed(lab) == ("WarmingUp", ["b"])
    if returns:
        join(slow)
    beat_all(lab, nodes, 6)
    assert quick.assignment.world_size == 1 + returns


def test_l10_no_more_nodes_can_be_saving_than_a_run_can_have(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MEMBERS_PER_RUN_MAX", 2)
    (old,) = training(lab, rules := policy(1), "a")
    steps_aside(old)
    for name in "bcd":
        lab.node(name, rules=rules).ask(msg.Saving(for_ms=1000 * SAVE_S))
    join(lab.node("e", rules=rules))
    assert blamed(lab) == ("Saving", ["a", "b"])
