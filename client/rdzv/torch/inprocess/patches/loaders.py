"""Keeps the processes of data loaders alive until their worker is done with them.

Slurm sends SIGTERM to every process of a job, and torchrun to each worker's process group. torch
reports a dead loader wherever the worker happens to be: in `optimizer.step()`, or in a save.
"""

import ctypes
import functools
import multiprocessing
import operator
import os
import signal
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

import torch.multiprocessing
from torch.utils.data._utils import signal_handling
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter as Batches

from rdzv.children import block_during_forks
from rdzv.torch.inprocess.patches.fork_server import STOP_SIGNALS, protect_fork_server

IGNORED = (signal.SIGINT, *STOP_SIGNALS)

STOP = signal.SIGVTALRM
"""Takes the place of the SIGTERM with which a worker ends its own loader. No scheduler sends it."""

SIGACTION_BYTES = 512
"""Room for C's `struct sigaction`, which has 152 bytes on 64-bit Linux."""

WATCH_S = 0.25
"""A loader outlives its worker by this long at most. It keeps the worker's sockets open."""

HURRIED_S = 0.1
"""A worker that leaves gives each loader this long to exit, because a save waits. One that stays
must not hurry them: a loader that is stopped may hold a lock which the next one needs.
"""


class _Protected:
    """Shows torch a loader that starts other processes. Threads may share the real one."""

    def __init__(self, loader: Any) -> None:
        self._loader, self.worker_init_fn = loader, functools.partial(_begin, loader.worker_init_fn)
        self.multiprocessing_context = _Context(loader.multiprocessing_context)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


class _Context:
    """Marks the loaders, and no other process that a sampler or a dataset starts meanwhile."""

    def __init__(self, context: Any) -> None:
        self._context = context or torch.multiprocessing

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def Process(self, **arguments: Any) -> Any:  # noqa: N802 (the name in multiprocessing)
        process = self._context.Process(**arguments)
        if self._context.get_start_method() != "fork":  # A log record could carry the name away.
            process.name = _BlockingName(process.name)
        return process


class _BlockingName(str):
    """Blocks the stop signals in the process that unpickles it, until `_begin` ignores them.

    A new loader may import the main file and unpickle its dataset for seconds. Only its name
    comes before that. It has no `sys.path` yet, so it can call only the standard library.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return operator.getitem, ((str(self), _Block()), 0)


class _Block:
    def __reduce__(self) -> tuple[Any, ...]:
        return signal.pthread_sigmask, (signal.SIG_BLOCK, IGNORED)


class _Patience:
    """Shortens torch's waits for busy loaders. It gives each 5 s in turn, and then stops them."""

    def __init__(self, is_leaving: Callable[[], bool], may_leave: Callable[[], bool]) -> None:
        self._is_leaving, self._may_leave = is_leaving, may_leave
        self._first_wait_at: float | None = None

    def wait(self, popen: Any, timeout: float | None = None) -> Any:
        if timeout and self._is_leaving():
            timeout = HURRIED_S
        elif timeout and self._may_leave():  # All were told at once, so they share one wait.
            now = time.monotonic()
            self._first_wait_at = self._first_wait_at or now
            timeout = max(HURRIED_S, self._first_wait_at + timeout - now)
        return popen.__class__.wait(popen, timeout)


def protect_loaders(is_leaving: Callable[[], bool], may_leave: Callable[[], bool]) -> None:
    """Let the loaders that start from now on ignore the signals that stop a job."""
    protect_fork_server()
    start = Batches.__init__

    @functools.wraps(start)
    def start_protected(batches: Batches, loader: Any) -> None:
        if not _can_protect(loader):
            start(batches, loader)
            return
        try:
            start(batches, _Protected(loader))
        finally:
            patience = _Patience(is_leaving, may_leave)
            for process in getattr(batches, "_workers", ()):
                process.name = str(process.name)
                popen: Any = weakref.proxy(process._popen)  # A cycle would keep the pipes open.
                popen.terminate = functools.partial(_stop, popen)
                popen.wait = functools.partial(patience.wait, popen)

    Batches.__init__ = start_protected


def overlook_loaders() -> None:
    """Keep torch from reporting the death of a loader that is not protected.

    Call this only when the script needs no more batches. That error alone frees it from a pipe in
    which a dead loader has left half of one.

    Only the main thread could replace torch's handler for SIGCHLD, so replace what it calls.
    """
    vars(signal_handling)["_error_if_any_worker_fails"] = lambda: None


def overlook_loaders_in_cleanup(is_cleanup: Callable[[], bool]) -> None:
    """Let a loader's death end the script's work, but not the `finally` blocks that follow."""
    report = vars(signal_handling)["_error_if_any_worker_fails"]
    vars(signal_handling)["_error_if_any_worker_fails"] = lambda: is_cleanup() or report()


def _can_protect(loader: Any) -> bool:
    """MONAI's context starts threads. The helper of "file_system" dies of SIGTERM anyway."""
    context = loader.multiprocessing_context
    is_usual = context is None or type(context).__module__ == "multiprocessing.context"
    return is_usual and torch.multiprocessing.get_sharing_strategy() != "file_system"


def _stop(popen: Any) -> None:
    popen._send_signal(STOP)


def _begin(own: Callable[[int], None] | None, number: int) -> None:
    """Run in a new loader, after torch has set its signal handlers."""
    # torch's handler is written in C, so it also ends a loader that is stuck outside Python.
    libc, action = ctypes.CDLL(None), ctypes.create_string_buffer(SIGACTION_BYTES)
    libc.sigaction(signal.SIGTERM, None, action)
    libc.sigaction(STOP, action, None)
    for stop in IGNORED:  # The script's handler would save stale weights.
        _ignore(stop, signal.SIG_DFL if stop == signal.SIGTERM else signal.getsignal(stop))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, IGNORED)
    block_during_forks(STOP_SIGNALS)
    threading.Thread(target=_end_with, args=(os.getppid(),), name="rdzv-watch", daemon=True).start()
    if own is not None:
        own(number)


def _ignore(number: int, in_children: Any) -> None:
    signal.signal(number, lambda *_: None)  # Programs that it starts would inherit SIG_IGN.
    signal.siginterrupt(number, False)
    os.register_at_fork(after_in_child=lambda: signal.signal(number, in_children or signal.SIG_DFL))


def _end_with(parent: int) -> None:
    """torch notices the death of the worker only between two batches."""
    worker = multiprocessing.parent_process()  # It differs from the parent under a fork server.
    while worker is not None and worker.is_alive() and os.getppid() == parent:
        worker.join(WATCH_S)
    os._exit(0)
