"""The life of the server process: start, stand by, serve and stop."""

import asyncio
import contextlib
import gc
import importlib
import math
import secrets
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from functools import partial
from typing import Any

from msgspec import Struct, field

from rdzv_proto import __version__, codec
from rdzv_proto.addresses import host_port
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Goodbye
from rdzv_server import log
from rdzv_server.background import in_thread
from rdzv_server.config import Config
from rdzv_server.core.durable.restoring import UnreadableError
from rdzv_server.core.events import CertificateRefused
from rdzv_server.core.rules import silence
from rdzv_server.core.settings import Identity
from rdzv_server.core.state.tables import Tables
from rdzv_server.first_of import first_of
from rdzv_server.health import CommitStats, Health
from rdzv_server.log import Throttle
from rdzv_server.net.accept import Acceptor, first_connection, hanging_up
from rdzv_server.net.admission import Admission
from rdzv_server.net.auth import Gate
from rdzv_server.net.listen import is_misleading
from rdzv_server.net.own_address import CHECK_S, RETRY_S, OwnAddress
from rdzv_server.net.server import Loaded, Server, load_core
from rdzv_server.net.standby import Redirector, Standby
from rdzv_server.net.tcpstore import StorePorts
from rdzv_server.reload import LogLevel, Reloadable
from rdzv_server.startup import Resources, ServerAccess, join_cluster, new_identity, salvage
from rdzv_server.storage.base import Lead, Stored
from rdzv_server.storage.sqlite.store import SqliteStore
from rdzv_server.systemd import Notifier
lazy from rdzv_server.http.metrics import Metrics
lazy from rdzv_server.http.server import HttpServer
lazy from rdzv_server.storage.etcd.cluster import Cluster

_BUSY = codec.SUPPORTED.oldest.encode(
    0,
    Goodbye(
        code=ErrorCode.SERVER_BUSY,
        message="the server has reached its connection limit",
        retry_after_ms=1_000,
    ),
)

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

LAST_LINE_S = 0.5
"""After a second signal, the last log line gets this long to be written."""

SWITCH_INTERVAL_S = 0.0005
"""The storage thread waits this long for the GIL while the loop is busy, after every call of
SQLite. With Python's 5 ms, a write beside eight busy runs takes two to three times as long.
"""


STEP_DOWNS_PER_HOUR = 10
"""The nodes may really be dead, and only a leader that stays can expire them. Ten terms outlast the
five minutes in which clients try to reconnect. A term that has served nodes may always end, because
a tenant can use up these ten while the cluster is idle.
"""

FULL_ETCD_STAYS_S = 30.0
"""A full etcd elects nobody, so its leader outlasts a proxy's restart. Then it steps down,
so that the standbys stop sending nodes to it. A reason that holds recurs within half of this time.
"""

ALERT_S = 180.0
"""A step-down shows in the metrics for this long. A term may be too short for the alert."""


class LoopError(Exception):
    """The requested event loop is not available."""


def serve(config: Config) -> int:
    """Run the server until a signal stops it, and return the exit code.

    A deposed leader starts over with a new event loop and none of its former state.

    Raises:
        ListenError, AccessError, StorageError, LevelError: the server cannot start.
        LoopError: `--loop uvloop` was given, and uvloop is missing.
    """
    level_files = LogLevel(config).reloadable()
    process = Process(
        config, ServerAccess(config), level_files, OwnAddress(tls=bool(config.tls_cert))
    )
    run = _loop_runner(config.loop)

    async def run_term() -> bool:
        _note_signals(process.signals)
        return await Term(process, resources).run()

    with contextlib.ExitStack() as stack:
        resources = stack.enter_context(contextlib.closing(Resources(config)))
        for number in STOP_SIGNALS:
            stack.callback(signal.signal, number, signal.getsignal(number))
        while not (run(run_term()) or process.signals):
            gc.unfreeze()
            gc.collect()
    log.event("stopped")
    return 0


