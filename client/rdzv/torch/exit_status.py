"""Finds out why the process is exiting, which Python hides from exit handlers."""

import dis
import functools
import inspect
import multiprocessing
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any, NamedTuple, NoReturn

from rdzv.exits import in_signal_handler, raised_by_signal
from rdzv.operations import LeaveKind


class Exit(NamedTuple):
    """A request to end the process."""

    code: object
    by_signal: bool


class ExitWatch:
    """Wraps `sys.exit` and remembers its last call in the main thread."""

    def __init__(self) -> None:
        self._last: tuple[Exit, FrameType] | None = None
        self._interrupted = False
        self._on_interrupt: Callable[[int, FrameType | None], None] | None = None
        original = sys.exit

        @functools.wraps(original)
        def recording_exit(code: Any = None, /) -> NoReturn:
            if threading.current_thread() is threading.main_thread():
                frames = [frame for frame, _ in traceback.walk_stack(inspect.currentframe())][::-1]
                self._last = Exit(code, in_signal_handler(frames)), frames[0]
                del frames  # A cycle would keep the callers' variables alive.
            original(code)

        sys.exit = recording_exit

    def watch_interrupts(self) -> None:
        """In a `multiprocessing` child, remember any KeyboardInterrupt from now on.

        The children of torch's `spawn` get SIGINT when their parent dies, and swallow it.
        """
        self._interrupted = False
        original = signal.getsignal(signal.SIGINT)
        if (
            multiprocessing.parent_process() is None
            or threading.current_thread() is not threading.main_thread()
            or not callable(original)
            or original is self._on_interrupt
        ):
            return

        def on_interrupt(number: int, frame: FrameType | None) -> None:
            try:
                original(number, frame)
            except KeyboardInterrupt:
                self._interrupted = True
                raise

        self._on_interrupt = on_interrupt
        signal.signal(signal.SIGINT, on_interrupt)

    def pending(self) -> Exit | None:
        """Return a child's interrupt, or the uncaught call that is ending the main process."""
        if self._interrupted:
            return Exit(None, by_signal=True)
        if self._last is None or multiprocessing.parent_process() is not None:
            return None
        call, outermost = self._last
        instruction = dis.opname[outermost.f_code.co_code[outermost.f_lasti]]
        return None if instruction.startswith("RETURN") else call


def why_it_ends(call: Exit | None = None) -> tuple[LeaveKind, str, int | None]:
    """Work out, during exit, whether this process finished, failed or was asked to stop.

    In a `multiprocessing` child the last exception is still being handled. The main process has
    already printed it. There `sys.exit` leaves no trace, so the caller passes it as `call`.
    """
    error = sys.exc_info()[1] or getattr(sys, "last_value", None)
    if isinstance(error, SystemExit):
        by_signal = raised_by_signal(error) or (call is not None and call.by_signal)
        call, error = Exit(error.code, by_signal), None
    if error is None and call is not None:
        if call.by_signal or call.code == 128 + signal.SIGTERM:
            return "drained", "it exited on a signal", None
        if call.code not in (None, 0):
            code = int(call.code) if isinstance(call.code, int) else 1
            return "failed", f"exit code {code}", code
    if error is None:
        return "finished", "", None
    if isinstance(error, KeyboardInterrupt):
        return "drained", "KeyboardInterrupt", None
    return "failed", f"{type(error).__name__}: {error}", None
