"""S18 to S20: a unique id belongs to one attempt of one communicator of one generation."""

from collections import defaultdict
from collections.abc import Sequence

from tests.sim.check.entries import Entry
from tests.sim.check.verdict import Verdict

Slot = tuple[str, int, int, str, int]
"""Run, epoch, generation, group, attempt."""

Id = tuple[int | None, str]
"""Epoch and fingerprint. A server that lost its state remembers no ids."""


NOT_TAKEN = ("DUPLICATE_ID", "ID_MISMATCH", "UNROUTABLE_ROOT")
"""These errors refuse the offered id. After any other error the id may have been handed out, for
example by a server that was killed before it answered the minter.
"""


def check(verdict: Verdict, ops: Sequence[Entry]) -> None:
    had = [op for op in ops if op.known and op.ok and op.result.get("id") is not None]
    minted: dict[Id, list[Entry]] = defaultdict(list)
    for op in ops:
        if op.args.get("minted") is not None and op.result.get("error") not in NOT_TAKEN:
            minted[op.epoch, op.args["minted"]].append(op)
    first: dict[Id, Entry] = {}
    by_slot: dict[Slot, list[Entry]] = defaultdict(list)
    for op in had:
        value: Id = op.epoch, op.result["id"]
        other = first.setdefault(value, op)
        if _slot(op) != _slot(other):
            verdict.broken("S18", f"one id for {_slot(other)} and {_slot(op)}", (other, op))
        if minted:
            _source(verdict, op, minted.get(value, []))
        by_slot[_slot(op)].append(op)
    for slot, own in by_slot.items():
        _slot_is_good(verdict, slot, own)


def _source(verdict: Verdict, op: Entry, minted: list[Entry]) -> None:
    """Check that the id was minted earlier, and for this communicator."""
    here = [one for one in minted if (one.scope, one.key) == (op.scope, op.key)]
    if not minted:
        verdict.broken("S19", "an id that was never minted", (op,))
    elif not here:
        verdict.broken("S20", "an id that was minted elsewhere", (*minted, op))
    elif all(one.start_s > op.end_s for one in here):
        verdict.broken("S20", "an id from before it was minted", (*here, op))


def _slot_is_good(verdict: Verdict, slot: Slot, own: list[Entry]) -> None:
    """Check that all ranks got the same id, each of them once."""
    holder: dict[int, Entry] = {}
    for op in own:
        if op.result["id"] != own[0].result["id"]:
            verdict.broken("S20", f"two ids for {slot}", (own[0], op))
        if op.rank is None:
            continue
        other = holder.setdefault(op.rank, op)
        if other is not op:
            verdict.broken("S18", f"rank {op.rank} used the id of {slot} twice", (other, op))


def _slot(op: Entry) -> Slot:
    return *op.scope, op.key, op.result.get("attempt", 0)
