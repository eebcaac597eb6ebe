"""Finds scripts that have the right state in a new world, but cannot go on where they were."""

import gc
import inspect
import logging
import sys
import traceback
from collections.abc import Iterable
from itertools import islice
from types import CodeType, FrameType, GeneratorType

import torch.distributed as dist
from torch.amp import GradScaler
from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DistributedSampler

from rdzv.torch.inprocess.checks.laps import ENTRIES_MAX, Jump, leaves
from rdzv.torch.inprocess.state.heap import instances
from rdzv.torch.inprocess.state.packing import Courier
from rdzv.torch.inprocess.state.parts import Parts

log = logging.getLogger("rdzv")

FIRST_STEP, LATER_STEP = 1, 4
"""A counter of steps or batches changes between these two."""

_PLAIN = (int, float, str, list, tuple, type(None))

ADVICE = "Let all ranks skip a batch or none, and pass only state that is the same on all ranks"


def check_together(courier: Courier, jump: Jump | None, *, broke: bool) -> None:
    """Fail on all ranks, as without `elastic`, if a collective `broke` because they were apart."""
    if jump is not None:
        log.warning(
            "rdzv: a rank with just as many steps has moved this rank's %s. If it has skipped "
            "batches alone, all now skip them. %s", jump.text, ADVICE,
        )  # fmt: skip
    if [1] in courier.gather((int(broke and jump is not None and jump.is_position),)):
        raise RuntimeError(
            "a collective has failed, and the counters in the dicts show that a rank has skipped "
            f"batches alone. {ADVICE}"
        )


class Splits:
    """Warns if the data is still split for an earlier size, as Fabric and Accelerate may do."""

    def __init__(self) -> None:
        self._right: set[int] = set()
        """The sizes of earlier worlds that had a sampler for all their ranks."""

    def note_step(self, number: int) -> None:
        if number != FIRST_STEP:
            return
        size, found = dist.get_world_size(), _splits()
        if size in found:
            self._right.add(size)
        elif old := found & self._right:
            log.warning(
                "rdzv: a sampler splits the data for %d ranks, but this world has %d. If it is "
                "still used, samples are skipped or repeated. Create it in each world from the "
                "original loader, and with a new Accelerator or Fabric if you use one",
                min(old), size,
            )  # fmt: skip


def _splits() -> set[int]:
    """This finds only what the loop has created. The rest is frozen."""
    shard = getattr(sys.modules.get("accelerate.data_loader"), "BatchSamplerShard", None)
    found = map(vars, instances(*filter(None, (DistributedSampler, shard))))
    return {one.get("num_replicas") or one.get("num_processes", 0) for one in found}


def _generators(frames: Iterable[tuple[FrameType, int]]) -> list[CodeType]:
    return [frame.f_code for frame, _ in frames if frame.f_code.co_flags & inspect.CO_GENERATOR]


class StepGenerators:
    """An exception ends each generator that it passes, so a kept one seems to have no steps left.

    Ignite's engine is such a generator. The block would complete at once, and the job exit with 0.
    """

    def __init__(self) -> None:
        self._ended: CodeType | None = None
        self._owes_step = False
        self._kept: set[CodeType] = set()
        """The generators around the steps that are older than the loop."""

    def note_step(self, number: int) -> None:
        self._ended, self._owes_step = None, False
        if number == FIRST_STEP:
            self._kept = set(_generators(traceback.walk_stack(inspect.currentframe())))
            if self._kept:  # The search finds only what the loop has created. The rest is frozen.
                found = [one for one in gc.get_referrers(*self._kept) if type(one) is GeneratorType]
                self._kept -= {one.gi_code for one in found if one.gi_running}

    def note_error(self, error: BaseException | None, *, in_step: bool) -> None:
        """The first frame has the `with` block, and goes on."""
        trace = None if error is None else error.__traceback__
        for code in _generators(islice(traceback.walk_tb(trace), 1, None)):
            self._ended = code
            self._owes_step |= in_step or code in self._kept

    def cut_short(self, restored_from: str) -> str:
        """Return why a block that has completed cannot be believed, or warn if that is unsure."""
        if (code := self._ended) is None:
            return ""
        text = (
            f"the block has completed without a step. The generator {code.co_name} of "
            f"{code.co_filename} ended with the last world, so the training is cut short if you "
            "have kept it. Create that generator, or its trainer, inside the loop"
        )
        if self._owes_step and restored_from != "peer":  # The peer may have made the last step.
            return text
        log.warning("rdzv: %s", text)
        return ""


class Schedule:
    """Warns if a scheduler counts steps while nothing in the state tells the script's position."""

    def __init__(self, parts: Parts) -> None:
        self._dicts = parts.given_dicts
        self._schedulers = [one for one in parts.given if isinstance(one, LRScheduler)]
        # A ChainedScheduler counts no steps itself.
        self._schedulers += [
            s for one in self._schedulers for s in vars(one).get("_schedulers", ())
        ]
        known = (Module, Optimizer, LRScheduler, GradScaler, dict)
        self._may_warn = all(isinstance(one, known) for one in parts.given)  # A loader would tell.
        self._first: tuple[list[int], list[int]] = [], []

    def note_step(self, number: int) -> None:
        if number not in (FIRST_STEP, LATER_STEP) or not self._may_warn:
            return
        values = [value for _, value in leaves(self._dicts)]
        for one in [value for value in values if isinstance(value, list | tuple)]:
            values += (len(one), *one[:ENTRIES_MAX])
        if not all(isinstance(value, _PLAIN) for value in values):
            return  # The position may be inside.
        counters = [value for value in values if type(value) is int]
        steps = [getattr(one, "last_epoch", 0) for one in self._schedulers]
        if number == FIRST_STEP:
            self._first = counters, steps
        elif counters == self._first[0] and steps != self._first[1]:
            log.warning(
                "rdzv: the scheduler advances with each step, but no counter in the state does. If "
                "the script begins its epoch again after a change, the schedule runs past its end. "
                "Count the steps in a dict, and go on from there"
            )
