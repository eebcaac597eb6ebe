"""Scripts whose models have buffers that are not part of their state dict."""

import os
import time
from functools import partial

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from rdzv.torch import elastic
from tests.elastic.trainer import PACE_S
from tests.kit.roles import report


class _Tables(torch.nn.Linear):
    """The forward pass fills and grows tables. An attribute or a buffer notes their sizes."""

    def __init__(self) -> None:
        super().__init__(1, 1)
        self.length = 1
        self.register_buffer("filled", None, persistent=False)
        self.register_buffer("grown", torch.zeros(1), persistent=False)
        self.register_buffer("shared", torch.tensor(float(os.getpid())), persistent=False)
        self.register_buffer("fixed", torch.zeros(8), persistent=False)
        self.register_buffer("counted", torch.zeros(0), persistent=False)
        self.register_buffer("count", torch.tensor(0), persistent=False)

    def forward(self, one: torch.Tensor) -> torch.Tensor:
        if self.length < len(one):
            self.length = len(one)
            self.filled, self.grown = torch.ones(len(one)), torch.arange(float(len(one)))
            self.fixed[: len(one)] = 1
        if self.count < len(one):
            self.counted = torch.ones(len(one))
            self.count.fill_(len(one))
        assert self.fixed.sum() == self.counted.sum() == len(one), "a table is not this rank's"
        return super().forward(one) * self.filled * self.grown


def fills_tables(style: str, **_: object) -> None:
    model = _Tables()
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    before = None
    if style == "before":
        dist.init_process_group("gloo")
        before = DistributedDataParallel(model)
    for world in elastic(before or model, optimizer):
        with world:
            ddp = before or DistributedDataParallel(torch.nn.Sequential(model))
            while True:
                ddp(torch.ones(4, 1)).sum().backward()
                optimizer.step()
                seen = [int(one.sum()) for one in (model.filled, model.grown, model.shared)]
                report("step", fence=os.environ["RDZV_FENCE"], size=world.size, seen=seen)
                time.sleep(PACE_S)


def outgrows_tables(**_: object) -> None:
    """Three ranks have equal tables. Two have tables of different lengths."""
    model = torch.nn.Linear(1, 1)
    model.register_buffer("table", None, persistent=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    for world in elastic(model, optimizer):
        with world:
            ddp = DistributedDataParallel(model)
            length = 4 if world.size == 3 else 5 + world.rank
            while True:
                model.table = torch.full([length], length)
                ddp(torch.ones(1)).backward()
                assert model.table.tolist() == [length] * length
                optimizer.step()
                report("step", fence=os.environ["RDZV_FENCE"], size=world.size)
                time.sleep(PACE_S)


class _Stretches(torch.nn.Linear):
    """Like dynamic RoPE, it replaces a table with one of the same shape, and notes that."""

    def __init__(self) -> None:
        super().__init__(1, 1)
        self.length = 1
        self.register_buffer("table", torch.ones(1), persistent=False)
        random = torch.nn.Parameter(torch.tensor(float(os.getpid())), requires_grad=False)
        self.register_buffer("random", random, persistent=False)

    def forward(self, one: torch.Tensor) -> torch.Tensor:
        if self.length != len(one):
            self.length, self.table = len(one), torch.full([1], float(len(one)))
        return super().forward(one)


def stretches_a_table(style: str, **_: object) -> None:
    """The batch is long only while a rank is alone."""
    model = _Stretches()
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    wrap = partial(DistributedDataParallel, model, broadcast_buffers="local" not in style)
    before = None
    if "before" in style:
        dist.init_process_group("gloo")
        before = wrap()
    for world in elastic(before or model, optimizer):
        with world:
            model.to(kind := torch.float64 if "double" in style else torch.float32)
            ddp = before or wrap()
            while True:
                ddp(torch.ones(4 if world.size == 1 else 1, 1, dtype=kind)).sum().backward()
                optimizer.step()
                seen = {name: int(one) for name, one in model.named_buffers()}
                report("step", fence=os.environ["RDZV_FENCE"], size=world.size, **seen)
                time.sleep(PACE_S)


class _Sliced(torch.nn.Module):
    """A slice makes a new module, so the compiler looks at the hooks for new modules."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList([torch.nn.Linear(1, 1)])
        self.register_buffer("table", torch.ones(1), persistent=False)

    def forward(self, one: torch.Tensor) -> torch.Tensor:
        for layer in self.layers[:1]:
            one = layer(one)
        return one * self.table


def compiles_with_a_table(**_: object) -> None:
    model = _Sliced()
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    compiled = torch.compile(model, backend="eager")
    for world in elastic(model, optimizer):
        with world:
            ddp = DistributedDataParallel(compiled)
            while True:
                ddp(torch.ones(1)).sum().backward()
                optimizer.step()
                graphs = torch._dynamo.utils.counters["stats"]["unique_graphs"]
                report("step", fence=os.environ["RDZV_FENCE"], size=world.size, graphs=graphs)
                time.sleep(PACE_S)
