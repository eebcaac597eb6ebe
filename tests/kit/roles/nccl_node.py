"""A node that takes part in NCCL communicators. It reports fingerprints, never the ids."""

import hashlib
import os
import time
from functools import partial
from typing import Any

from rdzv import RdzvError
from rdzv_proto.messages import Done, NcclPut
from tests.kit.fake_rank import FakeRank, RingError
from tests.kit.roles import report
from tests.kit.roles.node import NodeRole
from tests.kit.wait import until


def made_up(seed: int, size: int) -> bytes:
    """Return random-looking bytes that include NULs."""
    raw = hashlib.shake_256(b"%d" % seed).digest(size)
    return raw[:5] + b"\0\0" + raw[7:]


def fingerprint(ids: list[bytes]) -> str:
    return hashlib.sha256(b"".join(ids)).hexdigest()


def _mint(when: str | None, seed: int, size: int) -> bytes:
    report("minting")
    until(lambda: when is None or os.path.exists(when), 120, "the test allows the minting")
    report("minted")
    return made_up(seed, size)


class NcclNode(NodeRole):
    def do_put(self, group: str, rank: int, seed: int, size: int) -> None:
        """Publish an id without being asked to, as a buggy program would."""
        fence, raw = self._generation.fence, made_up(seed, size)
        request = NcclPut(fence=fence, group=group, attempt=0, rank=rank, index=0, id=raw)
        self._client._calls.ask(request, Done, 10)

    def do_comm(self, ring: bool = True, ready: bool = True, **options: Any) -> None:
        """Get the ids, close a `ring` of fake ranks with them, and confirm that it is `ready`.

        The options are those of `nccl_comm`, except that `mint` holds arguments for `made_up`, and
        `mint_when` names a file that the minting waits for.
        """
        g, began = self._generation, time.monotonic()
        rank = options.setdefault("rank", g.rank)
        if "mint" in options:
            options["mint"] = partial(_mint, options.pop("mint_when", None), **options["mint"])
        try:
            comm = g.nccl_comm(**options)
            comm.on_revoked(lambda why: report("revoked", why=why))
            ids = comm.__enter__().unique_ids
            report("ids", fingerprint=fingerprint(ids.raw), number=ids.generation)
            if ring:
                met = FakeRank(rank, options["nranks"], ids.raw, ids.nccl_version).join()
                report("ring", met=met)
            if ready:
                comm.__exit__(None, None, None)
                report("ready", attempt=ids.attempt)
        except (RdzvError, RingError) as error:
            took_s = time.monotonic() - began
            report("failed", error=type(error).__name__, message=str(error), took_s=took_s)


def main(endpoint: str, **options: Any) -> None:
    NcclNode(endpoint, **options).serve()
