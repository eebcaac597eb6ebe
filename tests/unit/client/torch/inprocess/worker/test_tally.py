"""The count of collectives by which a worker proves that it has left the block."""

import pytest
import torch
import torch.distributed as dist

from rdzv.torch.inprocess.worker.tally import DEFAULT, tally

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("backend", ["gloo", "cpu:gloo", "cpu:gloo,cuda:gloo"])
def test_collectives_are_counted_however_the_backend_is_spelled(
    monkeypatch: pytest.MonkeyPatch, backend: str
) -> None:
    monkeypatch.setattr("sys.excepthook", lambda *_: None)  # The init wraps it.
    monkeypatch.setitem(dist.Backend._plugins, "FAKE", None)  # As after `import torch._dynamo`.
    dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
    try:
        before = tally()[DEFAULT]
        dist.all_reduce(torch.ones(1))
        assert tally() == {DEFAULT: before + 1}
    finally:
        dist.destroy_process_group()
