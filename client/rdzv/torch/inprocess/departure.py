"""Knows whether a node's workers are about to leave the job, and how long they may take."""

import math

from rdzv.torch.inprocess.channel import Did, Do
from rdzv.torch.inprocess.patience import CHECK_S, LEAVING_S
from rdzv.torch.inprocess.pool import Pool


class Departure:
    """Serves one group of workers."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self.asked = ""
        """The agent's own reason to leave. A signal handler may set it."""
        self._began_at = math.inf

    def of_node(self) -> str:
        """Return why the whole node wants to leave the job, if it does."""
        found = self._pool.first(Did.LEAVE)
        return self.asked or (found[1].text if found else "")

    def of_workers(self) -> str:
        """Like `of_node`, but SIGTERM to a worker counts too. That only restarts the workers."""
        found = self._pool.first(Did.SIGTERM)
        return self.of_node() or (f"{found[0]} got SIGTERM" if found else "")

    @property
    def deadline(self) -> float:
        """A distributed save gets more time. It needs all ranks, so the others wait anyway."""
        more_s = self._pool.shutdown_s if self._pool.first(Did.SAVE) else 0.0
        return self._began_at + LEAVING_S + more_s

    def is_overdue(self, now: float) -> bool:
        """Call this at least every `CHECK_S`."""
        if not self.of_workers():
            return False
        self._began_at = min(self._began_at, now)
        if now >= self.deadline - 2 * CHECK_S and not self._pool.first(Did.SAVE):
            self._pool.order(Do.REPORT_SAVE)
        return now >= self.deadline
