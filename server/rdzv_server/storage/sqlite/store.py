"""The SQLite record store: loading, committing, and recovering from disk errors."""

import contextlib
import os
import sqlite3
import threading
from collections.abc import Iterator
from pathlib import Path

from rdzv_server.storage.base import Changes, StorageError
from rdzv_server.storage.sqlite import files, integrity, schema
from rdzv_server.storage.sqlite.files import Files, Lock
from rdzv_server.storage.sqlite.integrity import AckedFile, CommitSums, Meta
from rdzv_server.storage.sqlite.schema import CURRENT, SQLITE_MIN, DamageError, Schema
from rdzv_server.storage.sqlite.snapshot import Snapshotter

WAL_BYTES_KEPT = 16 << 20
"""The log is truncated to this size after a burst. A log that need not grow syncs faster (0.2 ms
instead of 3 ms).
"""

TIDY_BYTES = 4 << 20
"""`tidy` runs a checkpoint when the log has grown by this much. It is SQLite's default."""

_LOG_BYTES_MAX = 4 * TIDY_BYTES
"""At this size a commit runs the checkpoint itself, so that a busy server's log stays bounded."""


class Database:
    """An open database. After any disk error it is abandoned and opened again.

    When the last connection closes, SQLite copies the log into the main file. That must not happen
    on descriptors that have failed. So a read-only connection opens first and closes last. This
    rules out SQLite's exclusive locking mode.

    The caller holds the lock. With `full`, nothing at all is written. Failures raise
    `StorageError`.
    """

    def __init__(
        self, paths: Files, *, full: bool = False, damaged: threading.Event | None = None
    ) -> None:
        self._files = paths
        self._damaged = damaged or threading.Event()
        self._reader: sqlite3.Connection | None = None
        self._writer: sqlite3.Connection | None = None
        self._acked: AckedFile | None = None
        self._snapshotter: Snapshotter | None = None
        self._opened: dict[str, os.stat_result] = {}
        try:
            if not files.check(paths.database):
                raise files.lost(paths.database, "it is missing")
            with self._translating("read it"):
                if files.looks_empty(paths.database):
                    raise DamageError("it is empty")
            files.check(paths.wal)
            files.check(paths.shm)
            self._last = integrity.read_acked(paths.acked)
            if not full:
                files.settle(paths.wal)
            with self._translating("read it"):
                self._reader = (
                    schema.connect_without_room(paths)
                    if full
                    else schema.connect_alone(paths.database, writing=False)
                )
                self.version = schema.read_version(self._reader)
        except BaseException:
            self.abandon()
            raise

    def read_meta(self) -> Meta:
        """Read the meta row and check that no acknowledged commit is missing."""
        assert self._reader is not None
        with self._translating("read it"):
            meta = schema.read_meta(self._reader)
        integrity.check_acked(self._files.acked, self._last, meta)
        return meta

    def read_records(self, meta: Meta) -> dict[bytes, bytes]:
        assert self._reader is not None
        with self._translating("read it"):
            schema.check_structure(self._reader)
            return dict(integrity.verify(schema.read_rows(self._reader), meta))

    def start_writing(self, meta: Meta) -> None:
        """Prepare for commits, if the database is still as it was verified."""
        with self._translating("open it for writing"):
            self._writer = schema.connect_alone(self._files.database, writing=True)
            self._writer.execute("PRAGMA synchronous = FULL")
            # The store runs checkpoints itself, between commits.
            self._writer.execute("PRAGMA wal_autocheckpoint = 0")
            # Otherwise freed pages are zeroed, so that even deleting would fail on a full disk.
            # Secrets are stored only as hashes.
            self._writer.execute("PRAGMA secure_delete = OFF")
            self._writer.execute(f"PRAGMA journal_size_limit = {WAL_BYTES_KEPT:d}")
            if schema.read_meta(self._writer) != meta:
                raise DamageError("another program changed it while the server started")
        with self._translating("write it", self._files.acked):
            self._acked = AckedFile(self._files.acked)
            self._acked.renew(meta)
        with self._translating("find it"):
            names = (self._files.database, self._files.wal, self._files.acked)
            self._opened = {path: os.stat(path) for path in names}
        assert self._reader is not None
        self._snapshotter = Snapshotter(
            self._reader, self._files, self.check_in_place, self._damaged
        )

    def check_in_place(self) -> None:
        """Raise if a file was removed or replaced. Writes to it would succeed, but be lost."""
        for path, opened in self._opened.items():
            with self._translating("find it", path), contextlib.suppress(FileNotFoundError):
                if os.path.samestat(os.stat(path), opened):
                    continue
            raise StorageError(
                f"{path} was removed or replaced while the server ran: move it back, or restart "
                "the server, which says if it needs a repair (without its state, all jobs form "
                "again)",
                "lost",
            )

    def begin(self, before: Meta, changes: Changes, version: int) -> Meta:
        """Write the changes without committing, and return the new meta row."""
        assert self._writer is not None
        with self._translating("write it"):
            self._writer.execute("BEGIN IMMEDIATE")
            step = CommitSums(before)
            schema.write(self._writer, step, changes)
            return schema.finish(self._writer, before, step.after(version))

    def end(self, after: Meta) -> None:
        """Commit. If this raises, the changes may or may not be durable."""
        assert self._writer is not None
        assert self._acked is not None
        with self._translating("write it"):
            self._writer.execute("COMMIT")
        with self._translating("write it", self._files.acked):
            self._acked.write(after)

    def checkpoint(self, *, closing: bool = False) -> None:
        """Copy the log into the main file. If this fails, the commits stay in the log."""
        assert self._writer is not None
        mode = "TRUNCATE" if closing else "PASSIVE"
        with self._translating("write it"):
            self._writer.execute(f"PRAGMA wal_checkpoint({mode})").fetchone()

    def close(self) -> None:
        """Close cleanly, which checkpoints and removes the log."""
        if self._snapshotter is not None:
            self._snapshotter.stop()
        if self._writer is not None and self._acked is not None:
            with contextlib.suppress(StorageError, OSError):
                self.checkpoint(closing=True)
                self._acked.sync()
                self._close(self._reader)
                self._reader = None
        self.abandon()

    def abandon(self) -> None:
        """Close without changing any file."""
        if self._snapshotter is not None:
            self._snapshotter.stop()
        if self._writer is not None:
            with contextlib.suppress(sqlite3.Error):
                if self._writer.in_transaction:
                    self._writer.execute("ROLLBACK")
        # The reader must close last.
        self._close(self._writer)
        self._close(self._reader)
        if self._acked is not None:
            with contextlib.suppress(OSError):
                self._acked.close()
        self._writer = self._reader = self._acked = None

    @staticmethod
    def _close(connection: sqlite3.Connection | None) -> None:
        if connection is not None:
            with contextlib.suppress(sqlite3.Error):
                connection.close()

    @contextlib.contextmanager
    def _translating(self, doing: str, path: str | None = None) -> Iterator[None]:
        path = path or self._files.database
        try:
            yield
        except (sqlite3.Error, OSError) as error:
            raise files.translate(error, path, doing) from None
        except (DamageError, ValueError) as error:
            raise files.corrupt(path, str(error)) from None


