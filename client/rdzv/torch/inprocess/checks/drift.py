"""Finds ranks that began a world with the same state, and no longer train the same model.

An ordinary restart gives all ranks the same script and the same start. Here a newcomer may run an
edited script, or have other random numbers, or have built its schedule for its own node alone.
The ranks compare through the store, because a collective would need all of them in step.
"""

import contextlib
import functools
import logging
import math
import numbers
import os
import time
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from rdzv.engine.background import Refresher
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.state.storage import first_values, is_readable

log = logging.getLogger("rdzv")


COMPARED_STEP = 2
"""The first step of a world may still have the rates that came with the state."""

TOLERANCE = 0.01
"""A schedule that follows the clock gives each rank a slightly different rate."""

SPACING = 4
"""Weights are compared at step 2, 8, 32 and so on: ten times in a million steps."""

SAMPLED_TENSORS, SAMPLED_VALUES = 32, 8
"""Drift spreads to all layers, so 2 KiB from all over the model show it."""

STORE_S = 2.0
"""The store may be on a server that hangs. The training then goes on without the comparison."""

RATES_S, RATES_POLL_S = 1.0, 0.01
"""The running ranks get their gradients at the same time as a newcomer, so it hardly waits."""


class Rates:
    """Compares the learning rates at the first steps of a world, before they are applied.

    After one step with a wrong rate, a newcomer's gradients could ruin the weights of all ranks.
    """

    def __init__(self, parts: Parts, restored_from: str) -> None:
        self._parts, self._restored_from = parts, restored_from
        self._unchecked: dict[str, list[tuple[dict[str, Any], float]]] = {}
        """This rank's groups and rates, by the key that will have the running ranks' rates."""

    def note_step(self, number: int) -> None:
        """Raise ValueError if this rank's rates differ from those of a rank that kept its state."""
        if number <= COMPARED_STEP + 1:
            self._check(number, self._parts.optimizers, "")

    def note_later_step(self, number: int, optimizer: torch.optim.Optimizer) -> None:
        """The second optimizer of an iteration may get its rate only just before its own step."""
        if number <= COMPARED_STEP and optimizer in self._parts.optimizers:
            self._check(number, [optimizer], f"/{self._parts.optimizers.index(optimizer)}")

    def _check(self, number: int, optimizers: Iterable[torch.optim.Optimizer], which: str) -> None:
        if self._restored_from not in ("memory", "peer"):
            return
        wait_s = 0.0 if self._unchecked else RATES_S  # They may never come.
        if number <= COMPARED_STEP:
            name = "rates" if number == COMPARED_STEP else "first-rates"
            key = f"rdzv/{name}/{self._parts.shard}{which}"
            groups = [group for one in optimizers for group in one.param_groups]
            own = [_number(group.get("lr")) for group in groups]
            if self._restored_from == "memory":
                _ask_store(lambda store: store.set(key, msgspec.msgpack.encode(own)))
            else:
                self._unchecked[key] = list(zip(groups, own, strict=True))
        for key in list(self._unchecked):
            if (theirs := _ask_store(functools.partial(_await_rates, key, wait_s))) is not None:
                self._compare(self._unchecked.pop(key), theirs)

    def _compare(self, ours: list[tuple[dict[str, Any], float]], theirs: list[float]) -> None:
        wrong = [
            (group, own, other)
            for (group, own), other in zip(ours, theirs, strict=False)
            if not math.isclose(own, other, rel_tol=TOLERANCE)
        ]
        for group, _, other in wrong:  # A `finally` block may save them in the job's checkpoint.
            rate = group.get("lr")
            group["lr"] = torch.full_like(rate, other) if torch.is_tensor(rate) else other
        if wrong:
            _, own, other = wrong[0]
            raise ValueError(
                f"this rank got the job's state, but has the learning rate {own!r} where "
                f"the running ranks have {other!r}, so their weights would drift apart. Give "
                "all nodes the same script and arguments, and do not build the schedule from "
                "WORLD_SIZE or the length of a loader: before the loop, a newcomer is alone"
            )


