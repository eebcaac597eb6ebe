"""Scripts that cannot go on where the last world ended are noticed, and others are left alone."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.
from torch.utils.data import DistributedSampler, TensorDataset

from rdzv.torch.inprocess import resuming
from rdzv.torch.inprocess.parts import Parts

pytestmark = pytest.mark.torch


def failing() -> Iterator[None]:
    yield from ()
    raise ConnectionError


@pytest.mark.parametrize("case", ["cut short", "steps again", "evaluates", "peer"])
def test_only_a_generator_that_ended_in_a_step_that_nobody_made_fails_the_block(
    monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    said, generators = Mock(), resuming.StepGenerators()
    monkeypatch.setattr(resuming.log, "warning", said)
    with pytest.raises(ConnectionError) as raised:
        next(failing())
    generators.note_error(raised.value, in_step=case != "evaluates")
    if case == "steps again":
        generators.note_step(1)
    assert bool(generators.cut_short("peer" if case == "peer" else "memory")) is (
        case == "cut short"
    )
    assert said.called is (case in ("evaluates", "peer"))


@pytest.mark.parametrize("case", ["epochs", "steps", "nested", "loader", "epoch scheduler"])
def test_a_scheduler_that_would_overrun_a_repeated_epoch_gets_a_warning(
    monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    said: list[str] = []
    monkeypatch.setattr(resuming.log, "warning", said.append)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    progress: dict[str, Any] = {"epoch": 0, "step": 0, "more": [] if case == "nested" else None}
    loaders = [SimpleNamespace(state_dict=dict, load_state_dict=print)] * (case == "loader")
    schedule = resuming.Schedule(Parts((model, optimizer, scheduler, progress, *loaders)))
    for number in range(1, 10):
        schedule.note_step(number)
        scheduler.last_epoch += case != "epoch scheduler"
        progress["step"] += case == "steps"
    assert len(said) == (case == "epochs")


@pytest.mark.parametrize(
    ("splits", "warns"), [([6], True), ([6, 5], False), ([3], False), ([5], False)]
)
def test_a_split_for_an_earlier_size_gets_a_warning_unless_a_right_one_exists(
    monkeypatch: pytest.MonkeyPatch, splits: list[int], warns: bool
) -> None:
    said, checked = Mock(), resuming.Splits()
    monkeypatch.setattr(resuming.log, "warning", said)
    monkeypatch.setattr(torch.distributed, "get_world_size", Mock(side_effect=[6, 5]))
    data = TensorDataset(torch.eye(2))
    samplers = [DistributedSampler[int](data, size, 0) for size in splits]
    for _ in range(2):
        checked.note_step(1)
    del samplers
    assert said.called is warns
