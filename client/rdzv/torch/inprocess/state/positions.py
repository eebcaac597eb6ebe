"""Reads and loads the position of a torchdata loader without starting it.

Such a loader goes to a loaded position when it is iterated, and starts if asked for its state
before. That start would run the script's sampler before there is a world, start processes, and use
up or overtake the loaded position.
"""

import contextlib
import logging
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from functools import cache, partialmethod
from typing import Any

import torch

log = logging.getLogger("rdzv")

BEGINNING, GENERATORS = "rdzv_beginning", "rdzv_generators"
"""We add these keys to the state of a StatefulDataLoader. The first marks one that is idle."""


@contextlib.contextmanager
def loaders_left_idle() -> Iterator[None]:
    """Replace the methods in torchdata's classes, since any object may hide or extend a loader."""
    if (stateful := sys.modules.get("torchdata.stateful_dataloader")) is not None:
        _watch_loads(stateful.StatefulDataLoader)
    with contextlib.ExitStack() as stack:
        for module, name, read in (
            ("torchdata.stateful_dataloader", "StatefulDataLoader", _read),
            ("torchdata.nodes", "Loader", _read_nodes),
        ):
            if (kind := getattr(sys.modules.get(module), name, None)) is not None:
                stack.callback(setattr, kind, "state_dict", vars(kind)["state_dict"])
                kind.state_dict = partialmethod(read, kind.state_dict)
        yield


def _read(loader: Any, read: Callable[[Any], Any]) -> Any:
    if (state := getattr(loader, "next_iter_state", None)) is None:
        is_idle = getattr(loader, "_iterator", ...) is None
        state = {"_num_yielded": 0, BEGINNING: True} if is_idle else read(loader)
    return {**state, GENERATORS: [one and one.get_state() for one in _generators(loader)]}


@cache
def _watch_loads(kind: Any) -> None:
    """This change stays. The script loads checkpoints, and a loader's owner may hand it the state
    only when it is read.
    """
    kind.load_state_dict = partialmethod(_load, kind.load_state_dict)


def _load(loader: Any, load: Callable[[Any, Any], None], state_dict: Any) -> None:
    _watch_old_iterator(loader)
    if state_dict and GENERATORS in state_dict:
        for generator, state in zip(_generators(loader), state_dict[GENERATORS], strict=False):
            if generator is not None and state is not None:
                generator.set_state(state)
        state_dict = {key: value for key, value in state_dict.items() if key != GENERATORS}
    if state_dict and BEGINNING in state_dict:
        # torchdata keeps an earlier position when it gets an empty one.
        state_dict, loader.next_iter_state = {}, None
    load(loader, state_dict)


def _watch_old_iterator(loader: Any) -> None:
    """Warn if the script goes on with the iterator that torchdata drops when it loads a state."""
    if (iterator := getattr(loader, "_iterator", None)) is not None:
        # Its processes must end as soon as the script drops it too.
        dropped = weakref.proxy(iterator)

        def next_data() -> Any:
            vars(dropped).pop("_next_data", None)
            if threading.current_thread() is threading.main_thread():  # Another may be a leftover.
                log.warning(
                    "rdzv: the script goes on with an old iterator of its loader. That does not "
                    "follow the job's position, and later checkpoints do not follow the iterator. "
                    "Call iter(loader) inside the loop"
                )
            return dropped._next_data()

        iterator._next_data = next_data


def _generators(loader: Any) -> list[torch.Generator | None]:
    """All ranks must shuffle alike. A sampler may have no generator, or none until it runs."""
    samplers: dict[int, Any] = {}
    for sampler in (loader.sampler, loader.batch_sampler):
        inner = sampler
        while inner is not None and id(inner) not in samplers:
            samplers[id(inner)] = inner
            inner = getattr(inner, "sampler", None)
    found = (getattr(one, "generator", None) for one in samplers.values())
    return [one if isinstance(one, torch.Generator) else None for one in found]


def _read_nodes(loader: Any, read: Callable[[Any], Any]) -> Any:
    if (loaded := getattr(loader, "_next_iter_state_dict", None)) is not None:
        return loaded
    return {"root": None, "num_yielded": 0} if getattr(loader, "_it", ...) is None else read(loader)
