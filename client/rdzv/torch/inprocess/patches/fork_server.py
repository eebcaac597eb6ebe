"""Keeps multiprocessing's fork server alive through a SIGTERM, because data loaders end with it.

The fork server imports this module with the script, or after `protect_fork_server`. It still exits
when the worker and its children are gone.
"""

import os
import signal
import sys
from multiprocessing import forkserver
from typing import Any

_server: Any = vars(forkserver)["_forkserver"]


def protect_fork_server() -> None:
    """Have a fork server that starts from now on import this module."""
    _server._preload_modules = [*_server._preload_modules, __name__]


def _is_fork_server() -> bool:
    """Its children have the same command line, but also the pipe that keeps it alive."""
    is_forked = _server._forkserver_alive_fd is not None
    return "multiprocessing.forkserver import main" in " ".join(sys.orig_argv) and not is_forked


def _ignore_sigterm_from_first_fork() -> None:
    """The script may still set a handler until then. The children get that one."""
    server = os.getpid()
    handlers: list[Any] = []

    def in_parent() -> None:
        if os.getpid() == server and not handlers:
            handlers.append(signal.signal(signal.SIGTERM, lambda *_: None))

    def in_child() -> None:
        if handlers:
            signal.signal(signal.SIGTERM, handlers.pop() or signal.SIG_DFL)

    os.register_at_fork(after_in_parent=in_parent, after_in_child=in_child)


if _is_fork_server():
    _ignore_sigterm_from_first_fork()
