"""Training scripts that leave things undone: files open, objects unfreed, logging unset."""

import contextlib
import gc
import os
import time
import weakref
from datetime import date
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from rdzv.torch import elastic
from tests.elastic.trainer import PACE_S
from tests.kit.roles import EVENTS, report
from tests.kit.wait import TIMEOUT_S, until


def train(*, rebuilt: bool) -> list[weakref.ref[Any]]:
    model, progress = torch.nn.BatchNorm1d(2), {"losses": []}  # type: ignore[var-annotated]
    optimizer = torch.optim.Adam(model.parameters())
    for world in elastic(*(() if rebuilt else (model, optimizer, progress))):
        with world:
            if rebuilt:
                world.restore(model, optimizer, progress, load=lambda: model)
            wrapped = DistributedDataParallel(model)
            for _ in range(3):
                wrapped(torch.eye(2)).sum().backward()
                optimizer.step()
    return [weakref.ref(one) for one in (model, optimizer, model.weight, model.running_var)]


def frees(**_: object) -> None:
    references = train(rebuilt=os.environ["REBUILT"] == "yes")
    gc.collect()
    report("after", alive=[type(one()).__name__ for one in references if one() is not None])


class Sized:
    """Its state names the world that it was saved in."""

    def state_dict(self) -> dict[str, int]:
        return {"size": dist.get_world_size()}

    def load_state_dict(self, state: dict[str, int]) -> None:
        report("saved_in", **state)


def keeps_odd_state(**_: object) -> None:
    """From the step at which the test asks for it, state and checkpoint have a date.

    After it has loaded one, the starts of that node wait until the test deletes `slow`.
    """
    model, progress = torch.nn.Linear(1, 1), dict[str, Any](step=0)
    optimizer = torch.optim.SGD(model.parameters())
    dated = Path(os.environ[EVENTS]).with_name("dated")

    slow, may_be_slow = dated.with_name("slow"), "MAY_BE_SLOW" in os.environ
    if may_be_slow and slow.exists() and slow.read_text():
        report("slow")
        until(lambda: not slow.exists(), 3 * TIMEOUT_S, "the test lets it start")

    def load() -> None:
        report("load")
        if dated.exists():
            with contextlib.suppress(FileNotFoundError), slow.open("r+") as file:
                file.write("from now on")
            progress.update(step=1000, at=date.min)

    dist.init_process_group("gloo")
    for world in elastic(model, optimizer, progress, Sized(), load=load):
        with world:
            wrapped = DistributedDataParallel(model)
            report("world", source=world.restored_from, step=progress["step"])
            while True:
                wrapped(torch.zeros(1)).backward()
                optimizer.step()
                progress["step"] += 1
                if dated.exists():
                    progress["at"] = date.min
                    report("dated")
                report("step", size=world.size, fence=os.environ["RDZV_FENCE"])
                time.sleep(PACE_S)


UNCLOSED = """
import sys
from rdzv.torch import elastic

def load():  # With a function, the script's variables are part of a cycle.
    pass

for world in elastic():
    with world:
        results = open(sys.argv[1], "w")
        results.write("all of it")
        if sys.argv[2] == "raises":
            raise ValueError
"""

FORGETFUL = """
import torch
from rdzv.torch import elastic

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
for world in elastic(model, optimizer):
    with world:
        pass
"""

SWALLOWS = """
import torch
from rdzv.torch import elastic

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
for world in elastic(model, optimizer):
    with world:
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
        print("trains", flush=True)
        try:
            while True:
                wrapped(torch.ones(1)).backward()
                optimizer.step()
        except:
            pass
"""

