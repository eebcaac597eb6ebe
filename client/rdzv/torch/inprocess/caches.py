"""Keeps DDP from broadcasting a buffer that has another shape on another rank.

A forward pass may fill or grow a buffer with `persistent=False`, such as a rotary table. A newcomer
has yet to do so. Sending the buffer would not do, because a module may note its size elsewhere.
"""

import contextlib
import logging
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from rdzv.torch.inprocess.packing import Courier, pack, unpack
from rdzv.torch.inprocess.parts import Parts

log = logging.getLogger("rdzv")

Place = tuple[int, str]
"""The number of a module, and the name of its buffer."""


class Caches:
    """The buffers that each rank keeps for itself in this world."""

    def __init__(self, courier: Courier) -> None:
        self._courier = courier
        self._names: dict[int, list[str]] = {}
        """The buffers of each module, by its id."""
        self._undo = contextlib.ExitStack()
        self._reported: set[str] = set()

    def compare(self, parts: Parts) -> None:
        """Find those buffers, and hide them from each DDP object. All ranks call it."""
        for at, name in sorted(self._uneven(parts)):
            self._names.setdefault(id(parts.all_modules[at]), []).append(name)
        if self._names:
            for wrapper in parts.wrappers:
                self._hide(wrapper, "module", wrapper.module)
            self._undo.enter_context(register_module_module_registration_hook(self._hide))

    def forget(self) -> None:
        """All ranks must hide the same buffers in the next world, and a newcomer has no past."""
        self._undo.close()
        self._names = {}

    def _uneven(self, parts: Parts) -> set[Place]:
        own = {
            (at, name): f"{one.dtype} {one.shape}"
            for at, module in enumerate(parts.all_modules)
            for name, one in module._buffers.items()
            if one is not None and name in module._non_persistent_buffers_set
            if not (torch.nn.parameter.is_lazy(one) or one.is_nested)  # These have no shape.
        }
        packed, me = [pack(own, "buffers")], dist.get_rank()
        rows = self._courier.gather((parts.shard, self._courier.checksum(packed)))
        senders: dict[int, dict[int, int]] = {}
        for rank, (shard, checksum) in enumerate(rows):
            senders.setdefault(shard, {}).setdefault(checksum, rank)
        uneven: set[Place] = set()
        for rank in (one for same in senders.values() if len(same) > 1 for one in same.values()):
            if rank == me:
                self._courier.send(packed)
                continue
            (theirs,) = self._courier.receive(rank, keep=True)
            if rows[rank][0] == rows[me][0]:
                shapes = unpack(theirs, {}, to_gpu=False)
                uneven |= {place for place, _ in own.items() ^ shapes.items()}
        return uneven

    def _hide(self, wrapper: torch.nn.Module, attribute: str, model: Any) -> None:
        """DDP's constructor takes the model after it has read this list, and before it uses it."""
        if not isinstance(wrapper, DistributedDataParallel) or attribute != "module":
            return
        labels = {
            f"{path}.{name}".lstrip("."): f"{type(module).__name__}.{name}"
            for path, module in model.named_modules(remove_duplicate=False)
            for name in self._names.get(id(module), ())
        }
        hidden = wrapper.parameters_to_ignore
        self._undo.callback(hidden.difference_update, labels.keys() - hidden)
        hidden.update(labels)
        if new := set(labels.values()) - self._reported:
            self._reported |= new
            log.warning(
                "rdzv: these buffers have other shapes on other ranks, so DDP does not broadcast "
                "them in this world: %s. That is right for a cache. If a rank cannot compute one "
                "by itself, create it at its full size with the model",
                ", ".join(sorted(new)),
            )
