"""Elastic DDP with a checkpoint. It fits a small network to a made-up function."""

import os
import sys
import uuid
from pathlib import Path

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from rdzv.torch import elastic

STEPS = int(sys.argv[1])
CHECKPOINT = Path(sys.argv[2])  # All nodes must see this file.
device = f"cuda:{os.environ.get('LOCAL_RANK', '0')}" if torch.cuda.is_available() else "cpu"

model = nn.Sequential(nn.Linear(16, 256), nn.ReLU(), nn.Linear(256, 1)).to(device)
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
progress = {"step": 0}


def load() -> None:
    if CHECKPOINT.exists():
        weights, moments, progress["step"] = torch.load(CHECKPOINT, map_location=device)
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)


def save() -> None:
    new = CHECKPOINT.with_suffix(f".{uuid.uuid4().hex}")  # Containers have the same pids.
    torch.save((model.state_dict(), optimizer.state_dict(), progress["step"]), new)
    new.replace(CHECKPOINT)


for world in elastic(model, optimizer, progress, load=load):
    with world:
        print(f"rank {world.rank} of {world.size} at step {progress['step']}: {world.reason}")
        ddp = DistributedDataParallel(model)
        while progress["step"] < STEPS:
            # The batch depends only on the step, so it is the same in a world of any size.
            batch = torch.randn(240, 16, generator=torch.Generator().manual_seed(progress["step"]))
            x = batch[world.rank :: world.size].to(device)
            loss = nn.functional.mse_loss(ddp(x), x.sin().sum(1, keepdim=True))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            progress["step"] += 1
            if world.rank == 0 and progress["step"] % 100 == 0:
                print(f"step {progress['step']}: loss {loss:.4f}")
                save()
        if world.rank == 0:  # If this node is lost now, the block runs again without a step.
            save()
