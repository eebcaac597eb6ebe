"""Tests the training network when worlds keep failing, and keeps out the nodes that it cuts off.

A failed collective shows on all ranks alike. Without this test, the healthy nodes would give up
together with the broken one, and the state would be lost.
"""

import contextlib
import logging
import math
import socket
import time
from collections.abc import Callable
from typing import TypeVar

import msgspec

from rdzv import interfaces
from rdzv.blocking import Generation
from rdzv.torch.inprocess.agent import ping
from rdzv.torch.inprocess.agent.endings import FailedError, RestartError
from rdzv.torch.inprocess.agent.isolation import Isolation, probation_s
from rdzv.torch.inprocess.agent.outage import Extent, Outage
from rdzv.torch.inprocess.agent.partition import (
    Needs,
    Partition,
    PingTarget,
    Result,
    find_partition,
    peers_of,
)
from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.agent.requests import Meeting, Requests
from rdzv.torch.inprocess.agent.shapes import payloads
from rdzv.torch.inprocess.channel import Did
from rdzv.torch.inprocess.patience import CHECK_S, CUT_OFF_S, RETRIES_MAX
from rdzv.torch.node import Node
from rdzv_proto.messages import MemberPage, Members, Released

T = TypeVar("T", PingTarget, Result)

Wait = Callable[[Callable[[], object], float], object]
"""Waits until a condition holds, or for so many seconds."""

Tested = tuple[list[PingTarget], list[Result]]

REPORT_S = 60.0
"""A long wait makes a new generation this often, so that a restarted server learns of it too."""

FLAPPING_WORLDS = 4
"""After so many failed worlds, a port that returns would only fail again."""

WATCHED_MAX = 8
"""A node that was cut off waits for any of this many others. Some may leave the job meanwhile."""


def _unrefuted(targets: list[PingTarget], results: list[Result]) -> list[Result]:
    """A firewall may stop only the pings. So after a world that connected, only the MTU counts."""
    if not all(one.has_connected for one in targets):
        return results
    return [
        Result({rank: why for rank, why in errors.items() if why == ping.TOO_LARGE}, waited_s)
        for errors, waited_s in results
    ]


