"""Scripts that cannot go on where the last world ended are noticed, and others are left alone."""

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.

from rdzv.torch.inprocess import resuming
from rdzv.torch.inprocess.parts import Parts

pytestmark = pytest.mark.torch


def failing(before: Callable[[], object] = list) -> Iterator[None]:
    yield from ()
    before()
    raise ConnectionError


@pytest.mark.parametrize("case", ["steps", "steps again", "evaluates"])
def test_only_an_ended_generator_around_the_last_steps_cuts_a_training_short(case: str) -> None:
    generators = resuming.StepGenerators()
    generators.note_step(1)
    with pytest.raises(ConnectionError) as raised:
        next(failing() if case == "evaluates" else failing(lambda: generators.note_step(1)))
    generators.note_error(raised.value)
    if case == "steps again":
        generators.note_step(1)
    assert bool(generators.cut_short()) is (case == "steps")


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
