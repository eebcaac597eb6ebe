"""A small model behind a gate, for the tests of the gate and of its parts."""

from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.

from rdzv.torch.inprocess.channel import Did
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker.gate import StepGate
from rdzv.torch.inprocess.worker.link import Link
from rdzv.torch.inprocess.worker.stay import Stay


class Flag:
    works, value = True, False

    def set(self, value: bool) -> None:
        self.value = value

    def read(self) -> torch.Tensor:
        return torch.tensor(float(self.value))

    def seen(self) -> bool:
        return self.value


class Guarded:
    """A model whose two optimizers share one backward pass."""

    def __init__(self, fused: bool) -> None:
        self.model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
        self.optimizers = [torch.optim.AdamW(one.parameters(), fused=fused) for one in self.model]
        self.scaler = torch.amp.GradScaler("cpu")
        self.link = cast("Any", SimpleNamespace(begin_step=lambda: "", counts_steps=False))
        self.told: list[Did] = []
        self.link._report_at_step, self.link.tell = lambda kind: None, self.told.append
        self.link.note_own_step = partial(Link.note_own_step, self.link)
        self.gate = StepGate(self.link, torch.device("cpu"))
        self.gate._flag = Flag()  # type: ignore[assignment]
        self.begin()

    def begin(self) -> None:
        self.link.stay = Stay(1, "")
        self.gate.guard(Parts((self.model, *self.optimizers, self.scaler)))

    def shut(self, *_: object) -> None:
        self.link.stay.over = "a node was lost"
        self.link.on_shut()

    def step(self, factor: float = 1.0) -> None:
        self.scaler.scale(factor * self.model(torch.eye(2)).exp().sum()).backward()
        for optimizer in self.optimizers:
            self.scaler.step(optimizer)
        self.scaler.update()
        self.model.zero_grad()

    def state(self) -> object:
        weights = Parts((self.model, *self.optimizers)).capture().weights
        return [t.tolist() for one in weights for t in one.tensors], self.scaler.state_dict()


def train(one: Guarded, turns: str) -> None:
    """Step a layer's optimizer for each digit. `-` freezes layer 0, and `+` thaws it."""
    for turn in turns:
        if turn.isdigit():
            one.model(torch.eye(2)).exp().sum().backward()
            one.optimizers[int(turn)].step()
        else:
            one.model[0].requires_grad_(turn == "+")
