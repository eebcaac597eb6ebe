"""Some of torch's functions have `group=group.WORLD` in their signature.

That is None, which means the current default group, unless their module was imported while a group
existed. Then they would use that group in every world.
"""

import sys
from types import FunctionType

import torch.distributed as dist

_done: set[str] = set()
"""Each module is searched once, to keep this out of the pause between two worlds."""


def unbind_default_groups() -> None:
    """Make it as if all of `torch.distributed` had been imported before the first group."""
    for name in sys.modules.copy().keys() - _done:
        _done.add(name)
        if name.startswith("torch.distributed."):
            for value in list(getattr(sys.modules.get(name), "__dict__", {}).values()):
                for one in list(vars(value).values()) if type(value) is type else [value]:
                    _unbind(one)


def _unbind(function: object) -> None:
    if type(function) is FunctionType:
        defaults = function.__defaults__ or ()
        if any(type(one) is dist.ProcessGroup for one in defaults):
            unbound = (None if type(one) is dist.ProcessGroup else one for one in defaults)
            function.__defaults__ = tuple(unbound)
        _unbind(vars(function).get("__wrapped__"))
