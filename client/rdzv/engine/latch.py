"""A value that is set once, and that threads can wait for without sharing a lock.

`threading.Event` takes a lock in `set` and in `wait`. A signal handler can run while the main thread holds that
lock, and a forked child inherits it locked. Here every change is one operation on a list or a dict.
"""

import contextlib
import threading
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


def acquire(lock: threading.Lock, timeout_s: float | None) -> bool:
    """Acquire a lock within a timeout of any size. None waits without a limit."""
    if timeout_s is None:
        return lock.acquire()
    return lock.acquire(True, min(max(0.0, timeout_s), threading.TIMEOUT_MAX))


class Latch(Generic[T]):
    """Holds the first value that it is given."""

    def __init__(self) -> None:
        self._values: list[T] = []
        self._callbacks: dict[object, Callable[[], object]] = {}

    @property
    def value(self) -> T | None:
        """The value, or None if there is none yet."""
        return self._values[0] if self._values else None

    def is_set(self) -> bool:
        """Whether there is a value."""
        return bool(self._values)

    def set(self, value: T) -> None:
        """Set the value unless there is one, and run the callbacks on this thread."""
        if not self._values:
            self._values.append(value)
        for key in self._callbacks.copy():
            self._run(key)

    def then(self, callback: Callable[[], object]) -> object:
        """Run a callback when there is a value. It must not block. Returns a key for `cancel`."""
        key = object()
        self._callbacks[key] = callback
        if self._values:
            self._run(key)
        return key

    def cancel(self, key: object) -> None:
        """Remove a callback."""
        with contextlib.suppress(KeyError):
            del self._callbacks[key]

    def cancel_all(self) -> None:
        """Remove all callbacks."""
        self._callbacks.clear()

    def wait(self, timeout_s: float | None) -> bool:
        """Wait for the value. Returns whether it is there."""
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
