"""Loads a state dict from another rank into a module, an optimizer or any other object.

`load_state_dict` was made for a new process that reads a checkpoint. Here the object is in use, and
the script or a library may hold on to its parts.
"""

import contextlib
import copy
import functools
import logging
import operator
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from rdzv.torch.inprocess.state.packing import Packed, bytes_of, is_equal, pack, unpack
from rdzv.torch.inprocess.state.positions import loaders_left_idle

log = logging.getLogger("rdzv")


def load_module(module: torch.nn.Module, state: dict[str, Any]) -> None:
    """A module may refuse its own state dict. It may leave out frozen weights, or add entries
    that it never loads, as bitsandbytes does. That is harmless if it ends up with the same state.
    """
    try:
        module.load_state_dict(state)
    except RuntimeError as error:
        if module.state_dict().keys() != state.keys():
            raise
        missing, unexpected = module.load_state_dict(state, strict=False)
        own = module.state_dict()
        trained = {name for name, one in module.named_parameters() if one.requires_grad}
        wrong = [key for key in missing if key in trained]
        wrong += [k for k in unexpected if not is_equal(pack(own[k], k), pack(state[k], k))]
        if wrong:
            raise ValueError(
                f"elastic() cannot restore {wrong[0]} of this {type(module).__name__}, because "
                "its load_state_dict() does not load that. If it never changes, build it with "
                "the same values on all ranks"
            ) from error


@contextlib.contextmanager
def keeping_groups() -> Iterator[None]:
    """Let every optimizer load into its own containers, also one that a wrapper hides.

    torch replaces them, but the script or that wrapper may hold on to them.
    """
    kind: Any = torch.optim.Optimizer
    replace = kind.__setstate__  # A library's own `load_state_dict` ends in this too.

    def fill(optimizer: Any, loaded: dict[str, Any]) -> None:
        own, loaded = vars(optimizer), dict(loaded)
        if "param_groups" in own and "param_groups" in loaded:
            for group, new in pairs(own["param_groups"], loaded.pop("param_groups"), "groups"):
                group.update(new)
        if "state" in own and "state" in loaded and own["state"] is not loaded["state"]:
            own["state"].clear()
            own["state"].update(loaded.pop("state"))
        replace(optimizer, loaded)

    kind.__setstate__ = fill
    try:
        yield
    finally:
        kind.__setstate__ = replace


def unwrap(optimizer: Any) -> Any:
    """Return the optimizer whose hooks see the steps of this one.

    A wrapper may inherit from torch's class only to please the schedulers, and delegate all else.
    """
    if hasattr(optimizer, "optimizer"):
        return optimizer.optimizer
    own, hooks = getattr(optimizer, "__dict__", {}), "_optimizer_step_pre_hooks"
    if not own.keys().isdisjoint(("state", "param_groups", hooks)):
        return optimizer
    held = (one for one in own.values() if isinstance(one, torch.optim.Optimizer))
    shared = getattr(optimizer, hooks, None)
    return next((one for one in held if vars(one).get(hooks, ()) is shared), optimizer)


def load_optimizer(optimizer: torch.optim.Optimizer, sent: Any) -> None:
    """torch loads all state in its parameter's type, which would round a master copy to bf16."""
    with getattr(torch.optim, "preserve_state_dtype_on_load", contextlib.nullcontext)():
        optimizer.load_state_dict(sent)  # Without that block, torch 2.16 warns of the rounding.
    if not isinstance(sent, dict):  # A container of several optimizers may have a list.
        return
    numbers = [one for group in sent.get("param_groups", ()) for one in group["params"]]
    mine = [one for group in getattr(optimizer, "param_groups", ()) for one in group["params"]]
    for number, parameter in zip(numbers, mine, strict=False):
        if number in sent.get("state", ()) and parameter in optimizer.state:
            optimizer.state[parameter] = _uncast(optimizer.state[parameter], sent["state"][number])


def _uncast(loaded: Any, sent: Any) -> Any:
    if torch.is_tensor(loaded) and torch.is_tensor(sent) and loaded.dtype != sent.dtype:
        return sent.to(loaded.device)
    if isinstance(loaded, dict) and isinstance(sent, dict):
        loaded.update({key: _uncast(loaded[key], sent[key]) for key in loaded.keys() & sent.keys()})
    elif type(loaded) in (list, tuple) and type(sent) is type(loaded) and len(sent) == len(loaded):
        return type(loaded)(map(_uncast, loaded, sent, strict=False))
    return sent if isinstance(sent, str) else loaded  # torch also takes a text for a list.


@loaders_left_idle()
def state_of(one: Any) -> Any:
    return one.state_dict()


