"""Runs the tests of the training network, and does what their ruling says."""

import contextlib
import logging
import math
import socket
import time
from collections.abc import Callable

import msgspec

from rdzv import interfaces
from rdzv.blocking import Generation
from rdzv.torch.inprocess.agent.endings import FailedError, RestartError
from rdzv.torch.inprocess.agent.network import ping, rdma
from rdzv.torch.inprocess.agent.network.isolation import Isolation, probation_s
from rdzv.torch.inprocess.agent.network.partition import (
    REFUSED,
    STORE_ANSWERS,
    TOO_LARGE,
    Needs,
    PingTarget,
    Result,
    Ring,
)
from rdzv.torch.inprocess.agent.network.ruling import Findings, Judge, Remedy, Ruling
from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.agent.requests import Meeting, Requests
from rdzv.torch.inprocess.agent.shapes import payloads
from rdzv.torch.inprocess.channel import Did
from rdzv.torch.inprocess.patience import CHECK_S
from rdzv.torch.node import Node
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Error, MemberPage, Members, Released

Wait = Callable[[Callable[[], object], float], object]
"""Waits until a condition holds, or for so many seconds."""

REPORT_S = 60.0
"""A long wait makes a new generation this often, so that a restarted server learns of it too."""

MEETING_S = 2 * (ping.LOOKUP_S + 3 * ping.PING_S)
"""A node may ping twice before it meets the others, and each time a name with three addresses."""

MASTER = -1
"""It stands for MASTER_ADDR among the ranks that a node pings."""

MASTER_PINGS_MAX = ping.BACKLOG // 2
"""More nodes would overflow rank 0's port for pings. They try MASTER_PORT, where nothing listens
yet. So they cannot tell its refusal from that of a firewall.
"""

RETURNS_MAX = 3
"""A node whose pings recover so often, and whose workers never do, has another fault."""


