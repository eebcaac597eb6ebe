"""Ends a world as planned: all ranks stop after the same step, so that none of them is lost."""

import math
from collections.abc import Callable

from rdzv.blocking import Generation
from rdzv.engine.engine import Engine
from rdzv.torch.inprocess.agent.entry import EntryDeadline
from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.agent.requests import Requests
from rdzv.torch.inprocess.agent.shapes import payloads
from rdzv.torch.inprocess.channel import Did, Do
from rdzv.torch.inprocess.patience import AGREE_S, FOLLOW_S
from rdzv_proto import messages as msg

Until = Callable[..., bool]
"""Waits for a condition, and returns False if the world breaks or the time is up."""


class LastStep:
    """Serves one group of workers. `leaving` returns their reason to leave the job, if any."""

    def __init__(
        self,
        engine: Engine,
        pool: Pool,
        server: Requests,
        entry: EntryDeadline,
        leaving: Callable[[], str],
    ) -> None:
        self._engine, self._pool, self._server = engine, pool, server
        self._entry, self._leaving = entry, leaving
        self.none_stays = False
        """No node of the world will be left to carry its state on."""

    def reach(
        self, generation: Generation, until: Until, reason: str, timeout_s: float, *, is_new: bool
    ) -> None:
        """Let every rank catch up with the one that is furthest, and stop there.

        A node that `is_new` has joined a running job, and has yet to get its state.
        """
        pool = self._pool
        pool.order(Do.HOLD)
        if not until(lambda: not pool.silent(Did.HOLD), timeout_s):
            return
        begun = [worker.said[Did.HOLD].steps for worker in pool.workers]
        is_empty = is_new and self._leaving()  # It has nothing to hand over.
        if None in begun or is_empty:  # No step says where to stop, or gives other signals time.
            self._entry.is_cut_short = generation.ended.kind == "scale_up"
            if not self._entry.is_cut_short:
                until(self._leaving, FOLLOW_S / 2)
                self._ask_who_stays(generation, until)
            return
        # One step in each world keeps the job going while changes follow each other.
        own = max([1, *filter(None, begun)]), bool(self._leaving())
        meeting = self._server.meet(generation, "last-step", own)
        limit_s = min(timeout_s, AGREE_S if self._leaving() else math.inf)
        if until(meeting.is_set, limit_s) and isinstance(meeting.value, msg.Released):
            said = payloads(meeting.value, tuple[int, bool])
            self.none_stays = all(leaves for _, leaves in said)
            pool.order(Do.STOP_AFTER, reason, max(step for step, _ in said), leaves=own[1])
            # An evaluation may last hours. A hang ends with the timeout of a collective, and a node
            # that is leaving has its own deadline. An operator may drain a node because it hangs.
            until(lambda: pool.first(Did.PAUSE) or self._engine.view.draining)
            if until(lambda: pool.first(Did.PAUSE), timeout_s):
                until(lambda: not pool.silent(Did.PAUSE), FOLLOW_S)
            if any(leaves for _, leaves in said):
                self._ask_who_stays(generation, until)

    def _ask_who_stays(self, generation: Generation, until: Until) -> None:
        """The others may have got their signals just after the first node did."""
        if not self.none_stays:
            meeting = self._server.meet(generation, "stopped", bool(self._leaving()), FOLLOW_S)
            until(meeting.is_set, FOLLOW_S)
            if isinstance(meeting.value, msg.Released):
                self.none_stays = all(payloads(meeting.value, bool))
