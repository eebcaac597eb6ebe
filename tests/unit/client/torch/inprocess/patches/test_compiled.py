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
import torch.distributed as dist
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore

from rdzv.torch.inprocess.patches.compiled import forget_world, watch_compiler
from rdzv.torch.inprocess.patches.wrapping import watch_models
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker.release import release_old_world

pytestmark = pytest.mark.torch


def run_apart(check: Callable[[], None], folder: Path, **variables: str) -> None:
    """The compiler leaves threads and patches behind, so each check has a process of its own."""
    variables |= {"TORCHINDUCTOR_CACHE_DIR": str(folder), "TORCHINDUCTOR_COMPILE_THREADS": "1"}
    command = [sys.executable, "-c", f"import {__name__} as test; test.{check.__name__}()"]
    subprocess.run(command, env=os.environ | variables, check=True, timeout=240)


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


class Asker:
    rank = staticmethod(dist.get_rank)

    @torch.compiler.assume_constant_result
    def constant(self) -> int:
        return dist.get_rank()


@torch.compiler.allow_in_graph
class TimesRank(torch.autograd.Function):
    @staticmethod
    def forward(_: Any, one: torch.Tensor) -> torch.Tensor:
        return one * dist.get_rank()


ASKER, APPLY = Asker(), TimesRank.apply

RANKS: dict[str, Callable[..., torch.Tensor]] = {
    "function": lambda one, *_: one * dist.get_rank(),
    "group": lambda one, group, *_: one * group.rank(),
    "mesh": lambda one, _, mesh, *__: one * mesh.get_local_rank(),
    "dtensor": lambda _, __, ___, whole, split: (whole + split).to_local(),
    "variable": lambda one, *_: one * int(os.getenv("RANK", "0")),
    "constant": lambda one, *_: one * constant_rank(),
    "in graph": lambda one, *_: times_rank(one),
    "constant method": lambda one, *_: one * ASKER.constant(),
    "static method": lambda one, *_: one * Asker().rank(),
    "apply": lambda one, *_: APPLY(one),
}


def ask_for_ranks() -> None:
    early = torch.compile(lambda one, *_: one + dist.get_rank() - 1, backend="eager")
    with world(1):
        early(torch.ones(1))
    watch_compiler()
    asks = torch.compile(lambda one: one * dist.is_initialized(), backend="eager")
    assert asks(torch.ones(1)) == 0
    with world(0):
        assert asks(torch.ones(1)) == 1, "compiled before the loop"
        assert early(torch.ones(1)) == 0, "compiled before the import"
    compiled = {name: torch.compile(one, backend="aot_eager") for name, one in RANKS.items()}
    for rank in (1, 0):
        with world(rank) as mesh:
            for name, one in compiled.items():
                assert one(torch.ones(1), mesh.get_group(), mesh, *spread(mesh)) == rank, name


def test_s39_compiled_code_follows_its_rank_wherever_that_comes_from(tmp_path: Path) -> None:
    run_apart(ask_for_ranks, tmp_path)


@torch.compiler.assume_constant_result
def is_library_available() -> bool:
    return True


is_library_available.__module__ = "transformers.utils.import_utils"


class Plain(torch.nn.Module):
    """It comes close to the world in several ways, and depends on it in none."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = checkpoint_wrapper(torch.nn.Linear(1, 1))

    def forward(self, one: torch.Tensor) -> Any:
        assert dist.is_available()
        assert dist.is_initialized()
        assert is_library_available()
        assert not isinstance(one, DTensor)
        return self.layer(one) * len(os.getenv("PATH", ""))


def count_graphs() -> None:
    graphs = []

    def backend(graph: Any, _: object) -> Any:
        graphs.append(graph)
        return graph.forward

    watch_compiler()
    model = Plain()
    compiled: Any = torch.compile(model, backend=backend)
    counts = []
    for rank in (1, 0):
        with world(rank):
            torch.compile(RANKS["function"], backend="eager")(torch.ones(1))
            DistributedDataParallel(compiled)(torch.ones(1))
            torch.compile(DistributedDataParallel(model), backend=backend)(torch.ones(1))
            counts.append(len(graphs))
    assert counts[0] == counts[1] > 0


def test_a_plain_model_keeps_its_compilation_in_a_new_world(tmp_path: Path) -> None:
    run_apart(count_graphs, tmp_path)


def reduce_in_python() -> None:
    torch._dynamo.config.optimize_ddp = "python_reducer"
    model = torch.nn.Linear(1, 1)
    for rank in (1, 0):
        with world(rank):
            ddp = DistributedDataParallel(model)
            ddp.module(torch.ones(1)).backward()


def test_an_old_python_reducer_leaves_the_gradients_of_a_new_world_alone(tmp_path: Path) -> None:
    run_apart(reduce_in_python, tmp_path)


def change_the_batch_size() -> None:
    watch_compiler()
    compiled = torch.compile(lambda one: one + 1, backend="eager", dynamic=False, fullgraph=True)
    for size in range(1, 12):
        forget_world([])
        assert compiled(torch.ones(size)).sum() == 2 * size


@pytest.mark.slow
def test_a_batch_size_for_each_world_does_not_reach_the_limit_of_graphs(tmp_path: Path) -> None:
    run_apart(change_the_batch_size, tmp_path)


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
    run_apart(add_in_two_worlds, tmp_path, **forced)


class Forces(torch.nn.Module):
    def forward(self, positions: torch.Tensor) -> torch.Tensor:
        return torch.autograd.grad((positions * positions).sum(), positions)[0]


def export_with_gradients() -> None:
    watch_models()
    positions = torch.arange(3.0, requires_grad=True)
    exported = torch.export.export(Forces(), (positions,), strict=False)
    assert exported.module()(positions).tolist() == [0, 2, 4]


@pytest.mark.slow
def test_a_worker_can_export_a_model_that_computes_gradients(tmp_path: Path) -> None:
    run_apart(export_with_gradients, tmp_path)