def _loop_runner(name: str) -> Callable[[Coroutine[Any, Any, bool]], bool]:
    if name != "asyncio":
        try:
            import uvloop
        except ImportError:
            if name == "uvloop":
                raise LoopError("--loop uvloop: uvloop is not installed") from None
            log.event("uvloop_missing", text="running on asyncio's own loop")
        else:
            return lambda main: uvloop.run(main)
    return asyncio.run


class Process(Struct):
    """The state that outlives a term."""

    config: Config
    access: ServerAccess
    level_files: list[Reloadable]
    own_address: OwnAddress
    announced: bool = False
    last_shard: int | None = None
    etcd_id: str = ""
    owed_leases: set[str] = field(default_factory=set)
    stepped_down_at: list[float] = field(default_factory=list)
    """When it stepped down because no node reached it."""
    gave_up_at: float = -math.inf
    """When it last stepped down, for any reason."""
    commits: CommitStats = field(default_factory=CommitStats)
    """A commit that hangs ends the term, usually before anybody has read the metrics."""
    terms_lost: int = 0
    signals: list[signal.Signals] = field(default_factory=list)
    """One may come after a term has ended, and before the next one has begun."""

    def just_stepped_down(self) -> bool:
        return any(at > time.monotonic() - ALERT_S for at in self.stepped_down_at)


