"""The muting of a script's signal handlers."""

import faulthandler
import signal
import sys

import pytest

from rdzv.torch.inprocess.signals.muting import is_handled_in_c


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_handler_that_python_cannot_restore_is_recognised() -> None:
    assert not is_handled_in_c(signal.SIGUSR2)
    assert not is_handled_in_c(signal.SIGINT)
    faulthandler.register(signal.SIGUSR2, file=2)
    try:
        assert is_handled_in_c(signal.SIGUSR2)
    finally:
        faulthandler.unregister(signal.SIGUSR2)
