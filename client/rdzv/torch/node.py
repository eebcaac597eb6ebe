"""A node as torch needs it: a client, plus the address and the probe of the workers' store."""

import contextlib
import dataclasses
import logging
import os
import socket
import sys
import time
import traceback
from collections.abc import Callable
from datetime import timedelta

from msgspec.structs import replace
from torch.distributed import DistError, Store, TCPStore

from rdzv import interfaces
from rdzv.blocking import Client, Generation
from rdzv.endpoint import Endpoint
from rdzv.engine.background import LazyThread
from rdzv.errors import (
    DuplicateRank,
    GenerationEnded,
    PolicyMismatch,
    RdzvError,
    RunFailed,
    RunFinished,
)
from rdzv.operations import CONNECT_S, OPERATION_S, LeaveKind, kv_set, leave, printable
from rdzv.torch import store_sockets
from rdzv.torch.allocation import find_allocation
from rdzv.torch.launch import find_command, identify
from rdzv.torch.port import LOOPBACK, ReservedPort
from rdzv.torch.probe import Probe
from rdzv.torch.url import InitUrl
from rdzv.torch.workers import Workers
from rdzv_proto.limits import DURATION_MS_MAX
from rdzv_proto.messages import Address, Done, Join, Joined, Saving, WorkerStage

log = logging.getLogger("rdzv")

LEAVE_S = 2.0
"""The timeout for leaving in a hurry. Schedulers kill a process that takes too long to exit."""

STORE_SERVED = "rdzv/store_served"
"""Rank 0 sets this key once its store listens. A TCPStore client cannot be interrupted while it
connects, whereas a wait for this key ends with the generation and says why.
"""

LATE_S = 2.0
"""An init may still complete this long after its generation. A faster peer may have rejoined."""

WORLD_OPTIONS = ("min_nodes", "max_nodes", "node_unit", "worker_store")
"""The server keeps these until all nodes of the job have left, or all survivors ask for others."""

SESSION_OPTIONS = ("node_id", "domain", "lease_s", "connect_timeout_s", "reconnect_timeout_s")
"""These are fixed when the client is created."""

RETRY_S, RETRY_MAX_S = 0.1, 2.0
"""The first and the longest pause between refused tries. The peer logs each refusal."""


@dataclasses.dataclass
class NetworkRecord:
    """What a node remembers of the training network, beyond one group of elastic workers."""

    has_trained: bool = False
    """Its workers have been part of a world that came up."""
    host: str = ""
    """Its address in the last such world, if that is known."""
    cut_off_at: list[float] = dataclasses.field(default_factory=list)
    """When that network has cost the node its workers."""
    returns: int = 0
    """How often in a row it has then seen the network return, and no world came up."""


