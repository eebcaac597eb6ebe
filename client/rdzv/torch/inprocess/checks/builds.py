"""Refuses a model that this rank has built differently, if it cannot follow the others any more.

DDP and FSDP2 have by then made their plans, so the ranks would abort each other or add up the wrong
values.
"""

import hashlib
from typing import NamedTuple

from rdzv.torch.inprocess.state.packing import is_sharded
from rdzv.torch.inprocess.state.parts import Parts, fully_sharded, in_buckets


class Build(NamedTuple):
    """What a script has built for this world, before it gets the job's state."""

    types: str
    """Those of the sharded weights and of their gradients, in words."""
    order: bytes
    """A digest of the parameters' names."""


def build_of(parts: Parts) -> Build:
    policies = (one._get_fsdp_state()._mp_policy for one in fully_sharded(parts.all_modules))
    types = {
        "weights in ": {one.dtype for one in parts.parameters if is_sharded(one)},
        "gradients reduced in ": {one.reduce_dtype or one.param_dtype for one in policies} - {None},
    }
    words = (what + " and ".join(sorted(map(str, its))) for what, its in types.items() if its)
    names = [name for model in parts.modules for name, _ in model.named_parameters()]
    order = hashlib.sha256(ascii(names).encode()).digest()
    return Build(", ".join(words) or "no sharded weights", order)


def check_build(parts: Parts, theirs: Build, *, rebuilt: bool) -> None:
    """Objects that are not `rebuilt` get a new DDP reducer, so their order can still change."""
    own = build_of(parts)
    if own.types != theirs.types:
        raise ValueError(
            f"this rank has built its model with {own.types}, and the rank with the state with "
            f"{theirs.types}. Give all nodes the same dtype and MixedPrecisionPolicy"
        )
    if own.order == theirs.order or not rebuilt:
        return
    if parts.examples or not in_buckets().isdisjoint(parts.parameters):
        raise ValueError(
            "this rank's model has other parameters than that of the rank with the state, or has "
            "them in another order, so the ranks would add up the wrong gradients. Build it in the "
            "same way in every process. A set has no fixed order, and a saved config may be sorted"
        )
