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
from multiprocessing.process import BaseProcess
from types import CodeType, FrameType
from typing import Any, NamedTuple, NoReturn

from rdzv.exits import in_signal_handler, raised_by_signal
from rdzv.operations import LeaveKind

_TOOL_IDS = (4, 3)
"""Python reserves the other ids of `sys.monitoring` for debuggers, profilers and the like."""


class Exit(NamedTuple):
    """A request to end the process."""

    code: object
    by_signal: bool


class ExitWatch:
    """Wraps `sys.exit` and remembers its last call in the main thread."""

    def __init__(self) -> None:
        self._last: tuple[Exit, FrameType] | None = None
        self.escaped: BaseException | None = None
        """The exception that has ended the work of a `multiprocessing` child."""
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

    def watch_child(self) -> None:
        """In a `multiprocessing` child, remember from now on how it ends."""
        if multiprocessing.parent_process() is not None:
            self._watch_errors()
            self._watch_interrupts()

    def _watch_errors(self) -> None:
        """The child's first function catches every exception before any exit handler runs."""
        tools = sys.monitoring
        tool = next((one for one in _TOOL_IDS if tools.get_tool(one) in (None, "rdzv")), None)
        if tool is None:
            return
        if tools.get_tool(tool) is None:
            tools.use_tool_id(tool, "rdzv")
        tools.register_callback(tool, tools.events.RAISE, self._note_error)
        tools.set_local_events(tool, vars(BaseProcess)["_bootstrap"].__code__, tools.events.RAISE)

    def _note_error(self, code: CodeType, offset: int, error: BaseException) -> None:
        self.escaped = error

    def _watch_interrupts(self) -> None:
        """Remember any KeyboardInterrupt.

        The children of torch's `spawn` get SIGINT when their parent dies, and swallow it.
        """
        self._interrupted = False
        original = signal.getsignal(signal.SIGINT)
        if (
            threading.current_thread() is not threading.main_thread()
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


def why_it_ends(
    call: Exit | None = None, error: BaseException | None = None
) -> tuple[LeaveKind, str, int | None]:
    """Work out, during exit, whether this process finished, failed or was asked to stop.

    `error` is the exception of a `multiprocessing` child. The main process has already printed its
    own. There `sys.exit` leaves no trace, so the caller passes it as `call`.
    """
    error = error or getattr(sys, "last_exc", None)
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
