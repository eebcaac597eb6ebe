"""Tests of the table of phase transitions."""

import pytest

from rdzv_server.core.rules.phases import TRANSITIONS, Cause, InvalidTransitionError, move
from rdzv_server.core.state.runs import Phase
from tests.lab import Lab


def test_every_phase_can_be_reached_and_left() -> None:
    reached = set(TRANSITIONS.values())
    left = {phase for phase, _ in TRANSITIONS}
    assert reached == set(Phase)
    assert left == set(Phase)


def test_every_cause_is_used() -> None:
    assert {cause for _, cause in TRANSITIONS} == set(Cause)


def test_an_invalid_transition_reports_phase_cause_and_history(lab: Lab) -> None:
    lab.world("a", "b")
    with pytest.raises(
        InvalidTransitionError, match=r"MIN_UNMET in phase LIVE[^$]*LAST_CALL -> LIVE"
    ):
        move(lab.core.tables, lab.run(), Cause.MIN_UNMET)
