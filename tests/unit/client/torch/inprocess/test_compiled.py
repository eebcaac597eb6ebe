"""Which compiled code a new world drops. One process plays several ranks, with torch's fake group."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch._dynamo
import torch._functorch.config
import torch.distributed as dist
from torch._dynamo.variables.builder import VariableBuilder
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore

from rdzv.torch.inprocess.compiled import forget_world, watch_compiler
from rdzv.torch.inprocess.parts import Parts, release_old_world

pytestmark = pytest.mark.torch


@pytest.fixture(autouse=True)
def _undo_patches(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(VariableBuilder, "__call__", VariableBuilder.__call__)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    monkeypatch.setenv("RANK", "0")
    limits = {"cache_size_limit": 8, "accumulated_cache_size_limit": 256}
    caches = {"enable_autograd_cache": True, "enable_remote_autograd_cache": None}
    with torch._dynamo.config.patch(limits), torch._functorch.config.patch(caches):
        yield
    torch._dynamo.reset()


@contextlib.contextmanager
def world(rank: int, size: int = 2) -> Iterator[Any]:
    os.environ["RANK"] = str(rank)
    forget_world(["RANK"])
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=size)
    try:
        yield dist.init_device_mesh("cpu", (size,))
    finally:
        dist.destroy_process_group()
        release_old_world(Parts(()))


def spread(mesh: Any) -> tuple[DTensor, DTensor]:
    """Return two tensors whose sum is the rank on each rank."""
    whole = DTensor.from_local(torch.arange(2.0), mesh, [Replicate()])
    return whole, DTensor.from_local(torch.zeros(1), mesh, [Shard(0)])


@torch.compiler.assume_constant_result
def constant_rank() -> int:
    return dist.get_rank()


@torch.compiler.allow_in_graph
def times_rank(one: torch.Tensor) -> torch.Tensor:
    return one * dist.get_rank()


RANKS: dict[str, Callable[..., torch.Tensor]] = {
    "function": lambda one, *_: one * dist.get_rank(),
    "group": lambda one, group, *_: one * group.rank(),
    "mesh": lambda one, _, mesh, *__: one * mesh.get_local_rank(),
    "dtensor": lambda _, __, ___, whole, split: (whole + split).to_local(),
    "variable": lambda one, *_: one * int(os.getenv("RANK", "0")),
    "constant": lambda one, *_: one * constant_rank(),
    "in graph": lambda one, *_: times_rank(one),
}


@pytest.mark.parametrize("source", RANKS)
def test_s39_compiled_code_follows_its_rank_wherever_that_comes_from(source: str) -> None:
    watch_compiler()
    compiled = torch.compile(RANKS[source], backend="aot_eager")
    for rank in (1, 0):
        with world(rank) as mesh:
            assert compiled(torch.ones(1), mesh.get_group(), mesh, *spread(mesh)) == rank


def test_s39_code_that_was_compiled_before_the_import_follows_its_rank() -> None:
    compiled = torch.compile(RANKS["function"], backend="eager")
    with world(1):
        compiled(torch.ones(1))
    watch_compiler()
    with world(0):
        assert compiled(torch.ones(1)) == 0


class Plain(torch.nn.Module):
    """It comes close to the world in several ways, and depends on it in none."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = checkpoint_wrapper(torch.nn.Linear(1, 1))

    def forward(self, one: torch.Tensor) -> Any:
        assert dist.is_available()
        assert not isinstance(one, DTensor)
        return self.layer(one) * len(os.getenv("PATH", ""))


@pytest.mark.parametrize("outside", ["ddp", "compile"])
def test_a_plain_model_keeps_its_compilation_in_a_new_world(outside: str) -> None:
    graphs = []

    def backend(graph: Any, _: object) -> Any:
        graphs.append(graph)
        return graph.forward

    watch_compiler()
    model: Any = Plain() if outside == "compile" else torch.compile(Plain(), backend=backend)
    for rank in (1, 0):
        with world(rank):
            torch.compile(RANKS["function"], backend="eager")(torch.ones(1))
            ddp: Any = DistributedDataParallel(model, init_sync=False)
            (torch.compile(ddp, backend=backend) if outside == "compile" else ddp)(torch.ones(1))
    assert len(graphs) == 1


def test_a_batch_size_for_each_world_does_not_reach_the_limit_of_recompilations() -> None:
    watch_compiler()
    compiled = torch.compile(lambda one: one + 1, backend="eager", dynamic=False, fullgraph=True)
    for size in range(1, 12):
        forget_world([])
        assert compiled(torch.ones(size)).sum() == 2 * size


def add_in_two_worlds() -> None:
    watch_compiler()
    compiled = torch.compile(lambda whole, split: whole + split)
    for rank in (1, 0):
        with world(rank) as mesh:
            assert compiled(*spread(mesh)).to_local() == rank


@pytest.mark.slow
@pytest.mark.parametrize("forced", [{}, {"TORCHINDUCTOR_AUTOGRAD_CACHE": "1"}])
def test_s39_the_cache_on_disk_does_not_bring_the_old_rank_back(
    tmp_path: Path, forced: dict[str, str]
) -> None:
    settings = {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path), "TORCHINDUCTOR_COMPILE_THREADS": "1"}
    command = [sys.executable, "-c", f"import {__name__} as test; test.add_in_two_worlds()"]
    subprocess.run(command, env=os.environ | settings | forced, check=True, timeout=240)
