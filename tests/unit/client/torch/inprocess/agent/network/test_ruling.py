"""What the wait for the training network promises, whichever links fail and return."""

import math
from typing import NamedTuple

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rdzv.torch.inprocess.agent.network.partition import Needs, PingTarget, Result, Ring
from rdzv.torch.inprocess.agent.network.ruling import Findings, Judge, Remedy, Watch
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

    def findings_at(self, now: float, waited_s: float = 0.0) -> Findings:
        dead, findings = self.dead_at(now), Findings([], [], "10.0.0.1")
        for rank in range(self.size):
            fault = "no link" if rank in dead and not self.has_carrier else ""
            target = PingTarget(f"n{rank}", True, port=1, fault=fault, has_trained=True)
            findings.targets.append(target._replace(has_connected=self.connects))
        ring = Ring(findings.targets)
        for rank in range(self.size):
            missed = [one for one in ring.peers_of(rank) if {rank, one} & dead]
            findings.results.append(Result(dict.fromkeys(missed, "timed out"), waited_s))
        return findings


@st.composite
def courses(draw: st.DrawFn) -> Course:
    has_carrier, size = draw(st.booleans()), draw(st.integers(3, 8))
    # If only pings show the fault, one healthy node looks like any of the dead ones.
    dead = st.sets(st.integers(0, size - 1), min_size=1).filter(lambda one: len(one) != size - 1)
    phases = draw(st.lists(st.tuples(st.integers(1, 70), dead), min_size=1, max_size=8))
    if draw(st.booleans()):
        phases.append((1, set()))
    return Course(size, draw(st.integers(1, size)), phases, has_carrier)


def first_to_give_up(course: Course) -> tuple[float, set[int]]:
    """The next generation lacks those nodes, so the course means nothing after that."""
    judge, now = Judge(Needs(course.min_nodes), JOIN_TIMEOUT_S), 0.0
    judge.begin(2)
    while now <= 3 * JOIN_TIMEOUT_S and (
        ruling := judge.decide(now, course.findings_at(now, judge.outage.waited_s(now)))
    ):
        remedies = [ruling.remedy(rank) for rank in range(course.size)]
        assert {*remedies}.isdisjoint([Remedy.TRY, Remedy.FAIL])
        if ranks := {rank for rank, one in enumerate(remedies) if one is Remedy.RESTART}:
            return now, ranks
        now += CHECK_S
    return math.inf, set()


@given(courses())
@example(Course(6, 1, [(1, {0, 1, 3, 4})]))
@example(Course(6, 1, [(1, {0, 1, 3, 4})], has_carrier=True))
def test_only_dead_nodes_give_up_and_they_do_it_together(course: Course) -> None:
    now, ranks = first_to_give_up(course)
    dead = course.dead_at(now)
    assert ranks in (set(), dead) or (len(dead) == course.size and len(ranks) == course.size - 1)


@given(courses())
def test_a_fault_that_stays_never_holds_the_job_for_more_than_two_join_timeouts(
    course: Course,
) -> None:
    now, ranks = first_to_give_up(course)
    assert now <= 2 * JOIN_TIMEOUT_S + CHECK_S or not (ranks or course.phases[-1][1])


@given(courses())
def test_nobody_gives_up_early_if_the_rest_could_not_train(course: Course) -> None:
    now, ranks = first_to_give_up(course)
    is_needed = course.size - len(ranks) < course.min_nodes or course.is_widespread_at(now)
    assert not ranks or now >= (JOIN_TIMEOUT_S if is_needed else CUT_OFF_S)


@given(courses())
@example(Course(3, 1, [(20, {0, 1, 2}), (5, {2}), (40, {0, 1, 2}), (5, {2}), (1, set())]))
def test_the_last_port_gets_its_time_after_each_reboot_of_a_switch(course: Course) -> None:
    now, ranks = first_to_give_up(course)
    if ranks and now <= JOIN_TIMEOUT_S and not course.is_widespread_at(now):
        assert not any(course.is_widespread_at(now - ago) for ago in range(int(CUT_OFF_S)))


