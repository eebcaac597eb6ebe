"""A buffer that was converted is told from one that was computed again."""

from collections.abc import Callable

import pytest
import torch

from rdzv.torch.inprocess.caches import _fill, _replaced

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("change", "replaced"),
    [
        (lambda one: one, False),
        (lambda one: one.half().float(), False),
        (lambda one: one.bfloat16(), False),
        (lambda one: one * 1.001, True),
        (lambda one: one.repeat(2), True),
        (lambda one: None, True),
    ],
)
def test_only_other_values_count_as_a_replacement(
    change: Callable[[torch.Tensor], torch.Tensor | None], replaced: bool
) -> None:
    first = torch.linspace(0.1, 0.9, 7)
    assert _replaced({"table": change(first)}, {"table": first}) == ["table"] * replaced


def test_an_expanded_buffer_can_be_filled() -> None:
    base, scalar = torch.zeros(2), torch.tensor(0.0)
    theirs = {"table": torch.tensor([1.0, 2.0]).expand(3, 2), "scalar": torch.tensor(3.0)}
    _fill({"table": base.expand(3, 2), "scalar": scalar}, dict(theirs), [])
    assert (base.tolist(), scalar.item()) == ([1, 2], 3)
