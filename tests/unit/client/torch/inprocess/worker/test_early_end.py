"""The state of a worker that ends its block without a step."""

from unittest.mock import Mock

import pytest

from rdzv.torch.inprocess.checks.laps import Laps
from rdzv.torch.inprocess.worker import early_end
from rdzv.torch.inprocess.worker.early_end import EarlyEnds
from rdzv.torch.inprocess.worker.exchange import TORN, Doubt
from rdzv.torch.inprocess.worker.stay import WorldEnded
from rdzv.torch.inprocess.worker.tally import SETTLE_S

VERSION = 30


def version_after(
    error: BaseException | None,
    *,
    epochs: int = 90,
    has_stepped: bool = False,
    has_replica: bool = True,
    must_stop: bool = False,
) -> object:
    link = Mock(laps=Laps(), counts_steps=True, must_stop=must_stop)
    state = Mock(version=VERSION, has_replica=has_replica, doubt=Doubt.NONE)
    progress = {"epoch": 0}
    early = EarlyEnds(link, state)
    early.got_state, early.has_stepped = True, has_stepped
    link.laps.begin([progress])
    progress["epoch"] += epochs
    early.note_end(error)
    return state.version


@pytest.mark.parametrize("error", [None, SystemExit(0), ZeroDivisionError()])
def test_a_newcomer_that_counts_epochs_without_a_step_loses_its_state(
    error: BaseException | None,
) -> None:
    assert version_after(error) == TORN


@pytest.mark.parametrize("error", [WorldEnded(), KeyboardInterrupt()])
def test_a_newcomer_that_is_interrupted_keeps_its_state(error: BaseException) -> None:
    assert version_after(error) == VERSION


def test_a_newcomer_that_fails_where_it_began_may_run_its_cleanup() -> None:
    assert version_after(FileNotFoundError(), epochs=0) == VERSION


@pytest.mark.parametrize(
    "why", [{"has_stepped": True}, {"has_replica": False}, {"must_stop": True}]
)
def test_a_state_that_may_be_needed_is_kept(why: dict[str, bool]) -> None:
    assert version_after(None, **why) == VERSION


@pytest.mark.parametrize(("epochs", "has_stepped"), [(90, False), (0, False), (90, True)])
def test_a_count_without_a_step_is_doubted_but_kept_after_a_failed_barrier(
    epochs: int, has_stepped: bool
) -> None:
    link, state = Mock(laps=Laps()), Mock(version=VERSION, doubt=Doubt.NONE)
    early, progress = EarlyEnds(link, state), {"epoch": 0}
    early.has_stepped = has_stepped
    link.laps.begin([progress])
    progress["epoch"] += epochs
    early.note_end(WorldEnded())
    link.laps.end(0)
    early.note_end(WorldEnded())  # A world that ends before its `restore` changes nothing.
    has_only_counted = bool(epochs) and not has_stepped
    assert state.doubt == (Doubt.COUNTED if has_only_counted else Doubt.NONE)
    assert state.version == VERSION


@pytest.mark.parametrize("has_stepped", [False, True])
def test_a_completion_without_a_step_is_doubted_even_if_no_counter_shows(has_stepped: bool) -> None:
    link = Mock(laps=Laps(), signals=Mock(any=False), stay=Mock(joins_training=False))
    early = EarlyEnds(link, state := Mock(doubt=Doubt.NONE))
    early.has_stepped = has_stepped
    early.note_completion()
    assert state.doubt == (Doubt.NONE if has_stepped else Doubt.COMPLETED)


def test_the_second_try_gives_the_others_time_for_their_signals(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock, link = Mock(**{"monotonic.return_value": 8.0}), Mock()
    monkeypatch.setattr(early_end, "time", clock)
    early = EarlyEnds(link, Mock())
    early.has_stepped = True
    early.note_completion()
    early.leave_if_proved(Mock(retries=1))
    clock.sleep.assert_called_once_with(SETTLE_S)
    link.leave.assert_not_called()
