"""Distinguishes a program that has finished from one that exits because it was preempted."""

import inspect
import traceback
from collections.abc import Iterable
from itertools import pairwise
from types import FrameType


def in_signal_handler(frames: Iterable[FrameType]) -> bool:
    """Return True if one of these frames, outermost first, belongs to a signal handler.

    Python passes the interrupted frame to the handler, however it is wrapped or installed.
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
    """Return True if a signal handler raised the error."""
    return in_signal_handler(frame for frame, _ in traceback.walk_tb(error.__traceback__))


def is_success(error: BaseException | None) -> bool:
    """Return True for an exit with code 0 that did not come from a signal handler."""
    return isinstance(error, SystemExit) and error.code in (None, 0) and not raised_by_signal(error)
