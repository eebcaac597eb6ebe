"""How long a node that is leaving waits for its workers."""

from unittest.mock import Mock

import pytest

from rdzv.torch.inprocess.agent.departure import ANSWER_S, Departure
from rdzv.torch.inprocess.channel import Did, Update
from rdzv.torch.inprocess.patience import LEAVING_S

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("save_s", "leaves_at"),
    [(0, LEAVING_S), (10, LEAVING_S), (25, 25 + ANSWER_S), (999, LEAVING_S + 30)],
)
def test_a_node_stays_for_a_distributed_save_but_not_beyond_it(save_s: int, leaves_at: int) -> None:
    worker = Mock(said={})
    pool = Mock(workers=[worker], shutdown_s=30.0)
    departure, now = Departure(pool), 0
    departure.asked = "it got SIGTERM"
    while not departure.is_overdue(now):
        now += 1
        if pool.order.called and now <= save_s:
            worker.said[Did.SAVE] = Update(Did.SAVE, 0)
        pool.order.reset_mock()
    assert now == leaves_at
