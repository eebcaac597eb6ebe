"""Finds scripts that have the right state in a new world, but cannot go on where they were."""

import inspect
import logging
import sys
import traceback
from itertools import islice
from types import CodeType

import torch.distributed as dist
from torch.amp import GradScaler
from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DistributedSampler

from rdzv.torch.inprocess.packing import Courier
from rdzv.torch.inprocess.parts import Parts, instances

log = logging.getLogger("rdzv")

FIRST_STEP, LATER_STEP = 1, 4
"""A counter of steps or batches changes between these two."""

APART = (
    "the counters in the dicts of rank %d were behind those of a rank with just as many steps. "
    "That rank has probably skipped batches alone, and now all skip them. Let all ranks skip a "
    "batch or none, and pass only state that is the same on all ranks"
)


def check_together(courier: Courier, *, jumped: bool) -> None:
    """Fail on all ranks, as without `elastic`, if a collective broke because they were apart."""
    behind = [rank for rank, (flag,) in enumerate(courier.gather((int(jumped),))) if flag]
    if behind:
        raise RuntimeError(f"a collective has failed, and {APART % behind[0]}")


class Splits:
    """Warns if the data is still split for an earlier size, as Fabric and Accelerate may do."""

    def __init__(self) -> None:
        self._sizes: set[int] = set()

    def note_step(self, number: int) -> None:
        if number != FIRST_STEP:
            return
        self._sizes.add(size := dist.get_world_size())
        found = _splits() if len(self._sizes) > 1 else set()
        if size not in found and (old := found & self._sizes):
            log.warning(
                "rdzv: a sampler splits the data for %d ranks, but this world has %d, so samples "
                "are skipped or repeated. Create it in each world from the original loader, and "
                "with a new Accelerator or Fabric if you use one",
                min(old), size,
            )  # fmt: skip


def _splits() -> set[int]:
    """This finds only what the loop has created. The rest is frozen."""
    shard = getattr(sys.modules.get("accelerate.data_loader"), "BatchSamplerShard", None)
    found = map(vars, instances(*filter(None, (DistributedSampler, shard))))
    return {one.get("num_replicas") or one.get("num_processes", 0) for one in found}


class StepGenerators:
    """An exception ends each generator that it passes, so a kept one seems to have no steps left.

    Ignite's engine is such a generator. The block would complete at once, and the job exit with 0.
    """

    def __init__(self) -> None:
        self._around_steps: set[CodeType] = set()
        self._ended: CodeType | None = None

    def note_step(self, number: int) -> None:
        self._ended = None
        if number == FIRST_STEP:
            codes = (frame.f_code for frame, _ in traceback.walk_stack(inspect.currentframe()))
            self._around_steps = {one for one in codes if one.co_flags & inspect.CO_GENERATOR}

    def note_error(self, error: BaseException | None) -> None:
        """The first frame has the `with` block, and goes on."""
        trace = None if error is None else error.__traceback__
        for frame, _ in islice(traceback.walk_tb(trace), 1, None):
            if frame.f_code in self._around_steps:
                self._ended = frame.f_code

    def cut_short(self) -> str:
        """Return why a block that has completed cannot be believed, if there is a reason."""
        if (code := self._ended) is None:
            return ""
        return (
            "the block has completed without a step, so the training is probably cut short. Its "
            f"steps ran in the generator {code.co_name} of {code.co_filename}, which ended with "
            "the last world. Create that generator, or its trainer, inside the loop"
        )


class Schedule:
    """Warns if a scheduler counts steps while nothing in the state tells the script's position."""

    def __init__(self, parts: Parts) -> None:
        self._dicts = parts.given_dicts
        self._schedulers = [one for one in parts.given if isinstance(one, LRScheduler)]
        known = (Module, Optimizer, LRScheduler, GradScaler, dict)
        self._may_warn = all(isinstance(one, known) for one in parts.given)  # A loader would tell.
        self._first: tuple[list[int], list[int]] = [], []

    def note_step(self, number: int) -> None:
        if number not in (FIRST_STEP, LATER_STEP) or not self._may_warn:
            return
        values = [value for one in self._dicts for value in one.values()]
        if not all(value is None or isinstance(value, int | float | str) for value in values):
            return  # The position may be inside.
        counters = [value for value in values if type(value) is int]
        steps = [one.last_epoch for one in self._schedulers]
        if number == FIRST_STEP:
            self._first = counters, steps
        elif counters and counters == self._first[0] and steps != self._first[1]:
            log.warning(
                "rdzv: the scheduler advances with each step, but no counter in the state does. If "
                "the script begins its epoch again after a change, the schedule runs past its end. "
                "Count the steps in the dict, and go on from there"
            )
