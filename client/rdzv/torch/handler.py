"""The rendezvous handler that torchrun's agent calls, always from its main thread.

`num_nodes_waiting()` never blocks. An exception there ends the agent and its workers, so it raises
only to complete an orderly departure.
`shutdown()` never raises. It leaves the run but does not close it for the other nodes.
"""

import atexit
import contextlib
import functools
import logging
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from types import FrameType
from typing import Any

from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing.api import (
    SignalException,
    _terminate_process_handler,
)
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import (
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousStoreInfo,
    api,
)

from rdzv import endpoint, worker
from rdzv.blocking import Client, Generation
from rdzv.engine.background import WriteLine
from rdzv.errors import RdzvError, RunFinished, WarmUpFirst
from rdzv.operations import LeaveKind
from rdzv.options import NODE_ID_VARIABLE
from rdzv.torch import conf, logs, orphans
from rdzv.torch.agent_store import AgentStore
from rdzv.torch.allocation import find_allocation
from rdzv.torch.export import WorkerExport
from rdzv.torch.inprocess import channel
from rdzv.torch.inprocess.agent.joins import BackgroundJoin
from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.agent.supervisor import Supervisor
from rdzv.torch.launch import SHUTDOWN_S, find_command, given_run_id, identify, shutdown_timeout_s
from rdzv.torch.node import LEAVE_S, Node
from rdzv.torch.port import LOOPBACK, ReservedPort
from rdzv.torch.workers import Workers, find, signal_group
from rdzv_proto.limits import REJOIN_S
from rdzv_proto.messages import Done, Finished

log = logging.getLogger("rdzv")

DRAINED = (api.RendezvousError, SignalException, SystemExit, KeyboardInterrupt)
"""If torch shuts down with one of these, the node is leaving but its workers did not fail."""

CRASHING_S_MAX = 300.0
"""Restarts outlast a passing error of the supervisor, such as a full disk. One that lasts this long
needs another node.
"""


class Terminated(BaseException):
    """SIGTERM arrived."""

    def die(self) -> None:
        """Exit by the same signal, so that the parent sees the usual exit status."""
        os.kill(os.getpid(), signal.SIGTERM)


def _may_replace(handler: object, number: int = signal.SIGTERM) -> bool:
    """Return True if a signal has this handler, and this thread can change it."""
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and signal.getsignal(number) is handler


@contextlib.contextmanager
def termination_raises() -> Iterator[None]:
    """Turn SIGTERM into `Terminated`, unless the signal already has a handler.

    torch installs its handlers only when the workers start. Before that, SIGTERM would end the
    process silently, and the other nodes would wait for it to reconnect.
    """
    if not _may_replace(signal.SIG_DFL):
        yield
        return

    def on_signal(number: int, frame: FrameType | None) -> None:
        raise Terminated

    signal.signal(signal.SIGTERM, on_signal)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


@functools.cache
def _leave_after_signals() -> None:
    """After a signal torch calls no `shutdown()`, but the process may live on, as in a notebook."""
    stop_workers = LocalElasticAgent._shutdown

    @functools.wraps(stop_workers)
    def stop_and_leave(agent: LocalElasticAgent, *args: Any, **kwargs: Any) -> None:
        _, error, trace = sys.exc_info()
        # The caller may have begun this launch while it handles the signal of an earlier one.
        is_own = trace is not None and trace.tb_frame.f_locals.get("self") is agent
        handler = agent.get_worker_group().spec.rdzv_handler
        # A signal may hit torch's `@prof` before that has read the clock. Its cleanup then fails.
        cause = error.__context__ if isinstance(error, UnboundLocalError) else error
        if not (is_own and isinstance(cause, SignalException) and isinstance(handler, RdzvHandler)):
            stop_workers(agent, *args, **kwargs)
            return
        if signal.getsignal(cause.sigval) is _terminate_process_handler:
            handler._prepare_to_stop()  # Our own handler is installed only by torch's next poll.
        # After a second signal torch waits once more, and the workers may still be saving.
        is_last, handler._stopping = handler._stopping, True
        deadline, workers = time.monotonic() + handler._shutdown_s, agent._pcontext
        if handler._node.saves and workers and workers.entrypoint != sys.executable:
            handler._wrappers |= orphans.wrappers_among(workers.pids().values())
        try:
            stop_workers(agent, *(args if cause is error else [cause.sigval]), **kwargs)
            orphans.outlast(handler._run, handler._wrappers, cause.sigval, deadline)
            is_last = True
        finally:
            if is_last:
                handler._at_exit()
        if cause is not error:
            raise cause from None

    LocalElasticAgent._shutdown = stop_and_leave


