"""Plays seeds in every mode, and tests the simulator itself."""

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import AnyReply, Error, Fence, Released
from rdzv_server.core.state.runs import Run
from tests.sim.campaign import Case, cases, play
from tests.sim.workload import BarrierRules
from tests.sim.world import Mode, World

SLICE = 20
"""The seeds of one slow test. Small slices spread evenly over the workers."""

SEEDS = dict.fromkeys(Mode, 500) | {
    Mode.LONG: 40,
    Mode.OPERATED: 100,
    Mode.ELASTIC: 200,
    Mode.SIGNALLED: 60,
}

REGRESSIONS = {
    "lost join was refused": Case(2, Mode.STEADY),
    "replaced process fenced its successor": Case(5, Mode.STEADY),
    "executed write was reported as not executed": Case(87, Mode.STEADY),
    "server with an earlier clock was ignored": Case(22, Mode.CRASHES),
    "earlier clock after a lost session": Case(10412, Mode.CRASHES),
    "earlier clock after a lost welcome": Case(20806, Mode.CRASHES),
    "id was accepted again after a restart": Case(0, Mode.DURABLE),
    "repeated put raised after a restart": Case(15, Mode.DURABLE),
    "deadline of an opening store starved the others": Case(435, Mode.DURABLE),
    "pause after an unanswered hello outlasted the grace": Case(33767, Mode.DURABLE),
    "pause after a reset hello outlasted the grace": Case(40194, Mode.DURABLE),
    "false alarm during a long stall": Case(41198, Mode.CRASHES),
    "false alarm on a reply of an earlier server": Case(72095, Mode.CRASHES),
    "false alarm when an older process came back": Case(34902, Mode.LIVENESS),
}
"""Seeds that once failed. Histories change with the simulator, so add a mutant for a fault too."""

ROOT = Path(__file__).parents[2]


def check_seeds(mode: Mode, first: int, count: int) -> None:
    totals: Counter[str] = Counter()
    for case in cases(first, first + count - 1, [mode]):
        one = play(case)
        assert not one.violation, f"{case.command}: {one.violation}"
        totals.update(one.counts)
    # A world in which nothing happens would pass too.
    assert min(totals["faults"], totals["reads"]) > 10 * count
    assert min(totals["generations"], totals["barrier releases"], totals["unique ids"]) > count


@pytest.mark.parametrize("mode", Mode)
def test_the_first_seeds_break_no_rule(mode: Mode) -> None:
    check_seeds(mode, 0, 4)


@pytest.mark.slow
@pytest.mark.timeout(400)  # It only computes, and may share its core with ten torch workers.
@pytest.mark.parametrize(
    ("mode", "first"),
    [(mode, first) for mode, count in SEEDS.items() for first in range(0, count, SLICE)],
)
def test_no_seed_breaks_a_rule(mode: Mode, first: int) -> None:
    check_seeds(mode, first, SLICE)


@pytest.mark.slow
def test_s34_some_histories_mix_two_protocol_versions() -> None:
    counts = [play(case).counts["next-version connections"] for case in cases(0, 9, [Mode.CRASHES])]
    assert sum(counts) > 10
    assert 0 in counts


@pytest.mark.parametrize("case", REGRESSIONS.values(), ids=list(REGRESSIONS))
def test_a_seed_that_once_failed_passes(case: Case) -> None:
    assert not play(case).violation, case.command


@pytest.mark.slow
@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_a_seed_has_the_same_history_in_any_process(hash_seed: str) -> None:
    """Neither Python's hash seed, nor the number of jobs, nor earlier histories change it."""
    path = os.pathsep.join(str(ROOT / name) for name in ("server", "client", "proto", "."))
    output = subprocess.check_output(
        [sys.executable, "-m", "tests.sim", "--all", "--seeds=40-42", "--hashes", "--jobs=2"],
        env=os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": path},
        text=True,
        timeout=100,
    )
    assert re.findall("[0-9a-f]{64}", output) == [play(case).hash for case in cases(40, 42, Mode)]


def test_a_healthy_node_declared_lost_is_a_violation() -> None:
    world = World(3)
    world.clock.run_until(10)
    agent = next(a for a in world.agents if a.alive)
    agent.client.impaired_until = 0.0
    with pytest.raises(AssertionError, match=r"S33: .* is well"):
        world.rules.lost(agent.incarnation, unread=False)


def test_losing_a_node_with_unread_bytes_is_a_violation() -> None:
    world = World(3)
    world.clock.run_until(10)
    agent = next(a for a in world.agents if a.alive)
    agent.client.impaired(100)
    world.rules.lost(agent.incarnation, unread=False)
    with pytest.raises(AssertionError, match=r"S33: .* heard by the kernel"):
        world.rules.lost(agent.incarnation, unread=True)


def test_waiting_for_former_participants_without_a_former_standby_is_a_violation() -> None:
    run = Run("run0", 0)
    run.reason = "a standby saw this job run: last call for 2 that had a rank before"
    with pytest.raises(AssertionError, match="L1"):
        World(3).rules.keeps_places_free(run)


def test_two_holders_of_one_rank_are_a_violation() -> None:
    world = World(3)
    world.clock.run_until(10)
    joined = [a for a in world.agents if a.joined is not None]
    assert joined
    other = next(a for a in world.agents if a is not joined[0])
    other.run = joined[0].run
    told = joined[0].joined
    assert told is not None
    with pytest.raises(AssertionError, match="S1"):
        world.rules.assigned(other, told)


PLACE = ("run", Fence(1, 1), "b")
BOTH = Released(round=1, payloads=[b"a", b"b"])
SECOND = Released(round=2, payloads=[b"a", b"b"])
LATE = Error(code=ErrorCode.BARRIER_TIMEOUT, message="barrier 'b' of run 'run', round 1: 1 of 2")


@pytest.mark.parametrize(
    ("told", "rule"),
    [
        ([(0, Released(round=1, payloads=[b"a"]))], "S13: 1 payloads"),
        ([(0, Released(round=1, payloads=[b"a", b"?"]))], "S13: rank 1 never came"),
        ([(0, Released(round=1, payloads=[b"b", b"a"]))], "S13: rank 0 never came"),
        ([(0, BOTH), (1, SECOND)], "S13: .* counted twice"),
        ([(0, BOTH), (1, LATE)], "S14"),
        ([(0, BOTH), (0, BOTH)], "S15"),
        ([(0, LATE), (0, Released(round=3, payloads=[b"a", b"b"]))], "S15"),
    ],
)
def test_a_wrong_barrier_reply_is_a_violation(told: list[tuple[int, AnyReply]], rule: str) -> None:
    barrier_rules = BarrierRules()
    barrier_rules.arrives(PLACE, 0, b"a")
    barrier_rules.arrives(PLACE, 1, b"b")
    *good, (rank, last) = told
    for member, reply in good:
        barrier_rules.decided(PLACE, member, [0, 1], reply)
    with pytest.raises(AssertionError, match=rule):
        barrier_rules.decided(PLACE, rank, [0, 1], last)
