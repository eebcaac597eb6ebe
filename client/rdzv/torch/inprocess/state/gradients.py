"""Clears the gradients between two worlds, without taking a script's own memory away from them.

A script may make its gradients views of one buffer, which it zeroes and reduces itself. If they
were set to None, it would go on with that buffer, and each rank would train alone.
"""

from collections.abc import Callable

import torch
import torch.distributed as dist
from torch.utils.weak import WeakIdKeyDictionary

DETACHED = (
    "the script still uses the memory of gradients that were dropped when the last world ended. "
    "Assign your own .grad tensors before you call elastic(), or again in each world"
)


class Gradients:
    """Keeps those that the parameters have now. Any later one may be only a step's result."""

    def __init__(self, parameters: Callable[[], list[torch.Tensor]]) -> None:
        self._parameters = parameters
        found = (one.grad for one in parameters() if one.grad is not None)
        self._kept = WeakIdKeyDictionary((one, None) for one in found)
        self._dropped = WeakIdKeyDictionary()
        """The owner of each dropped gradient's memory, for as long as anything refers to it."""

    def present(self) -> list[bool]:
        return [one.grad is not None for one in self._parameters()]

    def clear(self, wanted: list[bool] | None = None) -> None:
        """Zero the kept gradients, and drop the others. Also drop those that are not `wanted`.

        All ranks must agree on that, because an optimizer skips None but not zeros.
        """
        parameters = self._parameters()
        for one, stays in zip(parameters, wanted or self.present(), strict=True):
            if (gradient := one.grad) is None:
                continue
            if stays and gradient in self._kept:
                gradient.detach().zero_()
            else:
                memory = _memory(gradient)
                self._dropped.setdefault(memory, _Dropped(memory is not gradient)).users.append(one)
                one.grad = None
        for memory, dropped in list(self._dropped.items()):
            dropped.version = memory._version

    def check(self, is_reduced: Callable[[list[torch.Tensor]], bool]) -> None:
        """Before a step, raise if the script takes dropped memory for its gradients.

        If DDP reduces them, a buffer that the script has not written to does no harm.
        """
        for memory, dropped in list(self._dropped.items()):
            now = [one.grad for one in dropped.users if one.grad is not None]
            if any(_memory(one) is memory for one in now):
                del self._dropped[memory]
            elif now:
                # A collective leaves the version alone. A single rank may well skip its buffer.
                loose = dropped.had_views and all(one._base is None for one in now)
                loose = loose and not is_reduced(dropped.users) and dist.get_world_size() > 1
                if memory._version != dropped.version or loose:
                    raise ValueError(DETACHED)


class _Dropped:
    def __init__(self, had_views: bool) -> None:
        self.had_views = had_views
        self.users: list[torch.Tensor] = []
        self.version = 0
        """torch counts the writes to a tensor and its views."""


def _memory(gradient: torch.Tensor) -> torch.Tensor:
    return gradient if gradient._base is None else gradient._base
