"""What the integers in a script's dicts tell about its position."""

from typing import Any

import pytest

from rdzv.torch.inprocess.laps import Laps

pytestmark = pytest.mark.torch


def between(old: dict[str, Any], new: dict[str, Any]) -> Laps:
    laps = Laps()
    laps.dicts = [old]
    laps.note_end(20)
    laps.dicts = [new]
    return laps


@pytest.mark.parametrize(
    ("old", "new", "jumped"),
    [
        ((3, 20), (3, 300), True),
        ((3, 80), (4, 10), True),
        ((3, 20), (3, 21), False),
        ((3, 300), (3, 20), False),
        ((3, 99), (4, 0), False),
        ((4, 0), (3, 99), False),
    ],
)
def test_only_a_position_well_ahead_is_a_jump(
    old: tuple[int, int], new: tuple[int, int], jumped: bool
) -> None:
    before, after = ({"epoch": epoch, "batch": batch} for epoch, batch in (old, new))
    assert between(before, after).jumped() is jumped


@pytest.mark.parametrize("epoch", [1, 2])
def test_a_counter_in_a_nested_dict_shows_progress(epoch: int) -> None:
    old, new = ({"train": {"epoch": one}, "seed": 7} for one in (1, epoch))
    new["itself"] = old["itself"] = old
    assert between(old, new).repeats(20) is (epoch == 1)
