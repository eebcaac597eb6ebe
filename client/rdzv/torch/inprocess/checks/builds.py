"""Compares the model that this rank has built with that of the rank with the state.

A state dict goes by name, but DDP and FSDP2 go by position and by size. If the ranks differed in
those, they would abort each other, or add the gradients of different weights without an error.
"""

from typing import Any, NamedTuple

from torch.nn import Module, ModuleDict, ModuleList, Sequential

from rdzv.torch.inprocess.state.order import named_modules
from rdzv.torch.inprocess.state.packing import is_sharded
from rdzv.torch.inprocess.state.parts import Parts, fully_sharded, in_buckets

CONTAINERS = (ModuleDict, ModuleList, Sequential)
"""A script iterates over these, and may pair their children with lists of its own."""


class Build(NamedTuple):
    """What a script has built for this world, before it gets the job's state."""

    types: str
    """Those of the sharded weights and of their gradients, in words."""
    members: dict[str, str]
    """The parameters, buffers and children of each module, with dots between them."""


def build_of(parts: Parts) -> Build:
    members = {
        path: ".".join(name for table in _tables(one) for name, _ in table.items())
        for path, one in named_modules(parts.modules)
    }
    return Build(_sharded_types(parts), members)


def _sharded_types(parts: Parts) -> str:
    weights = {one.dtype for one in parts.parameters if is_sharded(one)}
    policies = (one._get_fsdp_state()._mp_policy for one in fully_sharded(parts.all_modules))
    reduced = {one.reduce_dtype or one.param_dtype for one in policies}
    if None in reduced:
        reduced = (reduced - {None}) | weights
    types = {"weights in ": weights, "gradients reduced in ": reduced}
    words = (what + " and ".join(sorted(map(str, its))) for what, its in types.items() if its)
    return ", ".join(words) or "no sharded weights"


def match_build(parts: Parts, own: Build, theirs: Build, *, rebuilt: bool) -> None:
    """Take over the other rank's order, or raise if that is not safe.

    `prune.remove`, for example, registers a weight again behind the bias.
    """
    if own.types != theirs.types:
        raise ValueError(
            f"this rank has built its model with {own.types}, and the rank with the state with "
            f"{theirs.types}. Give all nodes the same dtype and MixedPrecisionPolicy"
        )
    if own.members == theirs.members:
        return
    trained = {one for model in parts.trained_modules() for one in model.modules()}
    # Objects that are not rebuilt get a new reducer.
    fixed = {*filter(is_sharded, parts.parameters), *(in_buckets() if rebuilt else ())}
    for path, module in named_modules(parts.modules):
        wanted = theirs.members.get(path, "").split(".")
        is_iterated = isinstance(module, CONTAINERS) and not path.endswith(".parametrizations")
        for table in _tables(module):
            names, in_order = _common(table, wanted)
            is_container = is_iterated and table is module._modules
            if names == in_order or (is_container and module not in trained):
                continue
            if is_container or not isinstance(table, dict) or fixed & {*module.parameters()}:
                raise ValueError(
                    f"this rank's {type(module).__name__} has its members in the order {names}, "
                    f"and that of the rank with the state in the order {in_order}. The ranks would "
                    "add up the wrong gradients, so build the model in the same order in every "
                    "process. A set has no fixed order, and a saved config may have sorted keys"
                )
            table.update({name: table.pop(name) for name in in_order})


def _tables(module: Module) -> tuple[Any, ...]:
    """TorchScript's are no dicts, and have only `items`."""
    return module._parameters, module._buffers, module._modules


def _common(table: Any, wanted: list[str]) -> tuple[list[str], list[str]]:
    """Return the names that both ranks have, in this rank's order and in the other's."""
    places = {name: at for at, name in enumerate(wanted)}
    names = [name for name, _ in table.items() if name in places]
    return names, sorted(names, key=places.__getitem__)
