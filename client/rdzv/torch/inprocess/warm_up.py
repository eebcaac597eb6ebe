"""Keeps a script's signal handlers from running while its worker warms up.

The agent kills such workers before it passes a signal on, but a scheduler may signal them directly.
Between the import of `elastic` and its call, no code of ours runs. So `signal.signal` is wrapped
for that time. Blocking the signals instead would also block them in every child process, for good.
"""

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from rdzv import worker
from rdzv.torch.inprocess import channel

WITHOUT_CLEANUP = {
    **dict.fromkeys((signal.SIGTERM, signal.SIGINT, signal.SIGHUP), signal.SIG_DFL),
    **dict.fromkeys((signal.SIGUSR1, signal.SIGUSR2), signal.SIG_IGN),
}
"""The signal handlers of a worker outside the job. It may believe that it is rank 0, and the
script's own handlers and `finally` blocks would save its useless state over the checkpoint.
"""

_install = signal.signal
_guarded_pid = 0
"""A forked child has its own handlers, which run as usual."""
_wraps = True
"""A script may keep its own reference to the wrapped function."""


class _GuardedHandler:
    """Stands in for a handler of the script."""

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self.handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if _guarded_pid != os.getpid() or os.environ[worker.FENCE]:
            self.handler(number, frame)
        elif WITHOUT_CLEANUP.get(signal.Signals(number)) is signal.SIG_DFL:
            _install(number, signal.SIG_DFL)
            os.kill(_guarded_pid, number)


def guard_handlers() -> None:
    """In a worker that warms up, guard the handlers that it has and those that it installs."""
    global _guarded_pid
    warms_up = os.environ.get(channel.VARIABLE) and os.environ.get(worker.FENCE) == ""
    if warms_up and threading.current_thread() is threading.main_thread():
        _guarded_pid = os.getpid()
        signal.signal = _install_guarded
        for number in WITHOUT_CLEANUP:
            if callable(handler := signal.getsignal(number)):
                _install_guarded(number, handler)


def stop_wrapping() -> None:
    """Install further handlers as they are. The link now takes care of them."""
    global _wraps
    _wraps = False
    if signal.signal is _install_guarded:
        signal.signal = _install


def unguarded(handler: Any) -> Any:
    return handler.handler if isinstance(handler, _GuardedHandler) else handler


def _install_guarded(signalnum: int, handler: Any) -> Any:
    if _wraps and signalnum in WITHOUT_CLEANUP and callable(handler):
        handler = _GuardedHandler(unguarded(handler))
    return unguarded(_install(signalnum, handler))
