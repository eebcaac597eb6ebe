"""S23: each key is linearizable, and revisions count the changes of a key space."""

from collections import defaultdict
from collections.abc import Sequence

from tests.sim.check.entries import Entry, Scope, with_highest_before
from tests.sim.check.linear import reports_change, search
from tests.sim.check.verdict import Verdict


def check(verdict: Verdict, ops: Sequence[Entry], patience_s: float, tried_max: int) -> None:
    by_space: dict[Scope, list[Entry]] = defaultdict(list)
    for op in ops:
        by_space[op.scope].append(op)
    for space in by_space.values():
        _revisions(verdict, space)
        by_key: dict[str, list[Entry]] = defaultdict(list)
        for op in space:
            by_key[op.key].append(op)
        for key, own in by_key.items():
            verdict.keys += 1
            answer = search(own, patience_s, tried_max)
            if answer.linear is None:
                verdict.undecided.append(f"{own[0].scope} {key!r}")
                verdict.undecided_ops += len(own)
            elif not answer.linear:
                what = f"key {key!r} of {own[0].scope}: its operations have no valid order"
                verdict.broken("S23", what, answer.stuck)


def _revisions(verdict: Verdict, space: list[Entry]) -> None:
    """Check that each change has its own revision, and that later changes have higher ones."""
    changes = [op for op in space if reports_change(op)]
    seen: dict[int, Entry] = {}
    for op in changes:
        other = seen.setdefault(_revision(op), op)
        if other is not op:
            what = f"two changes of {op.scope} have revision {_revision(op)}"
            verdict.broken("S23", what, (other, op))
    for op, highest in with_highest_before(changes, changes, _revision):
        if _revision(op) <= _revision(highest):
            what = f"revision {_revision(op)} came after {_revision(highest)} in {op.scope}"
            verdict.broken("S23", what, (highest, op))


def _revision(op: Entry) -> int:
    return int(op.result["revision"])
