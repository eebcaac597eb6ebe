"""Compares the model that this rank has built with that of the rank with the state.

A state dict goes by name, but DDP and FSDP2 go by position and by size. If the ranks differed in
those, they would abort each other, or add the gradients of different weights without an error.
"""

from typing import Any, NamedTuple

from torch.nn import Module

from rdzv.torch.inprocess.state.order import named_modules
from rdzv.torch.inprocess.state.packing import is_sharded
from rdzv.torch.inprocess.state.parts import Parts, fully_sharded
from rdzv.torch.inprocess.state.reducers import in_buckets


class Build(NamedTuple):
    """What a script has built for this world, before it gets the job's state."""

    types: str
    """Those of the sharded weights and of their gradients, in words."""
    members: dict[str, str]
    """The parameters, buffers and children of each module, with dots between them."""
    children: dict[str, str]
    """The children that each module had when the script first passed it."""


def build_of(parts: Parts) -> Build:
    members = {
        path: ".".join(name for table in _tables(one) for name, _ in table.items())
        for path, one in _by_path(parts).items()
    }
    return Build(_sharded_types(parts), members, dict(parts.as_passed.values()))


def _by_path(parts: Parts) -> dict[str, Module]:
    """The loop may have wrapped a module, which a newcomer still has at its first path."""
    now = named_modules(parts.modules)
    return dict(now) | {parts.as_passed[one][0]: one for _, one in now if one in parts.as_passed}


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

    `prune.remove`, for example, registers a weight again behind the bias. But children that were
    built in another order must stay so, because the script may pair them with a list of its own.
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
    for path, module in _by_path(parts).items():
        first, wanted = own.children.get(path, "").split("."), theirs.members.get(path, "")
        built, built_in_order = _common(first, theirs.children.get(path, ""))
        for table in _tables(module):
            names, in_order = _common([name for name, _ in table.items()], wanted)
            must_stay = table is module._modules and built != built_in_order
            if names == in_order or (must_stay and module not in trained):
                continue
            if must_stay or not isinstance(table, dict) or fixed & {*module.parameters()}:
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


def _common(own: list[str], theirs: str) -> tuple[list[str], list[str]]:
    """Return the names that both ranks have, in this rank's order and in the other's."""
    places = {name: at for at, name in enumerate(theirs.split("."))}
    names = [name for name in own if name in places]
    return names, sorted(names, key=places.__getitem__)
