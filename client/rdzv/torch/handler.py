"""The rendezvous handler that torchrun's agent calls, always from its main thread.

`num_nodes_waiting()` never blocks or raises, because an exception there kills healthy workers.
`shutdown()` never raises either. It leaves the run but does not close it for the other nodes.
"""

import atexit
import contextlib
import logging
import os
import signal
import sys
import threading
from collections.abc import Iterator
from datetime import timedelta
from types import FrameType

from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import (
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousStoreInfo,
    api,
)

from rdzv import endpoint, operations
from rdzv import options as names
from rdzv.blocking import Client, Generation
from rdzv.errors import RdzvError, RunFinished
from rdzv.operations import LeaveKind
from rdzv.torch import conf, logs
from rdzv.torch import launch as command
from rdzv.torch.agent_store import AgentStore
from rdzv.torch.export import WorkerExport
from rdzv.torch.launch import identify
from rdzv.torch.port import ReservedPort
from rdzv.torch.probe import Probe
from rdzv_proto.messages import Address, Done, Finished


class Terminated(BaseException):
    """SIGTERM arrived."""

    def die(self) -> None:
        """Exit by the same signal, so that the parent sees the usual exit status."""
        os.kill(os.getpid(), signal.SIGTERM)


@contextlib.contextmanager
def termination_raises() -> Iterator[None]:
    """Turn SIGTERM into `Terminated`, unless the signal already has a handler.

    torch installs its handlers only when the workers start. Before that, SIGTERM would end the
    process silently, and the other nodes would wait for it to reconnect.
    """
    if (
        threading.current_thread() is not threading.main_thread()
        or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
    ):
        yield
        return

    def on_signal(number: int, frame: FrameType | None) -> None:
        raise Terminated

    signal.signal(signal.SIGTERM, on_signal)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


log = logging.getLogger("rdzv")

LAST_WORDS_S = 2.0
"""What a node that is ending may spend on saying so: schedulers kill what does not end."""

DRAINED = (api.RendezvousError, SignalException, SystemExit, KeyboardInterrupt)
"""If torch shuts down with one of these, the node is leaving but its workers did not fail."""

AGENT_SHUTS_DOWN_FIRST = "_rdzv_handler" in LocalElasticAgent._shutdown.__code__.co_names
"""Up to torch 2.7 the agent calls `shutdown()` before the launcher knows the result. The launcher
then calls it again.
"""


