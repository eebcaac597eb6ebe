"""Waits for conditions, with deadlines."""

import time
from collections.abc import Callable

POLL_S = 0.02

TIMEOUT_S = 60.0
"""The limit for a wait whose length is not under test. A busy machine must never reach it."""


def until[T](
    condition: Callable[[], T | None], timeout_s: float, what: str | Callable[[], str]
) -> T:
    """Poll a condition until it returns a true value, and return that value.

    `what` describes the condition if the wait fails. A function can show the state at that time.
    """
    deadline = time.monotonic() + timeout_s
    while not (value := condition()):
        if time.monotonic() >= deadline:
            text = what if isinstance(what, str) else what()
            raise AssertionError(f"not within {timeout_s:g} s: {text} (last: {value!r})")
        time.sleep(POLL_S)
    return value


def stays(condition: Callable[[], object], duration_s: float, what: str) -> None:
    """Check that a condition holds for the whole duration."""
    deadline = time.monotonic() + duration_s
    while time.monotonic() < deadline:
        value = condition()
        assert value, f"did not hold for {duration_s:g} s: {what} (last: {value!r})"
        time.sleep(POLL_S)
