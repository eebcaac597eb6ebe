"""Every mutant is found by the seed or the scenario that it names."""

import contextlib

import pytest

from tests.mutants import MUTANTS
from tests.scenarios.__main__ import played
from tests.scenarios.script import FOLDER
from tests.sim.campaign import Case, play

BY_SEED = {name: Case(one.seed, one.mode) for name, one in MUTANTS.items() if not one.scenario}

OUTDATED_PATCH = ("AttributeError", "NameError", "TypeError")
"""These errors mean that a mutant no longer fits the product, and not that it was found."""


@pytest.mark.parametrize("name", BY_SEED)
def test_the_simulator_finds_the_mutant(name: str) -> None:
    violation = MUTANTS[name].violation(MUTANTS[name].seed)
    assert violation, "if histories have changed, run: python -m tests.mutants --find-seeds"
    assert not violation.startswith(OUTDATED_PATCH), violation


@pytest.mark.parametrize("name", [name for name in MUTANTS if name not in BY_SEED])
def test_a_scenario_finds_the_mutant(name: str) -> None:
    text = (FOLDER / f"{MUTANTS[name].scenario}.txt").read_text()
    healthy = played(text)
    # The output differs, an invariant fails, or the core crashes.
    with MUTANTS[name].applied(), contextlib.suppress(AssertionError, IndexError):
        if played(text) == healthy:
            pytest.fail("the mutant makes no difference")


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", dict.fromkeys(BY_SEED.values()), ids=lambda case: f"{case.mode.value}-{case.seed}"
)
def test_the_seed_passes_without_a_mutant(case: Case) -> None:
    assert not play(case).violation, case.command