class Node:
    """The part that a torchrun agent and a process without torchrun have in common."""

    def __init__(self, client: Client, local_addr: str) -> None:
        self.client = client
        self.engine = client._engine
        self.local_addr = local_addr
        self.server_store = client.options.worker_store == "server"
        self.network = NetworkRecord()
        self.ended = False
        self.saves = False
        """It has reported a save that ends when it closes."""
        self.is_proven: bool | None = None
        """Whether its elastic workers have ever got past their first steps. None if it had none."""
        self._port: ReservedPort | None = None
        self._next_port: ReservedPort | None = None
        self._probe: Probe | None = None
        self._instance = ""
        """The server process that formed the generation."""
        self._warned = False

    def reserve_port(self) -> None:
        """Reserve the next generation's MASTER_PORT, in case this node becomes rank 0."""
        if self._next_port is None and not self.server_store:
            self._next_port = ReservedPort()

    def join(self, timeout_s: float | None = None, workers: WorkerStage = "ordinary") -> Generation:
        """Wait for the next generation."""
        request = self.join_request(workers, timeout_s=timeout_s)
        return self.enter(self.client._ask_to_join(request, timeout_s))

    def join_request(
        self, workers: WorkerStage, reason: str = "", timeout_s: float | None = None
    ) -> Join:
        """Build a join. The client must be connected, so that it knows its address."""
        self.reserve_port()
        host = self.store_host
        address = Address(
            host=host,
            port=0 if self._next_port is None else self._next_port.port,
            explicit=bool(self.local_addr),
            interfaces=interfaces.in_use(host, os.environ),
        )
        request = self.client._join_request(timeout_s, address)
        return replace(request, workers=workers, reason=printable(reason))

    def enter(self, joined: Joined) -> Generation:
        """Take the place that the server has assigned."""
        generation, self._instance = self.client._enter(joined), self.engine.instance
        self._warned = False
        if self._port is not None:
            self._port.release()
        self._port, self._next_port = self._next_port, None
        return generation

    @property
    def store_host(self) -> str:
        """The address that this node offers as MASTER_ADDR."""
        return self.local_addr or self.engine.local_host

    @property
    def store_lost(self) -> bool:
        """True if workers still want to connect to a store that ended with its server."""
        return self.store_ended and self._probe is not None and self._probe.workers_need_store

    @property
    def store_ended(self) -> bool:
        """True if the generation's store has ended with its server."""
        return self.server_store and self._instance != self.engine.instance

    def warn_if_store_ended(self) -> None:
        """Running workers are left alone, since most never need their store again."""
        if self.store_ended and not self._warned:
            self._warned = True
            log.warning(
                "rdzv[%s] the workers' store has ended with its server. Their process groups go "
                "on, but a new one would fail or hang, and another init_process_group would hang "
                "until its timeout. If the script has such a stage ahead, restart this node",
                self.client.options.run,
            )

    def store_address(self, generation: Generation, error: type[Exception]) -> Endpoint:
        """Return MASTER_ADDR and MASTER_PORT, or raise `error` if the server lacks its store."""
        if not self.server_store:
            return Endpoint(generation.master.host, generation.master.port)
        if not generation.store_port:
            raise error(
                f"rdzv[{generation.run}] worker_store=server: the server at {self.engine.where} "
                "serves no workers' stores; update it, or use worker_store=rank0"
            )
        # Each node may reach the server at a different address.
        return Endpoint(self.engine.remote_host, generation.store_port)

    def watch(
        self, generation: Generation, store: Endpoint, find: Callable[[], Workers] | None = None
    ) -> None:
        """Probe the generation's store in the background, and log when the generation ends."""
        generation.lifetime.over.then(lambda: self._log_end(generation))
        if self._probe is not None:
            self._probe.cancel()
        self._probe = Probe(generation, store, self.engine, self.client.options.name, find)

    def report_save(self, limit_s: float, *, leaves: bool = False) -> None:
        """Tell the server how long the workers may save. This does not wait for its reply."""
        for_ms = round(min(limit_s * 1000, DURATION_MS_MAX))
        self.engine.submit(Saving(for_ms=for_ms, leaves=leaves), lambda _: None)

    def leave(
        self, kind: LeaveKind, detail: str, exit_code: int | None = None, timeout_s: float = LEAVE_S
    ) -> None:
        """Tell the server that this node leaves, if it ever connected. A failure is only logged."""
        if self.engine.welcome is None:
            return
        timeout_s = self._leave_timeout_s(kind, timeout_s)
        unproven, saved = self.is_proven is False, self.saves and self.ended
        request = replace(leave(kind, detail, exit_code), unproven=unproven, saved=saved)
        try:
            self.client._leave(request, timeout_s)
        except RdzvError as error:
            run = self.client.options.run
            log.warning("rdzv[%s] left without telling the server: %s", run, error.message)

    def close(self, kind: LeaveKind, detail: str, exit_code: int | None, timeout_s: float) -> None:
        """Leave the run and release everything. A second call does nothing."""
        if self.ended:
            return
        self.ended = True
        if self._probe is not None:
            self._probe.cancel()
        self.leave(kind, detail, exit_code, timeout_s)
        self.client.close()
        if self._probe is not None:
            self._probe.join()
        for port in (self._port, self._next_port):
            if port is not None:
                port.release()

    def _leave_timeout_s(self, kind: LeaveKind, timeout_s: float) -> float:
        return timeout_s if self.engine.connected else min(timeout_s, LEAVE_S)

    def _log_end(self, generation: Generation) -> None:
        if not self.ended:
            self.engine.log.log(
                logging.INFO if generation.over.kind == "finished" else logging.WARNING,
                "rdzv[%s] generation %d ended: %s",
                generation.run, generation.number, generation.over.reason,
            )  # fmt: skip


