"""Gives a stopping worker a default group that has its old rank, and whose collectives fail.

Between two worlds there is no group. The script's cleanup could not ask for its rank then, and
`dcp.save` would take the worker for the whole job, and write its shard as a complete model.
"""

import os

import torch.distributed as dist

BACKEND = "rdzv_ended"


class _DeadGroup(dist.ProcessGroup):
    """It has no backend for any device."""


def install_dead_group(rank: int, size: int) -> None:
    os.environ.pop("TORCH_DIST_INIT_BARRIER", None)
    dist.Backend.register_backend(BACKEND, lambda *_: _DeadGroup(rank, size), devices=["cpu"])
    dist.init_process_group(BACKEND, store=dist.HashStore(), rank=rank, world_size=size)
