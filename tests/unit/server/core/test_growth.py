"""No cycle of requests may grow the core's state without end, however senseless it is.

Quotas count only what somebody has thought of. So this test weighs all that the tables refer to.
"""

import gc
import itertools
import math
import random
import sys
from collections.abc import Callable
from enum import Enum
from types import FunctionType, ModuleType
from typing import Any

import pytest

from rdzv_proto import messages as msg
from rdzv_server.core.rules.communicator_ends import RESENT_MAX
from rdzv_server.core.state import clock, communicators, history, runs, tables
from tests import lab as lab_module
from tests.ids import unique_id
from tests.lab import EPOCH, RUN, Lab, Node, policy

ROUNDS = 40
"""After this many rounds of a cycle, the shortened tables are full."""

SLACK_BYTES = 8 * ROUNDS
"""Less than one pointer for each round."""

LAUNCH = msg.Launch(script="train.py")


@pytest.fixture(autouse=True)
def short_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the tables that have a limit. The laboratory's checks would only cost time."""
    for module, name in (
        (clock, "STALE_MIN"), (communicators, "IDS_SEEN_MAX"), (history, "ENTRIES_PER_RUN_MAX"),
        (runs, "TRACE_LINES_MAX"), (tables, "FENCED_KEPT_MAX"), (tables, "TOMBSTONES_MAX"),
    ):  # fmt: skip
        monkeypatch.setattr(module, name, 4)
    for name in ("check_effects", "check_stored", "check_restored", "Monitor.check"):
        monkeypatch.setattr(f"{lab_module.__name__}.{name}", lambda *args: None)


def bytes_of(root: object) -> int:
    seen, found = {id(root)}, [root]
    for one in found:
        held = gc.get_referents(one) + (list(one) if isinstance(one, dict) else [])
        for other in held:
            if id(other) not in seen and not isinstance(
                other, type | ModuleType | FunctionType | Enum
            ):
                seen.add(id(other))
                found.append(other)
    return sum(map(sys.getsizeof, found))


class Tenant:
    """The nodes of one run, and its operator."""

    def __init__(
        self, min_nodes: int = 2, below_min: str = "wait", *, durable: bool = True
    ) -> None:
        self.lab, self.numbers = Lab(durable=durable), itertools.count(2)
        self.rules = policy(min_nodes, 2, below_min=below_min)
        self.nodes = [
            *self.lab.world("a", "b", rules=self.rules),
            self.lab.node("c", rules=self.rules),
        ]
        self.admin = self.lab.admin()

    def restart(self, node: Node) -> None:
        """The same node comes back as a new process."""
        new = self.lab.node(node.name, rules=self.rules, incarnation=next(self.numbers))
        if new.refused:  # A client hangs up then. A cycle may be over before the hello timeout.
            new.lose()
        self.nodes[self.nodes.index(node)] = new

    def operate(self, request: msg.AnyRequest) -> None:
        if self.admin.closed:
            self.admin = self.lab.admin()
        self.lab.send(self.admin, next(self.numbers), request)

    def use_an_id(self, node: Node, group: str = "dp") -> None:
        """Nobody becomes ready, so the id will be revoked."""
        fence, number = fence_of(node), next(self.numbers)
        which: dict[str, Any] = {"fence": fence, "group": group, "attempt": number}
        for rank in (0, 1):
            node.ask(msg.NcclGet(**which, rank=rank, nranks=2, timeout_ms=500, init_timeout_ms=0))
        node.ask(msg.NcclPut(**which, rank=0, index=0, id=unique_id(number)))
        self.lab.advance(0.01)

    def do(self, action: Action, index: int) -> None:
        node = self.nodes[index]
        if node.wire.closed and node.welcome is not None:
            node.resume()
        if node.wire.closed or node.refused:
            self.restart(node)
        if not (node := self.nodes[index]).wire.closed:
            node.ask(msg.Heartbeat(acknowledged=next(node.ids)))
            action(self, node)


