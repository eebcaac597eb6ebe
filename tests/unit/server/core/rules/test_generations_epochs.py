"""The epoch of fences after a restart, on state that may be an old copy."""

import pytest

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Fence, Welcome
from tests.lab import EPOCH, Lab, policy


def test_a_job_that_lived_through_a_restart_keeps_its_epoch() -> None:
    lab = Lab()
    (node,) = lab.world("a", rules=policy(1))
    lab.restart(fresh_epoch=EPOCH + 5)
    node.resume().join(last=Fence(EPOCH, 1))
    assert lab.run().fence == Fence(EPOCH, 2)


def test_s2_a_snapshot_of_a_running_job_gives_out_no_fence_twice() -> None:
    lab = Lab()
    (node,) = lab.world("a", rules=policy(1))
    snapshot = dict(lab.stored)
    node.join()
    assert lab.run().fence == Fence(EPOCH, 2)
    lab.stored = snapshot
    lab.restart(fresh_epoch=EPOCH + 5)
    lab.advance(30)
    lab.world("b", rules=policy(1))
    assert lab.run().fence == Fence(EPOCH + 5, 2)


def test_a_later_epoch_survives_a_restart_with_a_clock_that_was_set_back() -> None:
    lab = Lab()
    lab.advance(1)
    lab.restart(fresh_epoch=EPOCH + 5)
    (node,) = lab.world("a", rules=policy(1))
    lab.restart(fresh_epoch=EPOCH + 2)
    assert isinstance(node.worker()[1], Welcome)
    lab.world("b", rules=policy(1), run="other")
    assert lab.run("other").fence == Fence(EPOCH + 5, 1)


@pytest.mark.parametrize("last", [Fence(EPOCH, 2), Fence(EPOCH + 3, 2)])
def test_a_job_that_is_ahead_of_a_snapshot_forms_again_in_the_fresh_epoch(last: Fence) -> None:
    lab = Lab()
    nodes = lab.world("a", "b", rules=policy(2))
    lab.restart(fresh_epoch=EPOCH + 5)
    for node in nodes:
        node.resume().join(last=last)
    assert lab.run().fence == Fence(EPOCH + 5, 2)


def test_a_session_whose_id_a_snapshot_gave_out_again_is_lost_and_not_denied() -> None:
    lab = Lab()
    lab.world("early", rules=policy(1), run="early")
    snapshot = dict(lab.stored)
    lab.restart()
    (node,) = lab.world("a", rules=policy(1))
    lab.stored = snapshot
    lab.restart(fresh_epoch=EPOCH + 5)
    lab.world("b", rules=policy(1), run="other")
    refused = node.resume().refused
    assert refused is not None
    assert refused.code == ErrorCode.SESSION_LOST
