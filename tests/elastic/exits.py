"""Scripts that leave the loop early, or before their peers."""

import multiprocessing
import os
import signal
import sys
import threading
import time
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from rdzv.torch import elastic
from tests.elastic.trainer import PACE_S
from tests.kit.roles import report
from tests.kit.wait import TIMEOUT_S, until


def replays_sigterm(**_: object) -> None:
    """Put a signal off, and pass it to the earlier handler later."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    try:
        for world in elastic(model, optimizer):
            with world:
                earlier: Any = signal.signal(signal.SIGTERM, lambda *_: None)
                signal.raise_signal(signal.SIGTERM)
                link = vars(world._trainer)["_link"]
                until(partial(getattr, link, "signalled"), TIMEOUT_S, "the link notices")
                signal.signal(signal.SIGTERM, earlier)
                earlier(signal.SIGTERM, None)
                while True:
                    optimizer.step()
                    time.sleep(PACE_S)
    finally:
        report("saved")


def preempted_while_building(**_: object) -> None:
    """Have a handler that exits with 0, and that must wait for the second world's state."""
    signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
    for number, world in enumerate(elastic()):
        with world:
            model = torch.nn.Linear(1, 1)
            optimizer = torch.optim.SGD(model.parameters())
            if number:
                signal.raise_signal(signal.SIGUSR1)
            world.restore(model, optimizer, load=lambda: None)
            optimizer.step()
            raise dist.DistNetworkError("a cut")


def exits_without_a_step(**_: object) -> None:
    """Load no state through rdzv, and find nothing left to do in the second world."""
    try:
        for number, world in enumerate(elastic()):
            with world:
                if number:
                    sys.exit(0)
                torch.optim.SGD([torch.ones(1)]).step()
                raise dist.DistNetworkError("a cut")
    finally:
        report("saved")


def calls_the_earlier_handler(**_: object) -> None:
    """Let a child and then the worker itself get SIGTERM, and never act on it."""

    def handle(*arguments: Any) -> None:
        earlier(*arguments)

    def terminate() -> None:
        signal.raise_signal(signal.SIGTERM)
        threading.Event().wait()

    vars(sys.modules["rdzv.torch.inprocess.link"])["SIGNALLED_S"] = 0
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    try:
        for world in elastic(model, optimizer):
            with world:
                earlier: Any = signal.signal(signal.SIGTERM, handle)
                (child := multiprocessing.get_context("fork").Process(target=terminate)).start()
                child.join()
                signal.raise_signal(signal.SIGTERM)
                report("could_save")
                while True:
                    optimizer.step()
                    time.sleep(PACE_S)
    finally:
        report("saved")


def ends_its_steps_on_a_signal(**_: object) -> None:
    """The peer never completes the block."""
    signals: list[int] = []
    for number in (signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, lambda number, _: signals.append(number))
    for world in elastic():
        with world:
            report("world", pid=os.getpid())
            while not signals:
                world.check()
                time.sleep(PACE_S)
            report("completed")
    report("saved")


def steps_unevenly(**_: object) -> None:
    """Fail in a collective after the agent has let the others leave the loop."""
    for world in elastic():
        with world:
            link = vars(world._trainer)["_link"]
            link._finished = True
            raise dist.DistNetworkError("connection closed by peer")