class RdzvHandler(RendezvousHandler):
    """Connects one torchrun agent to the server."""

    def __init__(
        self, backend: str, client: Client, settings: conf.Conf, local_addr: str | None
    ) -> None:
        self._backend = backend
        self._client = client
        self._settings = settings
        self._local_addr = local_addr
        self._server_store = settings.options["worker_store"] == "server"
        self._port: ReservedPort | None = None
        self._next_port: ReservedPort | None = None
        self._reserve_port()  # now, before other nodes are waiting for this one
        self._was_in_world = False
        self._export = WorkerExport(client)
        self._probe: Probe | None = None
        self._finished = False
        self._over = False
        self._reason_follows = False
        self._pid = os.getpid()
        self._nat_warned = False
        atexit.register(self._at_exit)

    @classmethod
    def create(cls, params: RendezvousParameters) -> "RdzvHandler":
        """Create a handler from torchrun's flags. An invalid setting raises a ValueError."""
        logs.set_up()
        settings = conf.read(params.config, os.environ)
        run, launch = identify(
            command.given_run_id(params.run_id),
            params.max_nodes,
            command.find(),
            os.environ,
            spare=settings.spare,
        )
        options = dict(settings.options)
        # Two jobs of one pod may both lack a run id. The second must not fence the first.
        if not options["node_id"] and not launch.exclusive:
            options["node_id"] = os.environ.get(names.NODE_ID_VARIABLE, "")
        for warning in settings.warnings:
            log.warning("rdzv[%s] %s", run, warning)
        given = settings.endpoint or params.endpoint or os.environ.get(endpoint.VARIABLE, "")
        if not given:
            raise ValueError(
                "--rdzv-endpoint is missing: it must name the machine where rdzv-server runs, as in "
                f"--rdzv-endpoint=HOST:29500 (or set {endpoint.VARIABLE})"
            )
        for one in endpoint.parse(given):
            default = "" if one.port_given else " (no port given: the default is used)"
            log.info("rdzv[%s] rendezvous at %s%s", run, one, default)
        client = Client(
            given,
            run=run,
            min_nodes=params.min_nodes,
            max_nodes=params.max_nodes,
            launch=launch,
            credentials=settings.credentials,
            **options,
        )
        return cls(params.backend, client, settings, params.local_addr)

    def get_backend(self) -> str:
        return self._backend

    def get_run_id(self) -> str:
        return self._client.options.run

    @property
    def use_agent_store(self) -> bool:
        """True if the server hosts the workers' store. Otherwise worker 0 hosts it."""
        return self._server_store

    def is_closed(self) -> bool:
        ended = self._client._engine.view.ended
        return ended is not None and ended.kind == "closed"

    def set_closed(self) -> None:
        """Close the run for all nodes. torch's agent never calls this."""
        self._client.close_run("closed by a rendezvous handler")

    def num_nodes_waiting(self) -> int:
        """A positive result makes the agent stop its workers and rejoin. Pushes keep it current."""
        return self._client._engine.view.waiting

    def next_rendezvous(self) -> RendezvousInfo:
        """Block until this node is in a generation, or raise one of torch's rendezvous errors.

        Exits with 0 if the run finished and this node was certainly a spare of it.
        """
        self._finished = False
        try:
            with termination_raises():
                generation = self._join()
        except RunFinished as done:
            raise self._not_needed(done) from None
        except RdzvError as error:
            raise self._torch_error(error) from None
        except Terminated as terminated:
            self._leave("drained", "SIGTERM while waiting for the rendezvous", LAST_WORDS_S)
            terminated.die()
            raise
        except BaseException as error:  # a signal that torch turned into an exception
            self._leave("drained", f"{type(error).__name__}: {error}", LAST_WORDS_S)
            raise
        self._take_port()
        return self._info(generation)

    def shutdown(self) -> bool:
        """Leave the run, and tell the server why."""
        if self._over:
            return True
        if AGENT_SHUTS_DOWN_FIRST and self._workers_failed():
            self._reason_follows = True
            return True
        kind, detail, exit_code = self._why()
        self._end(kind, detail, exit_code, self._settings.close_timeout_s)
        if self._finished:
            log.info("rdzv[%s] the workers of this node ran and succeeded", self.get_run_id())
        return True

    def _join(self) -> Generation:
        self._client.connect()
        host = self._local_addr or self._client._engine.local_host
        self._reserve_port()
        port = 0 if self._next_port is None else self._next_port.port
        address = Address(host=host, port=port, explicit=bool(self._local_addr))
        return self._client.join(address=address)

    def _not_needed(self, done: RunFinished) -> BaseException:
        """Choose how a standby exits. Code 0 tells a scheduler that the work is done, so it needs
        proof.

        We cannot use torch's `RendezvousGracefulExitError`, because torchrun crashes on it.
        """
        launch = self._client.options.launch
        if self._was_in_world and done.same_launch:
            why = "its workers ran in an earlier generation"
        elif self._settings.spare:
            why = "it was a spare (spare=yes) and was not needed"
        elif self._was_in_world:
            advice = (
                "This node lost its place before its workers finished, and the nodes that finished "
                "may belong to another job. Check this job's output, and give each job its own --rdzv-id."
            )
            return self._torch_error(RunFinished(done.message, advice))
        elif done.same_launch and launch is not None:
            why = f"it was a spare of the same scheduler job ({launch.job}) and was not needed"
        else:
            advice = (
                "This node stood by and got no place. "
                "If this is a job of its own, start it again with its own --rdzv-id. If this node "
                "is a spare, add --rdzv-conf=spare=yes and it will exit with 0."
            )
            return self._torch_error(RunFinished(done.message, advice))
        self._end("drained", "it was not needed", None, self._settings.close_timeout_s)
        log.warning("rdzv[%s] %s; this node exits with 0: %s", self.get_run_id(), done.message, why)
        return SystemExit(0)

    def _torch_error(self, error: RdzvError) -> Exception:
        kind: type[Exception] = getattr(api, error.info.torch)
        return kind(str(error) if self._was_in_world else f"your script never ran: {error}")

    def _reserve_port(self) -> None:
        if self._next_port is None and not self._server_store:
            self._next_port = ReservedPort()

    def _take_port(self) -> None:
        """The new generation has its own port; the last one's is free again."""
        self._was_in_world = True
        old, self._port, self._next_port = self._port, self._next_port, None
        if old is not None:
            old.release()

    def _info(self, generation: Generation) -> RendezvousInfo:
        log.info(
            "rdzv[%s] generation %d: group rank %d of %d (%s)",
            generation.run, generation.number, generation.rank, generation.world_size,
            generation.reason,
        )  # fmt: skip
        host, port = self._store_address(generation)
        generation.lifetime.over.then(lambda: self._note_end(generation))
        self._export.publish(generation)
        self._probe_master(generation, host, port)
        return RendezvousInfo(
            store=AgentStore(
                generation,
                timedelta(seconds=self._settings.read_timeout_s),
                lambda: self._note_finished(generation),
            ),
            rank=generation.rank,
            world_size=generation.world_size,
            bootstrap_store_info=RendezvousStoreInfo(host, port),
        )

    def _store_address(self, generation: Generation) -> tuple[str, int]:
        """MASTER_ADDR and MASTER_PORT: where the workers find their store."""
        if self._server_store:
            return self._server_address(generation)
        master = generation.master
        if generation.rank == 0:
            log.info(
                "rdzv[%s] workers' store: worker 0. MASTER_ADDR=%s MASTER_PORT=%d chosen because: %s",
                generation.run, master.host, master.port, generation.master_reason,
            )  # fmt: skip
            self._warn_of_nat()
        return master.host, master.port

    def _server_address(self, generation: Generation) -> tuple[str, int]:
        """The address at which this very node reaches the server: nodes may have different ones."""
        host, port = self._client._engine.remote_host, generation.store_port
        if not port:
            raise api.RendezvousStateError(
                f"rdzv[{generation.run}] worker_store=server: the server at "
                f"{self._client._engine.where} serves no workers' stores; update it, or use "
                "worker_store=rank0"
            )
        log.info(
            "rdzv[%s] workers' store: the server. MASTER_ADDR=%s MASTER_PORT=%d, for this generation "
            "only",
            generation.run, host, port,
        )  # fmt: skip
        return host, port

    def _probe_master(self, generation: Generation, host: str, port: int) -> None:
        if self._probe is not None:
            self._probe.cancel()
        where = endpoint.Endpoint(host, port)
        self._probe = Probe(generation, where, self._client._engine, self._client.options.name)

    def _note_end(self, generation: Generation) -> None:
        if self._over:  # this node is leaving, and has said why
            return
        self._client._engine.log.log(
            logging.INFO if generation.over.kind == "finished" else logging.WARNING,
            "rdzv[%s] generation %d ended: %s",
            generation.run, generation.number, generation.over.reason,
        )  # fmt: skip

    def _note_finished(self, generation: Generation) -> None:
        """The agent's workers succeeded; it is about to enter the exit barrier."""
        self._finished = True
        # Spares wait this long for a server that is down. Without this message they would run the job again.
        timeout_s = max(operations.OPERATION_S, self._client.options.reconnect_timeout_s)
        try:
            self._client._calls.ask(Finished(fence=generation.fence), Done, timeout_s)
        except RdzvError as error:
            log.info("rdzv[%s] %s", generation.run, error.message)

    def _warn_of_nat(self) -> None:
        """The server sees another address than this node has: others may not reach this one."""
        engine = self._client._engine
        welcome = engine.welcome
        if self._local_addr or self._nat_warned or welcome is None:
            return
        if welcome.observed_host and welcome.observed_host != engine.local_host:
            self._nat_warned = True
            log.warning(
                "rdzv[%s] this node's address towards the server is %s, but the server sees it as "
                "%s: there is a proxy or NAT between them. If other nodes cannot reach %s, give "
                "this node's address with --local-addr",
                self.get_run_id(), engine.local_host, welcome.observed_host, engine.local_host,
            )  # fmt: skip

    def _workers_failed(self) -> bool:
        return sys.exc_info()[1] is None and not self._finished and self._was_in_world

    def _why(self) -> tuple[LeaveKind, str, int | None]:
        """torch does not say why it shuts down, so look at the exception that is being handled."""
        error = sys.exc_info()[1]
        if self._finished or error is None:
            return "finished", "", None
        if isinstance(error, ChildFailedError):
            rank, failure = error.get_first_failure()
            return "failed", f"worker rank {rank}", failure.exitcode
        if isinstance(error, DRAINED):
            return "drained", type(error).__name__, None
        return "failed", f"{type(error).__name__}: {error}", None

    def _at_exit(self) -> None:
        """Leave at interpreter exit, because torch does not call `shutdown()` after a signal."""
        if self._over or os.getpid() != self._pid:  # a forked child must not leave for its parent
            return
        kind: LeaveKind = "finished" if self._finished else "drained"
        if self._reason_follows:
            kind = "failed"
        self._end(kind, "the agent ended", None, LAST_WORDS_S)

    def _end(self, kind: LeaveKind, detail: str, exit_code: int | None, limit_s: float) -> None:
        self._over = True
        if self._probe is not None:
            self._probe.cancel()
        self._leave(kind, detail, limit_s, exit_code)
        self._client.close()
        self._export.remove()
        if self._probe is not None:
            self._probe.join()
        for port in (self._port, self._next_port):
            if port is not None:
                port.release()
        atexit.unregister(self._at_exit)

    def _leave(
        self, kind: LeaveKind, detail: str, limit_s: float, exit_code: int | None = None
    ) -> None:
        """Tell the server, within a limit; nothing to tell it if there never was a contact."""
        engine = self._client._engine
        if engine.welcome is None:
            return
        if not engine.connected:
            limit_s = min(limit_s, LAST_WORDS_S)
        try:
            self._client.leave(kind, detail, exit_code=exit_code, timeout=limit_s)
        except RdzvError as error:
            log.warning(
                "rdzv[%s] left without telling the server: %s", self.get_run_id(), error.message
            )
