"""Running time and deadlines (S31, S32)."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv_server.core.state.clock import STALE_PER_CALL, STALL_S, TICK_S, Deadlines, RunClock


def test_time_runs_as_the_monotonic_clock_does() -> None:
    clock = RunClock()
    assert clock.advance(50.0) == (50.0, 0.0)
    assert clock.advance(50.15) == (50.15, 0.0)


def test_a_gap_of_two_ticks_is_not_a_stall() -> None:
    clock = RunClock()
    clock.advance(0.0)
    assert clock.advance(STALL_S) == (STALL_S, 0.0)
    assert clock.stalls == 0


def test_s32_the_excess_of_a_longer_gap_does_not_count() -> None:
    clock = RunClock()
    clock.advance(0.0)
    t, stall = clock.advance(8.0)
    assert t == pytest.approx(TICK_S)
    assert stall == 8.0 - TICK_S
    assert (clock.stalls, clock.stalled_s) == (1, stall)
    assert clock.advance(8.1)[0] == 8.1 - stall


def test_s32_deadlines_move_by_the_length_of_a_stall() -> None:
    clock = RunClock()
    t, _ = clock.advance(100.0)
    due = t + 5.0
    clock.advance(103.0)
    assert clock.monotonic(due) == 105.0 + (3.0 - TICK_S)


def test_an_earlier_reading_does_not_turn_time_back() -> None:
    clock = RunClock()
    clock.advance(10.0)
    assert clock.advance(9.9995)[0] == 10.0


# --- deadlines ----------------------------------------------------------------------------------


def owner(key: int) -> str:
    return str(key % 3)


def entries(deadlines: Deadlines[Any]) -> int:
    return max(len(deadlines._fronts), sum(len(lane.heap) for lane in deadlines._lanes.values()))


_STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("set"), st.integers(0, 5), st.integers(0, 20)),
        st.tuples(st.just("cancel"), st.integers(0, 5), st.just(0)),
        st.tuples(st.just("pop"), st.integers(0, 7), st.integers(0, 20)),
    ),
    max_size=60,
)


@given(_STEPS)
def test_deadlines_behave_like_a_dict_of_times(steps: list[tuple[str, int, int]]) -> None:
    deadlines: Deadlines[int] = Deadlines(owner)
    plain: dict[int, int] = {}
    for action, key, at in steps:
        if action == "set":
            deadlines.set(key, at)
            plain[key] = at
        elif action == "cancel":
            deadlines.cancel(key)
            plain.pop(key, None)
        else:
            most = key
            popped = list(deadlines.pop_due(at, most))
            due = sorted(v for v in plain.values() if v <= at)
            assert len(set(popped)) == len(popped)
            assert [plain[k] for k in popped] == due[:most]
            for k in popped:
                del plain[k]
        assert deadlines.next() == min(plain.values(), default=None)
        assert len(deadlines) == len(plain)


def test_moving_a_deadline_later_does_not_grow_the_heap() -> None:
    deadlines: Deadlines[str] = Deadlines(str)
    for at in range(1000):
        deadlines.set("lease", at)
    assert entries(deadlines) == 1
    assert deadlines.next() == 999


def test_none_before_is_conservative() -> None:
    deadlines: Deadlines[str] = Deadlines(str)
    assert deadlines.none_before(1e9)
    deadlines.set("a", 5.0)
    assert deadlines.none_before(5.0)
    assert not deadlines.none_before(5.1)
    deadlines.set("a", 9.0)
    assert not deadlines.none_before(6.0), "the old time is still in the heap"
    assert deadlines.next() == 9.0
    assert deadlines.none_before(6.0)


def test_cancelled_deadlines_in_the_far_future_do_not_pile_up() -> None:
    deadlines: Deadlines[int] = Deadlines(owner)
    deadlines.set(-1, 1.0)
    deadlines.set(-2, 2.0)
    deadlines.set(-1, 3.0)
    for key in range(10_000):
        deadlines.set(key, 1e9)
        deadlines.cancel(key)
    assert max(entries(deadlines), len(deadlines._queued)) < 2_000
    assert list(deadlines.pop_due(2e9, 10)) == [-2, -1]


def test_an_owner_whose_first_deadline_keeps_changing_leaves_nothing_behind() -> None:
    deadlines: Deadlines[int] = Deadlines(owner)
    deadlines.set(0, 1e9)
    deadlines.set(1, 1e8)
    for now in range(5_000):
        deadlines.set(3, now)
        assert list(deadlines.pop_due(now, 10)) == [3]
    assert entries(deadlines) < 2_000
    assert list(deadlines.pop_due(1e9, 10)) == [1, 0]
    assert (entries(deadlines), deadlines._lanes) == (0, {})


def test_owners_that_give_way_take_turns_and_keep_their_own_order() -> None:
    deadlines: Deadlines[int] = Deadlines(owner)
    for at, key in enumerate([0, 3, 6, 1, 4, 7, 2]):
        deadlines.set(key, at)
    deadlines.set(5, 11)
    order: list[int] = []
    for _ in range(8):
        order += deadlines.pop_due(10, 1)
        deadlines.give_way(10)
    assert order == [0, 1, 2, 3, 4, 6, 7]
    assert deadlines.next() == 11


@pytest.mark.parametrize("moved", [False, True], ids=["cancelled", "moved"])
def test_l10_stale_entries_are_cleared_in_portions_and_hold_up_no_other_owner(moved: bool) -> None:
    deadlines: Deadlines[tuple[str, int]] = Deadlines(lambda key: key[0])
    keys = [("many", n) for n in range(10 * STALE_PER_CALL)]
    for key in (*keys, ("many", -1), ("other", 0)):
        deadlines.set(key, 1.0)
    for key in keys:
        if moved:
            deadlines.set(key, 9.0)
        else:
            deadlines.cancel(key)
    calls = [list(deadlines.pop_due(2.0, 100)) for _ in range(12)]
    assert calls[:3] == [[], [("other", 0)], []]
    assert [key for call in calls[3:] for key in call] == [("many", -1)]
    assert deadlines.next() == (9.0 if moved else None)
