"""Checks barriers. All ranks of the world take part unless the calls name the members.

A round is released only after every member has arrived, and a member counts once (S13). All members
get the same outcome and payloads (S14, S17). A member's n-th call belongs to round n, or to an
earlier round if one of its calls had an unknown outcome (S15). Only members are released (S16).
"""

from collections import defaultdict
from collections.abc import Sequence

from tests.sim.check.entries import Entry
from tests.sim.check.verdict import Verdict

DECIDED = frozenset({"BARRIER_TIMEOUT", "BARRIER_BROKEN", "BARRIER_MISMATCH"})
"""These errors end a round for all members. Other errors concern only the caller."""


def check(verdict: Verdict, ops: Sequence[Entry]) -> None:
    by_place: dict[tuple[object, str], list[Entry]] = defaultdict(list)
    for op in ops:
        by_place[op.scope, op.key].append(op)
    for own in by_place.values():
        _Barrier(verdict, own).check()


class _Barrier:
    """One barrier of one generation."""

    def __init__(self, verdict: Verdict, ops: list[Entry]) -> None:
        self._verdict = verdict
        self._by_rank: dict[int, list[Entry]] = defaultdict(list)
        for op in sorted(ops, key=lambda op: op.start_s):
            if op.rank is not None:
                self._by_rank[op.rank].append(op)
        self._where = f"barrier {ops[0].key!r} of {ops[0].scope}"
        self._world = range(max((op.world or 0 for op in ops), default=0))
        self._came: dict[int, dict[int, Entry]] = defaultdict(dict)
        """The calls whose round is known, by round and rank."""

    def check(self) -> None:
        for rank, own in self._by_rank.items():
            self._in_step(rank, own)
        for number, came in sorted(self._came.items()):
            self._same(number, came)
            self._after_all(number, came)

    def _in_step(self, rank: int, own: list[Entry]) -> None:
        """Assign a round to each call of a rank, and compare it with the reported round."""
        low, high = 0, 0
        """The bounds of the last round that this rank completed."""
        for op in own:
            if op.args.get("round") is not None:  # It may ask for an old round again.
                continue
            if not op.known:
                high += 1
                continue
            if op.ok:
                if op.round is None:
                    self._broken("S15", "a release without a round", op)
                elif not low < op.round <= high + 1:
                    what = f"round {op.round} is outside {low + 1} to {high + 1}"
                    self._broken("S15", what, op)
                    self._came[op.round].setdefault(rank, op)
                    low = high = max(low, op.round)
                else:
                    low = high = op.round
                    self._came[op.round][rank] = op
                if op.world is not None and not rank < op.world:
                    self._broken("S16", f"rank {rank} in a world of {op.world}", op)
                if rank not in self._members(op):
                    self._broken("S16", f"rank {rank} is not a member", op)
            elif op.result.get("error") in DECIDED:
                low, high = self._failed(low, high, op)
                if low == high:
                    self._came[low][rank] = op

    def _failed(self, low: int, high: int, op: Entry) -> tuple[int, int]:
        """Return the new bounds after a failed round.

        Once a member is gone, every call opens a round that breaks at once. A slow caller may skip
        some of these.
        """
        if op.round is None:
            return low + 1, high + 1
        if op.round <= low or (op.round > high + 1 and op.result.get("error") != "BARRIER_BROKEN"):
            what = f"the failure of round {op.round} is outside {low + 1} to {high + 1}"
            self._broken("S15", what, op)
        return max(low, op.round), max(low, op.round)

    def _members(self, op: Entry) -> Sequence[int]:
        """Ranks that take part, in the order of the payloads."""
        return sorted(op.args.get("members") or self._world)

    def _same(self, number: int, came: dict[int, Entry]) -> None:
        """Check that all members got the same decision."""
        reported = list(came.values())
        first = reported[0]
        for op in reported[1:]:
            if _decision(op) != _decision(first):
                self._broken("S14", f"round {number} ended in two ways", first, op)
        payloads = first.result.get("payloads") if first.ok else None
        if not payloads:
            return
        given = dict(zip(self._members(first), payloads, strict=False))
        for rank, op in came.items():
            if rank in given and given[rank] != op.args.get("payload"):
                self._broken("S14", f"round {number} has another payload of rank {rank}", op, first)

    def _after_all(self, number: int, came: dict[int, Entry]) -> None:
        """Check that every member had arrived, or may have, before the release."""
        released = [op for op in came.values() if op.ok]
        if not released:
            return
        first = min(released, key=lambda op: op.end_s)
        for rank in self._members(first):
            call = came.get(rank) or self._may_be(rank, number)
            if call is None:
                what = f"round {number} was released although rank {rank} never came"
                self._broken("S13", what, first)
            elif call.start_s > first.end_s:
                what = f"round {number} was released before rank {rank} came"
                self._broken("S13", what, first, call)

    def _may_be(self, rank: int, number: int) -> Entry | None:
        """Return a call with an unknown outcome that may belong to this round."""
        own = self._by_rank.get(rank, [])
        decided = [r for r, came in self._came.items() if rank in came and r < number]
        after = self._came[max(decided)][rank].start_s if decided else float("-inf")
        for op in own:
            if op.start_s > after and (not op.known or _lost_with_its_caller(op)):
                return op
        return None

    def _broken(self, rule: str, what: str, *ops: Entry) -> None:
        self._verdict.broken(rule, f"{self._where}: {what}", ops)


def _lost_with_its_caller(op: Entry) -> bool:
    """True if the error concerns only the caller, who may still have arrived."""
    return op.ok is False and op.result.get("error") not in DECIDED


def _decision(op: Entry) -> tuple[object, ...]:
    if op.ok:
        return True, repr(op.result.get("payloads"))
    return False, op.result.get("error")
