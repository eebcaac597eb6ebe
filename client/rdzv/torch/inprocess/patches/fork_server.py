"""Lets multiprocessing's fork server outlive a stop signal, because data loaders end with it.

The fork server imports this module with the script, or after `protect_fork_server`. It still exits
when the worker and its children are gone.
"""

import importlib
import os
import signal
import sys
from multiprocessing import forkserver
from typing import Any

from rdzv.children import block_during_forks
from rdzv.torch.inprocess import channel

STOP_SIGNALS = (
    signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGQUIT, signal.SIGXCPU,
)  # fmt: skip
"""Schedulers and torchrun send these to all processes. The fork server ignores SIGINT by itself."""

_install = importlib.import_module("_signal").signal
"""`signal.signal` may be wrapped, because a fork server has the variables of its worker."""

_server: Any = vars(forkserver)["_forkserver"]


def protect_fork_server() -> None:
    """Have a fork server that starts from now on import this module."""
    _server._preload_modules = [*_server._preload_modules, __name__]


def is_fork_server() -> bool:
    """Its children have the same command line, but also the pipe that keeps it alive."""
    is_forked = _server._forkserver_alive_fd is not None
    return "multiprocessing.forkserver import main" in " ".join(sys.orig_argv) and not is_forked


def _ignore_signals_from_first_fork() -> None:
    """The script may still set handlers until then. The children get those."""
    server = os.getpid()
    handlers: dict[int, Any] = {}

    def in_parent() -> None:
        if os.getpid() == server and not handlers:
            handlers.update({number: _install(number, lambda *_: None) for number in STOP_SIGNALS})

    def in_child() -> None:
        while handlers:
            number, handler = handlers.popitem()
            _install(number, handler or int(signal.SIG_DFL))

    os.register_at_fork(after_in_parent=in_parent, after_in_child=in_child)
    block_during_forks(STOP_SIGNALS)  # A pool may terminate a child that has only just begun.


if channel.VARIABLE in os.environ and is_fork_server():
    _ignore_signals_from_first_fork()
