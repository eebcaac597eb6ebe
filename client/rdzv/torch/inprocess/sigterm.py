"""Stands in for SIGTERM's default action, which would kill a worker in the middle of a step.

The script must not see the stand-in. Many handlers call their predecessor if there is one, and
nothing tells us whether they then expect to end or to go on. So `signal` shows it as `SIG_DFL`.
"""

import signal
import sys
from collections.abc import Callable
from typing import Any

from rdzv.exits import is_within_handler

TERMINATED = 128 + signal.SIGTERM

install, installed = signal.signal, signal.getsignal
"""The functions that hide nothing."""

_notify: Callable[[], None] | None = None
_spared = False


def stand_in(number: int, frame: object) -> None:
    """Keep the process alive. The link's thread learns of the signal through a socket."""
    global _spared
    if installed(number) is not stand_in:  # A later handler asks for the default action.
        raise SystemExit(TERMINATED)
    _spared = True
    if _notify is not None:
        _notify()


def has_spared() -> bool:
    """True if the process would be dead by now without the stand-in."""
    return _spared


def is_unhandled() -> bool:
    return installed(signal.SIGTERM) is stand_in


def begin(notify: Callable[[], None]) -> None:
    """Replace the default action. The main thread calls `notify` for each such signal."""
    global _notify
    _notify = notify
    signal.signal, signal.getsignal = _signal, _getsignal
    if installed(signal.SIGTERM) is signal.SIG_DFL:
        install(signal.SIGTERM, stand_in)


def end(*, keep_handler: bool) -> None:
    global _notify
    _notify = None
    if signal.signal is _signal:
        signal.signal, signal.getsignal = install, installed
    if not keep_handler and is_unhandled():
        install(signal.SIGTERM, signal.SIG_DFL)


def _signal(signalnum: int, handler: Any) -> Any:
    restores = _notify is not None and signalnum == signal.SIGTERM and handler is signal.SIG_DFL
    # A handler that does this has dealt with its signal, and wants the next one to kill.
    if restores and not is_within_handler(sys._getframe()):
        handler = stand_in
    return _shown(install(signalnum, handler))


def _getsignal(signalnum: int) -> Any:
    return _shown(installed(signalnum))


def _shown(handler: Any) -> Any:
    return signal.SIG_DFL if handler is stand_in else handler
