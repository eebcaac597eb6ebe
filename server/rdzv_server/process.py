"""The server's process: standing by where there are several servers, serving, and the end of it.

From a configuration to a running server and back to an exit code.

Run on uvloop where it can be had, else on asyncio's own loop.
"""

import asyncio
import contextlib
import gc
import secrets
import signal
import sys
from collections.abc import Callable, Coroutine, Iterator
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from rdzv_proto import __version__, codec
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Goodbye
from rdzv_server import log
from rdzv_server.config import Config
from rdzv_server.core.coordinator import Coordinator
from rdzv_server.core.durable.restoring import UnreadableError
from rdzv_server.core.settings import Identity
from rdzv_server.first_of import first_of
from rdzv_server.health import Health
from rdzv_server.http.snapshot import Sources
from rdzv_server.log import Lines
from rdzv_server.net.accept import Acceptor
from rdzv_server.net.auth import Gate
from rdzv_server.net.server import Server
from rdzv_server.net.standby import Standby
from rdzv_server.net.tcpstore import StorePorts
from rdzv_server.reload import Levels, Reloadable, Reloads
from rdzv_server.startup import Resources, join_cluster, new_identity, salvage
from rdzv_server.storage.base import Lead, Stored
from rdzv_server.systemd import Notifier

if TYPE_CHECKING:
    from rdzv_server.http.server import Side
    from rdzv_server.storage.etcd.cluster import Cluster

T = TypeVar("T")
LoopName = Literal["auto", "uvloop", "asyncio"]


def pick(name: LoopName) -> str:
    """The loop that `run` will use: `uvloop` or `asyncio`.

    Raises:
        ImportError: if uvloop was asked for by name and is not installed.
    """
    if name == "asyncio":
        return "asyncio"
    try:
        import uvloop  # noqa: F401
    except ImportError:
        if name == "uvloop":
            raise
        return "asyncio"
    return "uvloop"


def run(main: Coroutine[Any, Any, T], name: str) -> T:
    """Run a coroutine to its end on the loop that `pick` named."""
    if name == "uvloop":
        import uvloop

        result: T = uvloop.run(main)
        return result
    return asyncio.run(main)


_BUSY = codec.SUPPORTED.oldest.encode(
    0,
    Goodbye(
        code=ErrorCode.SERVER_BUSY,
        message="the server has as many connections as it may have",
        retry_after_ms=1_000,
    ),
)

LAST_LINE_S = 0.5
"""A second signal asks for the end at once. The line that says so gets this long to be written."""

GARBAGE_OBJECTS = 20_000
"""Made between two searches for garbage in cycles, of which a server makes little: a few MiB at most. With Python's 700
all that lives is walked over again and again while a large world forms: a fifth of the time that everybody waits for
it (150 ms of one step for 9,000 nodes, 120 with this)."""


class Process:
    """A server process, with one event loop after the other if it leads several times.

    Args:
        config: of the server.
        levels: of its log.
    """

    def __init__(self, config: Config, levels: Levels) -> None:
        self._config, self._levels = config, levels
        self._notifier = Notifier()
        self._ready_said = False
        self._owed: set[str] = set()

    async def serve(self, opened: Resources) -> int | None:
        """From what was opened to the end of it.

        Returns:
            Exit code; None if another server leads, and this one is to begin anew.

        Raises:
            StorageError: etcd cannot be used.
        """
        cluster = join_cluster(self._config, self._owed)
        files = self._levels.reloadable()
        if cluster is not None and cluster.tls_files:
            files.append(Reloadable("certificate for etcd", cluster.tls_files, cluster.reload))
        reloads = opened.access.reloads(*files)
        once = Term(self._config, opened, cluster, reloads, self._notifier, self._say_ready)
        try:
            with _on_hangup(once.reload):
                await once.run(first=not self._ready_said)
        finally:
            await once.close()
        if not once.stopped:
            return None
        self._notifier.stop_watchdog()
        log.event("stopped")
        return 0

    def _say_ready(self, opened: Resources, epoch: int, instance: str) -> None:
        """The one line on stdout; scripts wait for it. Its form is fixed."""
        if self._ready_said:
            return
        self._ready_said = True
        config, port = self._config, opened.port
        if config.insecure_no_auth:
            log.event(
                "insecure", "warning", host=config.host, port=port,
                text="no authentication: whoever reaches this port can join and end runs",
            )  # fmt: skip
        http_port = opened.http[0].getsockname()[1] if opened.http else "off"
        line = (
            f"READY host={config.host} port={port} http_port={http_port} instance={instance} "
            f"epoch={epoch} state={opened.state}"
        )
        sys.stdout.write(line + "\n")
        log.event("ready", host=config.host, port=port, instance=instance, epoch=epoch)


