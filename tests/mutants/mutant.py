"""Defines and registers mutants."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import pytest

from tests.sim.campaign import Case, play
from tests.sim.world import Mode

Patch = Callable[[object, str, object], None]
"""Replaces an existing attribute of a module or class."""

Fault = Callable[[Patch], None]


@dataclass(frozen=True)
class Mutant:
    name: str
    fault: Fault
    mode: Mode
    rule: str = ""
    seed: int = 0
    scenario: str = ""

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            self.fault(patch.setattr)
            yield

    def violation(self, seed: int) -> str:
        """Play a seed with the mutant and return what went wrong, if anything."""
        with self.applied():
            return play(Case(seed, self.mode)).violation


MUTANTS: dict[str, Mutant] = {}


def mutant(
    rule: str, mode: Mode = Mode.STEADY, *, seed: int = 0, scenario: str = ""
) -> Callable[[Fault], Fault]:
    """Register a fault, with the guarantee that it breaks and a seed or scenario that finds it."""

    def register(fault: Fault) -> Fault:
        name = fault.__name__
        assert name not in MUTANTS, f"two mutants are named {name}"
        MUTANTS[name] = Mutant(name, fault, mode, rule, seed, scenario)
        return fault

    return register
