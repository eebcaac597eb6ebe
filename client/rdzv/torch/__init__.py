"""The PyTorch integration: the torchrun plug-in, elastic training, `rdzv://`, and a `Store`.

    from rdzv.torch import RdzvStore, current_generation, elastic
    import rdzv.torch.init_method  # registers rdzv:// with init_process_group

Imports are lazy, because every torchrun loads this package for the plug-in's entry point, whatever
its backend.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rdzv.torch.dist_store import RdzvStore
    from rdzv.torch.init_method import current_generation
    from rdzv.torch.inprocess.worker.loop import elastic
    from rdzv.torch.inprocess.worker.reconfigure import (
        reconfigure_needed,
        reconfigure_store,
        rendezvous_reconfigure,
    )
    from rdzv.torch.inprocess.worker.world import World

__all__ = [
    "RdzvStore",
    "World",
    "current_generation",
    "elastic",
    "reconfigure_needed",
    "reconfigure_store",
    "rendezvous_reconfigure",
]

_HOMES = {
    "RdzvStore": "dist_store",
    "World": "inprocess.worker.world",
    "current_generation": "init_method",
    "elastic": "inprocess.worker.loop",
    "reconfigure_needed": "inprocess.worker.reconfigure",
    "reconfigure_store": "inprocess.worker.reconfigure",
    "rendezvous_reconfigure": "inprocess.worker.reconfigure",
}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_HOMES[name]}"), name)
