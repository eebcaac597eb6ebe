"""The nodes that were refused lately. They are only shown in the status, and are not stored."""

from collections import OrderedDict
from collections.abc import Container, Iterator
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from rdzv_proto.messages import RefusedNode

NODES_PER_RUN_MAX = 32
"""If more nodes are refused, they have a common cause, and these show it."""

RECENT_IDS_MAX = 128
"""A peer without a token can name any number of runs. At the longest texts this is 20 MB."""

NODES_PER_OLDER_RUN_MAX = 4
"""A run keeps these when its id is no longer recent. For all runs this is another 20 MB."""

SHOWN_S = 3_600.0
"""This is several times the default join timeout."""

HOSTS_MAX = 16_384
"""This many addresses with a refused certificate are more than the largest world, and take 5 MB."""

_Nodes = dict[str, tuple[float, RefusedNode]]


class RefusedNodes:
    """The latest refusal of each node, by run id.

    What happens to a run's rows never depends on which other runs exist. A tenant could see that.
    """

    def __init__(self) -> None:
        self._recent: dict[str, _Nodes] = {}
        self._older: dict[str, _Nodes] = {}
        """Only runs that exist are in here, so made-up ids cannot push them out."""

    def add(self, now: float, row: RefusedNode, runs: Container[str]) -> None:
        nodes = self._recent.pop(row.run, None) or self._older.pop(row.run, {})
        self._recent[row.run] = nodes
        _, before = nodes.pop(row.node, (now, None))
        nodes[row.node] = (now, row if before is None else replace(row, count=before.count + 1))
        if len(nodes) > NODES_PER_RUN_MAX:
            del nodes[next(iter(nodes))]
        if len(self._recent) > RECENT_IDS_MAX:
            aged = next(iter(self._recent))
            rows = list(self._recent.pop(aged).items())
            if aged in runs:
                self._older[aged] = dict(rows[-NODES_PER_OLDER_RUN_MAX:])

    def remove(self, run_id: str, node: str) -> None:
        self._nodes(run_id).pop(node, None)

    def forget_run(self, run_id: str) -> None:
        self._older.pop(run_id, None)

    def run_ids(self) -> Iterator[str]:
        """Return the id with the newest refusal first."""
        return chain(reversed(self._recent), reversed(self._older))

    def show(self, now: float, run_id: str) -> list[RefusedNode]:
        """Return the rows of a run, newest first."""
        rows = reversed(self._nodes(run_id).values())
        return [replace(r, age_ms=round(1000 * (now - at))) for at, r in rows if now - at < SHOWN_S]

    def _nodes(self, run_id: str) -> _Nodes:
        return self._recent.get(run_id) or self._older.get(run_id, {})


class RefusedCertificate(NamedTuple):
    """When the server last refused a certificate from an address, and why."""

    at: float
    reason: str


class RefusedCertificates:
    """The latest refusal of a certificate, by the address from which it came."""

    def __init__(self) -> None:
        self._hosts: OrderedDict[str, RefusedCertificate] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(self._hosts)

    def add(self, now: float, host: str, reason: str) -> None:
        self._hosts[host] = RefusedCertificate(now, reason)
        self._hosts.move_to_end(host)
        if len(self._hosts) > HOSTS_MAX:
            self._hosts.popitem(last=False)

    def since(self, host: str, start: float) -> RefusedCertificate | None:
        found = self._hosts.get(host)
        return found if found is not None and found.at >= start else None