@pytest.mark.parametrize(
    ("size", "dead", "blamed"), [(3, {2}, [2]), (3, {0, 1, 2}, []), (2, {1}, [1]), (2, {0}, [1])]
)
def test_pings_that_every_world_refutes_count_at_last_if_they_single_out_a_node(
    size: int, dead: set[int], blamed: list[int]
) -> None:
    """A port may flap behind its link. If no ping gets through, it is rather a firewall."""
    findings = Course(size, size, [(1, dead)], has_carrier=True, connects=True).findings_at(0)
    judge = Judge(Needs(size), JOIN_TIMEOUT_S)
    for failures in range(2, RETRIES_MAX):
        judge.begin(failures)
        assert judge.decide(failures, findings) is None
    judge.begin(RETRIES_MAX)
    ruling = judge.decide(RETRIES_MAX, findings)
    assert bool(ruling) == bool(blamed)
    if ruling:  # It counts as a failure, or a script that deadlocks would never end.
        assert [one for one in range(size) if ruling.remedy(one) is Remedy.FAIL] == blamed
        assert "check that all ranks call the same collectives" in ruling.reason


@pytest.mark.parametrize(
    ("newcomer", "has_relapsed"),
    [
        (PingTarget("new", False, fault="no link"), False),
        (PingTarget("new", False, fault="no link", has_trained=True), True),
        (PingTarget("new", False, has_trained=True), False),
        (PingTarget("new", False, is_returning=True), False),
        (PingTarget("new", False, has_trained=True, is_returning=True), True),
    ],
)
def test_a_newcomer_that_is_cut_off_pays_unless_its_settings_have_worked_and_its_fault_is_back(
    newcomer: PingTarget, has_relapsed: bool
) -> None:
    findings = Course(3, 3, [(1, {2})], has_carrier=True).findings_at(0)
    findings.targets[2] = newcomer._replace(port=1)
    ruling = Judge(Needs(3), JOIN_TIMEOUT_S).decide(0, findings)
    assert ruling is not None
    expected = [Remedy.REJOIN, Remedy.REJOIN, Remedy.RESTART] if has_relapsed else [Remedy.TRY] * 3
    assert [ruling.remedy(rank) for rank in range(3)] == expected


def test_a_node_that_misses_only_some_others_waits_for_those() -> None:
    findings = Course(4, 1, [(1, set())]).findings_at(0)
    findings.results[3].errors[1] = "timed out"
    ruling = Judge(Needs(), JOIN_TIMEOUT_S).decide(0, findings)
    assert ruling is not None
    assert ruling.to_watch(3) == Watch([findings.targets[1]])


@given(st.integers(3, 40), st.data())
def test_on_the_network_of_master_addr_the_broken_give_way_and_can_see_it_return(
    size: int, data: st.DataObject
) -> None:
    few = st.sets(st.integers(0, size - 1), min_size=1, max_size=min(3, (size - 1) // 2))
    broken = data.draw(few | st.just({*range(size)}))
    targets = [PingTarget("n", True, port=1, store_host=f"s{rank}") for rank in range(size)]
    results = []
    for rank in range(size):
        error = "timed out" if rank and {0, rank} & broken else ""
        tried = Ring(targets).peers_of(rank) if error or not rank else []
        missed = tuple(one for one in tried if one and {rank, one} & broken)
        results.append(Result({}, 0, error, missed))
    ruling = Judge(Needs(), JOIN_TIMEOUT_S).decide(0, Findings(targets, results, "s0"))
    assert ruling is not None
    if len(broken) == size:
        assert ruling.patience_s == JOIN_TIMEOUT_S
    else:
        assert ruling.partition.cut_off == sorted(broken)
    for watched, sees_fault, _ in map(ruling.to_watch, ruling.partition.cut_off):
        assert sees_fault
        assert all(one.host.startswith("s") for one in watched)


@given(st.integers(2, 6), st.data())
def test_no_workers_stay_with_a_dead_rdma_port_that_new_ones_would_avoid(
    size: int, data: st.DataObject
) -> None:
    ranks = st.sets(st.integers(0, size - 1), min_size=1)
    broken, holders = data.draw(ranks), data.draw(ranks)
    findings = Course(size, 1, [(1, broken)]).findings_at(0, JOIN_TIMEOUT_S)
    for rank, one in enumerate(findings.targets):
        findings.targets[rank] = one._replace(
            has_state=rank in holders, needs_restart=rank in broken
        )
    judge = Judge(Needs(), JOIN_TIMEOUT_S)
    _, ruling = (judge.decide(now, findings) for now in (0, JOIN_TIMEOUT_S))
    assert ruling is not None
    assert {rank for rank in range(size) if ruling.remedy(rank) is Remedy.RESTART} == broken
