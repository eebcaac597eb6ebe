"""Scripts that leave the loop early, or before their peers."""

import asyncio
import copy
import os
import signal
import sys
import threading
import time
import weakref
from typing import Any

import torch
import torch.distributed as dist
import uvloop

from rdzv.torch import elastic
from rdzv.torch.inprocess.signals import sigterm
from rdzv.torch.inprocess.worker.sleep import STUCK_S
from rdzv.torch.inprocess.worker.tally import tally
from rdzv.torch.inprocess.worker.world import World
from tests.elastic.trainer import PACE_S
from tests.kit.roles import report
from tests.kit.wait import TIMEOUT_S, until

SLOW_DESTRUCTOR_S = 0.2
"""This is longer than all exit handlers take."""


def _train_forever(optimizer: torch.optim.Optimizer) -> None:
    while True:
        optimizer.step()
        time.sleep(PACE_S)


def await_the_link(world: World) -> None:
    link = vars(world._trainer)["_link"]
    until(lambda: link.signalled, TIMEOUT_S, "the link notices")


def passes_sigterm_on(**_: object) -> None:
    """Handle SIGTERM, and then ask for the earlier action in the way that STYLE names."""

    def handle(*arguments: Any) -> None:
        if callable(earlier):
            earlier(*arguments)

    async def handle_for_a_while() -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, lambda: None)

    async def terminate() -> None:
        signal.raise_signal(signal.SIGTERM)

    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    try:
        for world in elastic(model, optimizer):
            with world:
                earlier = copy.deepcopy(signal.signal(signal.SIGTERM, handle))
                signal.raise_signal(signal.SIGTERM)
                report("could_save")
                await_the_link(world)
                if os.environ["STYLE"] == "asyncio":
                    asyncio.run(handle_for_a_while())
                else:
                    signal.signal(signal.SIGTERM, earlier)
                if os.environ["STYLE"] == "uvloop":
                    uvloop.run(terminate())
                else:
                    signal.raise_signal(signal.SIGTERM)
                _train_forever(optimizer)
    finally:
        report("saved")


def handles_one_sigterm(**_: object) -> None:
    """Have a handler that lets the second signal kill."""
    signal.signal(signal.SIGTERM, lambda number, _: signal.signal(number, signal.SIG_DFL))
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    for world in elastic(model, optimizer):
        with world:
            link = vars(world._trainer)["_link"]
            with link.changed:  # The link's thread comes too late.
                signal.raise_signal(signal.SIGTERM)
            await_the_link(world)
            report("judged", as_unhandled=link.terminated, is_guarded=sigterm.is_unhandled())
            optimizer.step()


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


def exits_while_a_group_is_freed(**_: object) -> None:
    """Old versions of torch free the first group only in the third world."""

    def outlast_the_script() -> None:
        threading.main_thread().join(TIMEOUT_S)
        time.sleep(SLOW_DESTRUCTOR_S)
        report("freed")

    for number, world in enumerate(elastic()):
        with world:
            if number == 0:
                weakref.finalize(dist.group.WORLD, outlast_the_script).atexit = False
            if number < 2:
                torch.optim.SGD([torch.ones(1)]).step()
                raise dist.DistNetworkError("a cut")


def ends_its_steps_on_a_signal(**_: object) -> None:
    """The peer never completes the block."""
    signals: list[int] = []
    for number in (signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, lambda number, _: signals.append(number))
    try:
        for world in elastic():
            with world:
                report("world", pid=os.getpid())
                while not signals:
                    world.check()
                    time.sleep(PACE_S)
                report("completed")
            report("left")
        report("saved")
    finally:
        report("cleaned_up")


def trains_to_its_own_last_step(**_: object) -> None:
    model, progress = torch.nn.Linear(1, 1), {"step": 0}
    optimizer, signals = torch.optim.SGD(model.parameters()), list[int]()
    signal.signal(signal.SIGUSR1, lambda number, _: signals.append(number))
    for world in elastic(model, optimizer, progress):
        with world:
            while progress["step"] < int(os.environ["STEPS"]) and not signals:
                dist.all_reduce(torch.zeros(1))
                optimizer.step()
                progress["step"] += 1
                report("step", pid=os.getpid())
                time.sleep(PACE_S)
            report("completed")
            if os.environ.get("DESTROYS"):
                dist.destroy_process_group()


