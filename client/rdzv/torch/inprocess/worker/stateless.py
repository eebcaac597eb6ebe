"""Ends a worker that does not have the job's state.

An exception would run the script's `finally` blocks, and one of them may save untrained or
half-loaded weights over the checkpoint.
"""

import contextlib
import sys
import traceback
from collections.abc import Iterator
from typing import NoReturn

from torch.distributed.elastic.multiprocessing.errors import ErrorHandler

from rdzv.exits import is_success
from rdzv.torch.inprocess.worker.abrupt_exit import exit_without_cleanup


def exit_stateless(error: BaseException) -> NoReturn:
    """Print the error and choose the exit code as Python would."""
    code = 0 if is_success(error) else 1
    if isinstance(error, SystemExit) and isinstance(error.code, int):
        code = error.code
    try:
        if isinstance(error, Exception):  # torchrun shows this as the root cause.
            with contextlib.suppress(OSError):
                ErrorHandler().record_exception(error)
        if code and not (isinstance(error, SystemExit) and error.code == code):
            traceback.print_exception(error)
        sys.stderr.flush()
        sys.stdout.flush()
    finally:  # The script may have closed the streams, or put anything in their place.
        exit_without_cleanup("it does not have the job's state", code)


@contextlib.contextmanager
def without_cleanup(*, is_elastic: bool) -> Iterator[None]:
    """Guard the work before the first world. Only torchrun's error file can then tell the agent."""
    try:
        yield
    except BaseException as error:
        if not is_elastic:
            raise
        exit_stateless(error)
