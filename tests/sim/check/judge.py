"""Runs all checks on one history."""

from collections.abc import Iterable

from tests.sim.check import ids, keys, rounds, views
from tests.sim.check.entries import ON_KEYS, Entry
from tests.sim.check.linear import TRIED_MAX
from tests.sim.check.verdict import Verdict

PATIENCE_S = 60.0
"""The time limit of the search for one key."""


def judge(
    entries: Iterable[Entry], patience_s: float = PATIENCE_S, tried_max: int = TRIED_MAX
) -> Verdict:
    """Check a history. A key stays undecided after `patience_s` or `tried_max` configurations."""
    ops = list(entries)
    verdict = Verdict(ops=len(ops))
    keys.check(verdict, [op for op in ops if op.op in ON_KEYS], patience_s, tried_max)
    rounds.check(verdict, [op for op in ops if op.op == "barrier"])
    views.check(verdict, ops)
    ids.check(verdict, [op for op in ops if op.op == "id"])
    return verdict
