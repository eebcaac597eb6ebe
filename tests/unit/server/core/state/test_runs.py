"""A run tolerates nodes that flap."""

import pytest

from rdzv_proto.messages import Error, Join
from rdzv_server.core.settings import Settings
from rdzv_server.core.state.runs import Flaps
from tests.lab import Lab, Node, policy, some


class Job:
    """One healthy node, and the processes of another one."""

    def __init__(self, lab: Lab, min_nodes: int = 1, *, same_id: bool = True) -> None:
        self.lab, self._same_id, self._starts = lab, same_id, 0
        self._rules = policy(min_nodes, 2, last_call_s=0)
        self.good = lab.node("good", rules=self._rules, lease_s=3600).join()

    def start(self) -> Node:
        self._starts += 1
        name = "bad" if self._same_id else f"bad{self._starts}"
        return self.lab.node(name, rules=self._rules, incarnation=self._starts, lease_s=3600).join()

    def react(self) -> None:
        """Rejoin if the healthy agent sees a waiting node."""
        if self.good.joined and self.good.waiting:
            self.good.join()

    def visit(self, stay_s: float = 0.1) -> bool:
        """A process comes and dies. Returns whether it had a rank."""
        bad = self.start()
        self.react()
        self.lab.advance(stay_s)
        bad.lose()
        self.lab.advance(1.1)
        self.react()
        return bad.joined is not None


@pytest.mark.parametrize("same_id", [True, False])
def test_a_node_in_a_crash_loop_is_let_in_three_times(same_id: bool) -> None:
    job = Job(Lab(), same_id=same_id)
    assert [job.visit() for _ in range(6)] == [True] * 3 + [False] * 3
    waiting = job.start()
    job.lab.advance(1.1)
    reason = job.lab.status().reason
    assert "held back for up to 10 min: 3 times" in reason
    assert "last bad" in reason
    assert some(waiting.progress).reason == reason
    assert len(job.lab.reported("newcomers_held_back")) == 1


def test_a_node_that_is_back_before_the_survivors_is_held_too(lab: Lab) -> None:
    job = Job(lab)
    ranks = []
    for _ in range(5):
        bad = job.start()
        job.react()
        ranks.append(bad.joined is not None)
    assert ranks == [True] * 3 + [False] * 2
    assert job.good.joined is not None


def test_a_node_that_dies_while_the_job_stops_for_it_counts(lab: Lab) -> None:
    job = Job(lab)
    for _ in range(3):
        job.start().leave("failed")
        job.good.join()
    job.start()
    assert not job.good.waiting


def test_a_node_that_gives_up_while_the_job_stops_for_it_counts(lab: Lab) -> None:
    job = Job(lab)
    hasty, announced = job.lab.node("hasty"), []
    for _ in range(4):
        hasty.ask(Join(policy=job.good.rules, timeout_ms=100))
        announced.append(job.good.waiting)
        job.lab.advance(0.2)
        job.good.join()
    assert announced == [1, 1, 1, 0]
    assert "held back" in hasty.wire.all(Error)[-1].message


def test_a_held_node_is_let_in_when_the_hold_ends() -> None:
    job = Job(Lab(Settings(flap_window_s=10)))
    for _ in range(3):
        job.visit()
    for hold_s in (10, 20):
        bad = job.start()
        job.lab.advance(hold_s - 0.5)
        assert not job.good.waiting
        job.lab.advance(0.6)
        job.react()
        assert bad.joined is not None
        assert "held" not in job.lab.status().reason
        bad.leave("failed")
        job.react()


def test_a_job_below_its_minimum_is_never_held_back(lab: Lab) -> None:
    job = Job(lab, min_nodes=2)
    assert all(job.visit() for _ in range(7))


@pytest.mark.parametrize("window_s", [0, 4])
def test_nodes_that_stay_longer_than_the_window_do_not_count(window_s: float) -> None:
    job = Job(Lab(Settings(flap_window_s=window_s)))
    assert all(job.visit(stay_s=window_s) for _ in range(5))


def test_holds_double_up_to_a_limit_and_a_quiet_window_resets_them() -> None:
    flaps, now, holds = Flaps(), 0.0, []
    for generation in range(1, 8):
        flaps.note(now, 600, generation, "n")
        holds.append(flaps.hold_s)
        now = max(now, flaps.held_until) + 1
    assert holds == [0, 0, 600, 1200, 2400, 4800, 4800]
    assert [flaps.note(now + 600, 600, g, "n") for g in (8, 9, 10)] == [False, False, True]
    assert flaps.hold_s == 600


def test_nodes_that_leave_together_count_once() -> None:
    flaps = Flaps()
    assert not any(flaps.note(0, 600, 1, f"n{i}") for i in range(8))


def test_nodes_that_joined_together_and_leave_one_by_one_count_once() -> None:
    lab, rules = Lab(), policy(1, 4, last_call_s=0)
    nodes = [lab.node(name, rules=rules).join() for name in "abcd"]
    nodes[0].join()
    for _ in range(3):
        nodes.pop().leave("drained")
        for node in nodes:
            node.join()
    assert not lab.reported("newcomers_held_back")
