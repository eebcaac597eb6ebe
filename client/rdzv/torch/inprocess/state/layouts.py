"""Keeps the order and the memory layout of a model's tensors equal on all ranks.

A state dict goes by name and by value, but DDP adds up flat buckets. If two ranks filled those
differently, it would add the gradients of different weights, and nothing would fail.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch.nn import Parameter

from rdzv.torch.inprocess.state.packing import in_memory_order, is_sharded
from rdzv.torch.inprocess.state.state_dicts import pairs

log = logging.getLogger("rdzv")

Layout = tuple[torch.dtype, list[int], list[int]]
"""A weight's type, shape and strides."""

BufferKind = Callable[[torch.nn.Module], dict[str, torch.Tensor]]
"""Picks some of a module's own buffers."""


class BuiltOrder:
    """The order of each module's tensors and children as it was built, and as a newcomer has it.

    `prune.remove` and `remove_parametrizations` register a weight again, behind the bias.
    """

    def __init__(self, modules: list[torch.nn.Module]) -> None:
        self._modules = modules
        self._names = [list(table) for _, table in self._tables()]

    def _tables(self) -> Iterator[tuple[torch.nn.Module, dict[str, Any]]]:
        for one in self._modules:
            tables: list[object] = [one._parameters, one._buffers]
            if not isinstance(one, torch.nn.Sequential):  # There the order is the model.
                tables.append(one._modules)
            for table in tables:
                yield one, table if isinstance(table, dict) else {}  # Not TorchScript's.

    def restore(self) -> None:
        for (module, table), names in pairs(list(self._tables()), self._names):
            if list(table) != names and table.keys() == set(names):
                table.update({name: table.pop(name) for name in names})
                if table is module._modules and isinstance(module, torch.nn.ModuleDict):
                    log.warning(
                        "rdzv: a ModuleDict returns to the order in which it was built: %s. If the "
                        "forward pass follows another, keep that as a list in a dict of the state",
                        ", ".join(names),
                    )


def layouts(tensors: Sequence[torch.Tensor | None]) -> list[Layout | None]:
    return [None if one is None else _layout(one) for one in tensors]


def _layout(weight: torch.Tensor) -> Layout | None:
    kind = type(weight)  # A subclass without operations of its own only marks a weight.
    is_plain = kind is torch.Tensor or (
        issubclass(kind, Parameter) and kind.__torch_function__ is Parameter.__torch_function__
    )
    can_train = (
        is_plain and not weight.is_nested and (weight.is_floating_point() or weight.is_complex())
    )
    if can_train and weight.layout is torch.strided and in_memory_order(weight).is_contiguous():
        return weight.dtype, list(weight.shape), list(weight.stride())
    return None


def adopt_layout(tensor: torch.Tensor | None, theirs: Layout | None) -> None:
    """Follow the sender, whose loop may have run `model.bfloat16()` or `w.data = qr(w).Q`."""
    if tensor is None or theirs is None or _layout(tensor) in (None, theirs):
        return
    dtype, shape, strides = theirs
    if list(tensor.shape) == shape:  # Otherwise `load_state_dict` names the weight.
        tensor.data = tensor.new_empty_strided(shape, strides, dtype=dtype).copy_(tensor.data)


def fully_sharded(modules: list[torch.nn.Module]) -> list[Any]:
    """Recognize the modules of FSDP2 without importing its package."""
    return [m for m in modules if any(base.__name__ == "FSDPModule" for base in type(m).__mro__)]


def sharded_types(weights: list[torch.Tensor], modules: list[torch.nn.Module]) -> str:
    """Describe the types of a sharded model. It cannot adopt those of another rank."""
    policies = (one._get_fsdp_state()._mp_policy for one in fully_sharded(modules))
    types = {
        "weights in ": {one.dtype for one in weights if is_sharded(one)},
        "gradients reduced in ": {one.reduce_dtype or one.param_dtype for one in policies} - {None},
    }
    named = (what + " and ".join(sorted(map(str, its))) for what, its in types.items() if its)
    return ", ".join(named) or "no sharded weights"


def check_sharded_types(own: str, theirs: str) -> None:
    """Ranks with different types would abort each other, or add up the wrong bits."""
    if own != theirs:
        raise ValueError(
            f"this rank has built its model with {own}, and the rank with the state with {theirs}. "
            "Give all nodes the same dtype and MixedPrecisionPolicy"
        )


def buffer_types(modules: list[torch.nn.Module], kind: BufferKind) -> list[dict[str, torch.dtype]]:
    return [{name: one.dtype for name, one in kind(module).items()} for module in modules]


def adopt_buffer_types(
    modules: list[torch.nn.Module], kind: BufferKind, wanted: list[dict[str, torch.dtype]]
) -> None:
    """A forward pass may replace `tensor(0)` with a float. `load_state_dict` would round that."""
    for module, types in pairs(modules, wanted):
        for name, one in kind(module).items():
            if types.get(name, one.dtype) != one.dtype:
                module._buffers[name] = one.to(types[name])


def saved_buffers(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the module's own buffers that are part of its state dict."""
    own = module.named_buffers(recurse=False)
    return {name: one for name, one in own if name not in module._non_persistent_buffers_set}


def unsaved_floats(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return its other buffers that `model.bfloat16()` would convert, such as a rotary table."""
    own = module.named_buffers(recurse=False, remove_duplicate=False)
    unsaved = module._non_persistent_buffers_set
    return {name: one for name, one in own if name in unsaved and one.is_floating_point()}
