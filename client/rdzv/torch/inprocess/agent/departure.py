"""Knows whether a node's workers are about to leave the job, and how long they may take."""

import math

from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.channel import Did, Do
from rdzv.torch.inprocess.patience import CHECK_S, LEAVING_S

ANSWER_S = 3 * CHECK_S
"""A save counts for this long after a worker has reported it. That covers two more questions."""


class Departure:
    """Serves one group of workers."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self.asked = ""
        """The agent's own reason to leave. A signal handler may set it."""
        self._began_at = math.inf
        self._asked_at = self._saving_at = -math.inf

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
        usual = self._began_at + LEAVING_S
        return max(usual, min(self._saving_at + ANSWER_S, usual + self._pool.shutdown_s))

    def is_overdue(self, now: float) -> bool:
        """Call this at least every `CHECK_S`."""
        if not self.of_workers():
            return False
        self._began_at = min(self._began_at, now)
        for worker in self._pool.workers:
            if worker.said.pop(Did.SAVE, None):
                self._saving_at = now
        if now >= max(self.deadline - ANSWER_S, self._asked_at + CHECK_S / 2):
            self._pool.order(Do.REPORT_SAVE)
            self._asked_at = now
        return now >= self.deadline
