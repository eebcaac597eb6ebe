"""The SQL tables, and the versions and migrations of the records in them."""

import os
import secrets
import sqlite3
from binascii import unhexlify
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import chain
from typing import Any

from msgspec import Struct, field

from rdzv_server.storage import bundle
from rdzv_server.storage.base import Changes, StorageError
from rdzv_server.storage.sqlite import files
from rdzv_server.storage.sqlite.files import Files
from rdzv_server.storage.sqlite.integrity import SUM_BYTES, CommitSums, Meta

Migration = Callable[[dict[bytes, bytes]], Changes]
"""Takes all records of one version and returns the changes that lead to the next version."""


class Schema(Struct, frozen=True):
    """The record version that this server writes, and a migration from each older one."""

    version: int
    migrations: Mapping[int, Migration] = field(default_factory=dict)

    @property
    def oldest(self) -> int:
        return min([*self.migrations, self.version])

    def check(self, place: str, version: int, *, back: str) -> None:
        """Raise `StorageError` for an unsupported version. `back` explains how to downgrade."""
        has = f"{place} has schema version {version}, and this server"
        if version > self.version:
            raise StorageError(
                f"{has} knows versions up to {self.version}: start the later version of "
                f"rdzv-server that wrote it, or {back}",
                "newer",
            )
        if version < self.oldest:
            raise StorageError(
                f"{has} can only migrate from version {self.oldest} or later to {self.version}: "
                "start an intermediate version of rdzv-server first",
                "older",
            )

    def forward(self, version: int, records: dict[bytes, bytes]) -> dict[bytes, bytes | None]:
        """Complete a bundle and migrate, in place. Return the changes, which must be one commit."""
        changes: dict[bytes, bytes | None] = {}
        for step in (bundle.unpack, *(self.migrations[v] for v in range(version, self.version))):
            for key, value in step(dict(records)).items():
                changes[key] = value
                if value is None:
                    records.pop(key, None)
                else:
                    records[key] = value
        return changes


CURRENT: Schema = Schema(version=2, migrations={1: lambda records: {}})
"""Version 2 only adds things: fences in a later epoch, records that are set aside, and chunks in
etcd. A server of version 1 would misread them, so the number keeps it out.
"""

SQLITE_MIN = (3, 34, 0)
"""RHEL 9 has this. Much older ones take too few variables for `ROWS_PER_STATEMENT`."""

_STRICT = " STRICT" if sqlite3.sqlite_version_info >= (3, 37, 0) else ""
"""Without it, the checksums still find a value of the wrong type."""

PAGE_BYTES = 4096
"""This is SQLite's default. It is set explicitly because it cannot be changed later."""

ROWS_PER_STATEMENT = 256
"""Each statement and each row of a result hands the GIL to the event loop, which may keep it for
5 ms. So a statement takes many records. More than this would only take longer to compile.
"""

ROW_BYTES_MAX = 1024
"""A larger value is written alone, since a compiled statement keeps a copy of its last values."""

_CREATE_META = (
    "CREATE TABLE meta (id INTEGER PRIMARY KEY CHECK (id = 1), schema INTEGER NOT NULL,"
    " number INTEGER NOT NULL, rows INTEGER NOT NULL, identity BLOB NOT NULL, chain BLOB NOT NULL,"
    f" digest BLOB NOT NULL, seal BLOB NOT NULL){_STRICT}"
)
# WITHOUT ROWID would put the values into the tree of keys, where SQLite reads a whole row to
# compare its key. One run's large values would then slow every lookup. Older databases are like
# that, and take the same statements.
# The checksum comes before the value, so that replacing an 8 MiB record does not read it.
_CREATE_RECORDS = (
    "CREATE TABLE records (key BLOB PRIMARY KEY, number INTEGER NOT NULL, checksum BLOB NOT NULL,"
    f" value BLOB NOT NULL){_STRICT}"
)
_FIND = "SELECT group_concat(hex(checksum)) FROM (VALUES {}) CROSS JOIN records ON key = column1"
_DELETE = "DELETE FROM records WHERE key IN (VALUES {})"
_UPSERT = (
    "INSERT INTO records (key, number, checksum, value) VALUES {} ON CONFLICT (key) DO "
    "UPDATE SET number = excluded.number, checksum = excluded.checksum, value = excluded.value"
)
_INSERT_META = "INSERT INTO meta VALUES (1, ?, ?, ?, ?, ?, ?, ?)"
_UPDATE_META = (
    "UPDATE meta SET schema = ?, number = ?, rows = ?, identity = ?, chain = ?, digest = ?, seal "
    "= ? WHERE id = 1 AND seal = ?"
)