class SqliteStore:
    """The `RecordStore` of a single server. It locks the database until it is closed.

    After a failed commit, the same descriptors are never written to again. The next commit reopens
    the files and checks that they hold exactly the acknowledged commits, with or without the failed
    one.
    """

    name = "sqlite"

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        force_network_fs: bool = False,
        layout: Schema = CURRENT,
    ) -> None:
        if sqlite3.sqlite_version_info < SQLITE_MIN:
            least = ".".join(map(str, SQLITE_MIN[:2]))
            raise StorageError(
                f"Python's SQLite is {sqlite3.sqlite_version}, and {least} or later is needed: use "
                "another Python, or `--state memory`",
                "unsupported",
            )
        self._files = Files(Path(path))
        self._layout = layout
        self._database: Database | None = None
        self._meta: Meta | None = None
        self._failed: tuple[Meta, dict[bytes, bytes | None]] | None = None
        self._migration: Changes = {}
        """Changes of a migration that are not stored yet. They go into the next commit."""
        self._bytes_since_checkpoint = 0
        self.damaged = threading.Event()
        """A commit or a snapshot that finds damage sets it, and a good snapshot clears it."""
        self.full = False
        """`load` found the disk full. Nothing may be acknowledged until a commit succeeds."""
        self.migrated: tuple[int, int] | None = None
        """The old and the new schema version, if `load` migrated the records."""
        files.prepare_directory(self._files.directory)
        if not force_network_fs:
            files.refuse_network(self._files.directory)
        self._lock: Lock | None = Lock(self._files)

    def load(self) -> dict[bytes, bytes]:
        """Return all records, and create the database if there is none.

        On a full disk it only reads, and leaves the rest to the first commit that finds room. If it
        refuses the database, the files are unchanged.
        """
        assert self._lock is not None
        assert self._meta is None
        if os.path.lexists(self._files.repaired):
            raise StorageError(
                f"{self._files.repaired}: a repair was interrupted: run `rdzv-server --repair` "
                "again",
                "corrupt",
            )
        try:
            records = self._open()
            self.full = files.no_room(self._files.database)  # Opening needs no space.
        except StorageError as error:
            if error.cause != "full":
                raise
            self.full = True
            if self._is_new():
                return {}
            with files.keeping(self._files.wal):
                records = self._read_only()
        self._migrate(records)
        return records

    def commit(self, changes: Changes) -> None:
        if self._meta is None and self.full and self._lock is not None:
            self._open_new()
        assert self._meta is not None, "a commit before the store was loaded"
        try:
            self._commit({**self._migration, **changes}, self._layout.version)
        except StorageError as error:
            if error.cause == "corrupt":
                self.damaged.set()
            raise
        self._migration = {}

    def tidy(self) -> None:
        if self._database is not None and self._bytes_since_checkpoint >= TIDY_BYTES:
            self._checkpoint(self._database)

    def close(self) -> None:
        if self._database is not None:
            self._database.close()
            self._database = None
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def _open(self) -> dict[bytes, bytes]:
        if self._is_new():
            self._create()
        database = Database(self._files, damaged=self.damaged)
        try:
            meta, records = self._read(database)
            database.start_writing(meta)
        except BaseException:
            database.abandon()
            raise
        self._database, self._meta = database, meta
        return records

    def _open_new(self) -> None:
        """Create the database that `load` had no room for."""
        last = integrity.read_acked(self._files.acked)
        if last is not None and last.number:
            text = "appeared after the server had started without a database: restart the server"
            raise StorageError(f"{self._files.database} {text}", "owned")
        self._open()

    def _read_only(self) -> dict[bytes, bytes]:
        database = Database(self._files, full=True)
        try:
            self._meta, records = self._read(database)
        finally:
            database.abandon()
        return records

    def _read(self, database: Database) -> tuple[Meta, dict[bytes, bytes]]:
        back = "restore a pre-upgrade copy into an empty folder and run `rdzv-server --repair`"
        self._layout.check(self._files.database, database.version, back=back)
        meta = database.read_meta()
        return meta, database.read_records(meta)

    def _commit(self, changes: Changes, version: int) -> None:
        assert self._lock is not None, "a commit to a closed store"
        database = self._database
        if database is None:
            database, done = self._open_again(changes)
            if done:
                return
        assert self._meta is not None
        # If this fails, the files stay open: their names may now belong to another server.
        database.check_in_place()
        self._keep_lock()
        try:
            after = database.begin(self._meta, changes, version)
            self._failed = (after, dict(changes))
            database.end(after)
        except BaseException:
            self._database = None
            database.abandon()
            raise
        self._meta, self._failed = after, None
        self._bytes_since_checkpoint += _log_bytes(changes)
        if self._bytes_since_checkpoint >= _LOG_BYTES_MAX:
            self._checkpoint(database)

    def _keep_lock(self) -> None:
        """An operator may have removed the lock file, or moved the state to a disk with room."""
        assert self._lock is not None
        if not self._lock.guards(self._files):
            old, self._lock = self._lock, Lock(self._files)
            old.release()

    def _open_again(self, changes: Changes) -> tuple[Database, bool]:
        """Reopen after an error. Also return whether these very changes are already stored."""
        assert self._meta is not None
        self._keep_lock()
        database = Database(self._files, damaged=self.damaged)
        try:
            meta = database.read_meta()
            committed = self._failed is not None and meta == self._failed[0]
            if meta != self._meta and not committed:
                lost = meta.number < self._meta.number
                raise (files.lost if lost else files.corrupt)(
                    self._files.database,
                    f"after a fault it holds commit {meta.number}, and {self._meta.number} was the "
                    "last acknowledged one",
                )
            database.start_writing(meta)
        except BaseException:
            database.abandon()
            raise
        done = committed and self._failed is not None and self._failed[1] == changes
        self._database, self._meta, self._failed = database, meta, None
        return database, done

    def _checkpoint(self, database: Database) -> None:
        # Reset this even on failure, so that not every commit tries again.
        self._bytes_since_checkpoint = 0
        try:
            database.checkpoint()
        except StorageError:
            self._database = None
            database.abandon()

    def _is_new(self) -> bool:
        """Return whether no commit was ever acknowledged here, as after a crash during creation."""
        if files.check(self._files.database):
            return False
        if files.check(self._files.wal):
            what = "it is missing, though its write-ahead log is there"
            raise files.lost(self._files.database, what)
        last = integrity.read_acked(self._files.acked)
        if last is not None and (last.number > 0 or not last.intact):
            what = f"it is missing, though {self._files.acked} records {last.number} commits"
            raise files.lost(self._files.database, what)
        if files.check(self._files.snapshot):  # a new database would soon overwrite it
            what = f"it is missing, though {self._files.snapshot} is there"
            raise files.lost(self._files.database, what)
        return True

    def _create(self) -> None:
        """The acked file comes first, because a database without it would be refused."""
        try:
            meta = schema.create(self._files, self._files.new, self._layout.version, ())
            files.replace(self._files.acked, integrity.acked_content(meta))
            files.sync_directory(self._files.directory)
            os.rename(self._files.new, self._files.database)
            files.sync_directory(self._files.directory)
        except (OSError, sqlite3.Error) as error:
            failure = files.translate(error, self._files.database, "create it")
            with contextlib.suppress(OSError):
                files.remove(self._files.leftovers)
            raise failure from None

    def _migrate(self, records: dict[bytes, bytes]) -> None:
        """Migrate in one commit, so that a crash leaves either the old or the new records."""
        assert self._meta is not None
        was, now = self._meta.schema, self._layout.version
        self._migration = self._layout.forward(was, records)
        try:
            if (was < now or self._migration) and not self.full:
                self.commit({})
        except StorageError as error:
            if error.cause != "full":
                raise
            self.full = True
        if was < now:
            self.migrated = was, now


def _log_bytes(changes: Changes) -> int:
    """Estimate how much a commit adds to the log: a page per record, plus the values."""
    return schema.PAGE_BYTES * (2 + len(changes)) + sum(
        len(value or b"") for value in changes.values()
    )
