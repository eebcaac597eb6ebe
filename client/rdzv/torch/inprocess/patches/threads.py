"""Ends the work of a thread that cannot be interrupted."""

import ctypes


def raise_in_thread(ident: int, kind: type[BaseException]) -> None:
    """Make a thread raise this as soon as it returns to Python."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(ident), ctypes.py_object(kind))
