"""The smallest distributed job: each worker adds 1 to a sum. It needs no GPU."""

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
total = torch.ones(1)
dist.all_reduce(total)
print(f"rank {dist.get_rank()} of {dist.get_world_size()}: the sum is {total.item():.0f}")
dist.destroy_process_group()
