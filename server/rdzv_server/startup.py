"""Opens everything that can fail at startup: credentials, stored state and ports."""

import contextlib
import fcntl
import os
import resource
import secrets
import socket
import time
from dataclasses import replace
from pathlib import Path

from rdzv_proto import __version__
from rdzv_proto.addresses import host_port
from rdzv_proto.text import visible
from rdzv_server import log, tls
from rdzv_server.config import OFF, Config
from rdzv_server.core.durable import restoring
from rdzv_server.core.settings import Identity
from rdzv_server.core.state.records import key_of
from rdzv_server.log import log_migration
from rdzv_server.net.admission import capacity
from rdzv_server.net.auth import TokenBook
from rdzv_server.net.listen import ListenError, bind, hold_ipv6_side, listeners, with_more_queues
from rdzv_server.reload import Reloadable, Reloader
from rdzv_server.storage.base import StorageError, Stored
from rdzv_server.storage.etcd.place import EtcdCredentials
from rdzv_server.storage.sqlite.files import refuse_network
from rdzv_server.storage.sqlite.repair import repair
from rdzv_server.storage.sqlite.store import SqliteStore
from rdzv_server.tls import ServerTls
lazy from rdzv_server.storage.etcd.cluster import Cluster  # aiohttp is slow to load

HTTP_CONNECTIONS_MAX = 64
"""Probes and scrapes take milliseconds, so this is plenty."""

DESCRIPTORS_RESERVED = 16_384
"""Enough for the largest world. The kernel's table then takes 128 KiB."""

_FALLBACK_CAUSES = ("access", "network", "unsupported")
"""For these causes, state falls back to memory, unless the default directory holds a database."""


class AccessError(Exception):
    """A token file or certificate is unusable at startup."""


def _warn_of_revocations(loaded: ServerTls) -> None:
    if loaded.context.cert_store_stats()["crl"]:
        text = "revoked certificates still get in; replace their CA, or use tokens too"
        log.event("revocation_list_ignored", "warning", file=str(loaded.client_ca), text=text)


class ServerAccess:
    """The credentials that the configuration names.

    They outlive a term, so a file that has gone bad cannot stop a deposed leader.
    """

    def __init__(self, config: Config) -> None:
        self.tokens: TokenBook | None = None
        self.tls: ServerTls | None = None
        self.etcd = config.etcd_credentials()
        self._files: list[Reloadable] = []
        try:
            if config.etcd_place() and self.etcd.tls:
                self.etcd.reload()
                if fault := self.etcd.date_fault():  # The clock may be behind after a boot.
                    log.event(
                        "etcd_certificate_not_valid", "error", file=config.etcd_cert, text=fault
                    )
                what, unused = "certificate for etcd", self.etcd.certificate_unused
                self._files.append(Reloadable(what, self.etcd.tls_files, self.etcd.reload, unused))
            if config.etcd_place() and (password := self.etcd.password_file):
                what, unused = "password for etcd", self.etcd.password_unused
                self._files.append(Reloadable(what, [password], self.etcd.reload_password, unused))
            if config.token_file:
                self.tokens = TokenBook(Path(config.token_file))
                self._files.append(Reloadable("tokens", [self.tokens.path], self.tokens.reload))
            if config.tls_cert:
                key, ca = (Path(p) if p else None for p in (config.tls_key, config.tls_client_ca))
                self.tls = ServerTls(Path(config.tls_cert), key, ca)
                self._files.append(Reloadable("certificate", self.tls.paths, self._reload_tls))
                _warn_of_revocations(self.tls)
                if tls.now() < self.tls.context.chain[0].valid_from:
                    text = "it is not valid yet, so clients will refuse it; check it and the clock"
                    log.event("certificate_not_valid_yet", "error", file=config.tls_cert, text=text)
        except ValueError as error:
            raise AccessError(str(error)) from None

    def _reload_tls(self) -> None:
        assert self.tls is not None
        self.tls.reload()
        _warn_of_revocations(self.tls)

    def expiries(self) -> dict[str, float]:
        """Return when each certificate in use expires, by the name of its flag."""
        found = {"etcd-cert": self.etcd.expires_at, "etcd-ca": self.etcd.ca_expires_at}
        if self.tls is not None:
            context = self.tls.context
            found |= {"tls-cert": context.expires_at, "tls-client-ca": context.ca_expires_at}
        return {flag: at for flag, at in found.items() if at is not None}

    def reloader(self, *more: Reloadable) -> Reloader:
        """Return a reloader for the credentials and the given settings."""
        return Reloader([*more, *self._files])


