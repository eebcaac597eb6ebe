"""Tests the training network when worlds keep failing, and keeps out the nodes that it cuts off.

A failed collective shows on all ranks alike. Without this test, the healthy nodes would give up
together with the broken one, and the state would be lost.
"""

import contextlib
import logging
import math
import socket
import time
from collections.abc import Callable, Mapping
from typing import TypeVar

from rdzv import interfaces
from rdzv.blocking import Generation
from rdzv.errors import JoinTimeout
from rdzv.torch.inprocess.agent.endings import RestartError
from rdzv.torch.inprocess.agent.partition import (
    Partition,
    PingTarget,
    Result,
    find_partition,
    peers_of,
)
from rdzv.torch.inprocess.agent.ping import PING_S, REFUSED, TcpPing, listen
from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.agent.requests import Requests
from rdzv.torch.inprocess.agent.shapes import payloads
from rdzv.torch.inprocess.patience import CHECK_S, CUT_OFF_S
from rdzv.torch.node import Node
from rdzv_proto.messages import Released

T = TypeVar("T", PingTarget, Result)

Wait = Callable[[Callable[[], object], float], object]
"""Waits until a condition holds, or for so many seconds."""

LOOK_S = 0.02
"""Nothing signals that a ping's bytes were acknowledged, so look this often."""

WATCHED_MAX = 8
"""A node that was cut off waits for any of this many others. Some may leave the job meanwhile."""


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
        """It stays open after a test that found nodes cut off. They ping it until they are back."""
        self._found_at = math.inf
        self._unreached: list[PingTarget] = []
        """The nodes that this one is cut off from."""

    def note_success(self) -> None:
        self._found_at, self._unreached = math.inf, []

    def close(self) -> None:
        if self._listener is not None:
            self._listener.close()

    def check(self, generation: Generation, *, has_state: bool) -> str:
        """Wait while a node with the state is cut off. Raise if this one must give up for that.

        Return a reason to join again, or nothing if the workers should try this world.
        """
        while (tested := self._test(generation, has_state)) is not None:
            targets, results = tested
            if (partition := find_partition(targets, results)) is None:
                self.note_success()
                self.close()
                return ""
            if not self._note(generation.rank, partition, targets):
                return ""  # Newcomers give up on their own, and sooner.
            waited_s = max(one.waited_s for one in results)
            if waited_s >= self._patience_s(partition):
                if self._unreached:
                    raise RestartError(partition.text)
                return partition.text
            if not waited_s:
                return partition.text  # A join shows it in the status.
            self._wait(lambda: self._must_stop(generation), CHECK_S)
        is_holding = self._found_at < math.inf and self._must_stop(generation)
        return "the training network was being tested" if is_holding else ""

    def await_return(self, is_refused: Callable[[], bool]) -> None:
        """Call this before new workers start. While the node is cut off, they would only pause the
        others, and use up --max-restarts.
        """
        if not self._unreached or self._is_back():
            return
        limit_s = self._node.client.options.join_timeout_s
        self._warn(f"new workers start when this node reaches the others, within {limit_s:g} s")
        deadline = time.monotonic() + limit_s
        while time.monotonic() < deadline:
            time.sleep(CHECK_S)
            if is_refused() or self._is_back():
                return
        if fault := self._address().fault:  # Silence proves less: those nodes may be gone.
            raise JoinTimeout(
                f"on this node, {fault}, and it has waited {limit_s:g} s for that (join_timeout)",
                "Check its cable and its switch port, and start this node again.",
            )

    def _note(self, rank: int, partition: Partition, targets: list[PingTarget]) -> bool:
        """Return True if a node with the state is cut off."""
        kept = [targets[one] for one in partition.kept]
        is_left_out = rank in partition.cut_off and any(one.has_state for one in kept)
        self._unreached = kept[:WATCHED_MAX] if is_left_out else []
        if not any(targets[one].has_state for one in partition.cut_off):
            self._warn(partition.text)
            return False
        if self._found_at == math.inf:
            self._found_at = time.monotonic()
            limit_s = self._patience_s(partition)
            self._warn(f"{partition.text}. The job waits up to {limit_s:g} s for the network")
        return True

    def _patience_s(self, partition: Partition) -> float:
        return self._node.client.options.join_timeout_s if partition.is_widespread else CUT_OFF_S

    def _test(
        self, generation: Generation, has_state: bool
    ) -> tuple[list[PingTarget], list[Result]] | None:
        """Return None if the nodes do not all meet."""
        (host, fault), name = self._address(), self._node.client.options.node_id
        own = PingTarget(name, has_state, host.partition("%")[0], self._listen(host), fault)
        if (targets := self._gather(generation, "listening", own)) is None:
            return None
        ranks = peers_of(generation.rank, len(targets)) if own.port else []
        errors = _ping({one: targets[one] for one in ranks}, host, self._wait)
        waited_s = max(0.0, time.monotonic() - self._found_at)
        results = self._gather(generation, "pinged", Result(errors, waited_s))
        return None if results is None else (targets, results)

    def _address(self) -> interfaces.TrainingAddress:
        return interfaces.training_address(self._pool.workers[0].place.interfaces)

    def _listen(self, host: str) -> int:
        """Return the port, or 0. Each test needs a new one, because its pings fill the backlog."""
        self.close()
        with contextlib.suppress(OSError):
            if host:
                self._listener = listen(host)
                return int(self._listener.getsockname()[1])
        return 0

    def _gather(self, generation: Generation, name: str, own: T) -> list[T] | None:
        if self._must_stop(generation):
            return None
        meeting = self._server.meet(generation, name, own)
        self._wait(lambda: meeting.is_set() or self._must_stop(generation), math.inf)
        return payloads(meeting.value, type(own)) if isinstance(meeting.value, Released) else None

    def _must_stop(self, generation: Generation) -> bool:
        return bool(generation.ended or self._is_leaving())

    def _is_back(self) -> bool:
        """A refusal is an answer too. The others close their ports with their workers."""
        host, fault = self._address()
        if fault:
            return False
        peers = dict(enumerate(one for one in self._unreached if one.port))
        errors = _ping(peers, host, lambda _, seconds: time.sleep(seconds))
        return not peers or any(errors.get(one, REFUSED) == REFUSED for one in peers)

    def _warn(self, text: str) -> None:
        self._node.engine.log.log(logging.WARNING, "rdzv[%s] %s", self._node.engine.run, text)


def _ping(peers: Mapping[int, PingTarget], own_host: str, wait: Wait) -> dict[int, str]:
    """Return the errors. A link-local address needs the name of this node's interface."""
    _, percent, interface = own_host.partition("%")
    with contextlib.ExitStack() as stack:
        pings = {
            rank: stack.enter_context(
                contextlib.closing(TcpPing(one.host + percent + interface, one.port))
            )
            for rank, one in peers.items()
            if one.port
        }
        deadline = time.monotonic() + PING_S
        while sum(not one.is_over() for one in pings.values()) and time.monotonic() < deadline:
            wait(lambda: False, LOOK_S)
    return {rank: one.error for rank, one in pings.items() if one.error}
