"""A worker's link to its agent."""

import faulthandler
import signal
import sys
from unittest.mock import Mock

import pytest

from rdzv.torch.inprocess.channel import Do, Order
from rdzv.torch.inprocess.link import Link, _handled_in_c


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_handler_that_python_cannot_restore_is_recognised() -> None:
    assert not _handled_in_c(signal.SIGUSR2)
    assert not _handled_in_c(signal.SIGINT)
    faulthandler.register(signal.SIGUSR2, file=2)
    try:
        assert _handled_in_c(signal.SIGUSR2)
    finally:
        faulthandler.unregister(signal.SIGUSR2)


def test_a_first_try_is_remembered_even_if_the_main_thread_sees_only_its_retry() -> None:
    link = Mock(first_try=-1, outdated=False)
    for world, retries in ((2, 0), (3, 1)):
        Link._follow(link, Order(Do.ENTER, world, retries=retries))
    assert (link.newest.number, link.first_try) == (3, 2)