class ProcessNode(Node):
    """A process that joins by itself, through `init_method="rdzv://…"`. Its rank is the node's.

    It stays a member until it exits, and each `init_process_group` joins a new generation. There is
    no agent to restart it when a peer is lost, so it must watch `generation.ended` itself.

    A node `follows` if this process was in the run before, with settings that its peers may still
    hold.
    """

    def __init__(self, target: InitUrl, *, follows: bool = False) -> None:
        self.target = target
        self._follows = follows
        self.generation: Generation | None = None
        self.store: Store | None = None
        self._is_joining = False
        run, launch = identify(
            target.run, target.options["max_nodes"], find_command(), os.environ, spare=target.spare
        )
        client = Client(
            target.servers or None,
            run=run,
            launch=launch,
            allocation=find_allocation(
                os.environ, target.options["node_id"], target.options["min_nodes"]
            ),
            credentials=target.credentials,
            **target.options,
        )
        super().__init__(client, target.local_addr)

    def fits(self, target: InitUrl) -> bool:
        """Return True if this node can join with that URL without leaving the run first."""
        if self._resizes(target):
            return True
        rank = self.target.rank
        return self._same_job(target) and (rank is None or target.rank in (None, rank))

    def end_before(self, target: InitUrl) -> None:
        """Leave for a URL that does not fit.

        A finish lets slower peers complete their work. It would be false if the generation has
        ended, or if only the rank changes, since the job then goes on.
        """
        intact = self.generation is not None and not self.generation.ended
        done = intact and not self._same_job(target)
        self.end("finished" if done else "drained", "it joins again with other settings")

    def _resizes(self, target: InitUrl) -> bool:
        """A survivor asks for other settings from its place, or a standby would take the job."""
        survives = not self.ended and self.generation is not None and bool(self.generation.ended)
        return survives and target.servers == self.target.servers and not self._same_job(target)

    def _same_job(self, target: InitUrl) -> bool:
        old = self.target
        agrees = all(old.options[name] == target.options[name] for name in WORLD_OPTIONS)
        return agrees and old.servers == target.servers

    def retarget(self, target: InitUrl) -> None:
        """Use a URL that `fits` for the next joins."""
        self._follows = self._resizes(target)
        self.server_store = target.options["worker_store"] == "server"
        options = {**target.options, "rank": target.rank}
        kept = [name for name in SESSION_OPTIONS if options.pop(name) != self.target.options[name]]
        if target.credentials != self.target.credentials:
            kept.append("credentials")
        if kept:
            log.warning("rdzv[%s] this process keeps its first %s", target.run, ", ".join(kept))
        self.client.options = dataclasses.replace(self.client.options, **options)
        self.target, self.local_addr = target, target.local_addr

    def rendezvous(self, timeout: timedelta) -> Generation:
        """Join a new generation and open its store, each within the process group's `timeout`.

        On any error but the end of that generation the node leaves. A spare exits with 0 if the run
        finishes without it.
        """
        self.store, self._is_joining = None, True
        try:
            generation = self._connect_and_join(timeout.total_seconds())
            self._check_rank(generation)
            self.generation, self._is_joining = generation, False
            self.store = self._open_store(generation, timeout)
        except GenerationEnded:
            raise  # The script may try again, as a survivor.
        except (RdzvError, KeyboardInterrupt, SystemExit) as error:
            self.end("drained", f"{type(error).__name__} while it joined")
            if isinstance(error, RunFinished) and self.target.spare:
                log.warning(
                    "rdzv[%s] %s; this process exits with 0: it was a spare (spare=yes) "
                    "and was not needed",
                    self.target.run, error.message,
                )  # fmt: skip
                raise SystemExit(0) from None
            raise
        except BaseException as error:  # it may have joined, so the others must know
            self.end("failed", f"{type(error).__name__} in init_process_group")
            raise
        return generation

    def end(self, kind: LeaveKind, detail: str = "", exit_code: int | None = None) -> None:
        self.close(kind, detail, exit_code, self.target.close_timeout_s)
        self.store = None  # Its port closes once no process group uses it.

    def _leave_timeout_s(self, kind: LeaveKind, timeout_s: float) -> float:
        if kind == "finished":  # Unlike an agent, this node has not reported its finish yet.
            return max(timeout_s, self.client._finish_timeout_s)
        return super()._leave_timeout_s(kind, timeout_s)

    def _connect_and_join(self, timeout_s: float) -> Generation:
        timeout_s = min(self.client.options.join_timeout_s, timeout_s)
        deadline = time.monotonic() + timeout_s
        self.client.connect(max(timeout_s, CONNECT_S))
        generation = self._join_until(deadline)
        log.info(
            "rdzv[%s] generation %d: rank %d of %d (%s)",
            generation.run, generation.number, generation.rank, generation.world_size,
            generation.reason,
        )  # fmt: skip
        return generation

    def _join_until(self, deadline: float) -> Generation:
        # A spare stands by for as long as the job runs.
        stands_by = self.target.spare and self.generation is None
        pause_s = RETRY_S
        while True:
            try:
                return self.join(None if stands_by else max(0.0, deadline - time.monotonic()))
            except (PolicyMismatch, DuplicateRank, RunFailed) as error:
                # RunFailed is then about the job with the old settings.
                if not self._follows or time.monotonic() + pause_s >= deadline:
                    raise
                if pause_s == RETRY_S:
                    text = "waiting for the other nodes to change their settings too"
                    log.warning("rdzv[%s] %s: %s", self.target.run, text, error.message)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, RETRY_MAX_S)

    def _check_rank(self, generation: Generation) -> None:
        asked = self.target.rank
        if asked is not None and asked != generation.rank:
            raise ValueError(
                f"{self.target.url}: rank={asked} was asked for, but this process is rank "
                f"{generation.rank} of {generation.world_size} in generation {generation.number}. "
                "Give each process its rank, from 0 up without gaps, or give none of them one"
            )

    def _open_store(self, generation: Generation, timeout: timedelta) -> Store:
        master = self.store_address(generation, RuntimeError)
        here = Workers({os.getpid(): generation.rank}, 1, generation.world_size)
        self.watch(generation, master, lambda: here)
        guard = LazyThread("rdzv-init-guard", lambda: self._fail_init(generation, master.port))
        generation.lifetime.over.then(lambda: self.engine.start_later(guard, LATE_S))
        world = generation.world_size
        if generation.rank == 0 and not self.server_store:
            store = TCPStore(LOOPBACK, master.port, world, True, timeout, wait_for_workers=False)
            served = kv_set(generation.fence, STORE_SERVED, b"")
            self.client._calls.ask(served, Done, max(OPERATION_S, timeout.total_seconds()))
            return store
        if not self.server_store:
            generation.kv.wait([STORE_SERVED], timeout.total_seconds())
        return _connect_to_store(master, generation, timeout)

    def _fail_init(self, generation: Generation, port: int) -> None:
        """An init would wait in the store for a lost peer, deaf even to Ctrl-C."""

        def is_stuck() -> bool:
            return self.generation is generation and not self._is_joining and _is_in_init()

        # If only the server has forgotten the job, its processes may all be there.
        if generation.over.kind == "server_restarted" or not is_stuck():
            return
        text = "rdzv[%s] torch's init will fail, because its generation has ended: %s"
        log.warning(text, generation.run, generation.over.reason)
        while is_stuck():  # A client that has yet to be greeted connects again.
            with contextlib.suppress(OSError):  # There is no /proc.
                store_sockets.shut_down(socket.SHUT_RD, lambda one: one.getpeername()[1] == port)
            time.sleep(LATE_S)


def _is_in_init() -> bool:
    stacks = map(traceback.walk_stack, sys._current_frames().values())
    return any(
        frame.f_code.co_name in ("init_process_group", "init_rpc")
        and "/torch/distributed/" in frame.f_code.co_filename
        for stack in stacks
        for frame, _ in stack
    )


def _connect_to_store(master: Endpoint, generation: Generation, timeout: timedelta) -> Store:
    """Connect in several tries, because rank 0 may have died since it opened its store."""
    deadline = time.monotonic() + timeout.total_seconds()
    one_try = min(timeout, store_sockets.OPEN_TIMEOUT)
    while True:
        left = timedelta(seconds=deadline - time.monotonic())
        try:
            store_sockets.await_listener(master.host, master.port, left, lambda: generation.over)
            store = TCPStore(master.host, master.port, generation.world_size, False, one_try)
        except DistError:
            if generation.over:
                text = f"generation {generation.number} ended: {generation.over.reason}"
                raise GenerationEnded(text) from None
            if time.monotonic() >= deadline:
                raise
            time.sleep(RETRY_MAX_S)
        else:
            store.set_timeout(timeout)
            return store
