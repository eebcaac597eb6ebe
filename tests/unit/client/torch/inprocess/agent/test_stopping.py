"""When the workers of a node that cannot go on are killed."""

import math
import signal
from unittest.mock import Mock, call

import pytest

from rdzv.torch.inprocess.agent.stopping import Stopping
from rdzv.torch.inprocess.channel import Did

pytestmark = pytest.mark.torch


def pool_with(*, gone: bool) -> Mock:
    return Mock(shutdown_s=120, workers=[Mock(gone=gone), Mock(gone=False)])


@pytest.mark.parametrize(("gone", "killed_at"), [(False, 30), (True, 120)])
def test_workers_have_the_shutdown_timeout_once_one_has_exited(gone: bool, killed_at: int) -> None:
    stopping = Stopping(pool := pool_with(gone=gone), Mock())
    stopping.after_failure(0, 30, 30, lambda: False)
    now = 0.0
    while (due := stopping.act(now)) < math.inf and not pool.kill.called:
        now = due
    assert (now, pool.kill.call_count) == (killed_at, 1)


def test_a_shell_that_outlives_its_killed_worker_is_asked_to_end_and_then_killed() -> None:
    stopping = Stopping(pool := Mock(shutdown_s=30, workers=[Mock(gone=False)]), Mock())
    stopping.after_failure(0, 30, 30, lambda: False)
    assert stopping.act(30) == 60
    assert not pool.signal_shells.called  # It may still upload a log.
    pool.workers[0].gone, pool.signal_shells.side_effect = True, [True, True, False]
    assert [stopping.act(now) for now in (60, 90, 120)] == [90, 120, math.inf]
    assert pool.signal_shells.call_args_list[:2] == [call(signal.SIGTERM), call(signal.SIGKILL)]


@pytest.mark.parametrize("is_in_touch", [True, False])
def test_the_siblings_of_a_lingering_worker_save_only_if_no_node_can_have_trained_on(
    is_in_touch: bool,
) -> None:
    stopping, touch = Stopping(pool := pool_with(gone=False), Mock()), [True]
    stopping.after_failure(0, 30, 600, lambda: touch[0])
    stopping.act(30)
    touch[0] = is_in_touch
    stopping.act(600)
    assert (pool.kill_failed.called, pool.kill.called) == (is_in_touch, not is_in_touch)
    stopping.act(725)
    pool.kill.assert_called_once_with()


def test_a_worker_that_does_not_answer_gets_no_longer_shutdown_timeout() -> None:
    stopping = Stopping(pool := pool_with(gone=False), Mock())
    stopping.after_silence(0)
    assert stopping.act(0) == 30
    stopping.act(30)
    pool.kill.assert_called_once_with(unless=Did.SHUT)
