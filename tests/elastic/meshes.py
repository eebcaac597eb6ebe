"""Scripts that build their model in each world, as those with a device mesh must."""

import atexit
import contextlib
import os
import signal
import threading
import warnings
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from rdzv.torch import elastic
from tests.kit.roles import EVENTS, report
from tests.kit.wait import TIMEOUT_S, until

_STEPPED = threading.Event()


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


def typed_replicas(**_: object) -> None:
    """Each rank is a replica. WEIGHTS and REDUCE name its types."""
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    dtype, reduce = (getattr(torch, os.environ.get(n, "float32")) for n in ("WEIGHTS", "REDUCE"))
    for world in elastic():
        with world:
            mesh = dist.init_device_mesh("cpu", (world.size, 1), mesh_dim_names=("copy", "shard"))
            model = torch.nn.Linear(64, 64, dtype=dtype)
            fully_shard(model, mesh=mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=reduce))
            optimizer = torch.optim.SGD(model.parameters())
            world.restore(model, optimizer, load=lambda: None)
            while True:
                model(torch.zeros(64, dtype=dtype)).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                report("step", size=world.size, fence=os.environ["RDZV_FENCE"])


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
    """With SLOW, the model is built only once the other node has named its last step, or left."""
    for world in elastic():
        with world:
            report("builds")
            if "SLOW" in os.environ:
                _await_departure(world._trainer)
            model = torch.nn.Linear(1, 1)
            optimizer = torch.optim.SGD(model.parameters())
            world.restore(model, optimizer, load=lambda: None)
            report("restored", source=world.restored_from)
            while True:
                dist.all_reduce(torch.zeros(1))
                optimizer.step()


def _await_departure(trainer: Any) -> None:
    stay = trainer._link.stay
    until(lambda: stay.last or stay.over, TIMEOUT_S, "the other node leaves")


def saves_a_shard(**_: object) -> None:
    """Rank 1 hangs. The script saves on its way out, and with HANDLER also between two worlds.

    With DESTROYS, the block destroys its group as it ends.
    """
    import torch.distributed.checkpoint as dcp
    from torch.distributed.fsdp import fully_shard

    def save(*_: object) -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            dcp.save(model.state_dict(), checkpoint_id=_folder("saved"))

    if "HANDLER" in os.environ:
        signal.signal(signal.SIGUSR1, save)
        threading.Thread(target=_signal_between_worlds, daemon=True).start()
    try:
        for world in elastic(timeout=timedelta(seconds=10)):
            with world, contextlib.ExitStack() as cleanup:
                if "DESTROYS" in os.environ:
                    cleanup.callback(dist.destroy_process_group)
                model = torch.nn.Linear(2, 2)
                fully_shard(model, mesh=dist.init_device_mesh("cpu", (world.size,)))
                optimizer = torch.optim.SGD(model.parameters())
                world.restore(model, optimizer, load=lambda: None)
                optimizer.step()
                if world.rank:
                    threading.Event().wait()
                _STEPPED.set()
                dist.barrier()
    finally:
        try:
            report("saves", rank=dist.get_rank(), size=dist.get_world_size())
            save()
        finally:
            try:
                dist.barrier()
            finally:
                dist.destroy_process_group()
                report("destroyed")


def _signal_between_worlds() -> None:
    until(lambda: _STEPPED.is_set() and not dist.is_initialized(), TIMEOUT_S, "a world has ended")
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)


def saves_at_exit(**_: object) -> None:
    import torch.distributed.checkpoint as dcp

    atexit.register(lambda: dcp.save({"step": 1}, checkpoint_id=_folder("saved")))
    for world in elastic():
        with world:
            dist.barrier()


def _folder(name: str) -> Path:
    return Path(os.environ[EVENTS]).with_name(name)
