"""Covers the times in which a worker has no process group: between two worlds, and after the last.

The script's cleanup could not ask for its rank then, and `dcp.save` would take the worker for the
whole job, and write its shard as a complete model.
"""

import contextlib
import functools
import os
import re
import sys
import threading
from collections.abc import Callable, Iterator
from typing import NoReturn
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from rdzv.torch.inprocess.patches.checkpoints import abandon_staged_saves, pin_checkpoints

BACKEND = "rdzv_ended"

_INIT_BARRIER = "TORCH_DIST_INIT_BARRIER"

_COLLECTIVE = re.compile("_?(all|barrier|monitored_barrier|broadcast|gather|reduce|scatter)")
COLLECTIVES = tuple(filter(_COLLECTIVE.match, vars(dist.ProcessGroup)))

_SAVES = {
    f"torch.distributed.checkpoint.{one}" for one in ("save", "async_save", "save_state_dict")
}
_report_use = torch._C._log_api_usage_once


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
        self._ranks: WeakKeyDictionary[dist.ProcessGroup, dict[int, int]] = WeakKeyDictionary()
        """The members of its groups."""
        self._refuses_saves = False

    def note_abort(self) -> None:
        if self._place is None:
            self._place = dist.get_rank(), dist.get_world_size()
            known = list(c10d._world.pg_group_ranks.items())  # It also lists other ranks' groups.
            self._ranks.update(one for one in known if isinstance(one[0], dist.ProcessGroup))

    def begin(self) -> None:
        """Call this before the default group goes. None can stand in while the next is created."""
        if self._place is not None and self._place[1] > 1:
            self._refuses_saves = True
            refuse_saves()

    def begin_if_destroyed(self) -> None:
        """The script may destroy its group as it leaves a world, so that nothing is left to abort.

        Call this before the worker waits for the next world.
        """
        if not dist.is_initialized():
            if self._place is None:
                self._place = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
                pin_checkpoints(_DeadGroup(*self._place))
            self.begin()

    def await_completion(self, wait: Callable[[], bool]) -> bool:
        """Wait for the other ranks to complete. The script may have destroyed its group already.

        The world lives meanwhile, so a background save that needs no other rank may go on.
        """
        if dist.is_initialized() or self._place is not None:
            return wait()
        if os.environ["WORLD_SIZE"] != "1":
            refuse_saves(trusts_no_dist=_is_in_background)
            abandon_staged_saves(spares_lone=True)  # They may begin only after this wait.
        is_complete = False
        try:
            is_complete = wait()
        finally:
            if is_complete:  # What follows the loop may count on having no group.
                self.end()
            else:
                self.begin_if_destroyed()
        return is_complete

    @contextlib.contextmanager
    def lending_a_group(self) -> Iterator[None]:
        """Let the script's `state_dict()` methods see their ranks in the last world's groups."""
        assert self._place is not None, "a state without a world"
        _init_dead_group(*self._place)
        try:
            for group, ranks in self._ranks.items():
                c10d._world.pg_group_ranks[group] = ranks
                if group.group_name not in c10d._world.pg_names.values():
                    c10d._register_process_group(group.group_name, group)  # A mesh has only names.
            yield
        except dist.DistError as error:
            raise ValueError(
                "a state_dict() calls a collective, but elastic() reads it between two worlds"
            ) from error
        finally:
            dist.destroy_process_group()

    def end(self) -> None:
        self._place, self._refuses_saves = None, False
        self._ranks.clear()
        vars(torch._C)["_log_api_usage_once"] = _report_use

    def end_for_good(self, init_alone: Callable[[], None]) -> None:
        """Give a stopping worker a default group with its old rank, whose collectives fail.

        Shared saves stay refused, because the next world's group may exist already, or appear yet.
        """
        if self._place is not None and not dist.is_initialized():
            rank, size = self._place
            if size == 1:  # It misses nobody, so its `dcp.save` is complete.
                init_alone()
            else:
                _init_dead_group(rank, size)
        if self._refuses_saves:
            refuse_saves(trusts_no_dist=lambda: True)
        self._place = None


def _is_in_background() -> bool:
    return threading.current_thread() is not threading.main_thread()


def _init_dead_group(rank: int, size: int) -> None:
    _register_backend()
    barrier = os.environ.get(_INIT_BARRIER)
    if barrier is not None:
        os.environ[_INIT_BARRIER] = "0"
    try:
        dist.init_process_group(BACKEND, store=dist.HashStore(), rank=rank, world_size=size)
    finally:
        if barrier is not None:  # All ranks of the next world must agree on it.
            os.environ[_INIT_BARRIER] = barrier


@functools.cache
def _register_backend() -> None:
    def create(_store: object, rank: int, size: int, _timeout: object) -> object:
        return _DeadGroup(rank, size)

    dist.Backend.register_backend(BACKEND, create, devices=["cpu"])


def refuse_saves(*, trusts_no_dist: Callable[[], bool] = lambda: False) -> None:
    """A save reports its use before it writes anything. That works without importing `dcp` here.

    Without a group, `no_dist` proves nothing: scripts pass `no_dist=not dist.is_initialized()`.
    """

    def report_use(name: str) -> None:
        if name in _SAVES and not (trusts_no_dist() and sys._getframe(1).f_locals.get("no_dist")):
            # The loop would swallow a collective's error, and with it the signal behind this save.
            raise RuntimeError("the world has ended, so this checkpoint would lack the other ranks")
        _report_use(name)

    vars(torch._C)["_log_api_usage_once"] = report_use
