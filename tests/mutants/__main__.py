"""Run each layer of tests alone against each mutant, and print the table for tests/README.md."""

import argparse
import contextlib
import gc
import inspect
import io
import re
import sys
from pathlib import Path
from typing import TextIO

import pytest

from tests.mutants import MUTANTS, layers
from tests.mutants.layers import Layer
from tests.mutants.mutant import Mutant

UNIT_TESTS = ("tests/unit/server/core", "tests/unit/client/session")

PYTEST_OPTIONS = ("--confcutdir=tests/unit", "--timeout=0", "-m=not hypothesis and not slow")
"""The check for leftovers and the timeout could fail by chance, and shrinking takes too long."""

SEARCHED_SEEDS = range(1000)


class Table:
    """A pytest plugin, so that the unit tests are collected only once."""

    def __init__(self, mutants: list[Mutant], out: TextIO) -> None:
        self._mutants, self._out = mutants, out

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        assert not session.testsfailed, "the unit tests cannot be collected"
        columns = [
            Layer("unit", 15, layers.unit(session.items)),
            Layer("scenarios", 3, layers.scenarios),
            Layer("simulator", 3, layers.simulator),
            Layer("checker", 1, layers.checker),
            Layer("fuzz", 0.5, layers.fuzz),
        ]
        gc.freeze()
        for mode in {one.mode for one in self._mutants}:
            for layer in columns:
                found = layers.run(layer, Mutant("control", lambda _: None, mode))
                assert found is None, f"{layer.name} fails without a mutant: {found.where}"
        self._row("mutant", "breaks", *(layer.name for layer in columns))
        self._row("---", "---", *("--:" for _ in columns))
        for one in self._mutants:
            findings = (layers.run(layer, one) for layer in columns)
            self._row(one.name, one.rule, *(f"{f.cpu_s:.2f}" if f else "-" for f in findings))
        return True

    def _row(self, *cells: str) -> None:
        print(f"| {' | '.join(cells)} |", file=self._out, flush=True)


def find_seed(mutant: Mutant) -> None:
    """If the mutant's seed no longer finds it, write a seed that does into its decorator."""
    if mutant.scenario or mutant.violation(mutant.seed):
        return
    seed = next(filter(mutant.violation, SEARCHED_SEEDS), None)
    if seed is None:
        sys.exit(f"none of the first {len(SEARCHED_SEEDS)} seeds finds {mutant.name}")
    path = Path(inspect.getfile(mutant.fault))
    old = rf"seed=\d+(?=\)\ndef {mutant.name}\()"
    path.write_text(re.sub(old, f"seed={seed}", path.read_text()))
    print(f"{mutant.name}: seed={seed}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="MUTANT", help="default: all")
    parser.add_argument("--find-seeds", action="store_true", help="only update outdated seeds")
    options = parser.parse_args()
    mutants = [MUTANTS[name] for name in options.names or MUTANTS]
    if options.find_seeds:
        for one in mutants:
            find_seed(one)
        return
    table = Table(mutants, sys.stdout)
    with contextlib.redirect_stdout(io.StringIO()) as log:
        failed = pytest.main(
            [*PYTEST_OPTIONS, "-s", "--assert=plain", "--tb=no", *UNIT_TESTS], [table]
        )
    if failed:
        sys.exit(log.getvalue())


if __name__ == "__main__":
    main()