class DamageError(Exception):
    """The content of a table is invalid."""


READ_ERRORS = (sqlite3.Error, DamageError, ValueError)
"""Reading a damaged file raises these."""

ENOUGH_BYTES = 256 * 1024 * 1024
"""With this much memory, SQLite can read any true row."""


@contextmanager
def false_lengths() -> Iterator[None]:
    """A false length can make SQLite report a lack of memory. Tell that from a real lack."""
    try:
        yield
    except MemoryError:
        bytes(ENOUGH_BYTES)  # This raises again if memory is short. The pages are never touched.
        raise DamageError("a length in the file is false") from None


@false_lengths()
def connect(
    path: str, *, writing: bool, busy_s: float = 5.0, options: str = ""
) -> sqlite3.Connection:
    """Open an existing database in autocommit mode.

    Without `writing`, even closing the connection changes neither the database nor its log.
    `busy_s` is the wait for another program's lock. `options` is appended to the URI.
    """
    uri = f"file:{_quote(path)}?mode={'rw' if writing else 'ro'}{options}"
    connection = sqlite3.connect(
        uri, uri=True, timeout=busy_s, isolation_level=None, check_same_thread=False
    )
    # Damaged text may not be UTF-8, and must not raise before it is checked.
    connection.text_factory = bytes
    try:
        connection.execute("PRAGMA cell_size_check = ON")
        connection.execute("PRAGMA trusted_schema = OFF")
        if writing:  # A statement with many rows has a journal, and /tmp may be full or read-only.
            connection.execute("PRAGMA temp_store = MEMORY")
    except BaseException:
        connection.close()
        raise
    return connection


def connect_alone(path: str, *, writing: bool) -> sqlite3.Connection:
    """Open the live database, and lock other programs out until all its connections have closed.

    The index of the write-ahead log then stays in memory. Otherwise it is a mapped file, and a full
    or failing disk would kill the process with SIGBUS. That lock needs a writable descriptor, so
    a reader is kept from writing in other ways.
    """
    connection = connect(path, writing=True, options="&vfs=unix-excl")
    if not writing:
        connection.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE)
        connection.execute("PRAGMA query_only = ON")
    return connection


def connect_immutable(path: str) -> sqlite3.Connection:
    """Read a file that has no write-ahead log and that no program is changing."""
    return connect(path, writing=False, options="&immutable=1")


@false_lengths()
def connect_without_room(paths: Files) -> sqlite3.Connection:
    """Open a read-only connection that needs no disk space.

    A normal connection may have to create the write-ahead log. This one creates nothing and takes
    no locks, so the caller must hold the database's lock. Closing it deletes a log without a valid
    commit, so use it inside `files.keeping`.
    """
    if files.looks_empty(paths.database) or files.looks_empty(paths.wal):
        return connect_immutable(paths.database)
    connection = connect(paths.database, writing=False, options="&vfs=unix-none")
    connection.execute("PRAGMA locking_mode = EXCLUSIVE")
    return connection


def create(paths: Files, path: str, version: int, records: Iterable[tuple[bytes, bytes]]) -> Meta:
    """Create and sync a database file. The caller renames it and syncs the directory."""
    files.remove(paths.leftovers)
    try:
        return _fill(path, version, records)
    except BaseException:
        with suppress(OSError):  # On a full disk, half a copy would keep the last room.
            files.remove(paths.leftovers)
        raise


def _fill(path: str, version: int, records: Iterable[tuple[bytes, bytes]]) -> Meta:
    os.close(files.create(path))
    with closing(connect(path, writing=True)) as connection:
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES:d}")
        connection.execute("BEGIN IMMEDIATE")
        connection.execute(_CREATE_META)
        connection.execute(_CREATE_RECORDS)
        chain, identity = secrets.token_bytes(SUM_BYTES), secrets.token_bytes(SUM_BYTES)
        meta = Meta(version, 0, 0, identity, chain, 0)
        connection.execute(_INSERT_META, _row(meta))
        changes = dict(records)
        if changes:
            step = CommitSums(meta)
            write(connection, step, changes)
            meta = finish(connection, meta, step.after())
        connection.execute("COMMIT")
        # It commits after its first row, and only fetching the rest shows an error there.
        connection.execute("PRAGMA journal_mode = WAL").fetchall()
    files.sync(path)
    return meta


