"""Runs a TLS handshake in a thread that can be left behind.

Python's timeout only covers waiting. An impostor can keep OpenSSL busy instead, with endless
HelloRequests or with keys that take a minute to parse, and nothing can interrupt that.
"""

import atexit
import contextlib
import math
import socket
import ssl
import threading
import time

from rdzv.engine.latch import Latch

CPU_S_MAX = 1.0
"""An honest handshake takes a few milliseconds of CPU time."""

LOOK_S = 0.1
"""The thread's CPU time is read this often."""

EXIT_S = 20.0
"""An exit waits this long for such threads. Schedulers kill a process 30 s after SIGTERM."""

_unfinished: set[Handshake] = set()


@atexit.register
def _await_unfinished() -> None:
    """OpenSSL frees its tables when the process exits. A thread that uses them would crash it."""
    deadline = time.monotonic() + EXIT_S
    for one in _unfinished.copy():
        one.interrupt(deadline - time.monotonic())


class Handshake:
    """One attempt. Unless it succeeds, the socket is closed as soon as OpenSSL lets go of it."""

    def __init__(self, sock: ssl.SSLSocket) -> None:
        self._sock = sock
        self._outcome: Latch[object] = Latch()
        """The socket or an error. The thread and a caller that gives up race to set it."""
        self._clock: int | None = None
        self._thread = threading.Thread(target=self._main, name="rdzv-handshake", daemon=True)

    @property
    def running(self) -> bool:
        """True if it was given up, and its thread is still at work."""
        return self._outcome.value is self and self._thread.is_alive()

    def complete(self) -> None:
        """Wait for up to twice the socket's timeout, because the thread may be short of the GIL."""
        deadline = time.monotonic() + 2 * (self._sock.gettimeout() or math.inf)
        try:
            try:
                self._thread.start()
            except RuntimeError:  # The process is exiting, or has too many threads.
                self._main()
            while not self._outcome.wait(min(LOOK_S, deadline - time.monotonic())):
                if time.monotonic() >= deadline or self._cpu_s() > CPU_S_MAX:
                    raise TimeoutError
            if isinstance(self._outcome.value, Exception):
                raise self._outcome.value
        except BaseException:
            self._give_up()
            raise

    def interrupt(self, timeout_s: float) -> None:
        """Cut the connection, and wait for the thread to end."""
        if self._thread.is_alive():  # In a forked child it is not, and the socket is the parent's.
            self._cut()
            self._thread.join(max(0.0, timeout_s))

    def _main(self) -> None:
        _unfinished.add(self)
        with contextlib.suppress(AttributeError, OSError):  # macOS has no such clock.
            self._clock = time.pthread_getcpuclockid(threading.get_ident())
        result: object = self._sock
        try:
            self._sock.do_handshake()
        except Exception as error:  # noqa: BLE001 (the caller raises it)
            result = error
        _unfinished.discard(self)
        self._outcome.set(result)
        if self._outcome.value is self:
            self._sock.close()

    def _cpu_s(self) -> float:
        with contextlib.suppress(OSError):  # The thread has just ended.
            if self._clock is not None:
                return time.clock_gettime(self._clock)
        return 0.0

    def _cut(self) -> None:
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._sock, socket.SHUT_RDWR)  # SSLSocket's drops the TLS state.

    def _give_up(self) -> None:
        self._cut()
        self._outcome.set(self)
        if self._outcome.value is not self or self._thread.ident is None:  # No thread uses it.
            self._sock.close()
