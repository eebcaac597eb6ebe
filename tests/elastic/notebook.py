"""A process that lives on and calls `elastic_launch`, as a notebook does. It forks its workers."""

import os
import signal
import sys
import threading
import time
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.launcher import LaunchConfig, elastic_launch

from rdzv.torch import elastic
from tests.elastic.job import PATIENT, RUN
from tests.elastic.trainer import PACE_S
from tests.kit.roles import report


def main(endpoint: str, work: str, *, cells: int = 1, method: str = "fork", **conf: str) -> None:
    for _ in range(cells):
        config = LaunchConfig(
            1, 2, 1, run_id=RUN, rdzv_backend="rdzv", rdzv_endpoint=endpoint, max_restarts=0,
            rdzv_configs={**PATIENT, "last_call_timeout": "0.1", **conf}, start_method=method,
        )  # fmt: skip
        try:
            elastic_launch(config, globals()[work])()
        except SignalException:
            report("interrupted")
            for _world in elastic():  # This process must not take itself for a worker.
                dist.destroy_process_group()
    report("idle")
    signal.pause()


def interrupted_as_a_poll_begins(endpoint: str) -> None:
    def interrupt(frame: FrameType, event: str, called: object) -> None:
        has_read_clock = event == "c_return" and str(called) == "<built-in function time>"
        if has_read_clock and "_monitor_workers" in str(frame.f_locals.get("f")):
            signal.raise_signal(signal.SIGINT)

    sys.setprofile(interrupt)  # Python removes it when it raises.
    main(endpoint, "holds")


def with_a_group(endpoint: str) -> None:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    main(endpoint, "completes")


def after_a_trial(endpoint: str, work: str, **conf: Any) -> None:
    for _world in elastic():
        dist.destroy_process_group()
    main(endpoint, work, **conf)


def holds() -> None:
    report("start")
    signal.pause()


def saves_on_signal() -> None:
    def save(*_: object) -> None:
        report("saved")
        sys.exit(1)

    signal.signal(signal.SIGTERM, save)
    holds()


def steps() -> None:
    size = torch.compile(lambda one: one * dist.get_world_size(), backend="eager")
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    try:
        for world in elastic(model, optimizer):
            with world:
                while True:
                    dist.barrier()
                    optimizer.step()
                    report("step", size=world.size, compiled=int(size(torch.ones(1))))
                    time.sleep(PACE_S)
    finally:
        report("cleanup", error=type(sys.exc_info()[1]).__name__)
        threading.Thread(target=_outlives_the_main_thread).start()


def _outlives_the_main_thread() -> None:
    threading.main_thread().join()
    report("saved")


def completes() -> None:
    for world in elastic():
        with world:
            report("world", fence=os.environ["RDZV_FENCE"])


def saves_slowly() -> None:
    signal.signal(signal.SIGTERM, lambda *_: report("saving"))
    report("start")
    while True:
        signal.pause()
