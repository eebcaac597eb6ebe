"""Scripts whose ranks hold different stages of a model."""

import os
from typing import Any

import torch
import torch.distributed as dist

from rdzv.torch import elastic
from tests.kit.roles import report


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


def virtual_ranks(**options: Any) -> None:
    """Do what `--virtual-local-rank` does. Older versions of torchrun lack that flag."""
    os.environ["LOCAL_RANK"] = "0"
    stages(**options)
