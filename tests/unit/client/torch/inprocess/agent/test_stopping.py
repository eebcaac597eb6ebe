"""When the workers of a node that cannot go on are killed."""

import math
import signal
from unittest.mock import Mock

import pytest

from rdzv.torch.inprocess.agent.stopping import Stopping
from rdzv.torch.inprocess.channel import Did
from rdzv.torch.inprocess.patience import CHECK_S, STOPPING_S

pytestmark = pytest.mark.torch


def pool_with(*, gone: bool) -> Mock:
    return Mock(shutdown_s=120, workers=[Mock(gone=gone, said={}), Mock(gone=False, said={})])


@pytest.mark.parametrize(("gone", "killed_at"), [(False, 30), (True, 120)])
def test_workers_have_the_shutdown_timeout_once_one_has_exited(gone: bool, killed_at: int) -> None:
    stopping = Stopping(pool := pool_with(gone=gone), Mock())
    stopping.after_failure(0, 30, 30, lambda: False)
    now = 0.0
    while (due := stopping.act(now)) < math.inf:
        assert not pool.kill.called
        now = due
    assert (now, pool.kill.call_count) == (killed_at, 1)


@pytest.mark.parametrize("exits_at", [10, 75])
def test_the_others_get_their_signal_even_if_a_worker_saves_for_long(exits_at: int) -> None:
    stopping = Stopping(pool := pool_with(gone=False), Mock())
    stopping.after_failure(0, 30, 600, lambda: True)
    now = due = 0.0
    while due < math.inf and not (pool.workers[0].gone and pool.stop_the_rest.called):
        pool.stop_the_rest.reset_mock()
        now = due
        pool.workers[0].gone = now >= exits_at
        due = stopping.act(now)
    assert now == pytest.approx(max(30, exits_at + STOPPING_S), abs=CHECK_S)


def test_no_worker_gets_a_signal_while_one_saves_after_its_exit_with_0() -> None:
    pool = pool_with(gone=True)
    pool.workers.append(Mock(gone=False, said={Did.EXIT: Mock()}))
    (stopping := Stopping(pool, Mock())).after_failure(0, 30, 600, lambda: True)
    stopping.act(30)
    stopping.act(50)
    pool.workers[-1].gone = True
    pool.stop_the_rest.assert_not_called()
    stopping.act(stopping.act(55))
    pool.stop_the_rest.assert_called_once_with()


def signals_to_a_shell(stopping: Stopping, pool: Mock) -> dict[float, int]:
    """The worker exits after 10 s, and its shell survives SIGTERM."""
    sent: dict[float, int] = {}
    now = 10.0

    def signal_shells(number: int) -> bool:
        return signal.SIGKILL not in sent.values() and bool(sent.setdefault(now, number))

    pool.signal_shells = signal_shells
    stopping.act(0)
    pool.workers[0].gone = True
    while now < math.inf:
        now = stopping.act(now)
    return sent


@pytest.mark.parametrize(("is_only_node", "at"), [(False, 40), (True, 600)])
def test_a_shell_that_outlives_its_failed_worker_is_asked_to_end_and_then_killed(
    is_only_node: bool, at: int
) -> None:
    pool = Mock(shutdown_s=30, workers=[Mock(gone=False, said={})], is_retried=False)
    (stopping := Stopping(pool, Mock())).after_failure(0, 30, 600, lambda: is_only_node)
    assert signals_to_a_shell(stopping, pool) == {at: signal.SIGTERM, at + 30: signal.SIGKILL}


@pytest.mark.parametrize("is_retried", [False, True])
def test_after_the_loop_a_shell_is_ended_only_if_it_keeps_retrying(is_retried: bool) -> None:
    pool = Mock(workers=[Mock(gone=False, said={})], is_retried=is_retried)
    assert bool(signals_to_a_shell(Stopping(pool, Mock()), pool)) == is_retried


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
