"""Which errors end only the world, and not the worker."""

import pytest

from rdzv import errors
from rdzv.torch.inprocess.groups import is_collective_error

pytestmark = pytest.mark.torch


def test_the_loss_of_a_peer_is_told_from_a_mistake_of_the_script() -> None:
    assert is_collective_error(RuntimeError("Ranks 1 failed to pass monitoredBarrier in 9 ms"))
    assert is_collective_error(errors.BarrierBroken("rank 1 is gone"))
    assert not is_collective_error(errors.BarrierMismatch("the members differ"))
    assert not is_collective_error(RuntimeError("out of memory"))
