"""What the integers in a script's dicts tell about its position."""

from typing import Any

import pytest

from rdzv.torch.inprocess.checks.laps import Laps

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("old", "new", "verdict"),
    [
        ({"batch": 20}, {"batch": 300}, "position"),
        ({"batch": 20}, {"batch": 21}, ""),
        ({"batch": 300}, {"batch": 20}, ""),
        ({"epoch": 3, "batch": 80}, {"epoch": 4, "batch": 10}, "position"),
        ({"epoch": 3, "batch": 99}, {"epoch": 4, "batch": 0}, ""),
        ({"epoch": 4, "batch": 0}, {"epoch": 3, "batch": 99}, ""),
        ({"epoch": 3, "best": -1}, {"epoch": 3, "best": 20}, ""),
        ({"step": 20, "tokens": 900}, {"step": 20, "tokens": 950}, "other"),
    ],
)
def test_only_a_position_well_ahead_shows_that_ranks_were_apart(
    old: dict[str, int], new: dict[str, int], verdict: str
) -> None:
    laps, progress = Laps(), {name: -(name == "best") for name in old}
    laps.begin([progress])
    progress.update(old)
    laps.end(20)
    jump = laps.begin([new])
    assert ("" if jump is None else "position" if jump.is_position else "other") == verdict


@pytest.mark.parametrize(("first", "is_apart"), [(0, True), (99, False)])
def test_a_counter_at_0_shows_a_jump_unless_it_has_just_returned_there(
    first: int, is_apart: bool
) -> None:
    laps, progress = Laps(), {"position": first}
    laps.begin([progress])
    progress["position"] = 0
    laps.end(0)
    jump = laps.begin([{"position": 99}])
    assert (jump is not None and jump.is_position) is is_apart


@pytest.mark.parametrize("epoch", [1, 2])
def test_a_counter_in_a_nested_dict_shows_progress(epoch: int) -> None:
    laps, progress = Laps(), dict[str, Any](train={"epoch": 1}, seed=7)
    progress["itself"] = progress
    laps.begin([progress])
    laps.end(20)
    laps.begin([progress])
    progress["train"]["epoch"] = epoch
    assert laps.repeats(20) is (epoch == 1)
