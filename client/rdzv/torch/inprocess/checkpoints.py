"""Keeps `torch.distributed.checkpoint` from carrying anything of one world into the next."""

import sys
import traceback
import uuid
from typing import Any

import torch.distributed as dist


def _loaded(module: str, name: str) -> Any:
    """The import takes a second, and most scripts do without it."""
    return getattr(sys.modules.get(f"torch.distributed.checkpoint.{module}"), name, None)


def _in_use(module: str, name: str) -> list[Any]:
    """Return the objects of this class with which any thread is working on a checkpoint."""
    if (kind := _loaded(module, name)) is None:
        return []
    return [
        one
        for top in sys._current_frames().values()
        for frame, _ in traceback.walk_stack(top)
        if "/distributed/checkpoint/" in frame.f_code.co_filename
        for one in list(frame.f_locals.values())
        if isinstance(one, kind)
    ]


def pin_checkpoints(group: dist.ProcessGroup | None) -> None:
    """Tie every checkpoint that is being written on the default group to this one.

    The thread of `async_save` looks the default group up for each collective. In the next world it
    would wait for ranks that do not save, or mark a checkpoint as complete that lacks a shard.
    """
    for one in _in_use("utils", "_DistWrapper"):
        if one.group is None:
            one.group = group


def forget_plans() -> None:
    """`enable_plan_caching` keeps each rank's share in the class. It would write only that."""
    for planner in _in_use("planner", "SavePlanner"):  # An abandoned save may still be planning.
        planner._cached_plans_key = uuid.uuid4().hex
    for name, plans in vars(_loaded("planner", "SavePlanner") or object).items():
        if name.startswith("_cached_") and isinstance(plans, dict):
            plans.clear()