class NetworkMonitor:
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
        self._record = node.network
        self._rdma_ports: list[rdma.Port] = []
        """Those that the workers had in their first world."""
        self._listener: socket.socket | None = None
        """It stays open after a test. A node that is cut off pings it until it is back."""
        self._bound_to = ""
        self._is_testing = False
        options = node.client.options
        self._needs = Needs(options.min_nodes, options.node_unit)
        self._judge = Judge(self._needs, options.join_timeout_s)
        self._isolation: Isolation | None = None
        self._rejoins_for = ""
        """A join reports the node's interfaces. One that was made while they were down is stale."""

    def note_success(self) -> None:
        self._record.has_trained, self._record.returns = True, 0
        self._record.host = interfaces.training_address(self._settings).host
        if not self._rdma_ports:  # A world may come up without a port that its steps need.
            self._rdma_ports = rdma.ports_in_use(one.pid for one in self._pool.workers)
        self._judge.forget_outage()
        self._rejoins_for, self._isolation = "", None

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
        generation.lifetime.ended.then(self._pool.wake)
        self._judge.begin(failures)
        self._is_testing = True
        try:
            return self._await_network(generation, has_state)
        finally:
            self._is_testing = False

    def await_return(self, is_refused: Callable[[], bool]) -> None:
        """Call this before new workers start."""
        if self._isolation is not None:
            record, now = self._record, time.monotonic()
            limit_s = self._node.client.options.join_timeout_s
            steady_s = probation_s(record.cut_off_at, now, limit_s)
            record.cut_off_at.append(now)
            # New workers make do with the ports that are left, if there are any.
            self._rdma_ports = [*filter(rdma.is_active, self._rdma_ports)] or self._rdma_ports
            is_back = self._isolation.await_end(
                limit_s, steady_s, is_refused, self._members, self._warn
            )
            record.returns = record.returns + 1 if is_back else 0

    def _await_network(self, generation: Generation, has_state: bool) -> str:
        rejoin_at = time.monotonic() + REPORT_S
        while (findings := self._test(generation, has_state)) is not None:
            if (ruling := self._judge.decide(time.monotonic(), findings)) is None:
                reason, self._rejoins_for, self._isolation = self._rejoins_for, "", None
                return reason
            remedy = self._act_on(ruling, generation)
            if remedy is not Remedy.WAIT or time.monotonic() >= rejoin_at:
                return "" if remedy is Remedy.TRY else ruling.reason
            self._wait(lambda: self._must_stop(generation), CHECK_S)
        is_holding = self._judge.outage.has_begun and self._must_stop(generation)
        return "the training network was being tested" if is_holding else ""

    def _act_on(self, ruling: Ruling, generation: Generation) -> Remedy:
        """Raise if this node must give up its workers."""
        rank = generation.rank
        self._isolation = None
        if ruling.is_left_out(rank):
            self._isolation = Isolation(ruling.to_watch(rank), self._needs, self._address)
        if any(one.fault for one in ruling.findings.targets):
            self._rejoins_for = ruling.reason
        if ruling.warning:
            self._warn(ruling.warning)
        size = len(ruling.findings.targets)
        spares = self._spare_domains(size) if ruling.yields_to_spares(rank) else []
        if (remedy := ruling.remedy(rank, spares)) is Remedy.RESTART:
            raise RestartError(ruling.reason)
        if remedy is Remedy.FAIL:
            self._pool.kill()
            raise FailedError(ruling.reason)
        return remedy

    def _spare_domains(self, world_size: int) -> list[str]:
        page = self._server.ask(Members(run=self._node.engine.run, offset=world_size))
        self._wait(page.is_set, ping.PING_S)
        others = page.value.members if isinstance(page.value, MemberPage) else []
        return [one.domain for one in others if one.state == "standby" and not one.drained]

    def _test(self, generation: Generation, has_state: bool) -> Findings | None:
        """Return None if the nodes do not all meet."""
        # Take the time first. If the server is slow, the test says nothing about a later time.
        waited_s = self._judge.outage.waited_s(time.monotonic())
        (host, fault), options = self._address(), self._node.client.options
        port, has_connected = self._listen(host), not self._pool.silent(Did.CONNECT, Did.RESTORE)
        own = PingTarget(
            options.node_id, has_state, host.partition("%")[0], port, fault, has_connected,
            options.domain, self._record.has_trained, 0 < self._record.returns <= RETURNS_MAX,
            self._node.store_host, self._restart_mends(fault),
        )  # fmt: skip
        if (targets := self._gather(generation, "addresses", own)) is None:
            return None
        result = self._ping(generation, targets, host)._replace(waited_s=waited_s)
        results = self._gather(generation, "pinged", result)
        return None if results is None else Findings(targets, results, generation.master.host)

    def _ping(self, generation: Generation, targets: list[PingTarget], host: str) -> Result:
        peers = {one: targets[one] for one in Ring(targets).peers_of(generation.rank)}
        stores = {rank: one.at_store() for rank, one in peers.items() if rank}
        master, is_small = generation.master, len(targets) <= MASTER_PINGS_MAX
        # If a job has never trained, MASTER_ADDR is rather wrong on all nodes.
        has_master = any(one.has_trained for one in targets) and not self._node.server_store
        if peers and generation.rank and has_master:
            port = targets[0].port if is_small else master.port
            peers[MASTER] = targets[0]._replace(host=master.host, port=port)
        errors = ping.ping_all(peers, host, self._sleep)
        if (error := errors.pop(MASTER, "")) == TOO_LARGE or (error == REFUSED and not is_small):
            error = ""
        if not (error or (has_master and not generation.rank)):
            return Result(errors)
        stores = {rank: one for rank, one in stores.items() if rank not in errors}
        missed = ping.ping_all(stores, host, self._sleep)
        return Result(
            errors, 0.0, error, tuple(k for k in missed if missed[k] not in STORE_ANSWERS)
        )

    def _address(self) -> interfaces.TrainingAddress:
        address = interfaces.training_address(self._settings, self._record.host)
        fault = address.fault or rdma.fault_of(self._rdma_ports)
        return interfaces.TrainingAddress(fault=fault) if fault else address

    def _restart_mends(self, fault: str) -> bool:
        ports = self._rdma_ports
        return bool(fault) and fault == rdma.fault_of(ports) and any(map(rdma.is_active, ports))

    @property
    def _settings(self) -> dict[str, str]:
        return self._pool.workers[0].place.interfaces

    def _listen(self, host: str) -> int:
        """Return the port, or 0. A node that has just given up still pings the last one."""
        # It must stand in for rank 0's store, which listens everywhere. Otherwise it can hide.
        bound_to = host if self._node.server_store else ""
        with contextlib.suppress(OSError):
            if host:
                if bound_to != self._bound_to:
                    self.close()
                self._listener, self._bound_to = self._listener or ping.listen(bound_to), bound_to
                ping.drop_pings(self._listener)
                return int(self._listener.getsockname()[1])
        return 0

    def _gather[T: (PingTarget, Result)](
        self, generation: Generation, name: Meeting, own: T
    ) -> list[T] | None:
        if self._must_stop(generation):
            return None
        meeting = self._server.meet(generation, name, own, MEETING_S)
        self._wait(lambda: meeting.is_set() or self._must_stop(generation), math.inf)
        if isinstance(meeting.value, Released):
            with contextlib.suppress(msgspec.ValidationError):  # A node has another format.
                return payloads(meeting.value, type(own))
        elif isinstance(meeting.value, Error) and meeting.value.code == ErrorCode.STALE_GENERATION:
            self._wait(lambda: generation.ended, MEETING_S)  # That news follows this reply.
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
