"""What the wait for the training network promises, whichever links fail and return.

Each node's real `Network` goes through the same random course, on a clock that only waits advance.
"""

from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from rdzv.torch.inprocess.agent import network
from rdzv.torch.inprocess.agent.endings import FailedError, RestartError
from rdzv.torch.inprocess.agent.partition import PingTarget, Result, peers_of
from rdzv.torch.inprocess.patience import CHECK_S, CUT_OFF_S, RETRIES_MAX

pytestmark = pytest.mark.torch

JOIN_TIMEOUT_S = 120


class Course(NamedTuple):
    """A job that has trained, and its faults."""

    size: int
    min_nodes: int
    phases: list[tuple[int, set[int]]]
    """For how many seconds which ranks are dead. The last phase has no end."""
    has_carrier: bool = False
    """The fault lies behind the port, so only pings show it."""
    connects: bool = False
    """The last world had connected before it failed."""

    def dead_at(self, now: float) -> set[int]:
        for seconds, dead in self.phases:
            if (now := now - seconds) < 0:
                return dead
        return self.phases[-1][1]

    def is_widespread_at(self, now: float) -> bool:
        return 2 * len(self.dead_at(now)) > self.size


@st.composite
def courses(draw: st.DrawFn) -> Course:
    has_carrier = draw(st.booleans())
    # Beyond five nodes not all pairs ping each other, so the last healthy ones may look cut off.
    size = draw(st.integers(3, 5 if has_carrier else 6))
    # If only pings show the fault, one healthy node looks like any of the dead ones.
    dead = st.sets(st.integers(0, size - 1), min_size=1).filter(lambda one: len(one) != size - 1)
    phases = draw(st.lists(st.tuples(st.integers(1, 70), dead), min_size=1, max_size=8))
    if draw(st.booleans()):
        phases.append((1, set()))
    return Course(size, draw(st.integers(1, size)), phases, has_carrier)


class SimulatedNetwork(network.Network):
    """Takes the results of each test from a course."""

    def __init__(self, course: Course) -> None:
        options = SimpleNamespace(
            min_nodes=course.min_nodes, node_unit=1, join_timeout_s=JOIN_TIMEOUT_S
        )
        node: Any = SimpleNamespace(client=SimpleNamespace(options=options))
        unused: Any = None
        super().__init__(node, mock.Mock(), unused, self._pass, lambda: False)
        self.course, self.now = course, 0.0

    def _pass(self, _condition: object, seconds: float) -> None:
        self.now += seconds

    def _warn(self, text: str) -> None:
        pass

    def _spare_domains(self, world_size: int) -> list[str]:
        return []

    def _test(self, generation: object, has_state: bool) -> tuple[list[PingTarget], list[Result]]:
        course, dead = self.course, self.course.dead_at(self.now)
        targets, results = [], []
        for rank in range(course.size):
            fault = "no link" if rank in dead and not course.has_carrier else ""
            target = PingTarget(f"n{rank}", has_state, fault=fault, has_trained=True)
            targets.append(target._replace(has_connected=course.connects))
            missed = [one for one in peers_of(rank, course.size) if {rank, one} & dead]
            waited_s = self._outage.waited_s(self.now)
            results.append(Result(dict.fromkeys(missed, "timed out"), waited_s))
        return targets, results


def gives_up_at(course: Course, rank: int, horizon: float) -> float | None:
    """Return None if the node goes on, or is still waiting after the horizon."""
    node = SimulatedNetwork(course)
    generation: Any = SimpleNamespace(rank=rank, ended=None)
    with mock.patch.object(network, "time", SimpleNamespace(monotonic=lambda: node.now)):
        try:
            while node.now <= horizon and node.check(generation, 2, has_state=True):
                node.now += CHECK_S  # It joins again.
        except RestartError:
            return node.now
    return None


def first_to_give_up(course: Course) -> tuple[float, set[int]]:
    """The next generation lacks those nodes, so the course means nothing after that."""
    first, ranks = 3.0 * JOIN_TIMEOUT_S, set[int]()
    for rank in sorted(range(course.size), key=lambda one: one not in course.phases[-1][1]):
        if (at := gives_up_at(course, rank, first)) is not None and at <= first:
            first, ranks = at, {rank} if at < first else ranks | {rank}
    return first, ranks


@settings(max_examples=40)
@given(courses())
def test_only_dead_nodes_give_up_and_they_do_it_together(course: Course) -> None:
    now, ranks = first_to_give_up(course)
    dead = course.dead_at(now)
    assert ranks in (set(), dead) or (len(dead) == course.size and len(ranks) == course.size - 1)


@settings(max_examples=40)
@given(courses())
def test_a_fault_that_stays_never_holds_the_job_for_more_than_two_join_timeouts(
    course: Course,
) -> None:
    now, ranks = first_to_give_up(course)
    assert now <= 2 * JOIN_TIMEOUT_S + CHECK_S or not (ranks or course.phases[-1][1])


@settings(max_examples=40)
@given(courses())
def test_nobody_gives_up_early_if_the_rest_could_not_train(course: Course) -> None:
    now, ranks = first_to_give_up(course)
    is_needed = course.size - len(ranks) < course.min_nodes or course.is_widespread_at(now)
    assert not ranks or now >= (JOIN_TIMEOUT_S if is_needed else CUT_OFF_S)


@settings(max_examples=40)
@given(courses())
@example(Course(3, 1, [(20, {0, 1, 2}), (5, {2}), (40, {0, 1, 2}), (5, {2}), (1, set())]))
def test_the_last_port_gets_its_time_after_each_reboot_of_a_switch(course: Course) -> None:
    now, ranks = first_to_give_up(course)
    if ranks and now <= JOIN_TIMEOUT_S and not course.is_widespread_at(now):
        assert not any(course.is_widespread_at(now - ago) for ago in range(int(CUT_OFF_S)))


@pytest.mark.parametrize(("dead", "blamed"), [({2}, [2]), ({0, 1, 2}, [])])
def test_pings_that_every_world_refutes_count_at_last_if_they_single_out_a_node(
    dead: set[int], blamed: list[int]
) -> None:
    """A port may flap behind its link. If no ping gets through, it is rather a firewall."""
    given_up = []
    for rank in range(3):
        node = SimulatedNetwork(Course(3, 3, [(1, dead)], has_carrier=True, connects=True))
        generation: Any = SimpleNamespace(rank=rank, ended=None)
        for failures in range(2, RETRIES_MAX):
            assert not node.check(generation, failures, has_state=True)
        try:
            assert bool(node.check(generation, RETRIES_MAX, has_state=True)) == bool(blamed)
        except FailedError:  # It counts, or a script that deadlocks would never end.
            given_up.append(rank)
    assert given_up == blamed
