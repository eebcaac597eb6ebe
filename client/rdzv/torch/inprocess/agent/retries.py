"""Counts the worlds in a row that fail although no node is lost, and paces the next try."""

import math

from rdzv.torch.inprocess.agent.entry import Limit
from rdzv.torch.inprocess.agent.shapes import NodeShape
from rdzv.torch.inprocess.patience import RETRY_DELAYS_S


class Retries:
    """Serves one group of workers. All nodes count alike, because they see the same shapes."""

    def __init__(self) -> None:
        self._connect_by = math.inf
        self._has_begun = True
        """The workers got the last generation's world. One that was skipped has not failed."""
        self.count = 0
        self.is_late = False
        """These workers did not connect to the other ranks of the last world in time."""

    def note_generation(self, shapes: list[NodeShape], last_size: int) -> None:
        has_begun, self._has_begun = self._has_begun, False
        same = last_size == len(shapes) and all(node.survivor for node in shapes)
        if not same or not any(node.broke for node in shapes):
            self.count = 0
            return
        before = 0 if any(node.trained for node in shapes) else self.count
        self.count = before + (has_begun and not any(node.busy for node in shapes))

    def suspects_network(self, shapes: list[NodeShape]) -> bool:
        """One failed collective may have any cause. Return True if the next world failed too."""
        if len(shapes) == 1 or any(node.busy for node in shapes):
            return False
        return self.count + any(node.late for node in shapes) > 1

    def delay_s(self, shapes: list[NodeShape]) -> float:
        """Return how long to wait after a world that could not connect. A slow one has waited."""
        was_slow = any(node.late or node.busy for node in shapes)
        return 0.0 if was_slow else RETRY_DELAYS_S.get(self.count, 0.0)

    def begin_world(self) -> None:
        self._has_begun = True
        self.restart_clock()

    def restart_clock(self) -> None:
        """Let the time to connect begin anew."""
        self.is_late, self._connect_by = False, math.inf

    def exceeded(self, now: float, timeout_s: float) -> Limit | None:
        """Return the time to connect if it is over. It counts from the first call in this world,
        and doubles with each failure, in case a large world is only slow.
        """
        limit = Limit(timeout_s * 2**self.count, "pause_timeout")
        self._connect_by = min(self._connect_by, now + limit.seconds)
        self.is_late = now >= self._connect_by
        return limit if self.is_late else None
