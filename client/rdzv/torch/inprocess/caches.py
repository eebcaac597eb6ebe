"""Keeps DDP from broadcasting the `persistent=False` buffers of a model from an earlier world.

A forward pass may fill or grow such a buffer, as with a rotary table, and note elsewhere how far it
has got. Another rank's table would not fit that note. So each rank keeps its own. A newcomer gets
a copy of what fits, because a buffer may also be a random constant.
"""

import contextlib
import logging
import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from rdzv.torch.inprocess.packing import Courier, pack, unpack
from rdzv.torch.inprocess.parts import Parts

log = logging.getLogger("rdzv")

Values = dict[str, torch.Tensor | None]
"""The buffers of one module. Those that are not plain tensors count as None."""


class Caches:
    """The buffers that each rank keeps for itself in this world."""

    def __init__(self, courier: Courier) -> None:
        self._courier = courier
        self._modules: list[torch.nn.Module] = []
        self._used: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """The modules whose buffers have the job's values, by their ids."""
        self._names: dict[int, dict[str, bool]] = {}
        """The buffers to hide in each module, and whether they differed from a survivor's."""
        self._undo = contextlib.ExitStack()
        self._reported: set[str] = set()

    def share(self, parts: Parts) -> None:
        """Fill a newcomer's buffers, and hide them from each DDP object. All ranks call it."""
        self._modules = parts.all_modules
        for at, theirs in self._from_survivor(parts).items():
            module = self._modules[at]
            own = _values(module)
            differ = {name: not _equal(own.get(name), one) for name, one in theirs.items()}
            self._names[id(module)] = differ
            if id(module) not in self._used:
                _fill(own, {name: one for name, one in theirs.items() if differ[name]})
                self._used[id(module)] = module
        if self._names:
            for wrapper in parts.wrappers:
                self._hide(wrapper, "module", wrapper.module)
            self._undo.enter_context(register_module_module_registration_hook(self._hide))

    def forget(self, *, stepped: bool) -> None:
        """End a world. Without a step, DDP may have yet to make its first broadcast."""
        if stepped:
            self._used.update({id(one): one for one in self._modules})
        self._undo.close()
        self._modules, self._names = [], {}

    def _from_survivor(self, parts: Parts) -> dict[int, Values]:
        """Return the buffers of the first rank with this shard that has used its modules."""
        found = (
            (at, _values(one)) for at, one in enumerate(self._modules) if id(one) in self._used
        )
        result = {at: values for at, values in found if values}
        packed, me = [pack(result, "buffers")], dist.get_rank()
        rows = self._courier.gather((parts.shard, len(result), self._courier.checksum(packed)))
        senders: dict[int, int] = {}
        for rank, (shard, count, _) in enumerate(rows):
            if count:
                senders.setdefault(shard, rank)
        for shard, rank in senders.items():
            if all(row == rows[rank] for row in rows if row[0] == shard):
                continue
            if rank == me:
                self._courier.send(packed)
            elif shard == rows[me][0]:
                result = unpack(self._courier.receive(rank, keep=True)[0], {}, to_gpu=False)
            else:
                self._courier.receive(rank, keep=False)
        return result

    def _hide(self, wrapper: torch.nn.Module, attribute: str, model: Any) -> None:
        """DDP's constructor takes the model after it has read this list, and before it uses it."""
        if not isinstance(wrapper, DistributedDataParallel) or attribute != "module":
            return
        hidden, labels = wrapper.parameters_to_ignore, set()
        for path, module in model.named_modules(remove_duplicate=False):
            for name, differs in self._names.get(id(module), {}).items():
                if (full := f"{path}.{name}".lstrip(".")) not in hidden:
                    hidden.add(full)
                    self._undo.callback(hidden.discard, full)
                    labels |= {f"{type(module).__name__}.{name}"} if differs else set()
        if new := labels - self._reported:
            self._reported |= new
            log.warning(
                "rdzv: DDP no longer broadcasts these buffers, which have persistent=False: %s. "
                "That is right for a cache or a constant. If one changes and all ranks need the "
                "same value, make it persistent",
                ", ".join(sorted(new)),
            )


def _values(module: torch.nn.Module) -> Values:
    return {
        name: one if type(one) is torch.Tensor and _is_dense(one) else None
        for name, one in module._buffers.items()
        if name in module._non_persistent_buffers_set
    }


def _is_dense(one: torch.Tensor) -> bool:
    return one.layout is torch.strided and not (one.is_nested or one.is_quantized or one.is_meta)


def _form(one: torch.Tensor | None) -> object:
    return None if one is None else (one.dtype, one.shape)


def _equal(own: torch.Tensor | None, theirs: torch.Tensor | None) -> bool:
    if own is None or theirs is None or own is theirs:
        return own is theirs
    return _form(own) == _form(theirs) and torch.equal(own, theirs.to(own.device))


@torch.inference_mode()  # An evaluation may have created a buffer.
def _fill(own: Values, theirs: Values) -> None:
    """Copy what has the same shape. Beside a table that has not, an integer may be its size."""
    grown = {name for name, one in theirs.items() if _form(own.get(name)) != _form(one)}
    for name, value in theirs.items():
        if name in grown or (one := own.get(name)) is None or value is None:
            continue
        if not grown or one.is_floating_point() or one.numel() > 1:
            one.copy_(value)
