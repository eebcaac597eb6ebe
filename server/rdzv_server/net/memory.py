"""Returns freed memory to the operating system.

The C library keeps its heap because small objects are scattered over it. After 240 runs with 100
KiB of keys each were forgotten, it held 30 MB, and 6 MB after a trim.
"""

import asyncio
import contextlib
import ctypes
from collections.abc import Callable

TRIM_S = 1.0
"""Runs are often forgotten in bursts, and one trim after this delay serves them all."""


def _find_trim() -> Callable[[int], object] | None:
    """Find glibc's `malloc_trim`. Other C libraries neither have nor need it."""
    with contextlib.suppress(AttributeError, OSError):
        found: Callable[[int], object] = ctypes.CDLL(None).malloc_trim
        return found
    return None


class Memory:
    """Trims the heap some time after something large was dropped."""

    def __init__(self, trim: Callable[[int], object] | None = None) -> None:
        self._trim = trim or _find_trim()
        self._due = False

    def freed(self) -> None:
        if self._trim is not None and not self._due:
            self._due = True
            asyncio.get_running_loop().call_later(TRIM_S, self._give_back)

    def _give_back(self) -> None:
        self._due = False
        if self._trim is not None:
            self._trim(0)
