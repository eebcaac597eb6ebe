"""The wrapper of `sys.exit`. Whole processes end in tests/edges/test_leaving.py."""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from rdzv.torch.exit_status import Exit, ExitWatch


def test_only_an_exit_of_the_main_thread_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "exit", sys.exit)  # This removes the wrapper afterwards.
    watch = ExitWatch()
    with ThreadPoolExecutor() as pool:
        assert isinstance(pool.submit(sys.exit, 2).exception(), SystemExit)
    assert watch.pending() is None
    with pytest.raises(SystemExit, match="3"):
        sys.exit(3)
    assert watch.pending() == Exit(3, by_signal=False)
