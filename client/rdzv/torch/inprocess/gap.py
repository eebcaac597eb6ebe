"""Covers the time between two worlds, in which a worker has no process group.

The script's cleanup could not ask for its rank then, and `dcp.save` would take the worker for the
whole job, and write its shard as a complete model.
"""

import contextlib
import os
import re
import warnings
from typing import Any, cast

import torch.distributed as dist

BACKEND = "rdzv_ended"

_COLLECTIVE = re.compile("_?(all|barrier|monitored_barrier|broadcast|gather|reduce|scatter)")
COLLECTIVES = tuple(filter(_COLLECTIVE.match, vars(dist.ProcessGroup)))

_LONE_SAVE = re.compile(".*assuming the intent is to save in a single process", re.IGNORECASE)
"""torch warns with these words before it writes anything."""


def _refuse(*_: object, **__: object) -> None:
    raise dist.DistBackendError("the world has ended, and this worker is stopping")


_DeadGroup = type("_DeadGroup", (dist.ProcessGroup,), dict.fromkeys(COLLECTIVES, _refuse))
"""It has no backend, so all other communication fails too."""


def install_dead_group(rank: int, size: int) -> None:
    """Give a stopping worker a default group that has its old rank, and whose collectives fail."""
    os.environ.pop("TORCH_DIST_INIT_BARRIER", None)
    dist.Backend.register_backend(BACKEND, lambda *_: _DeadGroup(rank, size), devices=["cpu"])
    dist.init_process_group(BACKEND, store=dist.HashStore(), rank=rank, world_size=size)


def refuse_lone_saves() -> None:
    """No group can stand in while the next one is created, and a signal handler may save then."""
    warnings.filterwarnings("error", _LONE_SAVE.pattern)


def allow_lone_saves() -> None:
    with contextlib.suppress(ValueError):
        cast("Any", warnings.filters).remove(("error", _LONE_SAVE, Warning, None, 0))
