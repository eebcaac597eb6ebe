"""Distinguishes a program that has finished from one that exits because it was preempted."""

import functools
import inspect
import signal
import traceback
from collections.abc import Iterable, Iterator
from itertools import pairwise
from types import CodeType, FrameType

_DELETED = sentinel("_DELETED")


def in_signal_handler(frames: Iterable[FrameType]) -> bool:
    """Return True if one of these frames, outermost first, belongs to a signal handler.

    Python passes the interrupted frame to the handler, however it is wrapped or installed. That
    proof is gone if the handler deletes its arguments, so then its code has to identify it.
    """
    for caller, frame in pairwise(frames):
        arguments = _arguments(frame)
        if any(one is caller for one in arguments):
            return True
        if any(one is _DELETED for one in arguments) and _is_handler(frame.f_code):
            return True
    return False


def is_handling(number: int, frame: FrameType) -> bool:
    """Return True if the arguments of this frame, or of a caller, show a handler of this signal."""
    return any(
        second is one.f_back and isinstance(first, int) and first == number
        for one, _ in traceback.walk_stack(frame)
        if one.f_back is not None
        for first, second in pairwise(_arguments(one))
    )


def _arguments(frame: FrameType) -> list[object]:
    names, rest, _, values = inspect.getargvalues(frame)
    more = values.get(rest, _DELETED) if rest else ()
    arguments = [values.get(name, _DELETED) for name in names]
    return [*arguments, *more] if isinstance(more, tuple) else [*arguments, more]


def _is_handler(code: CodeType) -> bool:
    """Return True if this code is installed for a signal, or has a handler's usual parameters."""
    for number in signal.valid_signals():
        handler: object = signal.getsignal(number)
        while isinstance(handler, functools.partial):
            handler = handler.func
        if callable(handler) and not inspect.isroutine(handler):
            handler = type(handler).__call__
        if getattr(handler, "__code__", None) is code:
            return True
    # Many handlers uninstall themselves before they exit.
    names = code.co_varnames[: code.co_argcount]
    return any("sig" in first and "frame" in second for first, second in pairwise(names))


def raised_by_signal(error: BaseException) -> bool:
    """Return True if a signal handler raised the error."""
    return in_signal_handler(frame for frame, _ in traceback.walk_tb(error.__traceback__))


def is_unrelated_to_its_context(error: BaseException) -> bool:
    """A handler waits while C code runs. If that code raises, the handler's error replaces it."""
    trace = error.__context__ and error.__context__.__traceback__
    if not trace or not raised_by_signal(error):
        return False
    return not is_within_handler(trace.tb_frame)


def causes(error: BaseException | None, *, only_related: bool = False) -> Iterator[BaseException]:
    """Yield an error and all that led to it, each once. `raise … from` can make a circle."""
    pending, seen = [error], set[int]()
    while pending:
        if (one := pending.pop()) is not None and id(one) not in seen:
            seen.add(id(one))
            yield one
            pending.append(one.__cause__)
            if not (only_related and is_unrelated_to_its_context(one)):
                pending.append(one.__context__)


def is_within_handler(frame: FrameType) -> bool:
    """Return True if this frame, or one of its callers, is a signal handler."""
    return in_signal_handler([one for one, _ in traceback.walk_stack(frame)][::-1])


def is_success(error: BaseException | None) -> bool:
    """Return True for an exit with code 0 that did not come from a signal handler."""
    return isinstance(error, SystemExit) and error.code in (None, 0) and not raised_by_signal(error)
