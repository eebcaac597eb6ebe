"""Plays many seeds, in several processes if asked, and counts what happened in each."""

import gc
import multiprocessing
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tests import nextversion
from tests.sim.check.verdict import Verdict
from tests.sim.world import Mode, World

CHUNK = 8
"""How many seeds a process takes at once."""


@dataclass(frozen=True)
class Case:
    seed: int
    mode: Mode

    @property
    def command(self) -> str:
        return f"python -m tests.sim --mode {self.mode.value} --seed {self.seed} --trace"


@dataclass(frozen=True)
class Outcome:
    case: Case
    hash: str
    violation: str
    counts: Counter[str]
    took_s: list[float]
    """In liveness mode, how long each healed quorum needed to pass a barrier."""


def play(case: Case) -> Outcome:
    world = World(case.seed, case.mode)
    violation = ""
    try:
        world.play()
    except Exception as error:  # noqa: BLE001 (the core must never raise)
        violation = f"{type(error).__name__}: {error}"
    verdict = world.verdict or Verdict()
    done = Counter(op.op for op in world.recorder.history() if op.ok and op.key == "log")
    counts = {
        "seeds": 1,
        "events": world.clock.steps,
        "faults": world.faults,
        "virtual seconds": round(world.clock.now),
        "generations": world.rules.generations,
        "barrier releases": world.barrier_rules.releases,
        "barrier failures": world.barrier_rules.failures,
        "appends": done["append"],
        "reads": done["get"],
        "unique ids": world.id_rules.delivered,
        "next-version connections": world.server.agreed[nextversion.V2.number],
        "checked operations": verdict.ops,
        "undecided keys": len(verdict.undecided),
        "violations": int(bool(violation)),
    }
    took_s = [one.took_s for one in world.quorums if one.took_s is not None]
    return Outcome(case, world.hash, violation, Counter(counts), took_s)


def cases(first: int, last: int, modes: Iterable[Mode]) -> list[Case]:
    return [Case(seed, mode) for mode in modes for seed in range(first, last + 1)]


def play_all(todo: list[Case], jobs: int) -> Iterator[Outcome]:
    """Yield the outcomes in the order of the cases."""
    if jobs <= 1 or len(todo) <= CHUNK:
        yield from map(play, todo)
        return
    with multiprocessing.get_context("spawn").Pool(jobs, gc.freeze) as pool:
        yield from pool.imap(play, todo, CHUNK)
