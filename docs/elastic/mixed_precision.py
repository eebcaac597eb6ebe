"""Elastic DDP with a loss scaler, gradient accumulation, a schedule and a data loader.

A smaller world accumulates more, so the global batch stays the same. The DDP object is made once.
"""

import contextlib
import os
import sys
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

from rdzv.torch import World, elastic

STEPS, MICRO_BATCHES, MICRO_BATCH = int(sys.argv[1]), 12, 8
device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo")

inputs = torch.randn(4096, 16, generator=torch.Generator().manual_seed(0))
data = TensorDataset(inputs, inputs.sin().sum(1, keepdim=True))
network = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 1))
model = DistributedDataParallel(network.to(device))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
scaler = torch.amp.GradScaler(device)
progress = {"step": 0}


def samples(first: int, world: World) -> Iterator[list[int]]:
    """Yield this rank's share of each remaining step."""
    for step in range(first, STEPS):
        generator = torch.Generator().manual_seed(step)
        indices = torch.randint(len(data), (MICRO_BATCHES * MICRO_BATCH,), generator=generator)
        yield indices[world.rank :: world.size].tolist()


for world in elastic(model, optimizer, scheduler, scaler, progress):
    with world:
        print(f"rank {world.rank} of {world.size} at step {progress['step']}: {world.reason}")
        batches = samples(progress["step"], world)
        # Without "fork", each loader would run this file again.
        for x, y in DataLoader(
            data, batch_sampler=batches, num_workers=1, multiprocessing_context="fork"
        ):
            for start in range(0, len(x), MICRO_BATCH):
                part = slice(start, start + MICRO_BATCH)
                with model.no_sync() if part.stop < len(x) else contextlib.nullcontext():
                    with torch.autocast(device, torch.float16):
                        error = model(x[part].to(device)) - y[part].to(device)
                    loss = error.square().sum() * world.size / (MICRO_BATCHES * MICRO_BATCH)
                    scaler.scale(loss).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            scheduler.step()
            progress["step"] += 1
            if world.rank == 0 and progress["step"] % 100 == 0:
                print(f"step {progress['step']}: loss {error.square().mean():.4f}")
