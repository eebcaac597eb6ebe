"""This process as a node of a run: what stands behind `init_method="rdzv://…"`.

Without torchrun there is no agent; each process joins for itself and its rank is the node's rank. It
stays a member until it ends: heartbeats go on between two process groups, and a second
`init_process_group` is a rejoin that makes a new generation. Nothing restarts a process whose peer
was lost; `generation.ended` says so.

Learns the exit code of the main process, which Python hides from exit handlers.
"""

import dis
import functools
import inspect
import logging
import multiprocessing
import os
import signal
import sys
import threading
import time
import traceback
from datetime import timedelta
from types import FrameType
from typing import Any, NamedTuple, NoReturn

from torch.distributed import Store, TCPStore

from rdzv.blocking import Client, Generation
from rdzv.endpoint import Endpoint
from rdzv.errors import RdzvError, RunFinished
from rdzv.exits import in_signal_handler, raised_by_signal
from rdzv.operations import CONNECT_S, LeaveKind
from rdzv.torch import launch as command
from rdzv.torch.launch import identify
from rdzv.torch.port import ReservedPort
from rdzv.torch.probe import Probe
from rdzv.torch.url import InitUrl
from rdzv.torch.workers import Workers
from rdzv_proto.messages import Address


class Exit(NamedTuple):
    """A request to end the process."""

    code: object
    by_signal: bool


class ExitWatch:
    """Wraps `sys.exit` and remembers its last call in the main thread."""

    def __init__(self) -> None:
        self._last: tuple[Exit, FrameType] | None = None
        original = sys.exit

        @functools.wraps(original)
        def noting(code: Any = None, /) -> NoReturn:
            if threading.current_thread() is threading.main_thread():
                frames = [frame for frame, _ in traceback.walk_stack(inspect.currentframe())][::-1]
                self._last = Exit(code, in_signal_handler(frames)), frames[0]
                del frames  # A cycle would keep the callers' variables alive.
            original(code)

        sys.exit = noting

    def pending(self) -> Exit | None:
        """The call that ends the main process. There is none if the program caught it and returned."""
        if self._last is None or multiprocessing.parent_process() is not None:
            return None
        call, outermost = self._last
        instruction = dis.opname[outermost.f_code.co_code[outermost.f_lasti]]
        return None if instruction.startswith("RETURN") else call


log = logging.getLogger("rdzv")

LAST_WORDS_S = 2.0
"""What a process that is ending may spend on saying so."""

LOOPBACK = "127.0.0.1"
"""Rank 0 connects to its own store here, whatever address the others use."""


STORE_SERVED = "rdzv/store_served"
"""Rank 0 sets this key once its store listens. A TCPStore client cannot be interrupted while it
connects, whereas a wait for this key ends with the generation and says why.
"""


