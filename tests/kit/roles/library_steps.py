"""Steps of `worker` that attach to the generation of their agent."""

import contextlib
from typing import Any

from rdzv import Client
from rdzv.errors import BarrierBroken, SessionLost
from tests.kit import leaks
from tests.kit.fake_rank import FakeRank
from tests.kit.roles import report
from tests.kit.roles.nccl_node import fingerprint


def attach() -> dict[str, Any]:
    """Find the other workers through keys, and then at a barrier."""
    with Client.from_env() as client:
        leaks.note(client._engine.session.welcome.token)  # type: ignore[union-attr]
        g = client.generation
        if g.kv.add("workers") == g.world_size:
            g.kv.set("all", "here")
        g.kv.wait(["all"], timeout=60)
        met = len(g.barrier("start", payload=b"here", timeout=60).payloads)
        return {"rank": g.rank, "world": g.world_size, "fence": str(g.fence), "met": met}


def barriers() -> dict[str, Any]:
    """Gather, meet in a subgroup, and vote. This needs four workers."""
    with Client.from_env() as client:
        g = client.generation
        for number in (1, 2):
            meeting = g.barrier("x", payload=f"{number}/{g.rank}", timeout=60)
            assert meeting.round == number
            assert meeting.payloads == [b"%d/%d" % (number, rank) for rank in range(4)]
        if g.rank in (0, 3):
            assert g.barrier("pair", members=[0, 3], timeout=60).round == 1
        vote = g.barrier("vote", vote=g.rank != 2, timeout=60)
        assert (vote.committed, list(vote.against)) == (False, [2])
        return {"rank": g.rank}


def wait_alone() -> dict[str, Any]:
    """Rank 0 waits alone at a barrier, where the test pauses it. Afterwards all workers meet."""
    with Client.from_env() as client:
        g = client.generation
        g.barrier("start", timeout=60)
        if g.rank == 0:
            report("waits")
            try:
                g.barrier("alone", timeout=60)
            except (BarrierBroken, SessionLost) as lost:  # Either may be read first.
                report("lost", reason=str(lost), ended=g.ended.is_set())
        while True:
            with contextlib.suppress(SessionLost):  # It may be sent before the loss is known.
                g.barrier("end", timeout=60)
                return {"ended": g.ended.is_set()}


def ring() -> dict[str, Any]:
    """Close a ring of fake NCCL ranks."""
    with Client.from_env() as client:
        g = client.generation
        with g.nccl_comm("dp", rank=g.rank, nranks=g.world_size) as comm:
            ids = comm.unique_ids
            met = FakeRank(g.rank, g.world_size, ids.raw, ids.nccl_version).join()
        return {"rank": g.rank, "met": met, "fingerprint": fingerprint(ids.raw)}
