"""Which exits count as success."""

import functools
import signal
import sys
from typing import Any

import pytest

from rdzv.exits import is_success, is_unrelated_to_its_context


@pytest.mark.parametrize("code", [None, 0, 1, "text"])
def test_only_code_0_is_success(code: int | str | None) -> None:
    with pytest.raises(SystemExit) as caught:
        sys.exit(code)
    assert is_success(caught.value) == (not code)


class Deletes:
    def __call__(self, *unused: object) -> None:
        del unused
        sys.exit(0)


def uninstalls(signum: int, frame: object) -> None:
    del frame
    signal.signal(signum, signal.SIG_IGN)
    sys.exit(0)


@pytest.mark.parametrize("function", [Deletes(), lambda *_: sys.exit(0)])
def test_an_ordinary_call_is_not_taken_for_a_signal(function: Any) -> None:
    installed = signal.SIG_IGN if isinstance(function, Deletes) else function
    before = signal.signal(signal.SIGUSR1, installed)
    try:
        with pytest.raises(SystemExit) as caught:
            function()
        assert is_success(caught.value)
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize(
    "handler",
    [
        functools.partial(lambda code, *_: sys.exit(code), 0),
        functools.partial(Deletes().__call__, 0),
        Deletes(),
        uninstalls,
    ],
)
def test_an_exit_from_a_signal_handler_is_not_a_success(handler: Any) -> None:
    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(SystemExit) as caught:
            signal.raise_signal(signal.SIGUSR1)
        assert not is_success(caught.value)
    finally:
        signal.signal(signal.SIGUSR1, before)


def raises(*_: object) -> None:
    raise ValueError


def wraps_its_own_error(*_: object) -> None:
    try:
        raise KeyError
    except KeyError:
        raises()


@pytest.mark.parametrize(
    ("handler", "is_unrelated"), [(raises, True), (wraps_its_own_error, False), (None, False)]
)
def test_only_a_handler_replaces_an_error_by_chance(handler: Any, is_unrelated: bool) -> None:
    def unwind() -> None:
        try:
            raise OSError
        finally:
            signal.raise_signal(signal.SIGUSR1) if handler else raises()

    before = signal.signal(signal.SIGUSR1, handler or signal.SIG_IGN)
    try:
        with pytest.raises(ValueError) as caught:
            unwind()
        assert is_unrelated_to_its_context(caught.value) is is_unrelated
    finally:
        signal.signal(signal.SIGUSR1, before)
