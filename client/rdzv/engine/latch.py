"""A value that is set once, and that threads can wait for without sharing a lock.

`threading.Event` takes a lock in `set` and `wait`. A signal handler can run while the main thread
holds that lock, and a forked child can inherit it locked. Here every change is a single operation
on a list or a dict.
"""

import math
import threading
import time
from collections.abc import Callable

SIGNAL_LOOK_S = 0.25
"""The main thread wakes this often, so that Python can run signal handlers. A signal interrupts a
wait only if it reaches this very thread after the wait has begun.
"""


def acquire(lock: threading.Lock, timeout_s: float | None) -> bool:
    """Acquire a lock within a timeout of any size. None waits without a limit."""
    is_main = threading.current_thread() is threading.main_thread()
    longest_s = SIGNAL_LOOK_S if is_main else threading.TIMEOUT_MAX
    left_s = math.inf if timeout_s is None else max(0.0, timeout_s)
    deadline = time.monotonic() + left_s
    while not lock.acquire(True, min(left_s, longest_s)):
        if (left_s := deadline - time.monotonic()) <= 0:
            return False
    return True


class Latch[T]:
    """Holds the first value that it is given."""

    def __init__(self) -> None:
        self._values: list[T] = []
        self._callbacks: dict[object, Callable[[], object]] = {}

    @property
    def value(self) -> T | None:
        return self._values[0] if self._values else None

    def is_set(self) -> bool:
        return bool(self._values)

    def set(self, value: T) -> None:
        """Set the value unless there is one, and run the callbacks on this thread."""
        if not self._values:
            self._values.append(value)
        for key in self._callbacks.copy():
            self._run(key)

    def then(self, callback: Callable[[], object]) -> object:
        """Run a non-blocking callback once there is a value. Return a key for `cancel`."""
        key = object()
        self._callbacks[key] = callback
        if self._values:
            self._run(key)
        return key

    def cancel(self, key: object) -> None:
        self._callbacks.pop(key, None)

    def cancel_all(self) -> None:
        self._callbacks.clear()

    def wait(self, timeout_s: float | None) -> bool:
        """Wait for the value. Return False on timeout."""
        gate = threading.Lock()
        gate.acquire()
        key = self.then(gate.release)
        try:
            return acquire(gate, timeout_s) or self.is_set()
        finally:
            self.cancel(key)

    def _run(self, key: object) -> None:
        callback = self._callbacks.pop(key, None)
        if callback is not None:
            callback()
