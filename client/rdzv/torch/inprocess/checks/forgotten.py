"""Finds objects that the script should have passed to `elastic`, or created inside its loop."""

import contextlib
import gc
import logging
import sys
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary, ref

from torch.amp import GradScaler
from torch.distributed.device_mesh import DeviceMesh
from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DistributedSampler

from rdzv.exits import raised_by_signal
from rdzv.torch.inprocess.checks.laps import leaves
from rdzv.torch.inprocess.patches.wrapping import AROUND_LOAD, watching
from rdzv.torch.inprocess.state.heap import instances
from rdzv.torch.inprocess.state.packing import pack
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.state.state_dicts import unwrap
from rdzv.torch.inprocess.state.storage import storages

log = logging.getLogger("rdzv")

MARK = 987_654
"""No other number in a state is likely to be this far from a scheduler's step."""


def check_leftovers() -> None:
    """Warn of objects that keep the first world's size. The loop may not use them."""
    found = instances(DeviceMesh, DistributedSampler)
    if any(isinstance(one, DeviceMesh) for one in found):  # One dimension needs no group.
        log.warning(
            "rdzv: a mesh from before the loop would leave out newcomers. If the loop uses it, "
            "create it there"
        )
    # A subclass may ask for the size each time.
    if any(isinstance(one, DistributedSampler) and "num_replicas" in vars(one) for one in found):
        log.warning(
            "rdzv: a DistributedSampler from before the loop keeps its rank and size, so samples "
            "would be skipped or repeated after a change. If the loop uses it, create it there"
        )


def check_forgotten(parts: Parts) -> None:
    """Only warn. A scaler may be unused, and a script may set its scheduler from the step."""
    if _forgotten(parts):
        gc.collect()  # The script may have dropped it.
        for kind in _forgotten(parts):
            harm = "train at another rate"
            if not issubclass(kind, LRScheduler):
                harm = "scale its gradients differently"
            log.warning(
                "rdzv: a %s is not part of the state. If the loop uses it, create it with the "
                "optimizer and pass both, or a newcomer would %s",
                kind.__name__, harm,
            )  # fmt: skip


def _forgotten(parts: Parts) -> set[type]:
    found = set()
    for one in instances(LRScheduler, GradScaler) if parts.optimizers else ():
        number = _number_of(one, parts)
        passed = number and any(one is other for other in parts.given)
        if number and not passed and hasattr(one, number) and not _is_carried(one, number, parts):
            found.add(type(one))
    return found


def _number_of(one: Any, parts: Parts) -> str:
    """Name a number in the state dict of an object, if the training depends on that object."""
    if issubclass(type(one), LRScheduler):
        optimizer = getattr(one, "optimizer", None)
        return "last_epoch" if unwrap(optimizer) in parts.optimizers else ""
    return "_growth_interval" if issubclass(type(one), GradScaler) and one.is_enabled() else ""


def _is_carried(one: object, number: str, parts: Parts) -> bool:
    """Any object may wrap this one. So change its number, and see whether the state changes."""

    def read() -> list[bytes]:
        capture = parts.capture()
        return [packed.tree for packed in (*capture.weights, *capture.rest)]

    first, second, value = read(), read(), getattr(one, number)
    setattr(one, number, value + MARK)
    try:
        marked = read()
    except Exception as error:  # Whatever objects to the number has read it.
        if raised_by_signal(error):
            raise
        return True
    finally:
        setattr(one, number, value)
    # A part with a clock or a random seed differs each time, so it must show the number itself.
    mark = pack(value + MARK, number).tree
    return any(a == b != c or mark in c for a, b, c in zip(first, second, marked, strict=True))


class StrayOptimizers:
    """Finds an optimizer that was not passed, and that takes its state into another world."""

    def __init__(self) -> None:
        self._worlds: WeakKeyDictionary[Optimizer, int | None] = WeakKeyDictionary()
        """The world of each one's last step, or None if it has loaded a state since."""
        self._warned = False

    def note_step(self, optimizer: Optimizer, world: int) -> None:
        if optimizer not in self._worlds:
            optimizer.register_load_state_dict_post_hook(self._loaded)
        last, self._worlds[optimizer] = self._worlds.get(optimizer), world
        if last not in (None, world) and optimizer.state and not self._warned:
            self._warned = True
            log.warning(
                "rdzv: this %s has kept its state from an earlier world, but was not passed to "
                "elastic(). A newcomer's is empty, so the replicas drift apart. Pass the model and "
                "the optimizer themselves, not their state dicts",
                type(optimizer).__name__,
            )

    def _loaded(self, optimizer: Optimizer) -> None:
        self._worlds[optimizer] = None


def load_in_place(load: Callable[[], object], parts: Parts) -> None:
    """Call `load`, and warn if it fills or replaces something that a newcomer would not get."""

    def look(one: object) -> tuple[int, list[int]]:
        content = one.state if isinstance(one, Optimizer) else one
        return sys.getrefcount(one), [id(leaf) for _, leaf in leaves([content])]

    watched = [*parts.given_dicts, *parts.optimizers]
    before = list(map(look, watched))
    loaded: list[ref[Module]] = []

    def note(module: Module) -> contextlib.AbstractContextManager[None]:
        loaded.append(ref(module))
        return contextlib.nullcontext()

    with watching(AROUND_LOAD, note):
        load()
    after = list(map(look, watched))
    for one, old, new in zip(watched, before, after, strict=True):
        if new[0] < old[0] and new[1] == old[1]:
            log.warning(
                "rdzv: `load` has replaced this %s with a new one, but newcomers still get the old "
                "one. Fill the objects in place, with update() or load_state_dict()",
                type(one).__name__,
            )
    if loaded and _left_out(loaded, parts):
        gc.collect()  # `load` may have needed it only to copy from it.
        for name in _left_out(loaded, parts):
            log.warning(
                "rdzv: `load` has filled a %s whose weights are not all in the state. `load` is "
                "not called while a rank has the state, so a newcomer or a rebuilt model would "
                "keep random ones. If the loop uses it, pass it too, or load it where you build it",
                name,
            )


def _left_out(loaded: list[ref[Module]], parts: Parts) -> set[str]:
    """Name the modules that still exist, and have weights outside the state."""
    held = (one for holder in parts.given for one in getattr(holder, "__dict__", {}).values())
    inside = [*parts.modules, *(one for one in held if isinstance(one, Module))]
    carried = storages(parts.weights()).union(*map(_memory, inside))
    modules = (one for one in (weak() for weak in loaded) if one is not None)
    if others := [one for one in modules if not _memory(one) <= carried]:
        _, weights, rest, _ = parts.capture()  # Any object's state dict may hold them.
        carried |= storages(tensor for packed in (*weights, *rest) for tensor in packed.tensors)
    return {type(one).__name__ for one in others if not _memory(one) <= carried}


def _memory(module: Module) -> set[int]:
    """A subclass may give `parameters` another meaning."""
    return storages(
        one
        for inner in module.modules()
        for name, one in (*inner._parameters.items(), *inner._buffers.items())
        if name not in inner._non_persistent_buffers_set
    )
