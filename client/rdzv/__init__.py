"""The rdzv client. It gathers the nodes of a training job, and regroups them when one fails.

    from rdzv import Client

    with Client("host:29500", run="llama", min_nodes=2, max_nodes=4) as client:
        g = client.join(timeout=600)
        print(g.rank, g.world_size)

Importing this package is cheap, because its modules are loaded on first use.
"""

import importlib
import logging
from typing import TYPE_CHECKING

from rdzv_proto import __version__

if TYPE_CHECKING:
    from rdzv import errors
    from rdzv.aio import AsyncClient, AsyncGeneration
    from rdzv.blocking import Client, Generation, Worker
    from rdzv.errors import RdzvError
    from rdzv.generation import EndedFlag, Member
    from rdzv.kv import AsyncKv, Kv
    from rdzv.operations import KeyEntry, Meeting, Swapped

__all__ = [
    "AsyncClient",
    "AsyncGeneration",
    "AsyncKv",
    "Client",
    "EndedFlag",
    "Generation",
    "KeyEntry",
    "Kv",
    "Meeting",
    "Member",
    "RdzvError",
    "Swapped",
    "Worker",
    "__version__",
    "errors",
]

_HOME = {
    "AsyncClient": "aio",
    "AsyncGeneration": "aio",
    "AsyncKv": "kv",
    "Client": "blocking",
    "Generation": "blocking",
    "Kv": "kv",
    "Worker": "blocking",
    "EndedFlag": "generation",
    "KeyEntry": "operations",
    "Meeting": "operations",
    "Member": "generation",
    "Swapped": "operations",
    "RdzvError": "errors",
}

logging.getLogger("rdzv").addHandler(logging.NullHandler())


def __getattr__(name: str) -> object:
    if name == "errors":
        return importlib.import_module("rdzv.errors")
    home = _HOME.get(name)
    if home is None:
        raise AttributeError(f"module 'rdzv' has no attribute {name!r}")
    return getattr(importlib.import_module(f"rdzv.{home}"), name)
