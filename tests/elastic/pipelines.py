"""Scripts whose ranks hold different stages or replicas of a model."""

import os
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from rdzv.torch import elastic
from tests.kit.roles import EVENTS, report
from tests.kit.wait import TIMEOUT_S, stays, until


def stages(**_: object) -> None:
    """Each worker is a stage of a pipeline, with its own settings."""
    for world in elastic():
        with world:
            model = torch.nn.Linear(1, 1)
            optimizer, own = torch.optim.SGD(model.parameters(), world.rank), {"stage": world.rank}
            world.restore(model, optimizer, own, load=lambda: None, shard=world.rank)
            report("stage", rate=optimizer.param_groups[0]["lr"], **own)


def uneven_stages(**_: object) -> None:
    """The first stage has two optimizers. With BEHIND, it has missed the first world's step."""
    for number, world in enumerate(elastic()):
        with world:
            model = torch.nn.Linear(1, 1)
            groups = [[model.weight, model.bias]] if world.rank else [[model.weight], [model.bias]]
            optimizers = [torch.optim.SGD(group) for group in groups]
            world.restore(model, *optimizers, load=lambda: None, shard=world.rank)
            if number:
                report("stage", source=world.restored_from)
                continue
            model(torch.ones(1)).backward()
            for optimizer in optimizers if world.rank or "BEHIND" not in os.environ else ():
                optimizer.step()
            dist.barrier()
            raise dist.DistNetworkError("a link went down")


def unseeded_replicas(**_: object) -> None:
    """Each rank is a replica with its own weights, and with state that cannot be sent."""
    from torch.distributed.fsdp import fully_shard

    for world in elastic():
        with world:
            mesh = dist.init_device_mesh("cpu", (world.size, 1), mesh_dim_names=("copy", "shard"))
            model = torch.nn.Linear(1, 1)
            torch.nn.init.constant_(model.weight, world.rank)
            fully_shard(model, mesh=mesh)
            model(torch.ones(1))  # This leaves the root unsharded.
            own = {"rank": world.rank, "odd": object()}
            world.restore(model, torch.optim.SGD(model.parameters()), own, load=lambda: None)
            report("replica", rank=own["rank"], weight=model.weight.to_local().item())


def virtual_ranks(**options: Any) -> None:
    """Do what `--virtual-local-rank` does. Older versions of torchrun lack that flag."""
    os.environ["LOCAL_RANK"] = "0"
    stages(**options)


def random_buffers(**_: object) -> None:
    """Each rank has one shard, and a buffer that differs unless SEEDED is set."""
    from torch.distributed.fsdp import fully_shard

    for world in elastic(timeout=timedelta(seconds=123)):
        with world:
            torch.manual_seed(0 if "SEEDED" in os.environ else world.rank)
            mesh = dist.init_device_mesh("cpu", (1, world.size), mesh_dim_names=("copy", "shard"))
            model = torch.nn.Linear(2, 2)
            model.register_buffer("features", torch.randn(2))
            model.register_buffer("slice", torch.ones(2) * world.rank, persistent=False)
            fully_shard(model, mesh=mesh)
            world.restore(model, torch.optim.SGD(model.parameters()), load=lambda: None)
            groups = mesh.get_group("copy"), dist.new_group(timeout=timedelta(seconds=99))
            timeouts = [one._get_backend(torch.device("cpu")).options._timeout for one in groups]
            report("mesh", timeouts=[one.total_seconds() for one in timeouts])


def builds_slowly(**_: object) -> None:
    """With SLOW, the model is built only once the other node has been asked to leave."""
    for world in elastic():
        with world:
            report("builds")
            if "SLOW" in os.environ:
                asked = Path(os.environ[EVENTS]).with_name("asked")
                until(asked.exists, TIMEOUT_S, "the other node has its signal")
                stays(lambda: True, 3.0, "the build goes on")
            model = torch.nn.Linear(1, 1)
            optimizer = torch.optim.SGD(model.parameters())
            world.restore(model, optimizer, load=lambda: None)
            report("restored", source=world.restored_from)
            while True:
                dist.all_reduce(torch.zeros(1))
                optimizer.step()