def write(connection: sqlite3.Connection, step: CommitSums, changes: Changes) -> None:
    """Write records inside a transaction. They are sorted because neighbors share pages."""
    rows: list[tuple[bytes, int, bytes, bytes]] = []
    gone: list[tuple[bytes]] = []
    keys = sorted(changes)
    for (found,) in _execute_for(connection, _FIND, [(key,) for key in keys]):
        for checksum in [] if found is None else found.split(b","):
            step.subtract(unhexlify(checksum))
    for key in keys:
        value = changes[key]
        if value is None:
            step.delete(key)
            gone.append((key,))
        else:
            rows.append((key, step.number, step.put(key, value), value))
    _execute_for(connection, _DELETE, gone)
    _execute_for(connection, _UPSERT, [row for row in rows if len(row[3]) <= ROW_BYTES_MAX])
    for row in rows:
        if len(row[3]) > ROW_BYTES_MAX:
            _execute_for(connection, _UPSERT, [row])


def _execute_for(
    connection: sqlite3.Connection, statement: str, rows: Sequence[tuple[object, ...]]
) -> list[Any]:
    """Execute a statement with these rows as its VALUES, and return all results."""
    results, done = [], 0
    while left := len(rows) - done:
        # Powers of two make so few different statements that all stay compiled.
        count = min(ROWS_PER_STATEMENT, 1 << (left.bit_length() - 1))
        places = ",".join([f"({','.join('?' * len(rows[0]))})"] * count)
        values = list(chain.from_iterable(rows[done : done + count]))
        results += connection.execute(statement.format(places), values).fetchall()
        done += count
    return results


def finish(connection: sqlite3.Connection, before: Meta, after: Meta) -> Meta:
    """Update the meta row in the same transaction, unless another program has changed it."""
    changed = connection.execute(_UPDATE_META, (*_row(after), before.seal())).rowcount
    if changed != 1:
        raise DamageError("another program changed it while the server ran")
    return after


def read_version(connection: sqlite3.Connection) -> int:
    """Read only the version, because a later version may have changed the other columns."""
    found = connection.execute("SELECT schema FROM meta").fetchall()
    if len(found) != 1 or not isinstance(found[0][0], int):
        raise DamageError("it has no version")
    version: int = found[0][0]
    return version


@false_lengths()
def check_structure(connection: sqlite3.Connection) -> None:
    """Find damage that the checksums miss, such as a page that is both free and in use."""
    found = connection.execute("PRAGMA integrity_check(1)").fetchall()[0][0]
    if found != b"ok":
        if b"get page" in found or b"get the page" in found:
            bytes(ENOUGH_BYTES)  # SQLite says so for a lack of memory too. Then this raises.
        raise DamageError(" ".join(found.decode("utf-8", "replace").split()))


@false_lengths()
def read_meta(connection: sqlite3.Connection) -> Meta:
    """Return the verified meta row, or raise `DamageError`."""
    found = connection.execute(
        "SELECT schema, number, rows, identity, chain, digest, seal FROM meta"
    ).fetchall()
    if len(found) != 1:
        raise DamageError(f"{len(found)} meta rows instead of one")
    version, number, rows, identity, chain, digest, seal = found[0]
    if (
        isinstance(version, int)
        and isinstance(number, int)
        and isinstance(rows, int)
        and min(version, number, rows) >= 0
        and isinstance(identity, bytes)
        and isinstance(chain, bytes)
        and isinstance(digest, bytes)
        and {len(identity), len(chain), len(digest)} == {SUM_BYTES}
    ):
        meta = Meta(version, number, rows, identity, chain, int.from_bytes(digest, "big"))
        if meta.seal() == seal:
            return meta
    raise DamageError("the meta row does not match its checksum")


def read_rows(connection: sqlite3.Connection) -> Iterator[tuple[bytes, int, bytes, bytes]]:
    with false_lengths():
        rows = connection.execute("SELECT key, number, checksum, value FROM records ORDER BY key")
        # `yield from rows` would close the cursor, which raises if the database is closed already.
        yield from iter(rows.fetchone, None)


def _row(meta: Meta) -> tuple[int, int, int, bytes, bytes, bytes, bytes]:
    digest = meta.digest.to_bytes(SUM_BYTES, "big")
    return meta.schema, meta.number, meta.rows, meta.identity, meta.chain, digest, meta.seal()


def _quote(path: str) -> str:
    """Escape the characters that have a meaning in a URI."""
    absolute = os.path.abspath(path)
    return absolute.replace("%", "%25").replace("?", "%3f").replace("#", "%23")