class Seeds:
    """Warns if ranks share a seed from before the loop, in a job whose seeds are meant to differ.

    That follows from `manual_seed(seed + rank)`, because each node that warms up has a rank 0.
    """

    def __init__(self) -> None:
        self._seed = torch.initial_seed()
        self._differed = self._warned = False

    def note_step(self, number: int) -> None:
        if number not in (COMPARED_STEP, COMPARED_STEP + 1) or dist.get_world_size() == 1:
            return
        if self._warned or torch.initial_seed() != self._seed:  # The loop may seed for itself.
            return
        if number == COMPARED_STEP:
            _ask_store(self._register)
        elif os.environ["LOCAL_RANK"] == "0" and _ask_store(self._is_shared):
            self._warned = True
            log.warning(
                "rdzv: rank %d has the seed %d like another rank, although the ranks' seeds are "
                "meant to differ. If they draw their batches at random, they train on the same "
                "ones. Seed inside the loop: before it, each node may count its ranks from 0",
                dist.get_rank(), self._seed,
            )  # fmt: skip

    def _register(self, store: dist.Store) -> None:
        """Count the seeds. A rank that has seen different ones before vouches for one more."""
        if count := (store.add(f"rdzv/seeds/{self._seed}", 1) == 1) + self._differed:
            store.add("rdzv/seeds", count)

    def _is_shared(self, store: dist.Store) -> bool:
        self._differed = store.add("rdzv/seeds", 0) > 1
        return self._differed and store.add(f"rdzv/seeds/{self._seed}", 0) > 1


class Weights:
    """Compares a sample of the weights in one world. It only warns, since local SGD is no fault."""

    def __init__(self, parts: Parts) -> None:
        trained = [one for one in parts.trained_parameters() if is_readable(one)]
        self._tensors = trained[:: math.ceil(len(trained) / SAMPLED_TENSORS) or 1]
        self._shard = parts.shard
        self._due = COMPARED_STEP if trained and dist.get_world_size() > 1 else None
        self._start = self._read() if self._due else []

    def note_step(self, number: int) -> None:
        if number != self._due:
            return
        # Under DDP's join(), ranks reach the same number at different times.
        key, own = f"rdzv/weights/{self._shard}/{number}/{_collectives()}", self._read()
        packed = msgspec.msgpack.encode(own)
        first = _ask_store(lambda store: _numbers(store.compare_set(key, "", packed)))
        self._due = number * SPACING if first else None
        if first and self._differ(own, first):
            self._due = None
            log.warning(
                "rdzv: rank %d has other weights than its replicas, at step %d of this world. "
                "Unless that is intended, as in local SGD, the job trains wrongly. Use DDP even in "
                "a world of one, create groups inside the loop, seed shared random numbers from "
                "the step, and give all nodes the same script",
                dist.get_rank(),
                number,
            )

    def _read(self) -> list[float]:
        tensors = filter(is_readable, self._tensors)
        return [value for one in tensors for value in first_values(one, SAMPLED_VALUES).tolist()]

    def _differ(self, own: list[float], theirs: list[float]) -> bool:
        """Allow for rounding, which differs on other hardware."""
        if not len(own) == len(theirs) == len(self._start):
            return False
        rounding = max(torch.finfo(one.dtype).eps for one in self._tensors) * math.hypot(*own)
        return math.dist(own, theirs) > TOLERANCE * math.dist(own, self._start) + rounding


def _await_rates(key: str, wait_s: float, store: dist.Store) -> list[float] | None:
    """The store's own wait would print a warning, and hold up its other users."""
    deadline = time.monotonic() + wait_s
    while not store.check([key]):
        if time.monotonic() >= deadline:
            return None
        time.sleep(RATES_POLL_S)
    return _numbers(store.get(key))


def _collectives() -> int:
    """Count those of the default group. With a backend such as `cpu:gloo`, torch may refuse."""
    try:
        return int(dist.group.WORLD._get_sequence_number_for_group())
    except RuntimeError:
        return 0


def _ask_store[T](ask: Callable[[dist.Store], T]) -> T | None:
    """Return None if the store does not answer. Its node may have finished or died."""
    store, answers = c10d._get_default_store(), list[T]()

    def work() -> None:
        # After its connection was cut, torch may read an older reply as this one's length.
        with contextlib.suppress(dist.DistError, msgspec.DecodeError, MemoryError):
            answers.append(ask(store))

    Refresher("rdzv-drift", work).run(STORE_S)
    return answers[0] if answers else None


def _numbers(packed: bytes) -> list[float]:
    return msgspec.msgpack.decode(packed, type=list[float])


def _number(rate: object) -> float:
    """An optimizer may have no rate, or one for each layer."""
    if isinstance(rate, torch.Tensor) and rate.numel() == 1:
        return float(rate.item())
    return float(rate) if isinstance(rate, numbers.Real) else 0.0
