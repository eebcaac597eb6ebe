"""What the nodes of a generation tell each other, and what all of them conclude from it."""

import zlib
from typing import NamedTuple

import msgspec

from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.channel import Did
from rdzv.torch.inprocess.patience import PROGRESS_STEPS
from rdzv.torch.workers import Workers
from rdzv_proto import bounds
from rdzv_proto.messages import Released

PAUSE_KEY = "rdzv/elastic/pause"
"""A node that wants to leave sets this key of the generation. All nodes wait for it."""

STATE_KEY = "rdzv/elastic/state"
"""A node sets this key of the generation once its workers have entered it with the state.
For a part of a model, `state_key` adds its name.
"""

NAMED_MAX = 4
"""A reason is one sentence, however many nodes it is about."""


class NodeShape(NamedTuple):
    """What a node tells the others at the start of a generation."""

    role: str
    workers: int
    survivor: bool = False
    """Its workers were in the last generation."""
    broke: bool = False
    """One of them saw a collective fail there."""
    trained: bool = False
    """Before that, it had made `PROGRESS_STEPS` steps."""
    busy: bool = False
    """One of them never entered that world, so its failure says nothing new."""
    late: bool = False
    """They did not connect to the other ranks in time."""
    new: str = ""
    """Its node id, if its workers have yet to get the job's state."""


bounds.decoder(NodeShape)


def shape_of(pool: Pool, new_name: str, *, survivor: bool, late: bool) -> NodeShape:
    """Describe this node by what its workers have said in the last world."""
    place, broken = pool.workers[0].place, pool.first(Did.BREAK)
    trained = broken is not None and (broken[1].steps or 0) >= PROGRESS_STEPS
    busy = survivor and pool.silent(Did.ENTER) is not None
    return NodeShape(
        place.role, place.local_size, survivor, broken is not None, trained, busy, late, new_name
    )


def state_key(pool: Pool) -> str:
    """Name the state that this node's workers have restored. Only its replicas can replace them."""
    shards = sorted({worker.shard for worker in pool.workers} - {""})
    return f"{STATE_KEY}/{zlib.crc32(repr(shards).encode())}" if shards else STATE_KEY


def ranks_of(shapes: list[NodeShape], group_rank: int, local_rank: int) -> dict[str, int]:
    """Number a worker as torchrun does."""
    role, before = shapes[group_rank].role, shapes[:group_rank]
    return {
        "RANK": sum(node.workers for node in before) + local_rank,
        "WORLD_SIZE": sum(node.workers for node in shapes),
        "GROUP_RANK": group_rank,
        "GROUP_WORLD_SIZE": len(shapes),
        "ROLE_RANK": sum(node.workers for node in before if node.role == role) + local_rank,
        "ROLE_WORLD_SIZE": sum(node.workers for node in shapes if node.role == role),
    }


def workers_of(by_pid: dict[int, dict[str, int]], shapes: list[NodeShape]) -> Workers:
    """`by_pid` has the result of `ranks_of` for each of this node's workers."""
    ranks = {pid: one["RANK"] for pid, one in by_pid.items()}
    return Workers(ranks, len(ranks), sum(node.workers for node in shapes))


def newcomers(shapes: list[NodeShape]) -> str:
    """Name the new nodes, unless all are new. They are the first suspects if a world fails."""
    new = [node.new for node in shapes if node.new]
    return "" if len(new) == len(shapes) else names_of(new)


def names_of(names: list[str]) -> str:
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more


def payloads[T](meeting: Released, kind: type[T]) -> list[T]:
    return [msgspec.msgpack.decode(payload or b"", type=kind) for payload in meeting.payloads]
