"""Drops what torch keeps of a world that has ended."""

import gc
import sys
from typing import Any

import torch
import torch.distributed as dist

from rdzv.torch.inprocess.patches.checkpoints import forget_helper, forget_plans
from rdzv.torch.inprocess.patches.defaults import unbind_default_groups
from rdzv.torch.inprocess.state.heap import instances
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.state.reducers import retire_reducers


def release_old_world(kept: Parts) -> None:
    """Free what refers to the old groups."""
    retire_reducers(kept.wrappers)
    if (tensors := sys.modules.get("torch.distributed.tensor")) is not None:
        _clear_mesh_caches(tensors)
        tensors._random._rng_tracker = None  # A newcomer makes its own with a broadcast.
        for mesh in instances(dist.DeviceMesh):  # torch 2.11 never frees a mesh.
            vars(mesh).get("_pg_registry", {}).clear()
    forget_helper()
    forget_plans()
    unbind_default_groups()
    gc.collect()


def _clear_mesh_caches(tensors: Any) -> None:
    """Meshes of the same shape compare equal, so DTensor's caches would hand out the old one."""
    propagator = tensors.DTensor._op_dispatcher.sharding_propagator
    topologies = tensors._collective_utils.MeshTopoInfo
    for owner in (propagator, type(propagator), tensors._redistribute, topologies):
        for value in (getattr(owner, name) for name in list(vars(owner))):
            if hasattr(type(value), "cache_clear"):
                value.cache_clear()
    getattr(tensors._redistribute, "clear_redistribute_planner_cache", lambda: None)()
    getattr(torch._C, "_clear_DTensor_sharding_propagator_cache", lambda: None)()
