"""NCCL unique ids for programs that create their own communicators.

    with g.nccl_comm("dp", rank=r, nranks=n) as h:
        comm = init(h.id)

One rank mints the id, and all ranks get the same bytes. If a rank fails, the others get an error.
"""

from rdzv.nccl.communicator import AsyncNcclComm, AsyncUniqueIds, NcclComm, UniqueIds

__all__ = ["AsyncNcclComm", "AsyncUniqueIds", "NcclComm", "UniqueIds"]
