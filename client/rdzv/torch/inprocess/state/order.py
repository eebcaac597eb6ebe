"""Keeps the order of a model's tensors and modules equal on all ranks.

A state dict goes by name, but DDP and the optimizers go by position. If two ranks had different
orders, they would add the gradients of different weights, and nothing would fail.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
from torch.nn import Module

from rdzv.torch.inprocess.state.packing import is_sharded
from rdzv.torch.inprocess.state.state_dicts import pairs

Named = Callable[[Module, str], Iterable[tuple[str, Any]]]
"""Lists the parameters or the modules of a model, with a prefix before each name."""


class Names(NamedTuple):
    """One rank's order."""

    members: dict[str, str]
    """The parameters, buffers and children of each module, with dots between them."""
    modules: list[str]
    parameters: list[str]


class ModelOrder:
    """Sorts the models, and the two lists by whose positions the ranks refer to their pieces."""

    def __init__(
        self, models: list[Module], modules: list[Module], parameters: list[torch.nn.Parameter]
    ) -> None:
        self._models, self._modules, self._parameters = models, modules, parameters
        self._first_names = self._labels(parameters, Module.named_parameters)

    def follow_replacements(self, optimized: set[torch.Tensor]) -> None:
        """`load_state_dict(assign=True)` makes new parameters. FSDP2 swaps its own only briefly."""
        now = dict(self._named(Module.named_parameters))
        in_use = {*now.values(), *optimized}
        for at, (name, one) in enumerate(pairs(self._first_names, self._parameters)):
            if one not in in_use and not is_sharded(one):
                self._parameters[at] = now.get(name, one)

    def names(self) -> Names:
        members = {
            path: ".".join(name for table in _tables(one) for name, _ in table.items())
            for path, one in self._named(_all_modules)
        }
        modules = self._labels(self._modules, _all_modules)
        return Names(members, modules, self._labels(self._parameters, Module.named_parameters))

    def adopt(self, theirs: Names) -> bool:
        """Take over the sender's order. Return True if that has moved anything.

        `prune.remove` registers a weight again, behind the bias. And a newcomer may have built its
        model from a saved config, which has its keys sorted.
        """
        moved = [
            _sort(table, theirs.members.get(path, "").split("."), type(one).__name__)
            for path, one in self._named(_all_modules)
            for table in _tables(one)
        ]
        moved.append(self._arrange(self._modules, _all_modules, theirs.modules))
        moved.append(self._arrange(self._parameters, Module.named_parameters, theirs.parameters))
        if any(moved):
            self._first_names = self._labels(self._parameters, Module.named_parameters)
        return any(moved)

    def _named(self, named: Named) -> list[tuple[str, Any]]:
        return [pair for at, model in enumerate(self._models) for pair in named(model, str(at))]

    def _labels(self, items: list[Any], named: Named) -> list[str]:
        """An item that the script has taken out of its model has no name."""
        names = {id(one): name for name, one in reversed(self._named(named))}
        return [names.get(id(one), "") for one in items]

    def _arrange(self, items: list[Any], named: Named, wanted: list[str]) -> bool:
        own = self._labels(items, named)
        if own == wanted or "" in own or Counter(own) != Counter(wanted):
            return False
        items[:] = map(dict(pairs(own, items)).__getitem__, wanted)
        return True


def _all_modules(model: Module, prefix: str) -> Iterable[tuple[str, Any]]:
    found: Iterable[tuple[str, Any]] = model.named_modules(prefix=prefix)
    return found


def _tables(module: Module) -> tuple[Any, ...]:
    """TorchScript's are no dicts, and have only `items`."""
    return module._parameters, module._buffers, module._modules


def _sort(table: Any, wanted: list[str], owner: str) -> bool:
    places = {name: at for at, name in enumerate(wanted)}
    own = [name for name, _ in table.items() if name in places]
    if own == (names := sorted(own, key=places.__getitem__)):
        return False
    if not isinstance(table, dict):
        raise TypeError(
            f"this rank's {owner} has its members in the order {own}, and that of the rank with "
            f"the state in the order {names}. Build the model in the same way in every process"
        )
    table.update({name: table.pop(name) for name in names})
    return True
