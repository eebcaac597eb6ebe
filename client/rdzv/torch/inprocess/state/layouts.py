"""Keeps the type and the memory layout of a model's tensors equal on all ranks.

A state dict goes by name and by value, but DDP adds up flat buckets. If two ranks filled those
differently, it would add gradients that do not belong together, and nothing would fail.
"""

from collections.abc import Callable, Sequence

import torch
from torch.nn import Parameter

from rdzv.torch.inprocess.state.packing import in_memory_order
from rdzv.torch.inprocess.state.state_dicts import pairs

Layout = tuple[torch.dtype, list[int], list[int]]
"""A weight's type, shape and strides."""

BufferKind = Callable[[torch.nn.Module], dict[str, torch.Tensor]]
"""Picks some of a module's own buffers."""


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
    if not can_train or weight.layout is not torch.strided:
        return None
    is_dense = weight.is_contiguous() or in_memory_order(weight).is_contiguous()  # A view is slow.
    return (weight.dtype, list(weight.shape), list(weight.stride())) if is_dense else None


def adopt_layout(tensor: torch.Tensor | None, theirs: Layout | None) -> None:
    """Follow the sender, whose loop may have run `model.bfloat16()` or `w.data = qr(w).Q`."""
    if tensor is None or theirs is None or _layout(tensor) in (None, theirs):
        return
    dtype, shape, strides = theirs
    if list(tensor.shape) == shape:  # Otherwise `load_state_dict` names the weight.
        tensor.data = tensor.new_empty_strided(shape, strides, dtype=dtype).copy_(tensor.data)


def buffer_types(modules: list[torch.nn.Module], kind: BufferKind) -> list[dict[str, torch.dtype]]:
    return [{name: one.dtype for name, one in kind(module).items()} for module in modules]


def adopt_buffer_types(
    modules: list[torch.nn.Module], kind: BufferKind, wanted: list[dict[str, torch.dtype]]
) -> None:
    """A forward pass may replace `tensor(0)` with a float. `load_state_dict` would round that."""
    for module, types in pairs(modules, wanted, "modules"):
        for name, one in kind(module).items():
            if types.get(name, one.dtype) != one.dtype:
                module._buffers[name] = one.to(types[name])


def saved_buffers(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the module's own buffers that are part of its state dict."""
    own = module.named_buffers(recurse=False)
    return {name: one for name, one in own if name not in module._non_persistent_buffers_set}


def floats(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return its buffers that `model.bfloat16()` would convert."""
    own = module._buffers.items()
    return {name: one for name, one in own if one is not None and one.is_floating_point()}


def unsaved_floats(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return those of them that are not in its state dict, such as a rotary table."""
    unsaved = module._non_persistent_buffers_set
    return {name: one for name, one in floats(module).items() if name in unsaved}
