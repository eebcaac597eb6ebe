"""Tells a thread that is stuck in gloo from one that is busy with something else."""

import sys
import time
from types import FrameType

import torch

from rdzv.torch.inprocess.patches import wrapping

PLACES = (
    "distributed/distributed_c10d.py", "distributed/utils.py", "nn/parallel/distributed.py",
    "autograd/graph.py", wrapping.__file__,
)  # fmt: skip


class Sleep:
    """Measures how long a thread has been asleep in torch's communication."""

    def __init__(self, thread: int) -> None:
        self._thread = thread
        self._cpu_s = self._since = 0.0

    def in_collective_s(self) -> float:
        cpu_s = time.clock_gettime(time.pthread_getcpuclockid(self._thread))
        top = sys._current_frames()[self._thread]
        # With a GPU, another thread runs the backward pass, and this one sleeps meanwhile.
        if cpu_s != self._cpu_s or not communicates(top) or torch.cuda.is_initialized():
            self._cpu_s, self._since = cpu_s, time.monotonic()
        return time.monotonic() - self._since


def communicates(top: FrameType) -> bool:
    """Judge a thread by its innermost frame. A compiled collective waits in an operator."""
    if top.f_code.co_filename.endswith("torch/_ops.py"):
        return "c10d" in str(top.f_locals.get("self"))
    return top.f_code.co_filename.endswith(PLACES)
