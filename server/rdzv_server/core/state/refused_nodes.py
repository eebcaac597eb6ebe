"""The nodes that were refused lately. They are only shown in the status, and are not stored."""

from collections.abc import Container
from itertools import islice

from msgspec.structs import replace

from rdzv_proto.messages import RefusedNode

NODES_PER_RUN_MAX = 32
"""If more nodes are refused, they have a common cause, and these show it."""

RUN_IDS_MAX = 256
"""A peer without a token can name any number of runs. At the longest texts this is 40 MB."""

RECENT_IDS_MAX = RUN_IDS_MAX // 2
"""A made-up id lasts until this many others were named, whether or not those exist. Otherwise a
tenant could tell from the eviction of its own rows which runs there are.
"""

SHOWN_S = 3_600.0
"""This is several times the default join timeout."""


class RefusedNodes:
    """The latest refusal of each node, by run id. The least recent are evicted."""

    def __init__(self) -> None:
        self.of_run: dict[str, dict[str, tuple[float, RefusedNode]]] = {}

    def add(self, now: float, row: RefusedNode, runs: Container[str]) -> None:
        """Add a row. Made-up run ids are evicted before those in `runs`."""
        nodes = self.of_run[row.run] = self.of_run.pop(row.run, {})
        _, before = nodes.pop(row.node, (now, None))
        nodes[row.node] = (now, row if before is None else replace(row, count=before.count + 1))
        if len(nodes) > NODES_PER_RUN_MAX:
            del nodes[next(iter(nodes))]
        aged = next(islice(reversed(self.of_run), RECENT_IDS_MAX, None), None)
        if aged is not None and aged not in runs:
            del self.of_run[aged]
        if len(self.of_run) > RUN_IDS_MAX:
            del self.of_run[next(iter(self.of_run))]

    def remove(self, run_id: str, node: str) -> None:
        if run_id in self.of_run:
            self.of_run[run_id].pop(node, None)

    def show(self, now: float, run_id: str) -> list[RefusedNode]:
        """Return the rows of a run, newest first."""
        rows = reversed(self.of_run.get(run_id, {}).values())
        return [replace(r, age_ms=round(1000 * (now - at))) for at, r in rows if now - at < SHOWN_S]
