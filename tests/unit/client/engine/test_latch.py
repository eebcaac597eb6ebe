"""A value that is set once."""

import time

import pytest

from rdzv.engine.latch import SIGNAL_LOOK_S, Latch


def test_the_first_value_stays_and_each_callback_runs_once() -> None:
    once: Latch[int] = Latch()
    heard: list[str] = []
    once.then(lambda: heard.append("early"))
    once.cancel(once.then(lambda: heard.append("cancelled")))
    once.set(1)
    once.set(2)
    once.then(lambda: heard.append("late"))
    assert (once.value, heard) == (1, ["early", "late"])
    assert once.wait(float("inf"))


@pytest.mark.parametrize("timeout_s", [0, -1, 0.001])
def test_a_wait_that_timed_out_leaves_nothing_behind(timeout_s: float) -> None:
    once: Latch[int] = Latch()
    assert not once.wait(timeout_s)
    assert not once._callbacks


def test_a_look_for_signals_does_not_end_a_wait_early() -> None:
    timeout_s = 1.2 * SIGNAL_LOOK_S
    deadline = time.monotonic() + timeout_s
    assert not Latch[int]().wait(timeout_s)
    assert time.monotonic() >= deadline
