"""Learns the exit code of the main process, which Python hides from exit handlers."""

import dis
import functools
import inspect
import multiprocessing
import sys
import threading
import traceback
from types import FrameType
from typing import Any, NamedTuple, NoReturn

from rdzv.exits import in_signal_handler


class Exit(NamedTuple):
    """A request to end the process."""

    code: object
    by_signal: bool


class ExitWatch:
    """Wraps `sys.exit` and remembers its last call in the main thread."""

    def __init__(self) -> None:
        self._last: tuple[Exit, FrameType] | None = None
        original = sys.exit

        @functools.wraps(original)
        def noting(code: Any = None, /) -> NoReturn:
            if threading.current_thread() is threading.main_thread():
                frames = [frame for frame, _ in traceback.walk_stack(inspect.currentframe())][::-1]
                self._last = Exit(code, in_signal_handler(frames)), frames[0]
                del frames  # A cycle would keep the callers' variables alive.
            original(code)

        sys.exit = noting

    def pending(self) -> Exit | None:
        """The call that ends the main process. There is none if the program caught it and returned."""
        if self._last is None or multiprocessing.parent_process() is not None:
            return None
        call, outermost = self._last
        instruction = dis.opname[outermost.f_code.co_code[outermost.f_lasti]]
        return None if instruction.startswith("RETURN") else call
