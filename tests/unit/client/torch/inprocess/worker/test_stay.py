"""The exceptions that end a worker's time in a world."""

import pytest

from rdzv.torch.inprocess.worker.stay import WorldEnded, is_only_world_ended

pytestmark = pytest.mark.torch


def test_a_group_of_exceptions_is_a_planned_end_only_if_all_of_them_are() -> None:
    planned = BaseExceptionGroup("tasks", [WorldEnded(), WorldEnded()])
    assert is_only_world_ended(BaseExceptionGroup("nested", [planned]))
    assert not is_only_world_ended(BaseExceptionGroup("nested", [planned, RuntimeError()]))
