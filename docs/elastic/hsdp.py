"""Elastic HSDP: the model is sharded within each node, and each node holds a replica.

A newcomer gets its shards from a replica. With a mesh of one dimension (plain FSDP2), there is no
replica, so a loss or a new size loads the checkpoint instead. The process stays warm either way.

The arguments are the number of steps, the folder for checkpoints, and the number of shards.
"""

import os
import sys
import uuid
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from rdzv.torch import World, elastic

STEPS, FOLDER = int(sys.argv[1]), Path(sys.argv[2])  # All nodes must see this folder.
SHARDS = int(sys.argv[3])
if int(os.environ["LOCAL_WORLD_SIZE"]) != SHARDS:  # Another mesh would hang all nodes.
    sys.exit(f"start this script with --nproc-per-node={SHARDS}")
device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))


def train(world: World) -> None:
    shape = (world.size // SHARDS, SHARDS)
    mesh = init_device_mesh(device, shape, mesh_dim_names=("replicate", "shard"))
    torch.manual_seed(0)  # FSDP2 needs the same buffers on all ranks, and does not copy them.
    model = nn.Sequential(nn.Linear(16, 256), nn.ReLU(), nn.Linear(256, 16)).to(device)
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters())
    progress = {"step": 0}

    def state() -> dict[str, object]:
        weights, moments = get_state_dict(model, optimizer)
        return {"model_state_dict": weights, "optim_state_dict": moments}

    def load() -> None:
        whole = [(int(one.parts[-3]), one.parent) for one in FOLDER.glob("*/*/.metadata")]
        step, folder = max(whole, default=(0, FOLDER))
        if step:
            dcp.load(loaded := state(), checkpoint_id=folder)
            set_state_dict(model, optimizer, **loaded)
            progress["step"] = step

    def save() -> None:
        # A frozen node may write on when it wakes up, so each attempt gets its own folder.
        dist.broadcast_object_list(attempt := [uuid.uuid4().hex])
        dcp.save(state(), checkpoint_id=FOLDER / str(progress["step"]) / attempt[0])

    world.restore(model, optimizer, progress, load=load)
    torch.manual_seed(progress["step"] * 100_000 + world.rank)  # From here on, ranks differ.
    print(f"rank {world.rank} of {world.size} at step {progress['step']}: {world.restored_from}")
    while progress["step"] < STEPS:
        batch = torch.randn(240, 16, generator=torch.Generator().manual_seed(progress["step"]))
        x = batch[world.rank :: world.size].to(device)
        loss = nn.functional.mse_loss(model(x), x.sin())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        progress["step"] += 1
        if progress["step"] % 100 == 0:
            if progress["step"] < STEPS:
                save()
            if world.rank == 0:
                print(f"step {progress['step']}: loss {loss:.4f}")
    # If a node is lost during this save, the next world repeats it without a step.
    if not any(FOLDER.glob(f"{progress['step']}/*/.metadata")):
        save()


for world in elastic():
    with world:
        train(world)
