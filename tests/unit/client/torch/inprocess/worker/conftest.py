"""The guarded model as a fixture."""

from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.

from tests.unit.client.torch.inprocess.worker.guarded import Guarded


@pytest.fixture(params=[False, True], ids=["plain", "fused"])
def one(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Guarded]:
    stream = SimpleNamespace(synchronize=lambda: None, query=lambda: True)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda _: stream)
    made = Guarded(request.param)
    made.step()
    yield made
    made.gate.remove()
