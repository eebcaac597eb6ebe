"""Looks at the memory of weights, whether they are plain, sharded or moved away."""

from collections.abc import Iterable
from typing import Any

import torch


def _plain_part(whole: object) -> torch.Tensor | None:
    """Return this rank's values, if they are in an ordinary dense tensor with its own storage."""
    local: Any = getattr(whole, "_local_tensor", whole)
    is_plain = type(local) in (torch.Tensor, torch.nn.Parameter) and local.layout is torch.strided
    return local if is_plain else None


def storages(tensors: Iterable[object]) -> set[int]:
    """Return the addresses of their memory. A view or a state dict has the same as its weight."""
    plain = (one for one in map(_plain_part, tensors) if one is not None)
    return {one.untyped_storage().data_ptr() for one in plain} - {0}


def is_readable(weight: torch.Tensor) -> bool:
    """Leave out quantized and sparse weights, and those that a library has moved away."""
    local = _plain_part(weight)
    if local is None or local.is_meta or not local.is_floating_point():
        return False
    return bool(local.untyped_storage().size() > 0)


def first_values(weight: torch.Tensor, count: int) -> torch.Tensor:
    """Return a few of this rank's values, without a copy of the whole weight."""
    local = getattr(weight, "_local_tensor", weight)
    return torch.atleast_1d(local.detach())[:1].flatten()[:count]
