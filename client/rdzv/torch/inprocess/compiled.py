"""Keeps compiled code right in a new world. torch assumes that a process has only one."""

import torch
import torch._dynamo.variables.torch as dynamo_functions
import torch.distributed as dist

RECOMPILES = 8
"""This is torch's own limit for one function, which a restarted worker would have anew."""


def guard_ranks() -> None:
    """Have torch compile a function again if one of these answers has changed since.

    It treats them as constants. Code that asks for none of them keeps its compilation.
    """
    asked = (dist.is_initialized, dist.get_rank, dist.get_world_size)
    dynamo_functions.constant_fold_functions_need_guards.update(dict.fromkeys(asked))


def allow_recompiles() -> None:
    """The graphs of earlier worlds count against limits at which torch raises or gives up."""
    torch._dynamo.config.cache_size_limit += RECOMPILES
    torch._dynamo.config.accumulated_cache_size_limit += RECOMPILES
