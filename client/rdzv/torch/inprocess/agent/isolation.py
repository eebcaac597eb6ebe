"""Holds back the new workers of a node that the training network has cut off.

They would only pause the other nodes, and use up --max-restarts.
"""

import time
from collections.abc import Callable
from typing import NamedTuple

from rdzv.errors import JoinTimeout
from rdzv.interfaces import TrainingAddress
from rdzv.torch.inprocess.agent import ping
from rdzv.torch.inprocess.agent.partition import PingTarget
from rdzv.torch.inprocess.patience import CHECK_S
from rdzv_proto.messages import MemberPage

ASK_S = 10.0
"""Ask the server this often whether the others are still there. A whole rack may be asking."""


class Isolation(NamedTuple):
    """What a node knows after a test has found it cut off."""

    unreached: list[PingTarget]
    """Some of the nodes that have gone on without it."""
    sees_fault: bool
    """Its own link or pings have failed. It cannot see a firewall that only lets nothing in."""
    address: Callable[[], TrainingAddress]

    def await_end(
        self,
        limit_s: float,
        is_refused: Callable[[], bool],
        members: Callable[[], MemberPage | None],
        warn: Callable[[str], None],
    ) -> None:
        """Return when new workers are worth a try. Raise if the node's own link stays dead."""
        if self._is_over():
            return
        if self.sees_fault:
            warn(f"new workers start when this node reaches the others, within {limit_s:g} s")
        else:
            limit_s /= 2  # Others that wait for this node give up after the whole time.
            warn(f"this node cannot see when the fault ends, and tries again in {limit_s:g} s")
        deadline, ask_at = time.monotonic() + limit_s, 0.0
        while time.monotonic() < deadline:
            time.sleep(CHECK_S)
            if is_refused() or self._is_over():
                return
            if time.monotonic() >= ask_at and not self.address().fault:
                ask_at = time.monotonic() + ASK_S
                if self._have_left(members()):
                    return
        if fault := self.address().fault:  # Silence proves less: the fault may be theirs.
            raise JoinTimeout(
                f"on this node, {fault}, and it has waited {limit_s:g} s for that (join_timeout)",
                "Check its cable and its switch port, and start this node again.",
            )

    def _have_left(self, page: MemberPage | None) -> bool:
        """A machine that is gone never answers. A drained one may be the one that is broken."""
        if page is None or len(page.members) < page.total:
            return False
        staying = {one.node_id for one in page.members if not one.drained}
        return staying.isdisjoint(one.name for one in self.unreached)

    def _is_over(self) -> bool:
        """A refusal is an answer too. The others close their ports with their workers."""
        host, fault = self.address()
        if fault or not self.sees_fault:
            return False
        peers = dict(enumerate(one for one in self.unreached if one.port))
        errors = ping.ping_all(peers, host, time.sleep)
        return not peers or any(errors.get(one, ping.REFUSED) == ping.REFUSED for one in peers)
