"""The rdzv client. It gathers the nodes of a training job, and regroups them when one fails.

    from rdzv import Client

    with Client("host:29500", run="llama", min_nodes=2, max_nodes=4) as client:
        g = client.join(timeout=600)
        print(g.rank, g.world_size)

Importing this package is cheap, because its modules are loaded on first use.
"""

import logging

from rdzv_proto import __version__
lazy from rdzv import errors
lazy from rdzv.aio import AsyncClient, AsyncGeneration
lazy from rdzv.blocking import Client, Generation, Worker
lazy from rdzv.errors import RdzvError
lazy from rdzv.generation import EndedFlag, Member
lazy from rdzv.kv import AsyncKv, Kv
lazy from rdzv.operations import KeyEntry, Meeting, Swapped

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


logging.getLogger("rdzv").addHandler(logging.NullHandler())
