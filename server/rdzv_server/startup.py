"""Opening what the server keeps its state in, as the configuration names it.

Where the HTTP side listens, and whether it can: what `--http-port` and `--http-host` mean.

Everything that a start may fail for, opened before anything runs.

Who may come in, as the configuration names it: tokens and certificates.
"""

import os
import resource
import secrets
import socket
import time
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from rdzv_proto import __version__
from rdzv_proto.text import visible
from rdzv_server import log
from rdzv_server.config import OFF, Config
from rdzv_server.core.durable import restoring
from rdzv_server.core.settings import Identity
from rdzv_server.log import say_migrated
from rdzv_server.net.admission import Admission, capacity, connections_max
from rdzv_server.net.auth import TokenBook
from rdzv_server.net.listen import ListenError, bind, listeners
from rdzv_server.reload import Reloadable, Reloads
from rdzv_server.storage.base import StorageError, Stored
from rdzv_server.storage.sqlite.files import refuse_network
from rdzv_server.storage.sqlite.repair import repair
from rdzv_server.storage.sqlite.store import SqliteStore
from rdzv_server.tls import ServerTls

if TYPE_CHECKING:
    from rdzv_server.storage.etcd.cluster import Cluster


class AccessError(Exception):
    """A token file or certificate cannot be used; the text is for the operator."""


class ServerAccess:
    """Who may come in: tokens and certificates, as the configuration names them.

    Args:
        config: of the server.

    Raises:
        AccessError
    """

    def __init__(self, config: Config) -> None:
        self.tokens: TokenBook | None = None
        self.tls: ServerTls | None = None
        try:
            if config.token_file:
                self.tokens = TokenBook(Path(config.token_file))
            if config.tls_cert:
                key, ca = (Path(p) if p else None for p in (config.tls_key, config.tls_client_ca))
                self.tls = ServerTls(Path(config.tls_cert), key, ca)
        except ValueError as error:
            raise AccessError(str(error)) from None

    def reloads(self, *more: Reloadable) -> Reloads:
        """What keeps them current, and what else is read from files."""
        items = list(more)
        if self.tokens is not None:
            items.append(Reloadable("tokens", [self.tokens.path], self.tokens.reload))
        if self.tls is not None:
            items.append(Reloadable("certificate", self.tls.paths, self.tls.reload))
        return Reloads(items)


_NOT_HERE = ("access", "network", "unsupported")
"""Why a place that nobody named is not used."""


def open_stored(config: Config) -> Stored | None:
    """What the configuration names, or the usual place; None: state ends with the process.

    Raises:
        StorageError: it cannot be used; the text is for the operator.
    """
    path = config.state_path()
    if path is not None:
        return _open(path, config)
    path = config.state_path_default(os.environ)
    if path is None:
        if not config.state:
            log.event(
                "state_in_memory", "warning", text="a free port is another one after a restart"
            )
        return None
    try:
        return _open(path, config)
    except StorageError as error:
        if error.cause not in _NOT_HERE:
            raise
        text = f"{error}; a restart of the server will end all generations (--data-dir names another place)"
        log.event("state_in_memory", "warning", text=text)
        return None


def repair_state(config: Config) -> str:
    """Repair the database and return the report.

    Records may be missing or stale, so the new database begins a new epoch. No fence is reissued.
    """
    path = config.state_path() or config.state_path_default(os.environ)
    if path is None:
        raise StorageError("--repair needs --data-dir or --state sqlite:PATH", "access")
    if not config.force_network_fs:
        refuse_network(path.parent)
    reasons: list[str] = []

    def in_new_epoch(records: dict[bytes, bytes]) -> dict[bytes, bytes]:
        changes, reasons[:] = _set_aside(records, str(path))
        return restoring.changed(records, changes)

    lines = [str(repair(path, in_new_epoch))]
    lines += [f"set aside: {visible(reason)}" for reason in reasons]
    lines.append("a new epoch begins: runs and their keys are kept, and all jobs form again")
    return "\n".join(lines)


def salvage(stored: Stored, why: restoring.UnreadableError) -> Stored:
    """Return the state in a new epoch, without the records that cannot be restored."""
    try:
        changes, reasons = _set_aside(stored.records, stored.place)
    except StorageError:
        stored.store.close()
        raise
    text = "the server begins a new epoch, and all jobs form again; please report this"
    log.event("state_not_resumed", "error", place=stored.place, reason=str(why), text=text)
    for reason in reasons:
        log.event("state_set_aside", "error", place=stored.place, reason=reason)
    return replace(stored, records=restoring.changed(stored.records, changes), unsaved=changes)