class ProcessNode:
    """A client with the newest generation of its run, and the store of that.

    Args:
        target: the run.
    """

    def __init__(self, target: InitUrl) -> None:
        self.target = target
        self.generation: Generation | None = None
        self.store: Store | None = None
        run, launch = identify(
            target.run, target.options["max_nodes"], command.find(), os.environ, spare=target.spare
        )
        self._client = Client(
            target.servers or None,
            run=run,
            launch=launch,
            credentials=target.credentials,
            **target.options,
        )
        self._port: ReservedPort | None = None
        self._probe: Probe | None = None
        self._over = False

    @property
    def goes_on(self) -> bool:
        """It has not left."""
        return not self._over

    def rendezvous(self, timeout: timedelta) -> Generation:
        """Join, again if need be, and open the store of the new generation.

        Args:
            timeout: of the process group: for joining (if shorter than `join_timeout`), and of the
                store.

        Raises:
            ValueError: the rank that was asked for is not the one this process got.
            RdzvError, RuntimeError: no generation, or no store; this node has left then.
            SystemExit: 0 when this node is a spare and the run finished without it.
        """
        self.store = None
        try:
            generation = self._join(timeout.total_seconds())
            self._check_rank(generation)
            self.store = self._open_store(generation, timeout)
        except (RdzvError, KeyboardInterrupt, SystemExit) as error:
            self.end("drained", f"{type(error).__name__} while it joined")
            if isinstance(error, RunFinished) and self.target.spare:
                log.warning(
                    "rdzv[%s] %s; this process exits with 0: it was a spare (spare=yes) and was not needed",
                    self.target.run, error.message,
                )  # fmt: skip
                raise SystemExit(0) from None
            raise
        except BaseException as error:  # it may have joined, so the others must know
            self.end("failed", f"{type(error).__name__} in init_process_group")
            raise
        self.generation = generation
        return generation

    def end(self, kind: LeaveKind, detail: str = "", exit_code: int | None = None) -> None:
        """Leave the run, within a limit. Never raises; safe to call twice."""
        if self._over:
            return
        self._over = True
        if self._probe is not None:
            self._probe.cancel()
        engine = self._client._engine
        limit_s = self.target.close_timeout_s if engine.connected else LAST_WORDS_S
        try:
            if engine.welcome is not None:
                self._client.leave(kind, detail, exit_code=exit_code, timeout=limit_s)
        except RdzvError as error:
            log.warning("rdzv[%s] left without telling the server: %s", self.target.run, error)
        self._client.close()
        if self._probe is not None:
            self._probe.join()
        self.store = None  # Its port closes once no process group uses it.
        if self._port is not None:
            self._port.release()

    # --- inside -------------------------------------------------------------------------------

    def _join(self, patience_s: float) -> Generation:
        timeout_s = min(self._client.options.join_timeout_s, patience_s)
        deadline = time.monotonic() + timeout_s
        self._client.connect(max(timeout_s, CONNECT_S))
        port = ReservedPort()
        address = Address(
            host=self.target.local_addr or self._client._engine.local_host,
            port=port.port,
            explicit=bool(self.target.local_addr),
        )
        # A spare stands by for as long as the job runs.
        stands_by = self.target.spare and self.generation is None
        left_s = None if stands_by else max(0.0, deadline - time.monotonic())
        try:
            generation = self._client.join(left_s, address=address)
        except BaseException:
            port.release()
            raise
        if self._port is not None:
            self._port.release()
        self._port = port
        generation.lifetime.over.then(lambda: self._note_end(generation))
        log.info(
            "rdzv[%s] generation %d: rank %d of %d (%s)",
            generation.run, generation.number, generation.rank, generation.world_size,
            generation.reason,
        )  # fmt: skip
        return generation

    def _check_rank(self, generation: Generation) -> None:
        asked = self.target.rank
        if asked is not None and asked != generation.rank:
            raise ValueError(
                f"{self.target.url}: rank={asked} was asked for, but this process is rank "
                f"{generation.rank} of {generation.world_size} in generation {generation.number}. "
                "Give each process its rank, from 0 up without gaps, or give none of them one"
            )

    def _open_store(self, generation: Generation, timeout: timedelta) -> Store:
        """Rank 0 serves the store, or the server does; everybody else is its client."""
        engine = self._client._engine
        server_store = self._client.options.worker_store == "server"
        master = Endpoint(generation.master.host, generation.master.port)
        if server_store:
            master = Endpoint(engine.remote_host, generation.store_port)
            if not master.port:
                raise RuntimeError(
                    f"worker_store=server: the server at {engine.where} serves no workers' "
                    "stores; update it, or use worker_store=rank0"
                )
        here = Workers({os.getpid(): generation.rank}, 1, generation.world_size)
        if self._probe is not None:
            self._probe.cancel()
        self._probe = Probe(generation, master, engine, self._client.options.name, lambda: here)
        world = generation.world_size
        if generation.rank == 0 and not server_store:
            store = TCPStore(LOOPBACK, master.port, world, True, timeout, wait_for_workers=False)
            generation.kv.set(STORE_SERVED, b"")
            return store
        if not server_store:
            generation.kv.wait([STORE_SERVED], timeout.total_seconds())
        return TCPStore(master.host, master.port, world, False, timeout)

    def _note_end(self, generation: Generation) -> None:
        if not self._over:
            self._client._engine.log.log(
                logging.INFO if generation.over.kind == "finished" else logging.WARNING,
                "rdzv[%s] generation %d ended: %s",
                generation.run, generation.number, generation.over.reason,
            )  # fmt: skip


def why_it_ends(call: Exit | None = None) -> tuple[LeaveKind, str, int | None]:
    """Work out, during exit, whether this process finished, failed or was told to stop.

    In a `multiprocessing` child the last exception is still being handled. The main process has
    already printed it. There `sys.exit` leaves no trace, so the caller passes it as `call`.
    """
    error = sys.exc_info()[1] or getattr(sys, "last_value", None)
    if isinstance(error, SystemExit):
        call, error = Exit(error.code, raised_by_signal(error)), None
    if error is None and call is not None:
        if call.by_signal or call.code == 128 + signal.SIGTERM:
            return "drained", "it exited on a signal", None
        if call.code not in (None, 0):
            code = int(call.code) if isinstance(call.code, int) else 1
            return "failed", f"exit code {code}", code
    if error is None:
        return "finished", "", None
    if isinstance(error, KeyboardInterrupt):
        return "drained", "KeyboardInterrupt", None
    return "failed", f"{type(error).__name__}: {error}", None
