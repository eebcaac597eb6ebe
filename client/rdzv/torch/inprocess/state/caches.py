"""Keeps DDP from broadcasting the `persistent=False` buffers of a model from an earlier world.

A forward pass may fill or grow such a buffer, as with a rotary table, and note elsewhere how far it
has got. Another rank's table would not fit that note. So each rank keeps its own.

A buffer may also be a random constant, which DDP's first broadcast makes the same on all ranks. So
a newcomer gets a copy, unless the sender has replaced the tensor.
"""

import contextlib
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.weak import WeakIdKeyDictionary

from rdzv.torch.inprocess.patches.wrapping import AROUND_DDP, watching
from rdzv.torch.inprocess.state.packing import Courier, pack, unpack
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.logs import NameWarning

Values = dict[str, torch.Tensor | None]
"""The buffers of one module. Those that are not plain tensors count as None."""

ROUNDINGS = (torch.float16, torch.bfloat16, torch.float32)
"""A script may convert its model to one of these and back, as for an export."""


class Caches:
    """The buffers that each rank keeps for itself in this world."""

    def __init__(self, courier: Courier) -> None:
        self._courier = courier
        self._modules: list[torch.nn.Module] = []
        self._used = WeakIdKeyDictionary()
        """The modules whose buffers have the job's values."""
        self._first = WeakIdKeyDictionary()
        """The buffers with which each module came into its first world."""
        self._names: dict[int, dict[str, bool]] = {}
        """The buffers to hide in each module, and whether they differed from a survivor's."""
        self._last: list[tuple[type, Values]] = []
        """The constants of the last world's modules, for a script that builds new ones."""
        self._undo = contextlib.ExitStack()
        self._rebuilt = False
        self._changed = NameWarning(
            "rdzv: these buffers have other values than in the last world: %s. They have "
            "persistent=False, so world.restore() does not carry them. If they are constants, "
            "make them persistent, or fill them in each world before that call"
        )
        self._hidden = NameWarning(
            "rdzv: DDP no longer broadcasts these buffers, which have persistent=False: %s. "
            "That is right for a cache or a constant. If one changes and all ranks need the "
            "same value, make it persistent"
        )

    def share(self, parts: Parts, *, rebuilt: bool) -> None:
        """Fill a newcomer's buffers, and hide them from each DDP object. All ranks call it."""
        self._modules, self._rebuilt = list(parts.all_modules), rebuilt  # A capture changes it.
        self._compare_rebuilt()
        for module in self._modules:
            self._first.setdefault(module, _values(module))
        for at, (theirs, replaced) in self._from_survivor(parts).items():
            module = self._modules[at]
            own = _values(module)
            differ = {name: not _equal(own.get(name), one) for name, one in theirs.items()}
            self._names[id(module)] = differ
            if module not in self._used:
                _fill(own, {name: one for name, one in theirs.items() if differ[name]}, replaced)
                self._used[module] = True
        if self._names:
            for wrapper in parts.wrappers:
                self._hide(wrapper, "module", wrapper.module)
            self._undo.enter_context(
                watching(
                    AROUND_DDP, lambda *_: register_module_module_registration_hook(self._hide)
                )
            )

    def forget(self, *, stepped: bool) -> None:
        """End a world. Without a step, DDP may have yet to make its first broadcast."""
        if stepped:
            for module in self._modules:
                self._used[module] = True
        if stepped and self._rebuilt and self._modules:
            self._last = [(type(one), self._constants(one)) for one in self._modules]
        self._undo.close()
        self._modules, self._names = [], {}

    def release(self) -> None:
        """Forget the modules for good. Their buffers stay hidden, since DDP may still be in use."""
        self._modules, self._last = [], []

    def _constants(self, module: torch.nn.Module) -> Values:
        values = _values(module)
        replaced = _replaced(values, self._first[module])
        return {name: one for name, one in values.items() if name not in replaced}

    def _compare_rebuilt(self) -> None:
        """Only warn. A new model's buffer may depend on its world, and must then stay as it is."""
        last, self._last = self._last, []
        labels = {
            f"{kind.__name__}.{name}"
            for module, (kind, old) in zip(self._modules, last, strict=False)
            if module not in self._first and type(module).__name__ == kind.__name__
            for name, one in _values(module).items()
            if _form(one) == _form(old.get(name)) and not _equal(one, old.get(name))
        }
        self._changed.give(labels)

    def _from_survivor(self, parts: Parts) -> dict[int, tuple[Values, list[str]]]:
        """Return the buffers of the first rank with this shard that has used its modules.

        The list names those that it has replaced.
        """
        result = {
            at: (values, _replaced(values, self._first[module]))
            for at, module in enumerate(self._modules)
            if module in self._used and (values := _values(module))
        }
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
        self._hidden.give(labels)


def _replaced(now: Values, first: Values) -> list[str]:
    """Name the buffers that were computed again. `to()` and `half()` also make new tensors."""

    def is_copy(one: torch.Tensor | None, old: torch.Tensor | None) -> bool:
        if one is None or old is None or one is old:
            return one is old
        kinds = (old.dtype, *ROUNDINGS) if old.is_floating_point() else (old.dtype,)
        return any(_equal(one, old.to(kind).to(one)) for kind in kinds)

    return [name for name, one in now.items() if not is_copy(one, first.get(name))]


def _values(module: torch.nn.Module) -> Values:
    return {
        name: one if type(one) in (torch.Tensor, torch.nn.Parameter) and _is_dense(one) else None
        for name, one in module._buffers.items()
        if name in module._non_persistent_buffers_set
    }


def _is_dense(one: torch.Tensor) -> bool:
    return one.layout is torch.strided and not (one.is_nested or one.is_quantized or one.is_meta)


def _form(one: torch.Tensor | None) -> object:
    """Floats of any width are alike, because a newcomer may have yet to convert its model."""
    return None if one is None else (one.is_floating_point() or one.dtype, one.shape)


def _equal(own: torch.Tensor | None, theirs: torch.Tensor | None) -> bool:
    if own is None or theirs is None or own is theirs:
        return own is theirs
    return _form(own) == _form(theirs) and torch.equal(own.to(theirs.dtype), theirs.to(own.device))


@torch.inference_mode()  # An evaluation may have created a buffer.
def _fill(own: Values, theirs: Values, replaced: list[str]) -> None:
    """Skip a table that was replaced or has grown. An integer beside one may be its size."""
    grown = {
        name
        for name, one in theirs.items()
        if name in replaced or _form(own.get(name)) != _form(one)
    }
    for name, value in theirs.items():
        if name in grown or (one := own.get(name)) is None or value is None:
            continue
        if not grown or one.is_floating_point() or one.numel() > 1:
            # `expand` gives elements that share their memory, and those take only one value.
            distinct = tuple(slice(None if stride else 1) for stride in one.stride())
            one[distinct].copy_(value[distinct])
