"""Finds a model's parameters and modules by name, on a rank that has them in another order.

The ranks refer to them by their positions in two lists, as an optimizer's state does.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Container
from typing import Any
from weakref import WeakKeyDictionary

from torch.nn import Module

from rdzv.torch.inprocess.state.packing import is_sharded
from rdzv.torch.inprocess.state.state_dicts import pairs

_FIRST_CHILDREN = WeakKeyDictionary[Module, str]()
"""A script may pass the same model to `world.restore` again, after its loop has changed it."""


def named_modules(models: list[Module]) -> list[tuple[str, Module]]:
    """Each path begins with the number of its model. A shared module has several."""
    return [
        pair
        for at, model in enumerate(models)
        for pair in model.named_modules(prefix=str(at), remove_duplicate=False)
    ]


def named_parameters(models: list[Module]) -> list[tuple[str, Any]]:
    return [
        (f"{path}.{name}", one)
        for path, module in named_modules(models)
        for name, one in module._parameters.items()
        if one is not None
    ]


def paths_and_children(models: list[Module]) -> WeakKeyDictionary[Module, tuple[str, str]]:
    """Return each module's path, and the names of its first children with dots between them."""
    found = WeakKeyDictionary[Module, tuple[str, str]]()
    for path, one in sorted(named_modules(models), key=lambda pair: pair[0]):
        children = ".".join(name for name, _ in one._modules.items())
        found[one] = path, _FIRST_CHILDREN.setdefault(one, children)
    return found


class NamedList[T]:
    """Changes a list of `items` in place. `find` lists those that the models have now."""

    def __init__(self, what: str, items: list[T], find: Callable[[], list[tuple[str, T]]]) -> None:
        self._what, self._items, self._find = what, items, find
        self._known = self._names(find())

    def _names(self, found: list[tuple[str, T]]) -> list[str]:
        """A tied weight must have the same name in any order."""
        names = {id(one): name for name, one in sorted(found, key=lambda x: x[0], reverse=True)}
        return [names.get(id(one), "") for one in self._items]

    def refresh(self, in_use: Container[T] = ()) -> list[str]:
        """Follow replacements, as by `load_state_dict(assign=True)`, and return the names.

        FSDP2 swaps its parameters only briefly.
        """
        found = self._find()
        now, names = dict(found), self._names(found)
        for at, (name, one) in enumerate(zip(self._known, self._items, strict=True)):
            if names[at] or one in in_use or is_sharded(one):
                self._known[at] = names[at] or name
            else:
                self._items[at] = now.get(name, one)
        return list(self._known)

    def arrange(self, wanted: list[str]) -> bool:
        """Move the items to the sender's positions, and return True if any has moved.

        Those that it has under other names fill the gaps.
        """
        places: defaultdict[str, deque[int]] = defaultdict(deque)
        for at, (name, _) in enumerate(pairs(self._known, wanted, self._what)):
            places[name].append(at)
        matched = [places[name].popleft() if places[name] else None for name in wanted]
        others = iter(sorted(at for left in places.values() for at in left))
        order = [next(others) if at is None else at for at in matched]
        self._items[:] = [self._items[at] for at in order]
        self._known = [self._known[at] for at in order]
        return order != sorted(order)
