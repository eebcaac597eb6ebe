"""Training scripts that get their batches from other processes."""

import ctypes
import itertools
import multiprocessing
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from multiprocessing.popen_fork import Popen
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

from rdzv.torch import elastic
from rdzv.torch.inprocess.patches.loaders import HURRIED_S
from tests.elastic.exits import await_the_link
from tests.kit.roles import EVENTS, report

FORK: Any = {"multiprocessing_context": "fork"}
"""Other contexts cannot pass a local function on."""


class Numbers(IterableDataset[int]):
    """Counts, and hangs where it is told to: in C, without releasing the GIL."""

    def __init__(self, hangs_at: int = -1) -> None:
        self._hangs_at = hangs_at

    def __iter__(self) -> Any:
        for number in itertools.count():
            if number == self._hangs_at:
                report("hangs")
                while True:  # A signal ends a sleep.
                    ctypes.PyDLL(None).sleep(600)
            yield number


def _announce(number: int) -> None:
    with subprocess.Popen(["sleep", "600"]) as program:
        program.terminate()
    if not (child := os.fork()):
        os._exit(signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL)
    status = os.waitpid(child, 0)[1]
    for other in (signal.SIGUSR1, signal.SIGINT):
        signal.raise_signal(other)
    report("loader", program=program.returncode, child=status, parent=os.getppid())


def trains(**_: object) -> None:
    """Take a batch for each step, and one more in the `finally` block."""
    model, progress = torch.nn.Linear(1, 1), {"step": 0}
    optimizer = torch.optim.SGD(model.parameters())
    loader = DataLoader(
        Numbers(), num_workers=1, worker_init_fn=_announce,
        multiprocessing_context=os.environ["START"],
    )  # fmt: skip
    next(iter(DataLoader(Numbers(), num_workers=1)))  # The fork server starts before the loop.
    try:
        for world in elastic(model, optimizer, progress):
            with world:
                for batch in (batches := iter(loader)):
                    dist.all_reduce(batch)
                    optimizer.step()
                    progress["step"] += 1
                    report("step", fence=os.environ["RDZV_FENCE"], size=world.size)
    finally:
        for _batch in range(9):  # More than it has prefetched.
            next(batches)
        report("saved", step=progress["step"], own_init=loader.worker_init_fn is _announce)


def ends_beside_a_stuck_loader(**_: object) -> None:
    """At exit, multiprocessing ends the loader and waits for it without a deadline."""
    loader = DataLoader(Numbers(1), num_workers=1, multiprocessing_context=os.environ["START"])
    for world in elastic():
        with world:
            globals()["kept"] = iter(loader)
            while "hangs" not in Path(os.environ[EVENTS]).read_text():
                os.sched_yield()


def dies_beside_a_busy_loader(**_: object) -> None:
    """The worker dies of SIGKILL, and only then does torchrun signal its process group."""

    def wait(number: int) -> None:
        report("loader")
        os.kill(os.getppid(), signal.SIGKILL)
        while True:
            signal.pause()

    for world in elastic():
        with world:
            next(iter(DataLoader(Numbers(), num_workers=1, worker_init_fn=wait, **FORK)))


def leaves_a_stuck_loader(**_: object) -> None:
    """Drop the loader in the `finally` block. torch would wait for it longer than the test does."""
    vars(torch.utils.data._utils)["MP_STATUS_CHECK_INTERVAL"] = 600
    model, kept = torch.nn.Linear(1, 1), []
    optimizer = torch.optim.SGD(model.parameters())
    try:
        for world in elastic(model, optimizer):
            with world:
                kept.append(iter(DataLoader(Numbers(hangs_at=1), num_workers=1)))
                while True:
                    optimizer.step()
    finally:
        kept.pop()._shutdown_workers()
        report("saved")


def leaves_three_stuck_loaders(**_: object) -> None:
    """Report how long the worker waits for each, before it stops them."""
    vars(torch.utils.data._utils)["MP_STATUS_CHECK_INTERVAL"] = 1
    model, kept, waits = torch.nn.Linear(1, 1), [], list[float]()
    optimizer = torch.optim.SGD(model.parameters())
    _before_waits(waits.append)
    try:
        for world in elastic(model, optimizer):
            with world:
                optimizer.step()
                kept.append(iter(DataLoader(Numbers(hangs_at=1), num_workers=3, **FORK)))
                while True:
                    optimizer.step()
    finally:
        kept.pop()._shutdown_workers()
        report("saved", waits=waits)


def _before_waits(note: Callable[[float], object]) -> None:
    """Call `note` with the timeout of each wait for a forked child."""
    plain_wait = Popen.wait

    def wait(popen: Popen, timeout: float | None = None) -> int | None:
        if timeout is not None:
            note(timeout)
        return plain_wait(popen, timeout)

    setattr(Popen, "wait", wait)  # noqa: B010


def reads_under_a_lock(**_: object) -> None:
    """Each world's loader holds a lock until the worker waits for it without a hurry."""
    lock, model = multiprocessing.Lock(), torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())

    def read(number: int) -> None:
        with lock:
            report("locked")
            while "patient" not in Path(os.environ[EVENTS]).read_text():
                os.sched_yield()

    def note(timeout: float) -> None:
        if timeout > HURRIED_S:
            report("patient")

    _before_waits(note)
    if ignores_sigterm := "IGNORES_SIGTERM" in os.environ:
        signal.signal(signal.SIGTERM, lambda *_: None)

    for world in elastic(model, optimizer):
        with world:
            batches = iter(DataLoader(Numbers(), num_workers=1, worker_init_fn=read, **FORK))
            try:
                while not (ignores_sigterm and "locked" in Path(os.environ[EVENTS]).read_text()):
                    dist.all_reduce(torch.zeros(1))
                    optimizer.step()
                signal.raise_signal(signal.SIGTERM)
                await_the_link(world)
            finally:
                batches._shutdown_workers()
                report("dropped", free=lock.acquire(block=False))
                lock.release()


class OwnContext(type(multiprocessing.get_context("fork"))):  # type: ignore[misc]
    """MONAI has a context like this, whose processes are threads."""


def uses_other_loaders(**_: object) -> None:
    """Report whether torch's own handler is still there, which Python takes for the default."""
    for world in elastic():
        with world:
            for strategy, context in (
                ("file_descriptor", "fork"),
                ("file_descriptor", OwnContext()),
                ("file_system", "fork"),
            ):
                torch.multiprocessing.set_sharing_strategy(strategy)
                (handled,) = DataLoader(
                    cast("Any", [0]), num_workers=1, multiprocessing_context=context,
                    collate_fn=lambda _: callable(signal.getsignal(signal.SIGTERM)),
                )  # fmt: skip
                report("loaded", protected=handled)


def looks_at_a_starting_loader(**_: object) -> None:
    """Look from the sampler, which torch calls during the start. Another thread could look too."""

    class Sampler:
        def __iter__(self) -> Iterator[int]:
            report("looked", unchanged=loader.worker_init_fn is None)
            yield 0

    for world in elastic():
        with world:
            loader: Any = DataLoader(cast("Any", [0]), sampler=Sampler(), num_workers=1)
            list(loader)
