"""Refuses an object whose `state_dict()` calls a collective.

Survivors read their state between two worlds, and a newcomer reads its own in the new one. Its
collective would meet one of ours, and hang or abort the job.
"""

from typing import Any

from torch.utils._python_dispatch import TorchDispatchMode

from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.state.state_dicts import state_of

NAMESPACES = ("c10d", "_c10d_functional")


class _Refusing(TorchDispatchMode):
    """It holds only for this thread, and stops a collective before that sends anything."""

    supports_higher_order_operators = True

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Otherwise torch would give up for good on a compiled function that it meets here."""
        return True

    def __init__(self, owner: str) -> None:
        super().__init__()
        self._owner = owner

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.namespace in NAMESPACES:
            raise TypeError(
                f"{self._owner}.state_dict() calls a collective, but elastic() reads the state "
                "between two worlds, where there are no other ranks. Let it return what this rank "
                "has, and gather the rest where you write your checkpoint"
            )
        return func(*args, **(kwargs or {}))


def refuse_collectives(parts: Parts) -> None:
    """Call this inside a world, because many such methods first look whether there is one."""
    for one in parts.objects:
        if not type(one).__module__.startswith(("torch.", "torchdata.")):
            with _Refusing(type(one).__qualname__):
                state_of(one)
