"""Keeps a node out of the job while its link to the training network is dead."""

import logging
import os
import time
from collections.abc import Callable

from rdzv import interfaces
from rdzv.errors import JoinTimeout
from rdzv.torch.inprocess.patience import CHECK_S

log = logging.getLogger("rdzv")


def await_link(run: str, failure: str, limit_s: float, is_refused: Callable[[], bool]) -> None:
    """Wait if the last workers have failed for a dead link.

    New ones would pause the other nodes in vain, and use up --max-restarts. Without that failure a
    dead link proves nothing, because the job may not need the interface.
    """
    uses = [use for use, variable in interfaces.VARIABLES.items() if variable in failure]
    dead = interfaces.dead_link(os.environ, uses)
    if not dead or dead not in failure:
        return
    text = "rdzv[%s] interface %s has no link. New workers start when it is back, within %g s"
    log.warning(text, run, dead, limit_s)
    deadline = time.monotonic() + limit_s
    while interfaces.dead_link(os.environ, uses) and not is_refused():
        if time.monotonic() >= deadline:
            raise JoinTimeout(
                f"this node's interface {dead} has had no link for {limit_s:g} s (join_timeout)",
                "Check its cable and its switch port, and start this node again.",
            )
        time.sleep(CHECK_S)