class Term:
    """One time from standing by to the end.

    Args:
        config: of the server.
        opened: what it needs from outside.
        cluster: its part, where there are several servers.
        reloads: what is read again on SIGHUP.
        notifier: to systemd.
        ready: says READY, if nobody has.
    """

    def __init__(
        self,
        config: Config,
        opened: Resources,
        cluster: "Cluster | None",
        reloads: Reloads,
        notifier: Notifier,
        ready: Callable[[Resources, int, str], None],
    ) -> None:
        self._config, self._opened, self._notifier = config, opened, notifier
        self._ready = ready
        self._health, self._lines = Health(), Lines()
        self._instance = secrets.token_hex(8)
        self._stop = asyncio.Event()
        self._signals: list[signal.Signals] = []
        self._reloads = reloads
        self._status = self._serving = f"serving on {config.host}:{opened.port}"
        self._cluster = cluster
        self._side: Side | None = None
        self._sources: Sources | None = None

    @property
    def stopped(self) -> bool:
        """A signal ended it."""
        return self._stop.is_set()

    async def run(self, *, first: bool) -> None:
        """Stand by, if there are several servers, and serve.

        Args:
            first: of the process; then etcd has to be there.
        """
        _on_signals(self._stop, self._signals)
        self._reloads.start()
        self._side = self._open_side()
        stored, lead = self._opened.stored, Lead()
        if self._cluster is not None:
            if first:
                await self._cluster.check()
            turn = await self._stand_by(self._cluster)
            if turn is None:
                return
            stored, lead = turn
        await self._serve(stored, lead)

    async def close(self) -> None:
        """Let go of what is left."""
        self._reloads.stop()
        if self._side is not None:
            await self._side.close()
        if self._cluster is not None:
            await self._cluster.close()
        for sock in self._opened.sockets:
            sock.close()

    async def _stand_by(self, cluster: "Cluster") -> tuple[Stored, Lead] | None:
        """Until it is this server's turn; None if a signal came before that."""
        opened = self._opened
        standby = Standby(
            cluster,
            opened.sockets,
            opened.admission,
            self._health,
            self._lines.tell,
            self._say_status,
            tokens=opened.access.tokens,
            certificate=opened.access.tls,
        )
        turn = asyncio.create_task(standby.turn(lambda: self._listens(0)))
        await first_of(turn, self._stop.wait())
        won = not self.stopped
        if not won:
            self._stopping()
        await standby.over(leads=won and turn.exception() is None)
        return turn.result() if won else None

    async def _serve(self, stored: Stored | None, lead: Lead) -> None:
        """Until a signal comes, or another server leads."""
        opened = self._opened
        try:
            server = self._make_server(stored, lead)
        except UnreadableError as error:
            assert stored is not None, "nothing to read"
            salvaged = salvage(stored, error)
            stored.records.clear()  # the caller holds them for as long as the server runs
            server = self._make_server(salvaged, lead)
        identity = server.tables.identity
        self._show(server, stored)
        tls = opened.access.tls
        acceptor = Acceptor(
            opened.sockets, server.protocol, opened.admission, self._lines.tell,
            tls=None if tls is None else lambda: tls.context, behind=server.behind, busy=_BUSY,
        )  # fmt: skip
        acceptor.start()
        self._status = self._serving
        self._listens(identity.epoch)
        if self._cluster is not None:
            log.event("leading", address=self._cluster.address, epoch=identity.epoch)
        gc.collect()
        gc.set_threshold(GARBAGE_OBJECTS)
        gc.freeze()  # what lives now lives for ever: full collections need not walk it
        await first_of(self._stop.wait(), lead.over.wait())
        if self.stopped:
            self._stopping()
            await acceptor.close()
            await server.shut_down(None if self._cluster is None else self._cluster.resign)
        else:
            text = "its clients go to the next leader; this server stands by"
            log.event("deposed", "error", reason=lead.why, text=text)
            await acceptor.close()
            await server.abandon()

    def _listens(self, epoch: int) -> None:
        """Clients are answered from now on, by this server or with the name of the one that leads (epoch 0)."""
        self._health.started = True
        self._ready(self._opened, epoch, self._instance)
        self._notifier.ready(self._status)
        self._notifier.start_watchdog()

    def _stopping(self) -> None:
        log.event("signal", signal=self._signals[0].name)
        self._health.stopping = True
        self._notifier.stopping()

    def reload(self) -> None:
        """Read the files again."""
        self._notifier.reloading()
        self._reloads.request(self._reloaded)

    def _reloaded(self) -> None:
        if not self.stopped:
            self._notifier.ready(self._status)

    def _say_status(self, text: str) -> None:
        self._status = text
        self._notifier.status(text)

    def _make_server(self, stored: Stored | None, lead: Lead) -> Server:
        config, opened = self._config, self._opened
        tokens = opened.access.tokens
        return Server(
            config.settings(opened.state),
            new_identity(self._instance, stored),
            StorePorts(config.host, *config.store_port_range()),
            tcpstore=config.tcpstore,
            gate=None if tokens is None else Gate(tokens),
            admission=opened.admission,
            stored=stored,
            health=self._health,
            lead=lead,
            lines=self._lines,
        )

    def _open_side(self) -> "Side | None":
        """Health and metrics, if they are to be had: of a server without any runs, until it serves."""
        config, opened = self._config, self._opened
        if not opened.http:
            return None
        from rdzv_server.http.server import Side

        nobody = Identity(version=f"rdzv {__version__}", instance=self._instance, epoch=0, key=b"")
        self._sources = Sources(
            tables=Coordinator(config.settings(opened.state), nobody).tables,
            admission=opened.admission,
            health=self._health,
            requests=lambda: 0,
            refusals=self._lines.told,
            insecure=config.insecure_no_auth,
            name_runs=config.metrics_runs,
            storage=opened.state,
            log_lost=log.lost,
            log_trouble=log.trouble,
        )
        side = Side(opened.http, self._sources, self._lines.tell, most=opened.http_most)
        side.start()
        return side

    def _show(self, server: Server, stored: Stored | None) -> None:
        """The numbers of a server that serves."""
        if self._sources is not None:
            self._sources.tables = server.tables
            self._sources.requests = lambda: server.requests
            self._sources.commits = None if stored is None else server.commits


