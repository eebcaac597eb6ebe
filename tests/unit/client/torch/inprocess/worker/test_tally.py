"""The count of collectives by which a worker proves that it has left the block."""

from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from rdzv.torch.inprocess.worker.tally import DEFAULT, remember_groups, report_tally, tally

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


def test_a_destroyed_subgroup_still_counts_while_a_mesh_keeps_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("sys.excepthook", lambda *_: None)
    link, stay = Mock(), Mock()
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        kept = dist.new_group([0])
        remember_groups(stay)
        dist.all_reduce(torch.ones(1), group=kept)
        expected = {key: count for key, count in tally().items() if key != DEFAULT}
    finally:
        dist.destroy_process_group()
    report_tally(link, stay)
    assert list(expected.values()) == [1]
    link.tell_tally.assert_called_once_with(stay, expected)
