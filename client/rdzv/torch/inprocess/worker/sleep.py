"""Tells a thread that is stuck in gloo from one that is busy with something else."""

import linecache
import os
import sys
import time
from types import FrameType

import torch

from rdzv.torch.inprocess.patches import wrapping

PLACES = (
    "distributed/distributed_c10d.py", "distributed/_functional_collectives.py",
    "distributed/utils.py", "nn/parallel/distributed.py", "autograd/graph.py", wrapping.__file__,
)  # fmt: skip

_PASSING_ON = ("torch/_ops.py", "torch/futures/__init__.py")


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
    """Judge a thread by its innermost frame. The `wait` of a collective's handle has none, because
    it is written in C++. Those of Python's events, queues and processes do.
    """
    while top.f_code.co_filename.endswith(_PASSING_ON) and top.f_back is not None:
        top = top.f_back
    file = top.f_code.co_filename
    if os.path.dirname(file) == os.path.dirname(__file__):  # Our own waits end with the world.
        return False
    return file.endswith(PLACES) or ".wait(" in linecache.getline(file, top.f_lineno or 0)
