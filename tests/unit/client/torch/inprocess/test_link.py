"""A worker's link to its agent."""

import faulthandler
import signal
import sys

import pytest

from rdzv.torch.inprocess.link import _handled_in_c


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_handler_that_python_cannot_restore_is_recognised() -> None:
    assert not _handled_in_c(signal.SIGUSR2)
    assert not _handled_in_c(signal.SIGINT)
    faulthandler.register(signal.SIGUSR2, file=2)
    try:
        assert _handled_in_c(signal.SIGUSR2)
    finally:
        faulthandler.unregister(signal.SIGUSR2)
