"""Ends a worker that does not have the job's state.

An exception would run the script's `finally` blocks, and one of them may save untrained or
half-loaded weights over the checkpoint.
"""

import contextlib
import select
import sys
import time
import traceback
from collections.abc import Iterator
from typing import NoReturn

from torch.distributed.elastic.multiprocessing.errors import ErrorHandler

from rdzv.exits import is_success
from rdzv.torch.inprocess.channel import Channel, Do, Order
from rdzv.torch.inprocess.worker.abrupt_exit import exit_without_cleanup

VERDICT_S = 5.0
"""An agent answers at once, or within a few seconds if it asks the server or awaits a signal.
One that is frozen must leave the save most of its time.
"""


def hears_that_it_is_outdated(channel: Channel[Order]) -> bool:
    """Read the orders after the loop. Only the agent knows whether the job has gone on."""
    poller, deadline = select.poll(), time.monotonic() + VERDICT_S
    poller.register(channel.sock, select.POLLIN)
    while poller.poll(1000 * max(0.0, deadline - time.monotonic())):
        if (order := channel.receive()) is None or order.what in (Do.CLEAN_UP, Do.RELEASE):
            break
        if order.what is Do.STAND_BY or order.outdated:
            return True
    return False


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
