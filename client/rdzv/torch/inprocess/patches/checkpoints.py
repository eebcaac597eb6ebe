"""Keeps `torch.distributed.checkpoint` from carrying anything of one world into the next."""

import os
import sys
import time
import traceback
import uuid
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from types import FrameType
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from rdzv.torch.inprocess.patches.threads import raise_in_thread

HELPER = "_async_process_executor"
"""With `AsyncCheckpointerType.PROCESS`, this module keeps one process with a group of its own."""

HELPER_S, HELPER_POLL_S = 2.0, 0.01
"""A thread that is starting that process needs only milliseconds until we can kill it."""


def _loaded(module: str, name: str) -> Any:
    """The import takes a second, and most scripts do without it."""
    return getattr(sys.modules.get(f"torch.distributed.checkpoint.{module}"), name, None)


def _frames() -> Iterator[FrameType]:
    tops = sys._current_frames().values()
    return (frame for top in tops for frame, _ in traceback.walk_stack(top))


def _in_use(module: str, name: str) -> list[Any]:
    """Return the objects of this class with which any thread is working on a checkpoint."""
    if (kind := _loaded(module, name)) is None:
        return []
    return [
        one
        for top in sys._current_frames().values()
        for frame in _in_dcp(top)
        for one in list(frame.f_locals.values())
        if isinstance(one, kind)
    ]


def _in_dcp(top: FrameType) -> Iterator[FrameType]:
    frames = (frame for frame, _ in traceback.walk_stack(top))
    return (one for one in frames if "/distributed/checkpoint/" in one.f_code.co_filename)


def is_checkpoint_under_way(top: FrameType) -> bool:
    """Return True if this thread writes with all ranks in `dcp.save`, or waits for slower ones."""
    size = int(os.environ["WORLD_SIZE"])
    savers = (
        one.f_locals.get("self") for one in _in_dcp(top) if one.f_locals.get("step") == "write"
    )
    shared = (one for one in savers if one is not None and getattr(one, "use_dist", False))
    return any(one.group is None or one.group.size() == size for one in shared)


def is_any_save_under_way() -> bool:
    return any(any(_in_dcp(top)) for top in sys._current_frames().values())


def writes_shard(top: FrameType) -> bool:
    """Return True if this thread writes its part of a checkpoint that needs all ranks."""
    is_writing = any(frame.f_code.co_name == "write_data" for frame in _in_dcp(top))
    return is_writing and is_checkpoint_under_way(top)


def failed_ranks(error: BaseException, of_node: range, excused: type[BaseException]) -> list[int]:
    """Return who has made a save or load fail, unless a worker of this node is among them.

    All ranks raise the same error, even if one of them has only been interrupted. An `excused`
    error is no fault of this node's.
    """
    kind, wrapper = _loaded("api", "CheckpointException"), _loaded("utils", "_DistWrapper")
    if wrapper is None or not isinstance(error, kind):
        return []
    selves = (frame.f_locals.get("self") for frame, _ in traceback.walk_tb(error.__traceback__))
    if not (own := [one for one in selves if isinstance(one, wrapper)]):
        return []
    ranks = c10d._world.pg_group_ranks.get(own[-1].group or dist.group.WORLD, {})
    ranks = ranks if own[-1].use_dist else {int(os.environ["RANK"]): 0}
    in_world = {in_group: rank for rank, in_group in ranks.items()}  # dcp counts in its group.
    failures = {in_world.get(rank, rank): cause for rank, (cause, _) in error.failures.items()}
    causes = (failures[rank] for rank in of_node if rank in failures)
    return sorted(failures) if all(isinstance(one, excused) for one in causes) else []


def pin_checkpoints(group: dist.ProcessGroup | None) -> None:
    """Tie every checkpoint that is being written on the default group to this one.

    The thread of `async_save` looks the default group up for each collective. In the next world it
    would wait for ranks that do not save, or mark a checkpoint as complete that lacks a shard.
    """
    for one in _in_use("utils", "_DistWrapper"):
        if one.group is None:
            one.group = group
    abandon_staged_saves()  # They have no group to tie yet.


def abandon_staged_saves(*, spares_lone: bool = False) -> None:
    """Make each `async_save` fail that still waits for its copy of the state."""
    for thread in _threads_before_save(spares_lone):
        raise_in_thread(thread, _AbandonedSaveError)


class _AbandonedSaveError(dist.DistBackendError):
    def __init__(self, text: str = "the world has ended before this save began") -> None:
        super().__init__(text)


def _threads_before_save(spares_lone: bool) -> list[int]:
    """No variable may keep this thread's own frame. That cycle would keep the old group alive."""
    return [
        thread
        for thread, top in sys._current_frames().items()
        if any(_awaits_staging(frame, spares_lone) for frame in _in_dcp(top))
    ]


def _awaits_staging(frame: FrameType, spares_lone: bool) -> bool:
    if frame.f_code.co_name != "save_wrapper" or (spares_lone and frame.f_locals.get("no_dist")):
        return False
    staging = frame.f_locals.get("staging_future_or_state_dict")
    return isinstance(staging, Future) and not staging.done()


def forget_plans() -> None:
    """`enable_plan_caching` keeps each rank's share in the class. It would write only that."""
    for planner in _in_use("planner", "SavePlanner"):  # An abandoned save may still be planning.
        planner._cached_plans_key = uuid.uuid4().hex
    for name, plans in vars(_loaded("planner", "SavePlanner") or object).items():
        if name.startswith("_cached_") and isinstance(plans, dict):
            plans.clear()


def kill_helper() -> None:
    """Its group has the old ranks, and only its death frees a worker that waits for a save."""
    for helper in (
        *_in_use(HELPER, "_AsyncCheckpointProcess"),
        _loaded(HELPER, "_CHECKPOINT_PROCESS"),
    ):
        if (process := getattr(helper, "_save_process", None)) is not None and process.pid:
            process.kill()


def forget_helper() -> None:
    """Have the next save start a new process, as it does on a newcomer."""
    deadline = time.monotonic() + HELPER_S
    kill_helper()
    while _uses_helper(_frames()) and time.monotonic() < deadline:
        time.sleep(HELPER_POLL_S)
        kill_helper()
    if (helper := _loaded(HELPER, "_CHECKPOINT_PROCESS")) is not None:
        helper._save_process.join(HELPER_S)  # Otherwise its destructor writes to a closed pipe.
        vars(sys.modules[type(helper).__module__])["_CHECKPOINT_PROCESS"] = None


def forget_terminated_helper() -> None:
    """torchrun's SIGTERM reaches that process too. If ours did not, it may be writing a save."""
    if (helper := _loaded(HELPER, "_CHECKPOINT_PROCESS")) is not None:
        helper._save_process.join(HELPER_S)
        if not helper._save_process.is_alive():
            forget_helper()


def is_from_helper(error: BaseException) -> bool:
    return _uses_helper(frame for frame, _ in traceback.walk_tb(error.__traceback__))


def _uses_helper(frames: Iterable[FrameType]) -> bool:
    return any(frame.f_code.co_filename.endswith(f"/{HELPER}.py") for frame in frames)
