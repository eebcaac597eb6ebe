"""A default group that needs no other process."""

import torch.distributed as dist


def init_alone() -> None:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