class Term:
    """One term: from standby until shutdown or loss of leadership."""

    def __init__(self, process: Process, resources: Resources) -> None:
        self._process, self._config, self._resources = process, process.config, resources
        self._health, self._throttle, self._notifier = Health(), Throttle(), Notifier()
        self._admission = Admission(resources.connections_max)
        self._instance = secrets.token_hex(8)
        self._stop = asyncio.Event()
        self._until_the_end = contextlib.ExitStack()
        self._status = "standby: no leader is known"
        self._server: Server | None = None
        self._redirector: Redirector | None = None
        self._metrics: Metrics | None = None
        self._unreached_since = self._unreached_at = -math.inf
        """The first and the latest time in a row at which it had a reason to step down."""
        self._stays_despite: set[str] = set()
        """It has logged that it no longer steps down for these reasons."""
        self._cluster = join_cluster(self._config, process.access.etcd, process.owed_leases)
        self._reloader = process.access.reloader(*process.level_files)

    @property
    def stopped(self) -> bool:
        return self._stop.is_set()

    async def run(self) -> bool:
        """Return True if a signal ended the term, and False if leadership was lost."""
        asyncio.get_running_loop().set_exception_handler(self._throttle.report_unhandled)
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(_on_signals(self._stop, self._process.signals))
            stack.enter_context(self._until_the_end)
            stack.callback(self._notifier.stop_watchdog)
            if self._process.announced:  # systemd keeps watching, however long etcd takes.
                self._set_status(self._status)
                self._notifier.start_watchdog()
            if self._cluster is not None:
                await stack.enter_async_context(self._in_cluster(self._cluster))
            if self._resources.http:
                http = asyncio.create_task(self._serve_http())
                stack.push_async_callback(asyncio.wait, [http])
                stack.callback(http.cancel)
            self._reloader.start()
            stack.callback(self._reloader.stop)
            stack.enter_context(_on_hangup(self.reload))
            if self._cluster is None:
                await self._serve(self._resources.stored, Lead())
            elif won := await self._stand_by(self._cluster):
                await self._serve(*won)
        return self.stopped

    @contextlib.asynccontextmanager
    async def _in_cluster(self, cluster: Cluster) -> AsyncIterator[None]:
        cluster.etcd_id = self._process.etcd_id
        try:
            yield
        finally:
            self._process.etcd_id = cluster.etcd_id
            await cluster.close()

    async def _stand_by(self, cluster: Cluster) -> tuple[Stored, Lead] | None:
        """Wait to become the leader. Return None if a signal comes first."""
        if not self._process.announced:
            await cluster.check()  # later terms wait for etcd instead of failing
            cluster.check_members()
        resources = self._resources
        standby = Standby(
            cluster,
            resources.sockets,
            self._admission,
            self._health,
            self._throttle.report,
            self._set_status,
            tokens=self._process.access.tokens,
            certificate=self._process.access.tls,
        )
        if cluster.shards > 1:
            self._redirector = standby.redirector
        cluster.recall(self._process.last_shard, self._process.gave_up_at)
        election = asyncio.create_task(standby.wait_to_lead(lambda: self._announce(0)))
        await first_of(election, self._stop.wait())
        won = not self.stopped
        if not won:
            self._stopping()
        await standby.close(leads=won and election.exception() is None)
        return election.result() if won else None

    async def _serve(self, stored: Stored | None, lead: Lead) -> None:
        """Serve until a signal arrives or leadership is lost."""
        resources = self._resources
        if self._cluster is None:
            loaded, stored = self._load(stored)
        else:  # A large state takes longer than the lease, which the loop must renew meanwhile.
            loaded, stored = await asyncio.to_thread(self._load, stored)
        server = self._make_server(loaded, stored, lead)
        identity = server.tables.identity
        if stored is not None and isinstance(stored.store, SqliteStore):
            server.damaged = stored.store.damaged.is_set
        server.reload_failing = self._reloader.failing
        self._server, server.redirector = server, self._redirector
        self._connect_metrics()
        tls = self._process.access.tls
        acceptor = Acceptor(
            [sock.dup() for sock in resources.sockets], server.protocol, self._admission,
            self._throttle.report, tls=None if tls is None else lambda: tls.context,
            behind=server.behind, busy=_BUSY, pace=server.pace,
            refused=lambda host, reason: server.handle(CertificateRefused(host, reason)),
        )  # fmt: skip
        acceptor.start()
        self._status = f"serving on {host_port(self._config.host, resources.port)}"
        self._announce(identity.epoch)
        if self._cluster is not None:
            cluster, self._process.last_shard = self._cluster, self._cluster.shard
            suspect = "its network, firewall and tokens"
            server.out_of_reach = lambda: self._step_down(server.tables, lead, suspect)
            log.event("leading", address=cluster.address, epoch=identity.epoch, shard=cluster.shard)
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        gc.freeze()  # these objects are permanent, so full collections can skip them
        await first_of(self._stop.wait(), self._while_leading(lead), self._watch(server, lead))
        if self.stopped:
            self._stopping()
            await acceptor.close()
            await server.shut_down(None if self._cluster is None else self._cluster.resign)
        else:
            self._process.terms_lost += 1
            text = "its clients go to the next leader; this server stands by"
            log.event("deposed", "error", reason=lead.why, text=text)
            await acceptor.close()
            # Without etcd, the rest of this term takes seconds.
            self._until_the_end.enter_context(hanging_up(resources.sockets))
            await server.abandon()
            if lead.stepped_down:
                self._process.gave_up_at = time.monotonic()

    def _step_down(self, tables: Tables, lead: Lead, suspect: str) -> None:
        """Give up leadership, because no node reaches this server. They may reach another."""
        process, now = self._process, time.monotonic()
        recent = [at for at in process.stepped_down_at if at > now - 3600]
        why = f"no node reaches it; check {suspect}"
        if now > self._unreached_at + FULL_ETCD_STAYS_S / 2:
            self._unreached_since = now
        self._unreached_at = now
        is_early = now < self._unreached_since + FULL_ETCD_STAYS_S
        if lead.over.is_set() or (lead.has_no_successor and is_early):
            return
        if len(recent) < STEP_DOWNS_PER_HOUR or silence.has_served(tables):
            process.stepped_down_at = [*recent, now]
            lead.end(why, step_down=True)
        elif why not in self._stays_despite:
            self._stays_despite.add(why)
            text = f"it has stepped down {len(recent)} times in an hour; the nodes may be gone"
            log.event("stays_leader", "warning", reason=why, text=text)

    async def _watch(self, server: Server, lead: Lead) -> None:
        """Step down if all nodes are disconnected because a proxy in front of this server died."""
        cluster, own = self._cluster, self._process.own_address
        while cluster is not None and self._config.advertise and not lead.over.is_set():
            if not own.reached:
                await own.try_reaching(cluster.address)
            elif not silence.deserted(server.tables):
                await own.try_holding(cluster.address)
            elif await _is_cut_off(server, own, cluster.address):
                suspect = f"why {cluster.address} (--advertise) refuses connections or is gone"
                await server.try_storing()  # A full etcd would elect no other.
                if silence.none_connected(server.tables):
                    self._step_down(server.tables, lead, suspect)
            pause_s = CHECK_S if own.reached else RETRY_S
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(lead.over.wait(), pause_s)
        await lead.over.wait()

    async def _while_leading(self, lead: Lead) -> None:
        """Wait until leadership is lost. Meanwhile, keep track of the other shards' leaders."""
        cluster, redirector = self._cluster, self._redirector
        if cluster is None or redirector is None:
            await lead.over.wait()
            return
        try:
            follow = cluster.follow(redirector.set_leaders, redirector.forget_leaders)
            await first_of(follow, lead.over.wait())
            lead.end("it failed to follow the other leaders")
        finally:
            redirector.forget_leaders()

    def _announce(self, epoch: int) -> None:
        """Announce that clients get answers. A standby, which only redirects them, has epoch 0."""
        self._health.started = True
        if not self._process.announced:
            self._process.announced = True
            self._print_ready(epoch)
        self._notifier.ready(self._status)
        self._notifier.start_watchdog()

    def _print_ready(self, epoch: int) -> None:
        """Print the only line on stdout. Scripts wait for it, so its format is fixed."""
        resources = self._resources
        host, port = self._config.host, resources.port
        if self._config.insecure_no_auth:
            text = "no authentication: anyone who reaches this port can join and end runs"
            log.event("insecure", "warning", host=host, port=port, text=text)
        if is_misleading(host):
            text = "here this name has only loopback addresses, so no other machine can connect; "
            text += "give --host an address of this machine, or 0.0.0.0"
            log.event("loopback_only", "warning", host=host, text=text)
        http_port = resources.http[0].getsockname()[1] if resources.http else "off"
        sys.stdout.write(
            f"READY host={host} port={port} http_port={http_port} instance={self._instance} "
            f"epoch={epoch} state={resources.state}\n"
        )
        log.event("ready", host=host, port=port, instance=self._instance, epoch=epoch)

    def _stopping(self) -> None:
        log.event("signal", signal=self._process.signals[0].name)
        self._resources.close_port()
        self._health.stopping = True
        self._notifier.stopping()

    def reload(self) -> None:
        self._notifier.reloading()
        self._reloader.request(self._reloaded)

    def _reloaded(self) -> None:
        if not self.stopped:
            self._notifier.ready(self._status)

    def _set_status(self, text: str) -> None:
        self._status = text
        self._notifier.status(text)

    def _load(self, stored: Stored | None) -> tuple[Loaded, Stored | None]:
        """Restore the core. If records had to be set aside, return the state without them."""
        settings = self._config.settings(self._resources.state)
        try:
            return load_core(settings, new_identity(self._instance, stored), stored), stored
        except UnreadableError as error:
            assert stored is not None, "unreadable records without a store"
            salvaged = salvage(stored, error)
            stored.records.clear()  # the caller holds them for as long as the server runs
            return load_core(settings, new_identity(self._instance, salvaged), salvaged), salvaged

    def _make_server(self, loaded: Loaded, stored: Stored | None, lead: Lead) -> Server:
        config = self._config
        tokens = self._process.access.tokens
        shard = 0 if self._cluster is None else self._cluster.shard
        return Server(
            loaded,
            StorePorts(config.host, *config.store_port_range(), shard, config.shards),
            tcpstore=config.tcpstore,
            gate=None if tokens is None else Gate(tokens),
            admission=self._admission,
            stored=stored,
            health=self._health,
            lead=lead,
            throttle=self._throttle,
            commits=self._process.commits,
        )

    async def _serve_http(self) -> None:
        """Serve the HTTP port until this task is cancelled.

        Its libraries take longer to load than the whole rest of the server. So they are loaded for
        its first client, and not while the nodes of every job are waiting to reconnect.
        """
        try:
            async with contextlib.AsyncExitStack() as stack:
                await first_connection(self._resources.http)
                load = partial(importlib.import_module, "rdzv_server.http.server")
                with contextlib.suppress(OSError):  # Without a thread, the loop loads them.
                    await asyncio.wrap_future(in_thread("rdzv-import", load))
                await self._start_http(stack)
                await asyncio.Event().wait()
        except Exception as error:  # noqa: BLE001 (jobs do not need this port)
            text = "the HTTP port is closed; install rdzv[server] again and restart the server"
            log.event("http_failed", "error", reason=repr(error), text=text)
            self._resources.close_http()

    def _connect_metrics(self) -> None:
        metrics, server = self._metrics, self._server
        if metrics is not None and server is not None:
            metrics.tables, metrics.damaged = server.tables, server.damaged
            metrics.requests = lambda: server.requests

    async def _start_http(self, stack: contextlib.AsyncExitStack) -> None:
        config, resources = self._config, self._resources
        identity = Identity(f"rdzv {__version__}", self._instance, epoch=0, key=b"")
        empty = Tables(config.settings(resources.state), identity)
        self._metrics = Metrics(
            config, empty, self._admission, self._health, self._throttle.counts,
            commits=None if resources.state == "memory" else self._process.commits,
            terms_lost=lambda: self._process.terms_lost,
            expiries=self._process.access.expiries,
            just_stepped_down=self._process.just_stepped_down,
            reload_failing=self._reloader.failing,
        )  # fmt: skip
        self._connect_metrics()
        server = HttpServer(self._metrics, self._throttle.report, resources.http_limit)
        sockets = [stack.enter_context(sock.dup()) for sock in resources.http]
        stack.push_async_callback(server.close)
        await server.start(sockets)


