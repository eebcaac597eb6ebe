"""When to reconnect, warn and give up."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv.session import reconnect
from rdzv.session.reconnect import WARN_S, Reconnect
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Goodbye
from tests.unit.proto.strategies import often

START = 1000.0


def new(seed: int = 1) -> Reconnect:
    return Reconnect(START, random.Random(seed), connect_timeout_s=60.0, reconnect_timeout_s=30.0)


def connected(seed: int = 1) -> Reconnect:
    plan = new(seed)
    plan.attempt_at = None
    plan.welcomed()
    return plan


def due(plan: Reconnect) -> float:
    assert plan.attempt_at is not None
    return plan.attempt_at


def test_the_first_attempt_is_immediate_and_has_the_long_timeout() -> None:
    plan = new()
    assert plan.attempt_at == START
    assert plan.attempt_s == reconnect.CONNECT_S


def test_the_timeout_starts_at_the_first_use() -> None:
    plan = new()
    plan.begin(START + 500)
    assert plan.attempt_at == START + 500
    assert plan.give_up_at == START + 560
    assert plan.warn_at == START + 500 + WARN_S


def test_after_a_break_the_quick_attempts_start_at_0_01_03_and_06_seconds() -> None:
    plan = connected()
    plan.broke(START)
    starts = []
    for _ in range(4):
        starts.append(round(due(plan) - START, 6))
        assert plan.attempt_s == reconnect.QUICK_CONNECT_S
        plan.failed(due(plan))
    assert starts == [0.0, 0.1, 0.3, 0.6]
    assert plan.attempt_s == reconnect.CONNECT_S


def test_a_quick_attempt_that_took_its_whole_time_does_not_go_back_in_time() -> None:
    plan = connected()
    plan.broke(START)
    plan.failed(START + 0.29)
    assert due(plan) == START + 0.29
    plan.failed(START + 0.59)
    assert due(plan) == START + 0.59


@often
@given(st.integers(), st.integers(1, 40))
def test_l6_before_the_first_contact_every_pause_is_jittered_within_the_bound(
    seed: int, failures: int
) -> None:
    plan = new(seed)
    now = START
    for attempt in range(1, failures + 1):
        plan.failed(now)
        bound = min(reconnect.CAP_S, reconnect.BASE_S * 2.0**attempt)
        assert now <= due(plan) <= now + bound
        assert plan.attempt_s == reconnect.CONNECT_S
        now = due(plan)


@often
@given(st.integers(), st.integers(0, 30))
def test_after_the_quick_attempts_the_pauses_are_jittered_within_the_cap(
    seed: int, more: int
) -> None:
    plan = connected(seed)
    plan.broke(START)
    now = START
    for _ in range(4 + more):
        now = due(plan)
        plan.failed(now)
    assert now <= due(plan) <= now + reconnect.CAP_S


@often
@given(st.integers(), st.integers(0, 30))
def test_s33_an_unanswered_hello_is_retried_within_the_grace(seed: int, more: int) -> None:
    grace_s = 1.0
    plan = connected(seed)
    plan.broke(START)
    for _ in range(4 + more):
        plan.failed(START)
    plan.failed(START, unanswered=True)
    assert START <= due(plan) <= START + reconnect.GRACE_CAP_S < START + grace_s


def test_l6_an_unanswered_first_hello_keeps_the_usual_backoff() -> None:
    one, other = new(), new()
    for _ in range(10):
        one.failed(START)
        other.failed(START, unanswered=True)
    assert due(one) == due(other)


def test_two_clients_do_not_come_back_together() -> None:
    one, two = new(1), new(2)
    for plan in (one, two):
        for _ in range(5):
            plan.failed(START)
    assert due(one) != due(two)


def test_a_new_contact_makes_the_next_break_quick_again() -> None:
    plan = connected()
    plan.broke(START)
    for _ in range(10):
        plan.failed(START + 5)
    plan.welcomed()
    plan.broke(START + 60)
    assert due(plan) == START + 60
    assert plan.attempt_s == reconnect.QUICK_CONNECT_S


def test_the_connect_timeout_applies_until_the_first_contact() -> None:
    plan = new()
    assert (plan.timeout_s, plan.give_up_at) == (60.0, START + 60)
    plan.failed(START + 50)
    assert plan.give_up_at == START + 60


def test_the_reconnect_timeout_starts_at_the_break() -> None:
    plan = connected()
    plan.broke(START + 500)
    assert (plan.timeout_s, plan.give_up_at) == (30.0, START + 530)
    plan.failed(START + 510)
    assert plan.give_up_at == START + 530


def test_the_first_warning_comes_after_five_seconds() -> None:
    assert new().warn_at == START + WARN_S == START + 5
    plan = connected()
    plan.broke(START + 100)
    assert plan.warn_at == START + 105


def test_warnings_are_five_seconds_apart() -> None:
    plan = new()
    plan.failed(START + 5)
    assert plan.warn_at == START + 5, "failures do not delay the warning"
    plan.warned(START + 5.5)
    assert plan.warn_at == START + 10.5


@often
@given(st.integers(), st.floats(0.001, 60))
def test_l6_a_requested_pause_gets_jitter(seed: int, pause_s: float) -> None:
    plan = connected(seed)
    plan.broke(START)
    plan.hold_off(START, pause_s)
    assert START + pause_s <= due(plan) <= START + 1.5 * pause_s


def test_a_pause_never_brings_an_attempt_forward() -> None:
    plan = connected()
    plan.broke(START)
    plan.attempt_at = START + 50
    plan.hold_off(START, 1.0)
    assert due(plan) == START + 50


def test_a_pause_schedules_no_new_attempt() -> None:
    plan = connected()
    assert plan.attempt_at is None
    plan.hold_off(START, 1.0)
    assert plan.attempt_at is None


@pytest.mark.parametrize("failures", [0, 3, 100, 5000])
def test_the_next_attempt_is_always_planned(failures: int) -> None:
    plan = connected()
    plan.broke(START)
    for _ in range(failures):
        plan.failed(START)
    assert due(plan) >= START


# --- backoff ----------------------------------------------------------------------------------


@often
@given(st.integers(1, 10_000), st.integers())
def test_l6_the_backoff_doubles_up_to_the_cap(attempt: int, seed: int) -> None:
    bound = min(reconnect.CAP_S, reconnect.BASE_S * 2 ** min(attempt, 60))
    assert 0 <= reconnect.delay_s(attempt, random.Random(seed)) <= bound


def test_l6_the_whole_range_is_used() -> None:
    """Full jitter: a thousand clients of a restarted server must not come in one wave."""
    rng = random.Random(1)
    pauses = [reconnect.delay_s(20, rng) for _ in range(1000)]
    assert min(pauses) < 0.02 * reconnect.CAP_S
    assert max(pauses) > 0.98 * reconnect.CAP_S
    tenths = [sum(int(p / reconnect.CAP_S * 10) == i for p in pauses) for i in range(10)]
    assert min(tenths) > 50


def test_the_random_source_is_the_one_given() -> None:
    pauses = [[reconnect.delay_s(5, random.Random(seed)) for _ in range(2)] for seed in (1, 1, 2)]
    assert pauses[0] == pauses[1] != pauses[2]


def test_the_quick_attempts_lie_within_the_servers_grace() -> None:
    grace_s = 1.0
    assert reconnect.QUICK_S == (0.0, 0.1, 0.3, 0.6)
    assert reconnect.QUICK_S[-1] + reconnect.QUICK_CONNECT_S < grace_s


def test_the_bounds_are_consistent() -> None:
    assert 0 < reconnect.BASE_S < reconnect.CAP_S
    assert reconnect.QUICK_CONNECT_S < 1.0 < reconnect.CONNECT_S


def test_the_answer_of_a_standby_without_a_leader_outlasts_the_timeouts_of_others() -> None:
    plan = new()
    goodbye = Goodbye(code=ErrorCode.NOT_LEADER, message="no answer from etcd")
    plan.redirected(START, goodbye, has_session=False)
    assert plan.explain("b:1: timed out") == "b:1: timed out; no answer from etcd"
