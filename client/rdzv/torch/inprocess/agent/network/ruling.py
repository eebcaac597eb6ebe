"""Decides what each node does after a test of the training network. It does no I/O.

All nodes see the same tests, so they agree without another message.
"""

import enum
import math
from collections.abc import Sequence
from typing import NamedTuple

from rdzv.torch.inprocess.agent.network.outage import Extent, Outage
from rdzv.torch.inprocess.agent.network.partition import (
    REFUSED,
    STORE_ANSWERS,
    TOO_LARGE,
    Needs,
    Partition,
    PingTarget,
    Result,
    find_partition,
)
from rdzv.torch.inprocess.patience import CUT_OFF_S, RETRIES_MAX

FLAPPING_WORLDS = 4
"""After so many failed worlds, a port that returns would only fail again."""

WATCHED_MAX = 8
"""A node that was cut off waits for any of this many others. Some may leave the job meanwhile."""

DOUBT = (
    "The ranks did connect, so a firewall may stop only these pings. "
    "Then check that all ranks call the same collectives"
)


class Remedy(enum.Enum):
    """What a node does next."""

    TRY = enum.auto()
    """Its workers try this world."""
    REJOIN = enum.auto()
    """It skips this world. Its join shows the fault in the status."""
    WAIT = enum.auto()
    """It tests again."""
    RESTART = enum.auto()
    """It gives up its workers, and that uses up no restart."""
    FAIL = enum.auto()
    """It gives up its workers, and that counts as a failure."""


class Findings(NamedTuple):
    """What all nodes have said before and after one test, by group rank."""

    targets: list[PingTarget]
    results: list[Result]
    master: str
    """The generation's MASTER_ADDR."""

    def unrefuted(self) -> Findings:
        """A firewall may stop only the pings. So after a world that connected, only MTUs count."""
        if not all(one.has_connected for one in self.targets):
            return self
        results = [
            Result({rank: why for rank, why in errors.items() if why == TOO_LARGE}, waited_s)
            for errors, waited_s, *_ in self.results
        ]
        return self._replace(results=results)


class Watch(NamedTuple):
    """What a node that is left out pings, to see the fault end."""

    peers: list[PingTarget]
    """Some of the nodes that have gone on without it."""
    sees_fault: bool = True
    """Its own link or pings have failed. It cannot see a firewall that only lets nothing in."""
    answers: tuple[str, ...] = (REFUSED,)
    """These errors count as a success. The others close their ports with their workers."""


class Ruling(NamedTuple):
    """A test that has found nodes cut off, and how long the job has waited for them."""

    findings: Findings
    partition: Partition
    needs: Needs
    is_proven: bool
    """No world has refuted the pings."""
    waited_s: float = 0.0
    patience_s: float = math.inf
    skipped_s: float = 0.0
    """So much of the wait counts as over, because earlier worlds have failed."""
    warning: str = ""
    """It is empty while the same wait goes on."""

    @property
    def reason(self) -> str:
        return self.partition.text if self.is_proven else f"{self.partition.text}. {DOUBT}"

    def is_left_out(self, rank: int) -> bool:
        """If a job has never trained and nobody reaches anybody, its settings are wrong."""
        targets, partition = self.findings.targets, self.partition
        may_end = partition.is_awaited or any(targets[one].has_state for one in partition.kept)
        return bool(targets[rank].fault) or (rank in partition.cut_off and may_end)

    def to_watch(self, rank: int) -> Watch:
        (targets, results, master), kept = self.findings, self.partition.kept
        unreached = {one for one, why in results[rank].errors.items() if why != REFUSED}
        sees_fault = bool(targets[rank].fault or unreached)
        if not sees_fault and results[rank].master_error not in ("", REFUSED):
            return Watch([targets[0]._replace(host=master)], answers=STORE_ANSWERS)
        stores = [targets[one].at_store() for one in kept if one in results[rank].missed_stores]
        if not sees_fault and stores and results[kept[0]].master_error:
            return Watch(stores[:WATCHED_MAX], answers=STORE_ANSWERS)
        watched = [one for one in kept if one in unreached] or kept
        return Watch([targets[one] for one in watched[:WATCHED_MAX]], sees_fault)

    def yields_to_spares(self, rank: int) -> bool:
        """Return True if `remedy` needs to know the spares."""
        partition = self.partition
        is_due = partition.is_awaited and CUT_OFF_S <= self._spent_s < self.patience_s
        return is_due and rank in partition.cut_off and not partition.is_widespread

    def remedy(self, rank: int, spare_domains: Sequence[str] = ()) -> Remedy:
        targets = self.findings.targets
        if not self.partition.is_awaited:
            # Other newcomers may have wrong settings. They fail in the next worlds.
            relapsed = [one for one in self.partition.cut_off if _has_relapsed(targets[one])]
            return Remedy.RESTART if rank in relapsed else Remedy.REJOIN if relapsed else Remedy.TRY
        if not self._is_overdue(rank, spare_domains):
            return Remedy.WAIT if self.waited_s else Remedy.REJOIN
        # At a job's start, or on a mere suspicion, free restarts could repeat forever.
        is_free = self.is_proven and any(one.has_state for one in targets)
        return Remedy.RESTART if is_free else Remedy.FAIL

    @property
    def _spent_s(self) -> float:
        return max(self.waited_s, self.skipped_s)

    def _is_overdue(self, rank: int, spare_domains: Sequence[str]) -> bool:
        """If the others could only wait for these nodes, giving up would just risk their shards."""
        if self.yields_to_spares(rank):
            kept = [self.findings.targets[one].domain for one in self.partition.kept]
            return self.needs.are_met_by([*kept, *spare_domains])
        must_go = rank in self.partition.cut_off or self.findings.targets[rank].needs_restart
        return must_go and self._spent_s >= self.patience_s


