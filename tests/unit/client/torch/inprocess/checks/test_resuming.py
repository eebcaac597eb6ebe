"""Scripts that cannot go on where the last world ended are noticed, and others are left alone."""

import gc
from collections.abc import Iterator
from inspect import signature
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.
from torch.optim import lr_scheduler
from torch.utils.data import DistributedSampler, TensorDataset

from rdzv.torch.inprocess.checks import resuming
from rdzv.torch.inprocess.state.parts import Parts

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


@pytest.mark.parametrize("kept", [True, False])
def test_a_generator_from_before_the_loop_fails_the_block_wherever_it_ended(
    monkeypatch: pytest.MonkeyPatch, kept: bool
) -> None:
    generators = resuming.StepGenerators()
    monkeypatch.setattr(resuming.log, "warning", Mock())

    def train() -> Iterator[None]:
        generators.note_step(1)
        yield from failing()

    old = train()
    gc.freeze()
    try:
        with pytest.raises(ConnectionError) as raised:
            next(old if kept else train())
    finally:
        gc.unfreeze()
    generators.note_error(raised.value, in_step=False)
    assert bool(generators.cut_short("memory")) is kept


@pytest.mark.parametrize("name", [one for one in lr_scheduler.__all__ if one != "LRScheduler"])
def test_the_check_for_an_overrun_works_with_every_scheduler_of_torch(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    said, model = Mock(), torch.nn.Linear(1, 1)
    monkeypatch.setattr(resuming.log, "warning", said)
    optimizer = torch.optim.SGD(model.parameters())
    kind = getattr(lr_scheduler, name)
    given = {
        "schedulers": [lr_scheduler.ConstantLR(optimizer) for _ in range(2)], "milestones": [9],
        "lr_lambda": lambda _: 1, "gamma": 0.9, "base_lr": 0.1, "max_lr": 1, "total_steps": 9,
        "step_size": 1, "T_max": 9, "T_0": 9, "optimizer": optimizer,
    }  # fmt: skip
    scheduler = kind(**{key: given[key] for key in signature(kind).parameters if key in given})
    schedule = resuming.Schedule(Parts((model, optimizer, scheduler, {"epoch": 0})))
    for number in range(1, 6):
        optimizer.step()
        schedule.note_step(number)
        scheduler.step(*[1.0] * (name == "ReduceLROnPlateau"))
    said.assert_called_once()


@pytest.mark.parametrize(
    "case", ["epochs", "list", "no dict", "steps", "tensor", "losses", "loader", "epoch scheduler"]
)
def test_a_scheduler_that_would_overrun_a_repeated_epoch_gets_a_warning(
    monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    said: list[str] = []
    monkeypatch.setattr(resuming.log, "warning", said.append)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    progress: dict[str, Any] = {"epoch": 0, "step": 0, "more": {"losses": []}}
    progress["other"] = {"tensor": torch.zeros(1), "list": [0.5]}.get(case)
    dicts = [progress] * (case != "no dict")
    loaders = [SimpleNamespace(state_dict=dict, load_state_dict=print)] * (case == "loader")
    schedule = resuming.Schedule(Parts((model, optimizer, scheduler, *dicts, *loaders)))
    for number in range(1, 10):
        schedule.note_step(number)
        scheduler.last_epoch += case != "epoch scheduler"
        progress["step"] += case == "steps"
        progress["more"]["losses"] += [0.5] * (case == "losses")
    assert len(said) == (case in ("epochs", "list", "no dict"))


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