@loaders_left_idle()
def load_object(one: Any, packed: Packed, dicts: Sequence[object]) -> None:
    """Load a state, and keep the object's ties to the script's `dicts`."""
    own = read_state(one)
    ties = list(_ties(state_of(one), dicts))
    is_scheduler = hasattr(one, "optimizer")
    attributes = getattr(one, "__dict__", {}) if is_scheduler else {}
    counters = {key: value for key, value in attributes.items() if _counts(value)}
    mine = {tensor.data_ptr() for tensor in own.tensors}
    packed = _load_tensors(one, packed, mine)
    if counters and _reset_sums(one, counters, unpack(packed, {}, to_gpu=False)):
        packed = _load_tensors(one, packed, mine)
    if is_scheduler and own.tree == packed.tree != read_state(one).tree:
        log.warning(
            "rdzv: this %s has changed by loading its own state, so the schedule is probably wrong "
            "from here on. Pass a wrapper whose load_state_dict() resets it first",
            type(one).__name__,
        )
    # A torch scheduler replaces what it holds. Another object may empty it, and so got a copy.
    if ties and len(list(_ties(state_of(one), dicts))) < len(ties):
        state = unpack(packed, {}, to_gpu=True)
        _keep_classes(state, state_of(one))
        for (*path, key), tied in ties:
            functools.reduce(operator.getitem, path, state)[key] = tied
        one.load_state_dict(state)


def _counts(value: object) -> bool:
    return type(value) is int and value > 0


def _reset_sums(one: Any, before: dict[str, int], sent: object) -> bool:
    """Megatron's scheduler adds a loaded step to its own. So it must start from 0."""
    if not isinstance(sent, dict):
        return False
    loaded = [key for key in before if _counts(sent.get(key))]
    sums = [key for key in loaded if vars(one).get(key) == before[key] + sent[key]]
    for key in sums:
        setattr(one, key, 0)
    return bool(sums)


def _ties(
    state: object, dicts: Sequence[object], path: tuple[Any, ...] = ()
) -> Iterator[tuple[tuple[Any, ...], object]]:
    """Yield the places at which a state dict holds one of the dicts."""
    items: Any = enumerate(state) if isinstance(state, list) else ()
    for key, value in state.items() if isinstance(state, dict) else items:
        if isinstance(value, int | float | str):
            continue
        if any(value is one for one in dicts):
            yield (*path, key), value
        else:
            yield from _ties(value, dicts, (*path, key))


def _load_tensors(one: Any, packed: Packed, mine: set[int]) -> Packed:
    """The sender's object gets its own tensors, so that it keeps its ties to them.

    If it resets those before it reads them, or copies them onto themselves, it gets a second try
    with copies. Returns the version that it has taken.
    """
    saved = [tensor.clone() if tensor.data_ptr() in mine else tensor for tensor in packed.tensors]
    for tensors in (packed.tensors, saved):
        both = zip(tensors, saved, strict=True)
        state = unpack(Packed(packed.tree, tensors), {}, to_gpu=True)
        _keep_classes(state, state_of(one))
        try:
            one.load_state_dict(state)
        except RuntimeError:
            if all(a is b for a, b in both):
                raise
            continue
        if all(a is b or torch.equal(bytes_of(a), bytes_of(b)) for a, b in both):
            break
    return Packed(packed.tree, tensors)


def _keep_classes(state: Any, own: Any) -> None:
    """A dict arrives as a plain one, but the object may need its attributes or its factory."""
    if not (isinstance(state, dict) and isinstance(own, dict)):
        return
    for key in state.keys() & own.keys():
        new, old = state[key], own[key]
        _keep_classes(new, old)
        if isinstance(new, dict) and isinstance(old, dict) and type(new) is not type(old):
            if isinstance(old, defaultdict):
                state[key] = defaultdict(old.default_factory, new)
            elif not (mine := pack(old, "state")).tensors and mine.tree == pack(new, "state").tree:
                state[key] = old
                with contextlib.suppress(Exception):  # A frozen one needs no copy, and may refuse.
                    state[key] = copy.copy(old)


def read_state(one: Any) -> Packed:
    return pack(state_of(one), type(one).__name__)


def pairs(mine: list[Any], theirs: list[Any], what: str) -> list[tuple[Any, Any]]:
    if len(mine) != len(theirs):
        raise ValueError(
            f"this rank passed other objects to elastic() than the running ranks did: the number "
            f"of {what} is {len(mine)} here, and {len(theirs)} there. Give all nodes the same "
            "script and model settings"
        )
    return list(zip(mine, theirs, strict=True))
