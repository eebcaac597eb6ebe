"""Decides how long a node that has completed the loop waits for the others."""

import time

from rdzv.engine.latch import Latch
from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.channel import Did
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode

DOUBT_S = 10.0
"""Nodes that train on miss a rank at their next collective. The wait is short, because until a node
has finished, a drain or a newcomer can still interrupt the others' last save.
"""


def doubt_about_exit(pool: Pool) -> str:
    """Return a reason to doubt that the workers' exit with 0 is the end of the training, if any."""
    exits = [worker.said[Did.EXIT] for worker in pool.workers if Did.EXIT in worker.said]
    if any(one.text for one in exits):
        return "a worker got a signal and exited with 0"
    if exits and pool.world > 0 and not pool.is_proven:
        return "a worker exited with 0 within its first steps, perhaps for lack of data"
    return ""


class Completion:
    """One node's wait at the last barrier.

    Args:
        limit_s: The barrier's timeout.
        patience_s: How long to wait without a server, or after the barrier has broken. A loss
            breaks it too, but then ends the generation well within this time.
    """

    def __init__(self, reply: Latch[msg.AnyReply], limit_s: float, patience_s: float) -> None:
        self._reply, self._patience_s = reply, patience_s
        self._hopeful_at = time.monotonic()
        self._hopeful_until = self._hopeful_at + limit_s
        """A server that cannot store its state sends no answer at all, not even the timeout."""

    @property
    def released(self) -> bool:
        return isinstance(self._reply.value, msg.Released)

    @property
    def timed_out(self) -> bool:
        reply = self._reply.value
        return isinstance(reply, msg.Error) and reply.code == ErrorCode.BARRIER_TIMEOUT

    def is_futile(self, *, connected: bool) -> bool:
        """The caller must ask often. The patience counts from the last time that all was well."""
        now = time.monotonic()
        if connected and not self._reply.is_set():
            self._hopeful_at = min(now, self._hopeful_until)
        return not self.released and now > self._hopeful_at + self._patience_s

    def breaks(self) -> bool:
        """Return True if the generation ends soon. A node that has finished does not end it."""
        self._reply.wait(DOUBT_S)
        reply = self._reply.value
        return isinstance(reply, msg.Error) and reply.code == ErrorCode.STALE_GENERATION
