"""When heartbeats are due and when their answers are overdue."""

import random

from hypothesis import given
from hypothesis import strategies as st

from rdzv.session.heartbeat import Heartbeats
from tests.unit.proto.strategies import often


def started(lease_s: float = 15.0, seed: int = 1) -> Heartbeats:
    beats = Heartbeats()
    beats.start(100.0, lease_s, random.Random(seed))
    return beats


def test_the_deadlines_follow_each_step() -> None:
    beats = Heartbeats()
    seen = [(beats.next_at, beats.due_at, beats.overdue_at)]
    for step in (
        lambda: beats.start(100.0, 15.0, random.Random(1)),
        lambda: beats.sent(110.0, 7),
        lambda: beats.sent(115.0, 8),
        lambda: beats.answered(7),
        beats.stop,
    ):
        step()
        seen.append((beats.next_at, beats.due_at, beats.overdue_at))
    begin = started().due_at
    assert seen == [
        (None, None, None),
        (begin, begin, None),
        (115.0, 115.0, 117.5),
        (117.5, 120.0, 117.5),
        (120.0, 120.0, None),
        (None, None, None),
    ]


@often
@given(st.integers(), st.floats(0.01, 90))
def test_the_first_beat_comes_between_a_sixth_and_a_third_of_the_lease(
    seed: int, lease_s: float
) -> None:
    due_at = started(lease_s, seed).due_at
    assert due_at is not None
    assert lease_s / 6 * 0.999 <= due_at - 100 <= lease_s / 3 * 1.001


@given(st.integers(), st.floats(90, 3600))
def test_a_long_lease_has_a_beat_every_30_seconds(seed: int, lease_s: float) -> None:
    beats = started(lease_s, seed)
    assert beats.due_at is not None
    assert 115 <= beats.due_at <= 130
    beats.sent(200.0, 1)
    assert (beats.due_at, beats.overdue_at) == (230, 200 + lease_s / 2)


def test_the_beats_of_two_nodes_do_not_come_together() -> None:
    assert started(seed=1).due_at != started(seed=2).due_at


def test_only_the_awaited_reply_counts() -> None:
    beats = started()
    assert not beats.answered(7)
    beats.sent(110.0, 7)
    beats.sent(115.0, 8)
    assert not beats.answered(8)
    assert beats.overdue_at == 117.5
    assert beats.answered(7)
    assert not beats.answered(7)
    beats.sent(120.0, 9)
    beats.stop()
    assert not beats.answered(9)


def test_a_new_connection_forgets_the_beat_of_the_old_one() -> None:
    beats = started()
    beats.sent(110.0, 7)
    beats.start(120.0, 6.0, random.Random(1))
    assert beats.overdue_at is None
    assert beats.due_at is not None
    assert 121 <= beats.due_at <= 122
    assert beats.answer_s == 3
