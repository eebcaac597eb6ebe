"""Covers the times in which a worker has no process group: between two worlds, and after the last.

The script's cleanup could not ask for its rank then, and `dcp.save` would take the worker for the
whole job, and write its shard as a complete model.
"""

import os
import re
import sys
import weakref
from collections.abc import Callable
from typing import NoReturn

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

BACKEND = "rdzv_ended"

_COLLECTIVE = re.compile("_?(all|barrier|monitored_barrier|broadcast|gather|reduce|scatter)")
COLLECTIVES = tuple(filter(_COLLECTIVE.match, vars(dist.ProcessGroup)))

_SAVER = "torch.distributed.checkpoint.state_dict_saver"


def refusal(reason: str) -> Callable[..., NoReturn]:
    """Return a stand-in for a collective of a world that has ended."""

    def refuse(*_: object, **__: object) -> NoReturn:
        raise dist.DistBackendError(f"the world has ended: {reason}")

    return refuse


_DeadGroup = type(
    "_DeadGroup",
    (dist.ProcessGroup,),
    dict.fromkeys(COLLECTIVES, refusal("this worker is stopping")),
)
"""It has no backend, so all other communication fails too."""


class Gap:
    """The time from the abort of one world until the script's model belongs to the next."""

    def __init__(self) -> None:
        self._place: tuple[int, int] | None = None
        """The rank and size of the aborted world."""

    def note_abort(self) -> None:
        self._place = self._place or (dist.get_rank(), dist.get_world_size())

    def begin(self) -> None:
        """Call this before the default group goes. None can stand in while the next is created."""
        if self._place is not None and self._place[1] > 1:
            _refuse_lone_saves()

    def end(self) -> None:
        self._place = None
        vars(dist)["is_initialized"] = c10d.is_initialized

    def end_for_good(self, init_alone: Callable[[], None]) -> None:
        """Give a stopping worker a default group with its old rank, whose collectives fail.

        Saves stay refused, because the next world's group may exist already, or appear yet.
        """
        if self._place is not None and not c10d.is_initialized():
            rank, size = self._place
            if size == 1:  # It misses nobody, so its `dcp.save` is complete.
                init_alone()
            else:
                _init_dead_group(rank, size)
        self._place = None


def _init_dead_group(rank: int, size: int) -> None:
    os.environ.pop("TORCH_DIST_INIT_BARRIER", None)
    dist.Backend.register_backend(BACKEND, lambda *_: _DeadGroup(rank, size), devices=["cpu"])
    dist.init_process_group(BACKEND, store=dist.HashStore(), rank=rank, world_size=size)


def _refuse_lone_saves() -> None:
    vars(dist)["is_initialized"] = _is_initialized_unless_saving


def _is_initialized_unless_saving() -> bool:
    """`dcp.save` asks this before it writes anything, unless the script passes `no_dist=True`."""
    caller = sys._getframe(1)
    if caller.f_globals.get("__name__") == _SAVER and not caller.f_locals.get("no_dist"):
        raise dist.DistBackendError(
            "the world has ended, so this checkpoint would lack the other ranks. Save a model that "
            "is not sharded on one rank, with no_dist=True"
        )
    return c10d.is_initialized()


def destroy_group_at_exit() -> None:
    """An exit handler of the script may still save with all ranks, so this must come after it.

    The last handler to be registered runs first. The one of `weakref` is as old as `import torch`.
    """
    weakref.finalize(dist, _destroy_group)


def _destroy_group() -> None:
    if c10d.is_initialized():
        if dist.get_world_size() > 1:
            _refuse_lone_saves()
        dist.destroy_process_group()
