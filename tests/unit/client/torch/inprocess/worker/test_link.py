"""A worker's link to its agent."""

from unittest.mock import Mock

import pytest

from rdzv.torch.inprocess.channel import Did, Do, Order
from rdzv.torch.inprocess.worker.link import Link, Stay


def test_a_first_try_is_remembered_even_if_the_main_thread_sees_only_its_retry() -> None:
    link = Mock(first_try=-1, outdated=False)
    for world, retries in ((2, 0), (3, 1)):
        Link._follow(link, Order(Do.ENTER, world, retries=retries))
    assert (link.newest.number, link.first_try) == (3, 2)


def test_a_worker_finds_the_ranks_of_its_node_by_the_number_from_its_agent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RANK", "4")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    link = Link.__new__(Link)
    link.newest = Stay(0, "")
    link._follow(Order(Do.NUMBER, 0, local_rank=1))
    assert link.ranks_of_node == range(3, 5)


def test_a_worker_reports_one_step_for_each_time_that_it_is_asked() -> None:
    link = Mock()
    link.stay = link.newest = Stay(1, "")
    Link._report_at_step(link, Did.PROGRESS)
    link.tell.assert_not_called()
    Link._follow(link, Order(Do.REPORT_STEP, 1))
    for _ in range(2):
        Link._report_at_step(link, Did.PROGRESS)
    link.tell.assert_called_once_with(Did.STEP)