SKIPS = """
import contextlib, os, signal, sys
import torch
from rdzv.torch import elastic

caught = {"Exception": Exception, "everything": BaseException}[sys.argv[1]]
dies_in, dies_at = sys.argv[2], int(sys.argv[3])
model, progress = torch.nn.BatchNorm1d(2), {"step": 0}
optimizer = torch.optim.Adam(model.parameters())

def may_die(place):
    if world.rank == 0 and world.size == 2 and (place, step) == (dies_in, dies_at):
        os.kill(os.getppid(), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)

for world in elastic(model, optimizer, progress):
    with world:
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
        uneven = wrapped.join(throw_on_early_termination=True) if "join" in sys.argv else None
        with uneven or contextlib.nullcontext():
            for step in range(progress["step"], 50):
                try:
                    may_die("forward")
                    loss = wrapped(torch.eye(2)).sum()
                    may_die("backward")
                    loss.backward()
                    optimizer.step()
                except caught:
                    print("skipped", step, flush=True)
                progress["step"] = step + 1
print("real steps:", int(optimizer.state[model.weight]["step"]), flush=True)
"""

TOO_DEEP = """
from rdzv.torch import elastic

for world in elastic():
    for step in range(3):
        with world:
            pass
"""

FAILS_EACH_EPOCH = """
import sys
import torch
from rdzv.torch import elastic

model, progress = torch.nn.Linear(1, 1), {"epoch": 0, "step": 0}
optimizer = torch.optim.SGD(model.parameters())
for world in elastic(model, optimizer, progress):
    with world:
        while progress["step"] < 200:
            for _ in range(20):
                optimizer.step()
                progress["step"] += sys.argv[1] == "steps"
            raise torch.distributed.DistNetworkError("a rank is late")
"""

STEPS_IN_A_GENERATOR = """
import sys
import torch
from rdzv.torch import elastic

model, progress = torch.nn.Linear(1, 1), {"step": 0}
optimizer = torch.optim.SGD(model.parameters())

def train():
    while progress["step"] < 10:
        model(torch.ones(1)).backward()
        optimizer.step()
        progress["step"] += 1
        yield

def may_fail(gradient):
    if progress["step"] == 5 and faults:
        raise faults.pop()

faults = [torch.distributed.DistNetworkError("a rank is late")]
model.weight.register_hook(may_fail)
kept = train()
for world in elastic(*(() if sys.argv[1] == "stateless" else (model, optimizer, progress))):
    with world:
        list(kept if sys.argv[1] == "kept" else train())
print("steps:", progress["step"])
"""

SKIPS_ALONE = """
from datetime import timedelta
import torch
from rdzv.torch import elastic

model, progress = torch.nn.Linear(1, 1), {"step": 0}
optimizer = torch.optim.SGD(model.parameters())
for world in elastic(model, optimizer, progress, timeout=timedelta(seconds=10)):
    with world:
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
        while progress["step"] < 50:
            if world.rank or progress["step"] < 5:
                wrapped(torch.ones(1)).backward()
                optimizer.step()
            progress["step"] += 1
        torch.distributed.barrier()
"""

OUT_OF_MEMORY_ONCE = """
import torch
from rdzv.torch import elastic

model, progress = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)), {"step": 0}
optimizer = torch.optim.Adam(model.parameters())

def may_fail(gradient):
    if progress["step"] == 5:
        raise torch.OutOfMemoryError

model[0].weight.register_hook(may_fail)
for world in elastic(model, optimizer, progress):
    with world:
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
        while progress["step"] < 50:
            try:
                wrapped(torch.ones(1)).backward()
                optimizer.step()
            except RuntimeError:
                pass
            progress["step"] += 1
print("real steps:", int(optimizer.state[model[0].weight]["step"]), flush=True)
"""

NO_OPTIMIZER = """
import time, torch
from rdzv.torch import elastic

progress = {"alone": 0}
for world in elastic(progress):
    with world:
        while world.size == 1:
            torch.distributed.all_reduce(torch.ones(1))
            progress["alone"] += 1
            if progress["alone"] == 1:
                print("works alone", flush=True)
            time.sleep(0.01)
        torch.distributed.all_reduce(torch.ones(1))
print("has the state:", progress["alone"] > 0, flush=True)
"""

FAILS_ALONE = """
import time, torch
from rdzv.torch import elastic

try:
    for world in elastic({"item": 0}):
        with world:
            print("works alone", flush=True)
            try:
                while True:
                    torch.distributed.barrier()
                    time.sleep(0.01)
            except RuntimeError:
                pass
            raise ValueError
finally:
    torch.distributed.barrier()
    print("has saved", flush=True)
"""
