"""Steps of `worker` that use torch.distributed. Each asserts that its result is right."""

import itertools
import os
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import rpc as torch_rpc

from rdzv import Client
from tests.kit.roles import worker
from tests.kit.wait import until

TIMEOUT = timedelta(seconds=60)

ADDRESS_OF_RANK_1 = "default_pg/0//cpu//0/1"
"""gloo publishes the address of rank 1 under this key."""

_state: dict[str, Any] = {}
"""Holds the client and the store for later steps."""


def _sum(number: float, group: Any = None) -> float:
    value = torch.tensor([float(number)])
    dist.all_reduce(value, group=group)
    return float(value.item())


def _all_reduce(factor: int = 1) -> None:
    world = dist.get_world_size()
    assert _sum(factor * (dist.get_rank() + 1)) == factor * world * (world + 1) / 2


def _place(generation: int) -> dict[str, int]:
    return {"rank": dist.get_rank(), "world": dist.get_world_size(), "generation": generation}


def gloo() -> None:
    """Form a process group from the environment, as ordinary scripts do, and use it once."""
    dist.init_process_group("gloo")
    _all_reduce()


def init(value: str) -> dict[str, int]:
    """Form a process group from `URL [RANK [WORLD_SIZE]]`."""
    from rdzv.torch import init_method

    url, *numbers = value.split()
    given: dict[str, Any] = dict(zip(("rank", "world_size"), map(int, numbers), strict=False))
    dist.init_process_group("gloo", init_method=url, timeout=TIMEOUT, **given)
    _state.update(url=url, generation=init_method.current_generation())
    return _place(_state["generation"].number)


def reinit() -> dict[str, int]:
    dist.destroy_process_group()
    return init(_state["url"])


def store(endpoint: str = "") -> dict[str, int]:
    """Form a process group over an `RdzvStore`. With an endpoint, join a world of two first."""
    from rdzv.torch import RdzvStore

    if endpoint:
        _state["client"] = client = Client(endpoint, run="job", min_nodes=2)
        g = client.join(timeout=60)
        keys, rank, world, number = RdzvStore(g.kv), g.rank, g.world_size, g.number
    else:
        keys, number = RdzvStore.from_env(), int(os.environ["RDZV_FENCE"].partition(".")[2])
        rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    _state["store"] = keys
    dist.init_process_group("gloo", store=keys, rank=rank, world_size=world, timeout=TIMEOUT)
    return _place(number)


def collectives() -> None:
    _all_reduce()
    dist.barrier()
    dist.monitored_barrier(timeout=TIMEOUT)
    gathered: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(gathered, {"rank": dist.get_rank()})
    assert gathered == [{"rank": rank} for rank in range(len(gathered))], gathered


def groups() -> None:
    everyone = list(range(dist.get_world_size()))
    for ranks in (everyone[::2], everyone[1::2], *(everyone[: n + 1] for n in everyone)):
        group = dist.new_group(ranks)
        if dist.get_rank() in ranks:
            assert _sum(dist.get_rank() + 1, group) == sum(ranks) + len(ranks)


def mesh() -> None:
    shape = (dist.get_world_size() // 2, 2)
    devices = dist.init_device_mesh("cpu", shape, mesh_dim_names=("dp", "tp"))
    assert _sum(1, devices.get_group("tp")) == 2


def _train(model: Any) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.ones(1, 4) * (dist.get_rank() + 1)).sum().backward()
        optimizer.step()


def ddp() -> dict[str, Any]:
    torch.manual_seed(dist.get_rank())
    layer: Any = nn.Linear(4, 2)
    _train(nn.parallel.DistributedDataParallel(layer))
    assert torch.allclose(layer.weight.grad, torch.full((2, 4), (dist.get_world_size() + 1) / 2))
    return {"weight": str([parameter.tolist() for parameter in layer.parameters()])}


def fsdp() -> dict[str, Any]:
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    layer: Any = nn.Linear(4, 4)
    whole = layer.weight.detach().clone()
    fully_shard(layer, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    assert torch.equal(layer.weight.full_tensor(), whole)
    _train(layer)
    return {"weight": str(layer.weight.full_tensor().tolist())}


def rpc() -> None:
    rank, world = dist.get_rank(), dist.get_world_size()
    place: dict[str, Any] = {"name": f"w{rank}", "rank": rank, "world_size": world}
    if "url" in _state:
        options = torch_rpc.TensorPipeRpcBackendOptions(init_method=_state["url"])
        torch_rpc.init_rpc(rpc_backend_options=options, **place)
    else:  # init_rpc takes only a URL, but the functions that it calls take any store.
        dist.autograd._init(rank)
        keys = dist.PrefixStore("rpc", _state["store"])
        options = torch_rpc.TensorPipeRpcBackendOptions()
        torch_rpc._init_rpc_backend(store=keys, rpc_backend_options=options, **place)
    assert torch_rpc.rpc_sync(f"w{(rank + 1) % world}", max, args=(rank, 100)) == 100
    torch_rpc.shutdown()


def forever() -> None:
    for step in itertools.count(1):
        _all_reduce(step)
        worker.report("step")
        time.sleep(0.1)


def restart(folder: str) -> None:
    """Fail on the first start. On the second, rank 0 looks for the old address of rank 1."""
    rank, looked = os.environ["RANK"], Path(folder, "looked")
    again = Path(folder, f"started-{rank}").exists()
    Path(folder, f"started-{rank}").touch()
    if again and rank == "0":
        master = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        stale = dist.TCPStore(*master, timeout=TIMEOUT).check([ADDRESS_OF_RANK_1])
        worker.report("looked", stale=stale)
        looked.touch()
    until(lambda: not again or looked.exists(), 60, "rank 0 has looked")
    gloo()
    worker.report("gloo", again=again)
    os._exit(0 if again else 1)


def ended() -> dict[str, str]:
    end = _state["generation"].ended
    assert end.wait(60)
    return {"kind": end.kind, "reason": end.reason}


def barrier() -> None:
    dist.barrier()


def destroy() -> None:
    dist.barrier()  # gloo fails a rank that is still connecting when its peer closes.
    dist.destroy_process_group()
    if "client" in _state:
        _state["client"].leave("finished")
        _state["client"].close()