def open_stored(config: Config) -> Stored | None:
    """Open the SQLite database. Return None if state is kept in memory or in etcd."""
    path = config.state_path()
    if path is not None:
        return _open(path, config)
    path = config.state_path_default(os.environ)
    if path is None:
        if not config.state:
            log.event(
                "state_in_memory", "warning", text="with --port 0, state is not kept by default"
            )
        elif config.data_dir:  # not an error, because a container may preset RDZV_DATA_DIR
            text = f"--state memory overrides --data-dir, so nothing is kept in {config.data_dir}"
            log.event("state_in_memory", "warning", text=text)
        return None
    try:
        return _open(path, config)
    except StorageError as error:
        is_service = bool(os.environ.get("STATE_DIRECTORY"))  # Nobody would read its warning.
        if error.cause not in _FALLBACK_CAUSES or os.path.exists(path) or is_service:
            raise
        text = (
            f"{error}; a restart of the server will end all generations (--data-dir selects a "
            "different directory)"
        )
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
    notes: list[str] = []

    def in_new_epoch(records: dict[bytes, bytes]) -> dict[bytes, bytes]:
        changes, reasons = _set_aside(records, str(path))
        notes.extend(f"set aside: {visible(reason)}" for reason in reasons)
        added = map(key_of, sorted(changes.keys() - records.keys()))
        notes.extend(
            f"run {key[1]!r} lost its own record: its keys can be read until a client joins it or "
            "writes to it"
            for key in added
            if key[0] == "run"
        )
        return restoring.changed(records, changes)

    report = repair(path, in_new_epoch)
    return "\n".join([str(report), *notes, "a new epoch begins, and all jobs form again"])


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
        log_migration(store.migrated, len(stored.records))
        return stored
    except BaseException:
        store.close()
        raise


def http_sockets(config: Config) -> list[socket.socket]:
    """Return the listening sockets of the HTTP port, or none if it is off."""
    if config.http_port == OFF:
        return []
    host = config.http_host or config.host
    port = int(config.http_port) if config.http_port else config.port and config.port + 1
    if port > 65535:
        log.event("http_off", text="there is no port above 65535; choose one with --http-port")
        return []
    try:
        return bind(host, port)
    except OSError as error:
        shown = host_port(host, port)
        raise ListenError(
            f"cannot listen on {shown} for HTTP: {error.strerror or error} (choose another "
            "--http-port, or off)"
        ) from None


class Resources:
    """The files and sockets of the process. Raises `StorageError` or `ListenError`.

    They outlive a term, or another user of the host could take a deposed leader's port.
    """

    def __init__(self, config: Config) -> None:
        self.stored = open_stored(config)
        named = config.etcd_place()
        self.state = (
            "etcd" if named else "memory" if self.stored is None else self.stored.store.name
        )
        self.sockets = with_more_queues(listeners(config.host, config.port))
        self.http = http_sockets(config)
        self._held = _hold_ipv6_side(self.sockets)
        self._http_held = _hold_ipv6_side(self.http) if self.http else []
        descriptors = _raise_nofile()
        _reserve_descriptors(self.sockets[0], min(descriptors, DESCRIPTORS_RESERVED))
        total = capacity(descriptors)
        self.http_limit = http_limit(total) if self.http else 0
        self.connections_max = max(1, total - self.http_limit)
        self.port: int = self.sockets[0].getsockname()[1]

    def close_port(self) -> None:
        for sock in self.sockets + self._held:
            sock.close()

    def close_http(self) -> None:
        for sockets in (self.http, self._http_held):
            while sockets:
                sockets.pop().close()

    def close(self) -> None:
        self.close_port()
        self.close_http()


def _hold_ipv6_side(sockets: list[socket.socket]) -> list[socket.socket]:
    """Start without it if need be. The other program may be a proxy that belongs there."""
    try:
        return hold_ipv6_side(sockets)
    except OSError as error:
        port = sockets[0].getsockname()[1]
        text = "clients that use IPv6 may reach another program on this port; `ss -6tanp` names it"
        log.event("ipv6_side_taken", "warning", port=port, reason=error.strerror, text=text)
        return []


def http_limit(total: int) -> int:
    """Return the HTTP port's share of all connections. The main port gets the rest."""
    return max(1, min(HTTP_CONNECTIONS_MAX, total // 16))


def _raise_nofile() -> int:
    """Raise the limit on open files as far as allowed and return it. Each node needs one."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        log.event("descriptors", was=soft, now=hard)
    return hard


def _reserve_descriptors(any_open: socket.socket, count: int) -> None:
    """Grow the kernel's table of descriptors now, by opening one at its end.

    Linux doubles the table on demand, and each time it stops a process with threads for 20 ms.
    """
    with contextlib.suppress(OSError):
        os.close(fcntl.fcntl(any_open, fcntl.F_DUPFD_CLOEXEC, count - 1))


def join_cluster(config: Config, credentials: EtcdCredentials, owed: set[str]) -> Cluster | None:
    """Connect to the cluster, if one is configured. See `Election` for `owed`."""
    found = config.etcd_place()
    if found is None:
        return None
    return Cluster(
        found, credentials,
        address=config.address(), lease_s=config.leader_lease_s, name=config.cluster_id,
        owed=owed,
    )  # fmt: skip
