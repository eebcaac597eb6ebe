"""Holds back the new workers of a node that the training network has cut off.

They would only pause the other nodes, and use up --max-restarts.
"""

import math
import time
from collections.abc import Callable
from typing import NamedTuple

from rdzv.errors import JoinTimeout
from rdzv.interfaces import TrainingAddress
from rdzv.torch.inprocess.agent.network import ping
from rdzv.torch.inprocess.agent.network.partition import Needs
from rdzv.torch.inprocess.agent.network.ruling import Watch
from rdzv.torch.inprocess.patience import CHECK_S, CUT_OFF_S
from rdzv_proto.messages import MemberPage

ASK_S = 10.0
"""Ask the server this often whether the others are still there. A whole rack may be asking."""

REMEMBERED_S = 3600.0
"""A port that has worked for this long was mended, or had a rare fault."""


def probation_s(given_up_at: list[float], now: float, limit_s: float) -> float:
    """Return how long the link must hold, after the node gave up for it at these earlier times.

    Each return of a port that flaps costs all nodes the timeout of a collective.
    """
    earlier = sum(now - at < REMEMBERED_S for at in given_up_at)
    return min(CUT_OFF_S * 2.0 ** (earlier - 1), limit_s / 2) if earlier else 0.0


class Isolation(NamedTuple):
    """What a node knows after a test has found it cut off."""

    watch: Watch
    needs: Needs
    address: Callable[[], TrainingAddress]

    def await_end(
        self,
        limit_s: float,
        steady_s: float,
        is_refused: Callable[[], bool],
        members: Callable[[], MemberPage | None],
        warn: Callable[[str], None],
    ) -> bool:
        """Wait until new workers are worth a try. Raise if the node's own link stays dead.

        Return True if it reaches the others. Unless the job needs it, the node must first do so
        for `steady_s` without a break.
        """
        if not steady_s and self._is_over():
            return True
        if not self.watch.sees_fault:
            limit_s /= 2  # Others that wait for this node give up after the whole time.
        warn(self._plan(limit_s, steady_s))
        deadline, ask_at, back_at = time.monotonic() + limit_s, 0.0, math.inf
        while time.monotonic() < deadline:
            time.sleep(CHECK_S)
            if is_refused():
                return back_at < math.inf
            is_back, now = self._is_over(), time.monotonic()
            back_at = min(back_at, now) if is_back else math.inf
            if now >= back_at + steady_s:
                return True
            if now >= ask_at and not self.address().fault:
                ask_at, page = now + ASK_S, members()
                if self._have_left(page) or (is_back and self._is_needed(page)):
                    return is_back
        if fault := self.address().fault:  # Silence proves less: the fault may be theirs.
            raise JoinTimeout(
                f"on this node, {fault}, and it has waited {limit_s:g} s for that (join_timeout)",
                "Check its cable and its switch port, and start this node again.",
            )
        return back_at < math.inf

    def _plan(self, limit_s: float, steady_s: float) -> str:
        if not self.watch.sees_fault:
            return f"this node cannot see when the fault ends, and tries again in {limit_s:g} s"
        if not steady_s:
            return f"new workers start when this node reaches the others, within {limit_s:g} s"
        return (
            "this node was cut off again. Unless the job needs it, new workers start when it has "
            f"reached the others for {steady_s:g} s without a break, within {limit_s:g} s"
        )

    def _have_left(self, page: MemberPage | None) -> bool:
        """A machine that is gone never answers. A drained one may be the one that is broken."""
        if page is None or len(page.members) < page.total:
            return False
        staying = {one.node_id for one in page.members if not one.drained}
        return staying.isdisjoint(one.name for one in self.watch.peers)

    def _is_needed(self, page: MemberPage | None) -> bool:
        """The participants come first on the page. Between two generations there are none."""
        if page is None or any(one.state == "participant" for one in page.members):
            return False
        others = [one for one in page.members if one.state != "warming" and not one.drained]
        return not self.needs.are_met_by(one.domain for one in others)

    def _is_over(self) -> bool:
        host, fault = self.address()
        if fault or not self.watch.sees_fault:
            return False
        peers = dict(enumerate(one for one in self.watch.peers if one.port))
        errors = ping.ping_all(peers, host, time.sleep)
        return not peers or any(errors.get(one) in (None, *self.watch.answers) for one in peers)