@contextlib.contextmanager
def _on_hangup(reload: Callable[[], None]) -> Iterator[None]:
    """The loop's own handlers will not do: when it closes, it restores the default, and SIGHUP would kill a server
    that is about to stand by again."""
    running = asyncio.get_running_loop()
    before = signal.signal(signal.SIGHUP, lambda *_: running.call_soon_threadsafe(reload))
    signal.siginterrupt(signal.SIGHUP, False)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)


def _on_signals(stop: asyncio.Event, came: list[signal.Signals]) -> None:
    running = asyncio.get_running_loop()

    def on_signal(number: signal.Signals) -> None:
        came.append(number)
        if len(came) > 1:
            log.event("killed", "warning", signal=number.name)
            _exit_now()
        stop.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        running.add_signal_handler(number, on_signal, number)


def _exit_now() -> None:
    log.drain(LAST_LINE_S)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)


def serve(config: Config) -> int:
    """Run the server until a signal ends it.

    A server of a cluster that led and does not any more begins anew, with nothing of what it was: as if it had
    just been started.

    Returns:
        Exit code: 0 after an orderly shutdown.

    Raises:
        ListenError, AccessError, StorageError, LevelError: it cannot start; see `Opened` and `Levels`.
        ImportError: uvloop was asked for by name and is missing.
    """
    levels = Levels(config)
    name = pick(config.loop)
    if name == "asyncio" and config.loop == "auto":
        log.event("uvloop_missing", text="running on asyncio's own loop")
    process = Process(config, levels)
    while (code := run(process.serve(Resources(config)), name)) is None:
        gc.unfreeze()
    return code