@contextlib.contextmanager
def _on_hangup(reload: Callable[[], None]) -> Iterator[None]:
    """Handle SIGHUP without the loop, which would restore the fatal default between two terms."""
    running = asyncio.get_running_loop()
    before = signal.signal(signal.SIGHUP, lambda *_: running.call_soon_threadsafe(reload))
    signal.siginterrupt(signal.SIGHUP, False)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)


@contextlib.contextmanager
def _on_signals(stop: asyncio.Event, received: list[signal.Signals]) -> Iterator[None]:
    """The loop's own handlers would lose a signal that comes while the loop winds down."""
    running = asyncio.get_running_loop()

    def act() -> None:
        if len(received) > 1:
            log.event("killed", "warning", signal=received[-1].name)
            _exit_now()
        stop.set()

    def note(number: int, _: object) -> None:
        received.append(signal.Signals(number))
        running.call_soon_threadsafe(act)

    with contextlib.ExitStack() as stack:
        for number in STOP_SIGNALS:
            stack.callback(signal.signal, number, signal.signal(number, note))
            signal.siginterrupt(number, False)
        if received:
            stop.set()
        yield


def _note_signals(received: list[signal.Signals]) -> None:
    """No loop runs between two terms. The next one acts on a signal, unless a second one comes."""

    def note(number: int, _: object) -> None:
        received.append(signal.Signals(number))
        signal.signal(number, signal.SIG_DFL)

    for number in STOP_SIGNALS:
        signal.signal(number, note)


def _exit_now() -> None:
    log.drain(LAST_LINE_S)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)


async def _is_cut_off(server: Server, own: OwnAddress, address: str) -> bool:
    """In a flood, the server itself hangs up early, so a hang-up needs a second look then."""
    admission = server.admission
    before = admission.evicted, admission.turned_away
    refused = await own.refuses(address)
    if refused and before != (admission.evicted, admission.turned_away):
        refused = await own.refuses_to_answer(address)
    return refused and silence.none_connected(server.tables)
