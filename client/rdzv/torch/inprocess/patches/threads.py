"""Ends the work of a thread that cannot be interrupted."""

import ctypes
import threading

ABANDON_S = 0.25
"""An init that has lost its store and does not fail within this time waits for a dead peer."""


def raise_in_thread(ident: int, kind: type[BaseException]) -> None:
    """Make a thread raise this as soon as it returns to Python."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(ident), ctypes.py_object(kind))


def abandon(thread: threading.Thread) -> None:
    """Make a thread exit when it returns to Python, before it can register its group."""
    if thread.is_alive() and thread.ident is not None:
        raise_in_thread(thread.ident, SystemExit)
