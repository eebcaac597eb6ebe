"""Which exits count as success."""

import functools
import signal
import sys

import pytest

from rdzv.exits import is_success


@pytest.mark.parametrize("code", [None, 0, 1, "text"])
def test_only_code_0_is_success(code: int | str | None) -> None:
    with pytest.raises(SystemExit) as caught:
        sys.exit(code)
    assert is_success(caught.value) == (not code)


def test_an_exit_from_a_wrapped_signal_handler_is_not_a_success() -> None:
    before = signal.signal(signal.SIGUSR1, functools.partial(lambda code, *_: sys.exit(code), 0))
    try:
        with pytest.raises(SystemExit) as caught:
            signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert not is_success(caught.value)