def exits_on_a_signal_and_leaves_a_child(**_: object) -> None:
    """The child keeps gloo's sockets open, so the exit is as silent as it may be on NCCL."""
    signals: list[int] = []
    signal.signal(signal.SIGUSR1, lambda number, _: signals.append(number))
    for world in elastic():
        with world:
            report("world", pid=os.getpid())
            while not signals:
                dist.all_reduce(torch.zeros(1))
                time.sleep(PACE_S)
            os.posix_spawnp("sleep", ["sleep", str(4 * TIMEOUT_S)], os.environ)
            sys.exit(0)


def counts_epochs_over_its_files(**_: object) -> None:
    model, progress = torch.nn.Linear(1, 1), {"epoch": 0}
    optimizer = torch.optim.SGD(model.parameters())
    for world in elastic(model, optimizer, progress):
        with world:
            wrapped = torch.nn.parallel.DistributedDataParallel(model)
            while progress["epoch"] < 90:
                for _batch in range(int(os.environ["STEPS"])):
                    wrapped(torch.ones(1)).sum().backward()
                    optimizer.step()
                    report("step", pid=os.getpid(), epoch=progress["epoch"])
                    time.sleep(PACE_S)
                progress["epoch"] += 1
            dist.destroy_process_group()


def counts_epochs_of_a_sharded_model(**_: object) -> None:
    from torch.distributed.fsdp import fully_shard

    for world in elastic():
        with world:
            model, progress = torch.nn.Linear(2, 2), {"epoch": 0}
            fully_shard(model, mesh=dist.init_device_mesh("cpu", (world.size,)))
            world.restore(model, torch.optim.SGD(model.parameters()), progress, load=lambda: None)
            report("world", epoch=progress["epoch"])
            while progress["epoch"] < 90:
                for _batch in range(int(os.environ["STEPS"])):
                    model(torch.ones(2))
                progress["epoch"] += 1


def skips_its_restore(**_: object) -> None:
    for world in elastic():
        with world:
            if int(os.environ["STEPS"]):
                model = torch.nn.Linear(1, 1)
                optimizer = torch.optim.SGD(model.parameters())
                world.restore(model, optimizer, load=lambda: None)
                while True:
                    optimizer.step()
                    report("step", pid=os.getpid())
                    time.sleep(PACE_S)


def hands_nothing_over(**_: object) -> None:
    for world in elastic():
        with world:
            optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
            for _batch in range(int(os.environ["STEPS"])):
                dist.all_reduce(torch.zeros(1))
                optimizer.step()
                report("step", pid=os.getpid())
                time.sleep(PACE_S)


def saves_beside_an_idle_newcomer(**_: object) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    for world in elastic(model, optimizer):
        with world:
            if world.size == 1:
                report("step")
                _train_forever(optimizer)
            if world.rank == 0:
                _save_with_a_higher_tally(world)


def _save_with_a_higher_tally(world: World) -> None:
    """gloo counts messages too, as when rank 0 collects a result from each of three ranks."""
    unanswered, stay = dist.irecv(torch.zeros(1), 1), vars(world._trainer)["_link"].stay
    peer, *_ = until(lambda: stay.early_peers, TIMEOUT_S, "the newcomer's tally comes")
    assert sum(tally().values()) > sum(peer.tally.values())
    slow_rank: torch.futures.Future[None] = torch.futures.Future()
    threading.Timer(2 * STUCK_S, slow_rank.set_result, [None]).start()
    slow_rank.wait()
    world.check()
    report("saved", is_answered=unanswered.is_completed())


def evaluates_until_sigterm(**_: object) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    for world in elastic(model, optimizer):
        with world:
            optimizer.step()
            report("evaluating", pid=os.getpid())
            await_the_link(world)
    report("published")


def dies_after_its_save(**_: object) -> None:
    """End the steps on a flag, and then expect the default action."""
    signal.signal(signal.SIGTERM, lambda *_: None)
    for world in elastic():
        with world:
            signal.raise_signal(signal.SIGTERM)
            report("saved")
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
    report("published")


def terminates_itself(**_: object) -> None:
    """Act like a guard that finds a NaN at the first step of each attempt."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    try:
        for world in elastic(model, optimizer):
            with world:
                optimizer.step()
                signal.raise_signal(signal.SIGTERM)
                _train_forever(optimizer)
    finally:
        report("saved")