def _has_relapsed(newcomer: PingTarget) -> bool:
    return newcomer.has_trained and (bool(newcomer.fault) or newcomer.is_returning)


class Judge:
    """Remembers the tests in one row of failed worlds."""

    def __init__(self, needs: Needs, join_timeout_s: float) -> None:
        self._needs, self._longest_s = needs, max(CUT_OFF_S, join_timeout_s)
        self.outage = Outage()
        self._last_suspects: Ruling | None = None
        self._failures = 0

    def begin(self, failures: int) -> None:
        """Call this before the tests of a generation, with the number of failed worlds in a row."""
        self._failures = failures
        if failures < FLAPPING_WORLDS:
            self._last_suspects = None

    def forget_outage(self) -> None:
        self.outage = Outage()

    def decide(self, now: float, findings: Findings) -> Ruling | None:
        """Return None if the network works."""
        unrefuted = findings.unrefuted()
        found = proven = self._find(unrefuted, is_proven=True)
        if proven is None and unrefuted != findings:
            found = self._find(findings, is_proven=False)
        if found and (proven or not found.partition.is_widespread):
            self._last_suspects = found
        # Before all workers give up, the last suspects do, even if their port is up just now.
        decisive = self._last_suspects if self._failures >= RETRIES_MAX else proven
        if decisive is None:
            self.forget_outage()
            return None
        if not decisive.partition.is_awaited:
            return decisive._replace(warning=decisive.reason)
        return self._timed(now, decisive)

    def _find(self, findings: Findings, *, is_proven: bool) -> Ruling | None:
        partition = find_partition(*findings, self._needs)
        return None if partition is None else Ruling(findings, partition, self._needs, is_proven)

    def _timed(self, now: float, found: Ruling) -> Ruling:
        """All nodes that are cut off go by the same figure, so that they give up together."""
        (targets, results, _), partition = found.findings, found.partition
        patience_s = self._longest_s if partition.is_needed else CUT_OFF_S
        found = found._replace(patience_s=patience_s, skipped_s=self._skipped_s)
        names = frozenset(targets[one].name for one in partition.cut_off)
        if not self.outage.note(now, Extent(names, partition.is_widespread), self._longest_s):
            return found._replace(waited_s=max(results[one].waited_s for one in partition.cut_off))
        plan = f"The job waits up to {patience_s:g} s for the network"
        if partition.is_needed and not partition.is_widespread:
            plan += ", unless it has spares"
        if found.skipped_s >= patience_s:
            plan = f"{self._failures} worlds in a row have failed, so the job does not wait"
        return found._replace(warning=f"{partition.text}. {plan}")

    @property
    def _skipped_s(self) -> float:
        """Even a node that is needed gives up at last, so that the others keep their state."""
        if self._failures >= RETRIES_MAX:
            return math.inf
        return CUT_OFF_S if self._failures >= FLAPPING_WORLDS else 0.0