def _set_aside(records: dict[bytes, bytes], place: str) -> tuple[restoring.Changes, list[str]]:
    try:
        return restoring.set_aside(records, new_epoch())
    except restoring.UnknownKindError as error:
        raise StorageError(
            f"{place}: {error}; was it written by another version?", "newer"
        ) from None


def new_identity(instance: str, stored: Stored | None) -> Identity:
    """Continue the stored epoch, or begin one. Raises `UnreadableError` for a bad record."""
    epoch = None if stored is None else restoring.epoch_of(stored.records)
    fresh = new_epoch()
    return Identity(
        version=f"rdzv {__version__}",
        instance=instance,
        epoch=fresh if epoch is None else epoch,
        fresh_epoch=fresh,
        key=secrets.token_bytes(32),
    )


def new_epoch() -> int:
    """Return an unused epoch. No other decision depends on the wall clock."""
    return time.time_ns() // 1_000_000


def _open(path: Path, config: Config) -> Stored:
    store = SqliteStore(path, force_network_fs=config.force_network_fs)
    try:
        stored = Stored(store, store.load(), str(path), full=store.full)
        say_migrated(store.migrated, len(stored.records))
        return stored
    except BaseException:
        store.close()
        raise


NEEDS = ("aiohttp", "prometheus_client")
"""Packages of the extra `http`."""


def open_sockets(text: str, host: str, main_port: int) -> list[socket.socket]:
    """Bound and listening sockets; none if there is to be no HTTP side.

    Args:
        text: `--http-port`. Empty: one above the main port, or none where that cannot be.
        host: name or address.
        main_port: as it was asked for; 0 stands for any, and so does the default then.

    Raises:
        ListenError: it was asked for and cannot be had; or the port is in use.
    """
    from rdzv_server import log

    if text == OFF:
        return []
    missing = [name for name in NEEDS if find_spec(name) is None]
    if missing and text:
        raise ListenError(
            f'--http-port {text} needs the extra "http": pip install "rdzv[server,http]"'
        )
    if missing:
        why = f'without the extra "http" there is no /healthz, /readyz and /metrics: {missing[0]} is missing'
        log.event("http_off", text=why)
        return []
    if not text and main_port == 65535:
        log.event("http_off", text="there is no port above 65535; --http-port can name one")
        return []
    port = int(text) if text else main_port and main_port + 1
    try:
        return bind(host, port)
    except OSError as error:
        shown = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        raise ListenError(
            f"cannot listen on {shown} for HTTP: {error.strerror or error} (choose another --http-port, or off)"
        ) from None


class Resources:
    """What a server needs from outside.

    Args:
        config: of the server.

    Raises:
        ListenError: an address cannot be listened on.
        AccessError: a token file or certificate cannot be used.
        StorageError: the state cannot be read.
    """

    def __init__(self, config: Config) -> None:
        self.access = ServerAccess(config)
        self.stored = open_stored(config)
        named = config.etcd_place()
        self.state = (
            "etcd" if named else "memory" if self.stored is None else self.stored.store.name
        )
        """Where state is kept, for people."""
        self.sockets = listeners(config.host, config.port)
        self.http = open_sockets(config.http_port, config.http_host or config.host, config.port)
        if self.http:
            import rdzv_server.http.server  # noqa: F401 (a quarter of a second: a stall, in the loop)
        most = capacity(_raise_nofile())
        self.http_most = connections_max(most) if self.http else 0
        self.admission = Admission(max(1, most - self.http_most))
        self.port: int = self.sockets[0].getsockname()[1]


def _raise_nofile() -> int:
    """Each node costs a descriptor: take all that the hard limit gives. Returns the limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        log.event("descriptors", was=soft, now=hard)
    return hard


def join_cluster(config: "Config", owed: set[str]) -> "Cluster | None":
    """This server's part in the cluster that the configuration names; None: it is alone.

    Args:
        config: of the server.
        owed: what this process still owes etcd; see `Cluster`.

    Raises:
        StorageError: what etcd needs is not installed, or a file cannot be used.
    """
    found = config.etcd_place()
    if found is None:
        return None
    try:
        from rdzv_server.storage.etcd.cluster import Cluster
    except ModuleNotFoundError as error:
        if error.name != "aiohttp":
            raise
        text = '--state etcd:// needs the extra "http": pip install "rdzv[server,http]"'
        raise StorageError(text, "unsupported") from None
    return Cluster(
        found, config.etcd_credentials(),
        address=config.address(), lease_s=config.leader_lease_s, name=config.cluster_id,
        owed=owed,
    )  # fmt: skip