@functools.cache
def _give_elastic_workers_time() -> None:
    """torch applies `--shutdown-timeout` only after a signal. A save after a fault needs it too."""
    start_workers = LocalElasticAgent._start_workers

    @functools.wraps(start_workers)
    def start_with_patience(agent: LocalElasticAgent, group: Any) -> Any:
        started, handler = start_workers(agent, group), group.spec.rdzv_handler
        if isinstance(handler, RdzvHandler) and agent._pcontext is not None:
            close = agent._pcontext.close

            def close_later(
                death_sig: signal.Signals | None = None, timeout: float = SHUTDOWN_S
            ) -> None:
                is_elastic = handler._supervisor is not None and handler._supervisor.in_charge
                close(death_sig, max(timeout, handler._shutdown_s) if is_elastic else timeout)

            agent._pcontext.close = close_later
        return started

    LocalElasticAgent._start_workers = start_with_patience


class RdzvHandler(RendezvousHandler):
    """Connects one torchrun agent to the server."""

    def __init__(
        self, backend: str, client: Client, settings: conf.Conf, local_addr: str | None
    ) -> None:
        self._backend = backend
        self._client = client
        self._run = client.options.run
        self._settings = settings
        self._node = Node(client, local_addr or "")
        self._node.reserve_port()  # now, before other nodes are waiting for this one
        self._started_in_world, self._crashing_since = False, math.inf
        self._export = WorkerExport(client)
        self._finished = False
        self._finish_confirmed = False
        self._got_sigterm = False
        self._stopping = False
        """A signal has made torch begin to stop the workers."""
        self._wrappers: set[int] = set()
        """The workers that were shells then. A second signal finds them gone."""
        self._pid = os.getpid()
        self._nat_warned = False
        self._store: AgentStore | None = None
        self._elastic = settings.elastic if sys.platform == "linux" else "no"
        self._join = BackgroundJoin(self._node)
        self._supervisor: Supervisor | None = None
        self._failure = ""
        """Elastic workers have failed, and no step is known to have followed."""
        self._is_ordinary = False
        """Its workers have fallen back. Nodes that warmed up in turn would restart each other."""
        self._shutdown_s = shutdown_timeout_s()
        self._warm_up_port: ReservedPort | None = None
        atexit.register(self._at_exit)
        _leave_after_signals()
        if self._shutdown_s > SHUTDOWN_S:
            _give_elastic_workers_time()

    @classmethod
    def create(cls, params: RendezvousParameters) -> RdzvHandler:
        """Create a handler from torchrun's flags. An invalid setting raises a ValueError."""
        logs.set_up()
        settings = conf.read(params.config, os.environ)
        run, launch = identify(
            given_run_id(params.run_id),
            params.max_nodes,
            find_command(),
            os.environ,
            spare=settings.spare,
        )
        options = dict(settings.options)
        # Two jobs of one pod may both lack a run id. The second must not fence the first.
        if not options["node_id"] and not launch.exclusive:
            options["node_id"] = os.environ.get(NODE_ID_VARIABLE, "")
        for warning in (*settings.warnings, *conf.dropped(sys.argv, params.config)):
            log.warning("rdzv[%s] %s", run, warning)
        # Accelerate without --main_process_ip puts Python's None into the flag.
        flag = "" if (params.endpoint or "").startswith("None:") else params.endpoint
        given = settings.endpoint or flag or os.environ.get(endpoint.VARIABLE, "")
        if not given:
            raise ValueError(
                "--rdzv-endpoint is missing: it must name the machine where rdzv-server runs, "
                f"as in --rdzv-endpoint=HOST:29500 (or set {endpoint.VARIABLE})"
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
            allocation=find_allocation(os.environ, options["node_id"], params.min_nodes),
            credentials=settings.credentials,
            **options,
        )
        return cls(params.backend, client, settings, params.local_addr)

    def get_backend(self) -> str:
        return self._backend

    def get_run_id(self) -> str:
        """Return the run id without slashes, because torch makes it part of a folder's name."""
        return self._run.replace("/", "_")

    @property
    def use_agent_store(self) -> bool:
        """True if the server hosts the workers' store. Otherwise worker 0 hosts it."""
        return self._node.server_store and self._warm_up_port is None

    def is_closed(self) -> bool:
        ended = self._node.engine.view.ended
        return ended is not None and ended.kind == "closed"

    def set_closed(self) -> None:
        """Close the run for all nodes. torch's agent never calls this."""
        self._client.close_run("closed by a rendezvous handler")

    def num_nodes_waiting(self) -> int:
        """A positive result makes the agent stop its workers and rejoin. Pushes keep it current."""
        view, supervisor = self._node.engine.view, self._supervisor
        if not (supervisor and supervisor.outlives_store):
            if self._node.store_lost:
                text = "rdzv[%s] the server restarted, so the workers need a new store"
                log.warning(text, self._run)
                return 1
            self._node.warn_if_store_ended()
        if supervisor is None:
            return view.waiting
        self._exit_if_left()
        if supervisor.takes_sigterm or supervisor.in_charge or self._warm_up_port is not None:
            for number in signal.valid_signals():
                if _may_replace(_terminate_process_handler, number):
                    signal.signal(number, self._on_signal)
        waiting = supervisor.waiting(view)
        if waiting:
            self._kill_unplaced_workers()
        return waiting

    def next_rendezvous(self) -> RendezvousInfo:
        """Block until this node is in a generation, or raise one of torch's rendezvous errors.

        Exits with 0 if the run finished and this node was certainly a spare of it. In an elastic
        job this returns at once, with a world of this node alone in which its workers warm up.
        """
        self._stop_supervising()
        self._export.withdraw()
        self._exit_if_left()
        self._give_up_after_crashes()
        self._finished = self._finish_confirmed = False
        try:
            with termination_raises():
                self._client.connect()
                generation = self._next_generation()
        except RunFinished as done:
            raise self._not_needed(done) from None
        except RdzvError as error:
            raise self._torch_error(error) from None
        except Terminated as terminated:
            self._node.leave("drained", "SIGTERM while waiting for the rendezvous")
            terminated.die()
            raise
        except BaseException as error:  # a signal that torch turned into an exception
            self._node.leave("drained", f"{type(error).__name__}: {error}")
            raise
        return self._info(generation)

    def shutdown(self) -> bool:
        """Leave the run, and tell the server why."""
        if self._node.ended:
            return True
        kind, detail, exit_code = self._why()
        self._end(kind, detail, exit_code, self._settings.close_timeout_s)
        if self._finished and not self._failure:
            log.info("rdzv[%s] the workers of this node ran and succeeded", self._run)
        return True

    @property
    def _was_in_world(self) -> bool:
        """Workers that have warmed up have not taken part until they get the state."""
        return self._started_in_world or self._node.network.has_trained

    def _not_needed(self, done: RunFinished) -> BaseException:
        """Choose how a standby exits. A scheduler takes code 0 as success, so it needs proof.

        We cannot use torch's `RendezvousGracefulExitError`, because torchrun crashes on it.
        """
        launch = self._client.options.launch
        if self._failure:
            self._end("drained", "it was not needed", None, self._settings.close_timeout_s)
            self._exit_if_failed()
        if self._was_in_world and done.same_launch:
            why = "it took part in an earlier generation"
        elif self._settings.spare:
            why = "it was a spare (spare=yes) and was not needed"
        elif self._was_in_world:
            advice = (
                "This node lost its place before its workers finished, and the nodes that finished "
                "may belong to another job. Check this job's output, and give each job "
                "its own --rdzv-id."
            )
            return self._torch_error(RunFinished(done.message, advice))
        elif done.same_launch and launch is not None and launch.job:
            why = f"it was a spare of the same scheduler job ({launch.job}) and was not needed"
        else:
            advice = (
                "This node stood by and got no place. "
                "If this is a separate job, start it again with its own --rdzv-id. If this node "
                "is a spare, add --rdzv-conf=spare=yes and it will exit with 0."
            )
            return self._torch_error(RunFinished(done.message, advice))
        self._end("drained", "it was not needed", None, self._settings.close_timeout_s)
        log.warning("rdzv[%s] %s; this node exits with 0: %s", self._run, done.message, why)
        return SystemExit(0)

    def _exit_if_failed(self) -> None:
        """Elastic workers do not return to a checkpoint, so nobody may have redone that work."""
        if self._failure:
            log.error(
                "rdzv[%s] %s. The job finished before this node made another step, and work "
                "between two steps is not repeated. Check the job's result and its last checkpoint",
                self._run, self._failure,
            )  # fmt: skip
            raise SystemExit(1)

    def _give_up_after_crashes(self) -> None:
        """Those restarts count against no limit of torchrun, and each holds the whole job up."""
        if (supervisor := self._supervisor) is not None:
            self._crashing_since = supervisor.crashing_since(self._crashing_since)
            if (lasted_s := time.monotonic() - self._crashing_since) > CRASHING_S_MAX:
                text = (
                    f"this agent gives up after restarting for {lasted_s:.0f} s without a step: "
                    f"{supervisor.crash}. If this node is healthy, please report it"
                )
                log.error("rdzv[%s] %s", self._run, text)
                raise RuntimeError(text)  # A rendezvous error would count as an orderly leave.

    def _torch_error(self, error: RdzvError) -> Exception:
        log.error("rdzv[%s] %s", self._run, error)  # torchrun buries it below a long traceback.
        kind: type[Exception] = getattr(api, error.info.torch)
        ran = "ran" if self._store is None else "ran beyond its warm-up"
        return kind(str(error) if self._was_in_world else f"your script never {ran}: {error}")

    def _next_generation(self) -> Generation | None:
        """Wait for a generation, or return None if the workers should warm up first."""
        if self._supervisor is not None:
            self._supervisor.network.await_return(lambda: self._join.needs_restart)
        if self._join.needs_restart:
            return self._join.take()
        if self._elastic == "no" or (self._is_ordinary and self._join.stage is None):
            return self._node.join()
        if self._elastic == "auto" and self._join.stage is None:
            with contextlib.suppress(WarmUpFirst):
                return self._node.join(workers="stopped")
        if self._join.stage != "starting":
            self._join.send("starting")
        return None

    def _info(self, generation: Generation | None) -> RendezvousInfo:
        timeout = timedelta(seconds=self._settings.read_timeout_s)
        store = self._store = AgentStore(generation, timeout, self._note_finished)
        store.after_exit_barrier = self._exit_if_failed
        if generation is None:
            log.info("rdzv[%s] the job is elastic: this node joins once its workers run", self._run)
            self._export.set({worker.FENCE: ""})
            self._warm_up_port = ReservedPort()
            master = endpoint.Endpoint(LOOPBACK, self._warm_up_port.port)
        else:
            master = self._publish(generation, None)
        if self._elastic != "no":
            pool = Pool(self._shutdown_s, self._node.engine.log.log)
            timeout_s = self._settings.pause_timeout_s
            self._supervisor = Supervisor(
                self._node, pool, self._join, generation, self._follow, timeout_s
            )
            self._export.set({channel.VARIABLE: pool.address})
        return RendezvousInfo(
            store=store,
            rank=store.rank,
            world_size=store.nodes,
            bootstrap_store_info=RendezvousStoreInfo(master.host, master.port),
        )

    def _publish(self, generation: Generation, workers: Workers | None) -> endpoint.Endpoint:
        """Make a generation known, and return MASTER_ADDR and MASTER_PORT."""
        self._started_in_world |= workers is None
        # All nodes wait for the supervisor's thread, so a blocked terminal must not stop it.
        write = log.log if workers is None else self._node.engine.log.log
        write(
            logging.INFO, "rdzv[%s] generation %d: group rank %d of %d (%s)",
            generation.run, generation.number, generation.rank, generation.world_size,
            generation.reason,
        )  # fmt: skip
        store = self._node.store_address(generation, api.RendezvousStateError)
        self._log_store(generation, store, write)
        self._export.publish(generation)
        self._node.watch(generation, store, None if workers is None else lambda: workers)
        return store

    def _follow(self, generation: Generation, workers: Workers) -> dict[str, str]:
        """Follow the elastic workers into a generation, and return their new variables."""
        assert self._store is not None, "workers without a rendezvous"
        self._store.follow(generation)
        master, own = self._publish(generation, workers), self._export.variables
        return {
            "MASTER_ADDR": master.host,
            "MASTER_PORT": str(master.port),
            "TORCHELASTIC_USE_AGENT_STORE": str(self._node.server_store),
            **{name: own[name] for name in (worker.FENCE, worker.LEASE, worker.TOKEN_FILE)},
        }

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        """On SIGTERM, let the step end first. torch would kill the workers' data loaders."""
        supervisor = self._supervisor
        self._got_sigterm |= number == signal.SIGTERM
        if number == signal.SIGTERM and supervisor is not None and supervisor.takes_sigterm:
            self._announce_leave()
            supervisor.leave("it got SIGTERM")
        else:
            self._prepare_to_stop()
            _terminate_process_handler(number, frame)

    def _prepare_to_stop(self) -> None:
        """Call this before torch passes a signal on to the workers."""
        self._announce_leave()
        if self._supervisor is not None:
            self._supervisor.note_signal()
            self._kill_unplaced_workers()

    def _announce_leave(self) -> None:
        """The workers may take long to save, and no others may start before they have."""
        if os.getpid() != self._pid:  # A forked worker inherits the signal handler.
            return
        is_elastic = self._supervisor is not None and self._supervisor.in_charge
        saves = self._started_in_world and not is_elastic  # The supervisor reports its own.
        self._node.saves |= saves
        limit_s = self._shutdown_s + REJOIN_S - SHUTDOWN_S  # torch must still kill them, and leave.
        self._node.report_save(limit_s if saves else 0, leaves=True)

    def _kill_unplaced_workers(self) -> None:
        """On a signal, a provisional rank 0 might save untrained weights over the checkpoint."""
        for pid in () if self._export.variables[worker.FENCE] else find("").ranks:
            signal_group(pid, signal.SIGKILL)

    def _exit_if_left(self) -> None:
        if self._supervisor is not None and (reason := self._supervisor.left):
            raise SignalException(f"this node has left the job: {reason}", signal.SIGTERM)

    def _stop_supervising(self) -> None:
        if self._supervisor is not None:
            self._supervisor.close(outlast=self._shutdown_s > 0)
            self._failure = self._supervisor.open_failure(self._failure)
            self._is_ordinary = self._supervisor.is_ordinary(self._is_ordinary)
        if self._warm_up_port is not None:
            self._warm_up_port.release()
            self._warm_up_port = None

    def _log_store(
        self, generation: Generation, store: endpoint.Endpoint, write: WriteLine
    ) -> None:
        address = f"MASTER_ADDR={store.host} MASTER_PORT={store.port}"
        if self._node.server_store:
            text = f"the server. {address}, for this generation only"
            write(logging.INFO, "rdzv[%s] workers' store: %s", generation.run, text)
        elif generation.rank == 0:
            text = f"worker 0. {address} chosen because: {generation.master_reason}"
            write(logging.INFO, "rdzv[%s] workers' store: %s", generation.run, text)
            self._warn_of_nat(write)

    def _note_finished(self) -> None:
        """The agent's workers succeeded; it is about to enter the exit barrier."""
        self._stop_supervising()
        generation = self._client.generation
        if generation is None or self._join.stage is not None:
            raise SystemExit(  # torch ignores any Exception in its exit barrier.
                f"rdzv[{self._run}] the workers exited with 0, but did not complete the loop over "
                "elastic() with the other nodes. Check the job's result. The script must reach "
                "that loop even if nothing is left to train, and not leave it with return, break, "
                "sys.exit(0) or an exception that it catches. A shell around it must pass its "
                "exit code on"
            )
        if self._supervisor is not None and (cause := self._supervisor.stopped_alone()):
            why = f"{cause}, but the other nodes had not finished"
            self._end("drained", why, None, self._settings.close_timeout_s)
            log.error(
                "rdzv[%s] this node has left the job, and can be replaced: %s", self._run, why
            )
            raise SystemExit(1)
        self._finished = True
        timeout_s = self._client._finish_timeout_s
        try:
            self._client._calls.ask(Finished(fence=generation.fence), Done, timeout_s)
            self._finish_confirmed = True
        except RdzvError as error:
            log.info("rdzv[%s] %s", generation.run, error.message)

    def _warn_of_nat(self, write: WriteLine) -> None:
        """Warn if the server sees this node at a different address. It may be unreachable."""
        engine = self._node.engine
        welcome = engine.welcome
        if self._node.local_addr or self._nat_warned or welcome is None:
            return
        if welcome.observed_host and welcome.observed_host != engine.local_host:
            self._nat_warned = True
            write(
                logging.WARNING,
                "rdzv[%s] this node's address towards the server is %s, but the server sees it as "
                "%s: there is a proxy or NAT between them. If other nodes cannot reach %s, give "
                "this node's address with --local-addr",
                self._run, engine.local_host, welcome.observed_host, engine.local_host,
            )  # fmt: skip

    def _why(self) -> tuple[LeaveKind, str, int | None]:
        """torch does not say why it shuts down, so look at the exception that is being handled."""
        error = sys.exc_info()[1]
        if self._finished and isinstance(error, SignalException):
            return self._kind_after_signal(), "", None
        if self._finished or error is None:
            return "finished", "", None
        if isinstance(error, ChildFailedError):
            rank, failure = error.get_first_failure()
            # torch knows only the rank at the start, and an elastic worker's may have changed.
            is_elastic = self._supervisor is not None and self._supervisor.had_workers
            is_elastic |= self._warm_up_port is not None
            who = f"local rank {failure.local_rank}" if is_elastic else f"rank {rank}"
            return "failed", f"worker {who}", failure.exitcode
        if isinstance(error, api.RendezvousError) and self._was_in_world:
            return "drained", "its workers had not finished, and could not start again", None
        if isinstance(error, DRAINED):
            return "drained", type(error).__name__, None
        return "failed", f"{type(error).__name__}: {error}", None

    def _kind_after_signal(self) -> LeaveKind:
        """A confirmed finish stands. `drained` then adds that this agent may be started again."""
        return "finished" if self._finished and not self._finish_confirmed else "drained"

    def _at_exit(self) -> None:
        """Leave when the agent or the interpreter ends without a call of `shutdown()`."""
        # A forked child must not leave on behalf of its parent.
        if self._node.ended or os.getpid() != self._pid:
            return
        left = self._supervisor and self._supervisor.left
        self._end(self._kind_after_signal(), left or "the agent ended", None, LEAVE_S)

    def _end(self, kind: LeaveKind, detail: str, exit_code: int | None, limit_s: float) -> None:
        try:
            self._stop_supervising()
        finally:  # A signal may end the wait for the workers.
            if self._got_sigterm and exit_code in (-signal.SIGTERM, 128 + signal.SIGTERM):
                # A scheduler has signalled all processes, and a shell around a worker died first.
                kind, detail, exit_code = "drained", "it got SIGTERM", None
            self._node.close(kind, detail, exit_code, limit_s)
            self._export.remove()
            atexit.unregister(self._at_exit)
