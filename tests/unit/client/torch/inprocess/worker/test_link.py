"""A worker's link to its agent."""

import os
import signal
from collections.abc import Iterator
from contextlib import closing
from unittest.mock import Mock

import pytest

from rdzv import worker
from rdzv.torch.inprocess.channel import Channel, Did, Do, Order, Update, new_socket
from rdzv.torch.inprocess.worker import stateless
from rdzv.torch.inprocess.worker.link import Link
from rdzv.torch.inprocess.worker.stay import Stay
from tests.kit.wait import TIMEOUT_S


@pytest.fixture
def ends(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Link, Channel[Update]]]:
    """A link that has read no order yet, and the agent's end of it."""
    monkeypatch.setenv("LOCAL_RANK", "0")
    monkeypatch.setenv(worker.FENCE, "")
    with new_socket() as listener:
        address = f"rdzv-test-{os.getpid()}"
        listener.bind(f"\0{address}")
        listener.listen()
        link = Link(address, "gloo")
        with closing(listener.accept()[0]) as agent:
            own = link._channel.sock.fileno()
            yield link, Channel(agent, Update)
            link.close()
            os.close(own)


def await_order(link: Link, agent: Channel[Update], number: int) -> None:
    agent.send(Order(Do.NUMBER, 0, local_rank=number))
    with link.changed:
        assert link.changed.wait_for(lambda: link.local_rank == number, TIMEOUT_S)


def test_a_signal_counts_as_passed_on_even_if_it_overtakes_the_agents_word(
    ends: tuple[Link, Channel[Update]],
) -> None:
    link, agent = ends
    for order in (Do.REPORT_STEP, Do.STOP):
        agent.send(Order(order, 0))
    link._wake(signal.SIGINT)
    link.read_signals()
    link._thread.start()
    await_order(link, agent, 1)
    assert link.signals.passed_on


def test_a_signal_from_before_the_agents_word_does_not_count_as_passed_on(
    ends: tuple[Link, Channel[Update]],
) -> None:
    link, agent = ends
    link._wake(signal.SIGUSR1)
    link.read_signals()
    link._thread.start()
    await_order(link, agent, 1)
    agent.send(Order(Do.STOP, 0))
    await_order(link, agent, 2)
    assert link.signals.any
    assert not link.must_stop


@pytest.mark.parametrize(
    ("verdict", "is_left_behind"),
    [
        (Order(Do.STAND_BY, 0), True),
        (Order(Do.ENTER, 1, outdated=True), True),
        (Order(Do.ENTER, 1), False),
        (Order(Do.CLEAN_UP, 0), False),
        (None, False),
    ],
)
@pytest.mark.parametrize("how", [Did.FAIL, Did.EXIT])
def test_a_worker_that_fails_or_exits_hears_whether_the_job_has_gone_on(
    ends: tuple[Link, Channel[Update]],
    how: Did,
    monkeypatch: pytest.MonkeyPatch,
    verdict: Order | None,
    is_left_behind: bool,
) -> None:
    link, agent = ends
    link._thread = Mock(is_alive=lambda: False)  # It has ended before these orders came.
    if verdict is None:
        monkeypatch.setattr(stateless, "VERDICT_S", 0)
    else:
        for order in (Order(Do.SHUT, 0), verdict, Order(Do.RELEASE, 0)):
            agent.send(order)
    link.close(how)
    assert link.is_left_behind is is_left_behind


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
