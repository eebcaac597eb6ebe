"""Tells a thread that is stuck in gloo from one that is busy with something else.

gloo forgets the waiter of a message that is under way when its connection breaks.
"""

import math
import sys
import time
from types import FrameType

import torch

from rdzv.torch.inprocess.patches import wrapping
from rdzv.torch.inprocess.worker import transfers

STUCK_S = 1.0
"""A thread that sleeps this long in gloo, which has no connections left, will never wake up."""

PROBABLY_STUCK_S = 30.0
"""A thread may also wait for its GPU, or for a future of other work. Those rarely take so long."""

PLACES = (
    "distributed/distributed_c10d.py", "distributed/utils.py", "nn/parallel/distributed.py",
    "autograd/graph.py", wrapping.__file__, transfers.__file__,
)  # fmt: skip


class Sleep:
    """Watches one thread. It can be stuck only after gloo's connections were cut."""

    def __init__(self, thread: int) -> None:
        self._thread = thread
        self._cpu_s = self._since = 0.0
        self._looked_at = self._worked_at = -math.inf

    def is_waiting(self, now: float) -> bool:
        """Return True if all recent looks have found it in a call that may wait for a peer."""
        top = sys._current_frames().get(self._thread)
        if top is None or not _communicates(top) or now > self._looked_at + STUCK_S:
            self._worked_at = now
        self._looked_at = now
        return now > self._worked_at + STUCK_S

    def is_stuck(self, now: float) -> bool:
        cpu_s = time.clock_gettime(time.pthread_getcpuclockid(self._thread))
        if cpu_s != self._cpu_s:
            self._cpu_s, self._since = cpu_s, now
        return now - self._since > patience_s(sys._current_frames()[self._thread])


def patience_s(top: FrameType) -> float:
    """Return how long a thread may sleep with this innermost frame."""
    if not _communicates(top):
        return math.inf
    may_work = top.f_code.co_name == "wait_for_future" or torch.cuda.is_initialized()
    return PROBABLY_STUCK_S if may_work else STUCK_S


def _communicates(top: FrameType) -> bool:
    if top.f_code.co_filename.endswith("torch/_ops.py"):  # A compiled collective waits there.
        return "c10d" in str(top.f_locals.get("self"))
    return top.f_code.co_filename.endswith(PLACES)
