"""Finds a rank that has received the state, but computes other learning rates from it.

An ordinary restart gives all ranks the same script and the same start. Here a newcomer may run an
edited script, or have built its schedule from the size of its own node.
"""

import contextlib
import math
from collections.abc import Callable

import msgspec
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from rdzv.engine.background import Refresher
from rdzv.torch.inprocess.parts import Parts

COMPARED_STEP = 2
"""The first step of a world may still have the rates that came with the state."""

TOLERANCE = 0.01
"""A schedule that follows the clock gives each rank a slightly different rate."""

STORE_S = 2.0
"""The store may be on a server that hangs. The training then goes on without the comparison."""


class Rates:
    """Serves one world. It uses the store, because a collective would need all ranks in step."""

    def __init__(self, parts: Parts, restored_from: str) -> None:
        self._parts, self._restored_from = parts, restored_from
        self._key = f"rdzv/rates/{parts.shard}"
        self._own: list[float] = []
        self._theirs: list[float] = []

    def note_step(self, number: int) -> None:
        """Raise ValueError if this rank's rates differ from those of a rank that kept its state."""
        if number == COMPARED_STEP:
            groups = (group for one in self._parts.optimizers for group in one.param_groups)
            self._own = [_number(group.get("lr")) for group in groups]
            if self._restored_from == "memory":
                _with_store(lambda store: store.set(self._key, msgspec.msgpack.encode(self._own)))
        elif number == COMPARED_STEP + 1 and self._restored_from == "peer":
            _with_store(self._fetch)
            self._compare()

    def _fetch(self, store: dist.Store) -> None:
        """This step has its gradients, so all ranks are past the last one. Otherwise let it be."""
        if store.check([self._key]):
            self._theirs = msgspec.msgpack.decode(store.get(self._key), type=list[float])

    def _compare(self) -> None:
        for own, other in zip(self._own, self._theirs, strict=False):
            if not math.isclose(own, other, rel_tol=TOLERANCE):
                raise ValueError(
                    f"this rank got the job's state, but has the learning rate {own!r} where "
                    f"the running ranks have {other!r}, so their weights would drift apart. Give "
                    "all nodes the same script and arguments, and do not build the schedule from "
                    "WORLD_SIZE or the length of a loader: before the loop, a newcomer is alone"
                )


def _with_store(use: Callable[[dist.Store], None]) -> None:
    store = c10d._get_default_store()

    def work() -> None:
        with contextlib.suppress(dist.DistError):  # The store's node may have finished or died.
            use(store)

    Refresher("rdzv-rates", work).run(STORE_S)


def _number(rate: object) -> float:
    """An optimizer may have no rate, or one for each layer."""
    if isinstance(rate, torch.Tensor) and rate.numel() == 1:
        return float(rate.item())
    return float(rate) if isinstance(rate, int | float) else 0.0
