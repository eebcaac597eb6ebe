"""What becomes of the gradients when a world ends."""

import contextlib
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.
import torch.distributed as dist

from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker.gate import StepGate
from rdzv.torch.inprocess.worker.stay import Stay

pytestmark = pytest.mark.torch


class Script:
    """A model, and a buffer for its two gradients."""

    def __init__(self) -> None:
        self.model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters())
        self.flat = torch.zeros(2)
        link: Any = SimpleNamespace(begin_step=lambda: "", stay=Stay(1, ""))
        self.gate = StepGate(link, torch.device("cpu"))

    def attach(self) -> None:
        for one, view in zip(self.model.parameters(), self.flat, strict=True):
            one.grad = view.view_as(one)

    def backward(self) -> None:
        self.model(torch.tensor([3.0])).backward()

    def begin(self) -> Parts:
        self.parts = Parts([self.model, self.optimizer])
        self.gate.guard(self.parts)
        return self.parts

    def change_worlds(self) -> None:
        self.gate.roll_back()
        self.parts.load_rest(self.parts.capture().rest)
        self.gate.guard(self.parts)


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> Iterator[Script]:
    monkeypatch.setattr(dist, "get_world_size", lambda: 1)
    made = Script()
    yield made
    made.gate.remove()


def test_s39_gradients_from_before_the_loop_stay_in_the_scripts_buffer(script: Script) -> None:
    script.attach()
    script.begin()
    script.backward()
    script.change_worlds()
    script.backward()
    script.optimizer.step()
    assert script.flat.tolist() == [3, 1]


def test_s39_a_newcomer_drops_the_gradients_of_its_trial_run(script: Script) -> None:
    running = Script()
    script.backward()
    script.begin().load_rest(Parts([running.model, running.optimizer]).capture().rest)
    assert [one.grad for one in script.model.parameters()] == [None, None]


@pytest.mark.parametrize("sign", ["a write", "other ranks"])
@pytest.mark.parametrize("again", [True, False])
def test_s39_a_buffer_from_inside_the_loop_must_be_attached_in_each_world(
    script: Script, sign: str, again: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    script.begin()
    script.attach()
    script.change_worlds()
    if again:
        script.attach()
    if sign == "a write":
        script.flat.zero_()
    else:
        monkeypatch.setattr(dist, "get_world_size", lambda: 2)
    script.backward()
    with contextlib.nullcontext() if again else pytest.raises(ValueError, match="in each world"):
        script.optimizer.step()


@pytest.mark.parametrize("skips", [True, False])
def test_a_buffer_that_gets_a_copy_of_each_gradient_is_no_mistake(
    script: Script, skips: bool
) -> None:
    script.begin()
    script.attach()
    script.change_worlds()
    script.backward()
    if not skips:
        copies: list[Any] = [one.grad for one in script.model.parameters()]
        torch.cat([one.flatten() for one in copies], out=script.flat)
        script.attach()
    script.optimizer.step()


def test_an_unused_buffer_is_no_mistake_if_ddp_reduces_the_gradients(
    script: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    script.begin().freezing.reduced = {0, 1}
    script.attach()
    script.change_worlds()
    monkeypatch.setattr(dist, "get_world_size", lambda: 2)
    script.backward()
    script.optimizer.step()
    script.flat.zero_()
    with pytest.raises(ValueError, match="in each world"):
        script.optimizer.step()
