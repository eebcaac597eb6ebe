"""Tells a program that has finished from one that exits because it is preempted."""

import inspect
import traceback
from collections.abc import Iterable
from itertools import pairwise
from types import FrameType


def in_signal_handler(frames: Iterable[FrameType]) -> bool:
    """Whether one of these frames, outermost first, belongs to a signal handler.

    Python passes the interrupted frame to a handler, however that is wrapped or installed.
    """
    for caller, frame in pairwise(frames):
        names, rest, _, values = inspect.getargvalues(frame)
        arguments = [values.get(name) for name in names]
        if rest and isinstance(values.get(rest), tuple):
            arguments += values[rest]
        if any(argument is caller for argument in arguments):
            return True
    return False


def raised_by_signal(error: BaseException) -> bool:
    """Whether a signal handler raised the error."""
    return in_signal_handler(frame for frame, _ in traceback.walk_tb(error.__traceback__))


def is_success(error: BaseException | None) -> bool:
    """Whether the error is an exit with code 0 that no signal handler asked for."""
    return isinstance(error, SystemExit) and error.code in (None, 0) and not raised_by_signal(error)