def fence_of(node: Node) -> msg.Fence:
    joined = node.wire.last(msg.Joined)
    return joined.fence if joined else node.fence or msg.Fence(EPOCH, 1)


Action = Callable[[Tenant, Node], object]

ACTIONS: dict[str, Action] = {
    "join": lambda _, node: node.join(),
    "join anew": lambda _, node: node.join(again=False, timeout_ms=500),
    "join ready": lambda _, node: node.join(workers="ready", launch=LAUNCH, reason="it broke"),
    "join starting": lambda _, node: node.join(workers="starting", launch=LAUNCH),
    "leave": lambda _, node: node.leave(),
    "fail": lambda _, node: node.leave("failed", detail="it broke"),
    "go": lambda _, node: node.leave("drained"),
    "finish": lambda _, node: node.ask(msg.Finished(fence=fence_of(node))),
    "up": lambda _, node: node.ask(msg.WorkersUp(fence=fence_of(node), elastic=True)),
    "save": lambda _, node: node.ask(msg.Saving(for_ms=500)),
    "meet": lambda _, node: node.ask(msg.Barrier(fence=fence_of(node), name="b", timeout_ms=0)),
    "count": lambda _, node: node.ask(msg.Barrier(name="c", of="count", count=2, timeout_ms=0)),
    "set": lambda _, node: node.ask(msg.KvSet(fence=fence_of(node), key="k", value=b"v")),
    "use an id": Tenant.use_an_id,
    "lose": lambda _, node: node.lose(),
    "resume": lambda _, node: node.resume(),
    "restart": Tenant.restart,
    "drain": lambda t, node: t.operate(msg.Drain(run=RUN, nodes=[node.name], force=True)),
    "undrain": lambda t, node: t.operate(msg.Undrain(run=RUN, nodes=[node.name])),
    "wait": lambda t, _: t.lab.advance(0.3),
    "wait long": lambda t, _: t.lab.advance(2),
}


def check_cycle(tenant: Tenant, cycle: list[tuple[str, int]]) -> None:
    """Tables grow and shrink in leaps, so one stretch without growth is enough."""
    sizes = [-math.inf]
    for _ in range(4):
        for name, index in cycle * ROUNDS:
            tenant.do(ACTIONS[name], index)
        sizes.append(bytes_of(tenant.lab.core.tables))
        if sizes[-1] - sizes[-2] < SLACK_BYTES:
            return
    pytest.fail(f"{cycle} grows the state: {sizes[1:]}")


@pytest.mark.parametrize("seed", range(100))
def test_a_random_cycle_stops_growing_the_state(seed: int) -> None:
    rng = random.Random(seed)
    names = rng.choices([*ACTIONS, *["join"] * 5], k=rng.randint(2, 7))
    durable = rng.random() < 0.5
    tenant = Tenant(rng.choice((1, 2)), rng.choice(("wait", "stop")), durable=durable)
    check_cycle(tenant, [(name, rng.choice((0, 0, 1, 1, 2))) for name in names])


@pytest.mark.parametrize("end", ["leave", "fail", "go", "finish", "lose", "restart"])
def test_a_node_that_comes_and_goes_stops_growing_the_state(end: str) -> None:
    check_cycle(Tenant(), [("join", 0), (end, 0)])


def test_revocations_that_were_not_repeated_end_with_their_generation() -> None:
    def left_over(*, resumes: bool) -> int:
        tenant = Tenant()
        node = tenant.nodes[0]
        for number in range(10 * RESENT_MAX):
            tenant.use_an_id(node, f"{number:0100}")
        if resumes:
            node.resume()
        for one in tenant.nodes[:2]:
            one.join()
        return bytes_of(tenant.lab.core.tables)

    assert left_over(resumes=True) < left_over(resumes=False) + 10 * SLACK_BYTES
