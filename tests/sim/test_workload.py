"""Simulated members keep their pace. If they slowed down, the simulator would find less."""

import itertools
import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Literal

import pytest

from rdzv_proto.messages import AnyReply, AnyRequest, Barrier, Fence, Joined, KvAdd
from tests.sim.net import Clock
from tests.sim.workload import (
    CALM_FACTOR,
    KEY_TURN_S_MAX,
    TURN_S_MAX,
    WORKER_FACTOR,
    BarrierRules,
    Workload,
)

FENCE = Fence(1, 1)
MINE = Joined(fence=FENCE, group_rank=0, world_size=2, digest=b"", reason="all are here")


class _Slowest(random.Random):
    """Every pause is as long as it may be."""

    def uniform(self, a: float, b: float) -> float:
        return max(a, b)


class _Member:
    """Records the time of each request. Barriers return at once."""

    def __init__(self) -> None:
        self.clock = Clock()
        barrier_rules = BarrierRules()
        self.world: Any = SimpleNamespace(clock=self.clock, barrier_rules=barrier_rules, calm=False)
        self.client: Any = SimpleNamespace(frozen=False)
        self.run, self.met = "run", dict[Fence, float]()
        self.rng: random.Random = _Slowest(1)
        self.asked: list[tuple[float, AnyRequest]] = []
        self.workload: Workload

    def runs(self, mine: Joined) -> bool:
        return mine is MINE

    def ask(self, message: AnyRequest, done: Callable[[AnyReply], None]) -> None:
        self.asked.append((self.clock.now, message))
        if isinstance(message, Barrier):
            self.workload.waiting.clear()

    def pauses(self, kind: type[AnyRequest]) -> set[float]:
        """Return the pauses between requests of this kind that concern the whole generation."""
        times = [
            at
            for at, message in self.asked
            if type(message) is kind
            and getattr(message, "fence", None) == FENCE
            and not getattr(message, "members", None)
        ]
        return {round(b - a, 6) for a, b in itertools.pairwise(times)}


def _plays(of: Literal["nodes", "workers"]) -> _Member:
    member = _Member()
    member.workload = Workload(member, MINE, of)
    return member


@pytest.mark.parametrize(("of", "longer"), [("nodes", 1.0), ("workers", WORKER_FACTOR)])
def test_turns_come_as_often_after_a_minute_as_at_first(
    of: Literal["nodes", "workers"], longer: float
) -> None:
    member = _plays(of)
    member.clock.run_until(60)
    assert member.pauses(Barrier) == {TURN_S_MAX * longer}
    assert member.pauses(KvAdd) == {KEY_TURN_S_MAX * longer}


def test_only_key_operations_slow_down_after_the_last_fault() -> None:
    member = _plays("nodes")
    member.clock.run_until(1)
    member.world.calm = True
    member.clock.run_until(60)
    assert member.pauses(Barrier) == {TURN_S_MAX}
    assert member.pauses(KvAdd) == {KEY_TURN_S_MAX * CALM_FACTOR}