class Network:
    """Serves one group of workers.

    Args:
        wait: It raises if the workers cannot go on.
        is_leaving: A node that is leaving has no time for a test.
    """

    def __init__(
        self, node: Node, pool: Pool, server: Requests, wait: Wait, is_leaving: Callable[[], object]
    ) -> None:
        self._node, self._pool, self._server = node, pool, server
        self._wait, self._is_leaving = wait, is_leaving
        self._listener: socket.socket | None = None
        """It stays open after a test. A node that is cut off pings it until it is back."""
        self._host, self._is_testing = "", False
        self._outage = Outage()
        self._isolation: Isolation | None = None
        self._last_fault: Tested | None = None
        """The last test that has found nodes cut off, in this row of failed worlds."""
        self._failures = 0

    def note_success(self) -> None:
        self._node.has_trained = True
        self._forget_fault()

    def _forget_fault(self) -> None:
        self._outage, self._isolation = Outage(), None

    def serve(self) -> None:
        """Call this every few seconds. The few pings of a test are best left alone."""
        if self._listener is not None and not self._is_testing:
            ping.drop_pings(self._listener)

    def close(self) -> None:
        if self._listener is not None:
            self._listener.close()
            self._listener = None

    def check(self, generation: Generation, failures: int, *, has_state: bool) -> str:
        """Wait while the job needs a node that is cut off. Raise if this one must give up for that.

        Return a reason to join again, or nothing if the workers should try this world. `failures`
        counts the worlds in a row that have failed.
        """
        if failures < FLAPPING_WORLDS:
            self._last_fault = None
        self._is_testing, self._failures = True, failures
        try:
            return self._await_network(generation, has_state)
        finally:
            self._is_testing = False

    def _await_network(self, generation: Generation, has_state: bool) -> str:
        rejoin_at = time.monotonic() + REPORT_S
        while (tested := self._test(generation, has_state)) is not None:
            targets, results = self._decisive(tested)
            if (partition := find_partition(targets, results, self._needs)) is None:
                self._forget_fault()
                return ""
            self._note_isolation(generation.rank, partition, targets, results[generation.rank])
            if not partition.is_awaited:
                return self._drop_relapsed(generation.rank, partition, targets)
            waited_s = self._time_waited(partition, targets, results)
            spent_s = max(waited_s, self._skipped_s)
            is_cut_off = generation.rank in partition.cut_off
            if is_cut_off and self._is_overdue(partition, targets, spent_s):
                raise self._ending(partition, targets, results)
            if not waited_s or time.monotonic() >= rejoin_at:
                return partition.text  # A join also shows it in the status.
            self._wait(lambda: self._must_stop(generation), CHECK_S)
        is_holding = self._outage.has_begun and self._must_stop(generation)
        return "the training network was being tested" if is_holding else ""

    def _drop_relapsed(self, rank: int, partition: Partition, targets: list[PingTarget]) -> str:
        """A newcomer that has trained before and has no link is not misconfigured. It waits for
        its link without using up a restart. Other newcomers fail in the next worlds.
        """
        self._warn(partition.text)
        dead = [one for one in partition.cut_off if targets[one].fault and targets[one].has_trained]
        if rank in dead:
            raise RestartError(partition.text)
        return partition.text if dead else ""

    def _decisive(self, tested: Tested) -> Tested:
        """Return the test to go by. Before all workers give up, the last suspects are blamed, even
        if their port is up just now or a world has refuted their pings.
        """
        proven, needs = (tested[0], _unrefuted(*tested)), self._needs
        if find_partition(*proven, needs) is not None:
            self._last_fault = proven
        elif (found := find_partition(*tested, needs)) and len(found.cut_off) < len(found.kept):
            self._last_fault = tested
        return (self._failures >= RETRIES_MAX and self._last_fault) or proven

    @property
    def _skipped_s(self) -> float:
        """Even a node that is needed gives up at last, so that the others keep their state."""
        if self._failures >= RETRIES_MAX:
            return math.inf
        return CUT_OFF_S if self._failures >= FLAPPING_WORLDS else 0.0

    def await_return(self, is_refused: Callable[[], bool]) -> None:
        """Call this before new workers start."""
        if self._isolation is not None:
            limit_s, now = self._node.client.options.join_timeout_s, time.monotonic()
            steady_s = probation_s(self._node.cut_off_at, now, limit_s)
            self._node.cut_off_at.append(now)
            self._isolation.await_end(limit_s, steady_s, is_refused, self._members, self._warn)

    def _note_isolation(
        self, rank: int, partition: Partition, targets: list[PingTarget], own: Result
    ) -> None:
        """If a job has never trained and nobody reaches anybody, its settings are wrong."""
        kept = [targets[one] for one in partition.kept]
        may_end = any(one.has_state for one in kept) or partition.is_awaited
        is_left_out = targets[rank].fault or (rank in partition.cut_off and may_end)
        sees_fault = bool(targets[rank].fault or {*own.errors.values()} - {ping.REFUSED})
        isolation = Isolation(kept[:WATCHED_MAX], sees_fault, self._needs, self._address)
        self._isolation = isolation if is_left_out else None

    def _time_waited(
        self, partition: Partition, targets: list[PingTarget], results: list[Result]
    ) -> float:
        """All nodes that are cut off go by the same figure, so that they give up together."""
        names = frozenset(targets[one].name for one in partition.cut_off)
        extent = Extent(names, partition.is_widespread)
        if not self._outage.note(time.monotonic(), extent, self._longest_patience_s):
            return max(results[one].waited_s for one in partition.cut_off)
        text = f"The job waits up to {self._patience_s(partition):g} s for the network"
        if partition.is_needed and not partition.is_widespread:
            text += ", unless it has spares"
        if self._skipped_s >= self._patience_s(partition):
            text = f"{self._failures} worlds in a row have failed, so the job does not wait"
        self._warn(f"{partition.text}. {text}")
        return 0.0

    def _ending(
        self, partition: Partition, targets: list[PingTarget], results: list[Result]
    ) -> Exception:
        """At a job's start, or on a mere suspicion, this must count as a failure. It could repeat
        forever otherwise.
        """
        is_proven = find_partition(targets, _unrefuted(targets, results), self._needs) is not None
        if is_proven and any(one.has_state for one in targets):
            return RestartError(partition.text)
        self._pool.kill()
        return FailedError(partition.text)

    def _patience_s(self, partition: Partition) -> float:
        return self._longest_patience_s if partition.is_needed else CUT_OFF_S

    @property
    def _longest_patience_s(self) -> float:
        return max(CUT_OFF_S, self._node.client.options.join_timeout_s)

    @property
    def _needs(self) -> Needs:
        return Needs(self._node.client.options.min_nodes, self._node.client.options.node_unit)

    def _is_overdue(self, partition: Partition, targets: list[PingTarget], waited_s: float) -> bool:
        """If the others could only wait for these nodes, giving up would just risk their shards."""
        if waited_s >= self._patience_s(partition):
            return True
        if waited_s < CUT_OFF_S or partition.is_widespread:
            return False
        kept = [targets[one].domain for one in partition.kept]
        return self._needs.are_met_by(kept + self._spare_domains(len(targets)))

    def _spare_domains(self, world_size: int) -> list[str]:
        page = self._server.ask(Members(run=self._node.engine.run, offset=world_size))
        self._wait(page.is_set, ping.PING_S)
        others = page.value.members if isinstance(page.value, MemberPage) else []
        return [one.domain for one in others if one.state == "standby" and not one.drained]

    def _test(self, generation: Generation, has_state: bool) -> Tested | None:
        """Return None if the nodes do not all meet."""
        # Take the time first. If the server is slow, the test says nothing about a later time.
        waited_s = self._outage.waited_s(time.monotonic())
        (host, fault), options = self._address(), self._node.client.options
        port, has_connected = self._listen(host), not self._pool.silent(Did.CONNECT, Did.RESTORE)
        own = PingTarget(
            options.node_id, has_state, host.partition("%")[0], port, fault, has_connected,
            options.domain, self._node.has_trained,
        )  # fmt: skip
        if (targets := self._gather(generation, "addresses", own)) is None:
            return None
        ranks = peers_of(generation.rank, len(targets)) if own.port else []
        errors = ping.ping_all({one: targets[one] for one in ranks}, host, self._sleep)
        results = self._gather(generation, "pinged", Result(errors, waited_s))
        return None if results is None else (targets, results)

    def _address(self) -> interfaces.TrainingAddress:
        return interfaces.training_address(self._pool.workers[0].place.interfaces)

    def _listen(self, host: str) -> int:
        """Return the port, or 0. A node that has just given up still pings the last one."""
        if host != self._host:
            self.close()
        with contextlib.suppress(OSError):
            if host:
                self._listener, self._host = self._listener or ping.listen(host), host
                ping.drop_pings(self._listener)
                return int(self._listener.getsockname()[1])
        return 0

    def _gather(self, generation: Generation, name: Meeting, own: T) -> list[T] | None:
        if self._must_stop(generation):
            return None
        meeting = self._server.meet(generation, name, own)
        self._wait(lambda: meeting.is_set() or self._must_stop(generation), math.inf)
        if isinstance(meeting.value, Released):
            with contextlib.suppress(msgspec.ValidationError):  # A node has another format.
                return payloads(meeting.value, type(own))
        return None

    def _must_stop(self, generation: Generation) -> bool:
        return bool(generation.ended or self._is_leaving())

    def _members(self) -> MemberPage | None:
        reply = self._server.ask(Members(run=self._node.engine.run))
        reply.wait(ping.PING_S)
        return reply.value if isinstance(reply.value, MemberPage) else None

    def _sleep(self, seconds: float) -> None:
        self._wait(lambda: False, seconds)

    def _warn(self, text: str) -> None:
        self._node.engine.log.log(logging.WARNING, "rdzv[%s] %s", self._node.engine.run, text)
