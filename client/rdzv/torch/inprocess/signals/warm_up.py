"""Keeps a script's signal handlers from running while its worker has nothing to save.

The agent kills workers that warm up before it passes a signal on, but a scheduler may signal them
directly. A worker that starts with a rank has yet to call `load`, so it is guarded too.

Between the import of `elastic` and its call, no code of ours runs. So `signal.signal` is wrapped
for that time. Blocking the signals instead would also block them in every child process, for good.
"""

import contextlib
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable
from multiprocessing.util import Finalize
from types import FrameType
from typing import Any

from torch.distributed.elastic.multiprocessing.api import _terminate_process_handler
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import get_worker_info

from rdzv import worker
from rdzv.torch.inprocess import channel
from rdzv.torch.inprocess.signals.sigterm import install

Handler = Callable[[int, FrameType | None], object]

ONLY_IF_HANDLED = (signal.SIGQUIT, signal.SIGXCPU, signal.SIGALRM)
"""Few scripts save on these. If the script has no handler, they keep their usual effect."""

WITHOUT_CLEANUP = {
    **dict.fromkeys((signal.SIGTERM, signal.SIGINT, signal.SIGHUP), signal.SIG_DFL),
    **dict.fromkeys((signal.SIGUSR1, signal.SIGUSR2, *ONLY_IF_HANDLED), signal.SIG_IGN),
}
"""The signal handlers of a worker outside the job. It may believe that it is rank 0, and the
script's own handlers and `finally` blocks would save its useless state over the checkpoint.
"""

_guarded_pid = 0
"""A forked child has its own handlers, which run as usual."""
_wraps = True
"""A script may keep its own reference to the wrapped function."""
_untrained = False
"""This worker has started with a rank, and has had neither a world nor a step."""
_hooks = contextlib.ExitStack()
_deferring = False
_deferred: dict[int, Handler] = {}
"""The handlers that wait while the script rebuilds its model."""


class _GuardedHandler:
    """Stands in for a handler of the script."""

    def __init__(self, handler: Handler) -> None:
        self.handler, self._pid = handler, os.getpid()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        inherited = self._pid == _guarded_pid != os.getpid() and is_from_script(self.handler)
        if inherited and get_worker_info() is not None:
            return  # A loader's process keeps the untrained weights of its fork.
        if _deferring and _guarded_pid == os.getpid():
            _deferred[number] = self.handler
        elif _guarded_pid != os.getpid() or (os.environ[worker.FENCE] and not _untrained):
            self.handler(number, frame)
        elif WITHOUT_CLEANUP.get(signal.Signals(number)) is signal.SIG_DFL:
            install(number, signal.SIG_DFL)
            os.kill(_guarded_pid, number)


def _drop_agents_handlers() -> None:
    """A forked worker inherits them. Their exception would look like the end of a world."""
    for number in signal.valid_signals():
        if unguarded(signal.getsignal(number)) is _terminate_process_handler:
            install(number, _interrupt if number == signal.SIGINT else signal.SIG_DFL)


def _interrupt(number: int, frame: FrameType | None) -> None:
    """torch turns a function's KeyboardInterrupt into code 0, and then waits for its result."""
    error = KeyboardInterrupt()
    Finalize(None, _exit_if_swallowed, (error,), exitpriority=-sys.maxsize)
    raise error


def _exit_if_swallowed(error: KeyboardInterrupt) -> None:
    """A traceback begins at the frame that has caught its exception."""
    trace = error.__traceback__
    if trace is not None and trace.tb_frame.f_globals["__name__"] == "torch.multiprocessing.spawn":
        vars(threading)["_shutdown"]()  # It would come after this, and a thread may be saving.
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
        os._exit(128 + signal.SIGINT)


def _is_helper() -> bool:
    """True in a child of `multiprocessing`, unless torch has started it in order to train."""
    target = getattr(multiprocessing.current_process(), "_target", None)
    by_torch = getattr(target, "__module__", "") == "torch.multiprocessing.spawn"
    return multiprocessing.parent_process() is not None and not by_torch


def guard_handlers() -> None:
    """Guard the handlers that a worker has, and those that it installs."""
    global _guarded_pid, _untrained, _wraps
    is_worker = channel.VARIABLE in os.environ and worker.FENCE in os.environ
    if is_worker and threading.current_thread() is threading.main_thread():
        _guarded_pid, _wraps = os.getpid(), True  # Its parent may have had a loop of its own.
        _untrained = bool(os.environ[worker.FENCE])
        _drop_agents_handlers()
        if _untrained:
            _hooks.enter_context(register_optimizer_step_post_hook(_note_training))
        signal.signal = _install_guarded
        for number in WITHOUT_CLEANUP:
            if callable(handler := signal.getsignal(number)):
                _install_guarded(number, handler)


def _note_training(*_: object) -> None:
    """A script that steps before the loop has loaded its state, and may never call `elastic`."""
    global _untrained
    _untrained = False


def lift_guard() -> None:
    """Give a worker that has started with a rank its own handlers back."""
    _note_training()
    _hooks.close()
    stop_wrapping()
    if threading.current_thread() is threading.main_thread():
        for number in WITHOUT_CLEANUP:
            if isinstance(handler := signal.getsignal(number), _GuardedHandler):
                install(number, handler.handler)


def defer_handlers() -> None:
    """Delay the handlers while the script builds a model that gets the state a moment later."""
    global _deferring
    _deferring = True
    if threading.current_thread() is threading.main_thread():
        for number in WITHOUT_CLEANUP.keys() - {signal.SIGALRM}:  # A late timeout would be false.
            if is_from_script(handler := signal.getsignal(number)):
                install(number, _GuardedHandler(unguarded(handler)))


def is_rebuilding() -> bool:
    """True from `defer_handlers` until the new model has the state."""
    return _deferring


def run_deferred_handlers() -> None:
    global _deferring
    if _deferring:
        _deferring = False
        lift_guard()
        while _deferred:
            number, handler = _deferred.popitem()
            handler(number, sys._getframe())  # This shows that an exit in it is no success.


def stop_wrapping() -> None:
    """Install further handlers as they are. The link now takes care of them."""
    global _wraps
    _wraps = False
    if signal.signal is _install_guarded:
        signal.signal = install


def unguarded(handler: Any) -> Any:
    return handler.handler if isinstance(handler, _GuardedHandler) else handler


def is_from_script(handler: Any) -> bool:
    return callable(handler) and unguarded(handler) not in (signal.default_int_handler, _interrupt)


def _install_guarded(signalnum: int, handler: Any) -> Any:
    handler = unguarded(handler)
    # With a rank, Ctrl-C stays an exception like any other that may come before the loop.
    is_guarded = is_from_script(handler) if os.environ.get(worker.FENCE) else callable(handler)
    # Before the loop, an alarm is most likely the timeout of a download or a prompt.
    is_guarded &= signalnum in WITHOUT_CLEANUP and signalnum != signal.SIGALRM
    if _wraps and is_guarded and not _is_helper():
        handler = _GuardedHandler(handler)
    return unguarded(install(signalnum, handler))
