"""The comparison of learning rates, and the store that it depends on."""

import threading
from unittest.mock import Mock

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.

from rdzv.torch.inprocess import rates
from rdzv.torch.inprocess.parts import Parts

pytestmark = pytest.mark.torch


def test_a_store_that_hangs_does_not_stop_the_training(monkeypatch: pytest.MonkeyPatch) -> None:
    thawed, answered = threading.Event(), threading.Event()

    def check(keys: list[str]) -> bool:
        thawed.wait(30)
        answered.set()
        return False

    monkeypatch.setattr(rates, "STORE_S", 0.01)
    monkeypatch.setattr(
        torch.distributed.distributed_c10d, "_get_default_store", lambda: Mock(check=check)
    )
    model = torch.nn.Linear(1, 1)
    own = rates.Rates(Parts((model, torch.optim.SGD(model.parameters()))), "peer")
    for number in range(rates.COMPARED_STEP + 3):
        own.note_step(number)
    assert not answered.is_set()
    thawed.set()
    assert answered.wait(30)
