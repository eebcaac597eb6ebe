"""Runs one layer of tests against one mutant, in a forked child with a budget of CPU time.

The child exits afterwards, so a layer may switch checks off without restoring them.
"""

import contextlib
import itertools
import math
import os
import random
import signal
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import pytest

from tests.fuzz.targets import TARGETS
from tests.fuzz.watch import Watch
from tests.mutants.mutant import Mutant
from tests.scenarios.__main__ import played
from tests.scenarios.script import files
from tests.sim import server, world
from tests.sim.check.judge import judge
from tests.sim.communicators import IdRules
from tests.sim.rules import Rules
from tests.sim.workload import BarrierRules
from tests.sim.world import Mode, World

UNIT_TEST_MAX_S = 0.15
"""Unit tests that need more CPU time than this are left out. They would use up the budget."""

Trials = Iterator[tuple[str, Callable[[], object]]]
"""Named checks. A check finds a mutant by raising an exception."""


class Layer(NamedTuple):
    name: str
    budget_s: float
    trials: Callable[[Mode], Trials]


class Finding(NamedTuple):
    cpu_s: float
    where: str


def run(layer: Layer, mutant: Mutant) -> Finding | None:
    """Return the first failure. Running out of time never counts as finding the mutant."""
    reading, writing = os.pipe()
    child = os.fork()
    if not child:
        try:
            signal.setitimer(signal.ITIMER_PROF, layer.budget_s)
            with mutant.applied():
                os.write(writing, _first_failure(layer.trials(mutant.mode)).encode())
            os._exit(0)
        finally:
            os._exit(1)
    os.close(writing)
    with open(reading) as pipe:
        where = pipe.read()
    _, status, usage = os.wait4(child, 0)
    if os.waitstatus_to_exitcode(status) not in (0, -signal.SIGPROF):
        raise RuntimeError(f"cannot run the layer {layer.name} against {mutant.name}")
    return Finding(usage.ru_utime + usage.ru_stime, where) if where else None


def _first_failure(trials: Trials) -> str:
    for name, trial in trials:
        try:
            trial()
        except Exception as error:  # noqa: BLE001 (any exception fails a test)
            return f"{name}: {error!r:.120}"
    return ""


def unit(items: list[pytest.Item]) -> Callable[[Mode], Trials]:
    """Run the tests once without a mutant, and make a layer of them with the cheapest first."""

    def check(item: pytest.Item) -> None:
        item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
        assert not item.session.testsfailed, item.nodeid

    cost = {}
    signal.signal(signal.SIGPROF, lambda *_: pytest.skip("too slow"))
    for item in items:
        began = time.thread_time()
        signal.setitimer(signal.ITIMER_PROF, 2 * UNIT_TEST_MAX_S)
        try:
            with contextlib.suppress(pytest.skip.Exception):
                check(item)
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
        cost[item] = time.thread_time() - began
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    quick = sorted((item for item in items if cost[item] < UNIT_TEST_MAX_S), key=cost.__getitem__)
    return lambda _: ((item.name, partial(check, item)) for item in quick)


def scenarios(_: Mode) -> Trials:
    def check(text: str) -> None:
        assert played(text) == text

    return ((path.name, partial(check, path.read_text())) for path in files())


def simulator(mode: Mode) -> Trials:
    """The simulator with the invariants and its own rules, but without the history checker."""
    vars(world)["judge"] = lambda *_: judge([])
    return ((f"seed {seed}", World(seed, mode).play) for seed in itertools.count())


def checker(mode: Mode) -> Trials:
    """The same histories with only the history checker."""

    def muted(method: Any) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            with contextlib.suppress(AssertionError):
                return method(*args, **kwargs)

        return call

    def check(one: World) -> None:
        with contextlib.suppress(Exception):
            one.play()
        verdict = one.verdict or judge(one.recorder.history(), math.inf, world.TRIED_MAX)
        assert not verdict.violations, verdict.violations[0]

    for name in ("check_effects", "check_times", "check_stored"):
        vars(server)[name] = lambda *_: None
    vars(server)["Monitor"].check = lambda *_: None
    for rules in (Rules, BarrierRules, IdRules):
        for name, method in list(vars(rules).items()):
            if not name.startswith("_"):
                setattr(rules, name, muted(method))
    return ((f"seed {seed}", partial(check, World(seed, mode))) for seed in itertools.count())


def fuzz(_: Mode) -> Trials:
    """Generated requests for the one fuzz target that sends them to the core."""
    target = TARGETS["dispatch"]
    for seed in itertools.count():
        yield f"input {seed}", partial(target.run, target.make(random.Random(seed)), Watch())
