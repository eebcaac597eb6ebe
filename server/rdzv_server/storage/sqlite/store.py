"""Records in a SQLite database on a local disk.

One opening of a database: the two connections, what was recovered, and whether that is all.
"""

import contextlib
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path

from rdzv_server.storage.base import Changes, StorageError
from rdzv_server.storage.sqlite import files, integrity, schema, wal
from rdzv_server.storage.sqlite.files import Files, Lock
from rdzv_server.storage.sqlite.integrity import AckedFile, Meta, Step, gather
from rdzv_server.storage.sqlite.schema import CURRENT, SQLITE_MIN, DamageError, Schema

WAL_BYTES_KEPT = 16 << 20
"""The log is cut to this after a larger burst. Not to less: a log that need not grow is synced faster
(measured: 0.2 against 3 ms)."""


class Database:
    """What is open, from one fault to the next.

    There are two connections. SQLite writes the log into the main file when the last connection is
    closed, and syncs both: after a fault just that must not happen, on descriptors of which one may have
    failed. So the first connection can only read; it looks before anything is written, and stays, which
    keeps the close of the second from being the last; and its own close can write nothing. (In SQLite's
    exclusive locking mode there could be no such two.)

    Args:
        all_files: of the database. The caller holds its lock.
        full: the disk is full. It is opened for reading only, and nothing is written.

    Raises:
        StorageError: it cannot be opened, or is damaged.
    """

    def __init__(self, all_files: Files, *, full: bool = False) -> None:
        self._files = all_files
        self._reader: sqlite3.Connection | None = None
        self._writer: sqlite3.Connection | None = None
        self._acked: AckedFile | None = None
        self._opened: dict[str, os.stat_result] = {}
        try:
            if not files.check(all_files.database):
                raise files.lost(all_files.database, "it is missing")
            files.check(all_files.wal)
            files.check(all_files.shm)
            self._last = integrity.read(all_files.acked)
            if not full:
                files.settle(all_files.wal)
            with self._translating("read it"):
                self._reader = (
                    schema.connect_without_room(all_files)
                    if full
                    else schema.connect(all_files.database, writing=False)
                )
                self.version = schema.read_version(self._reader)
        except BaseException:
            self.abandon()
            raise

    def read_meta(self) -> Meta:
        """What was recovered.

        Raises:
            StorageError: it is damaged, or less than was acknowledged.
        """
        assert self._reader is not None
        with self._translating("read it"):
            meta = schema.read_meta(self._reader)
        try:
            integrity.compare(self._files.acked, self._last, meta)
        except StorageError as error:
            # Where, which takes a moment, only for the one who has to look.
            if error.cause != "lost":
                raise
            integrity.compare(self._files.acked, self._last, meta, wal.damage(self._files.wal))
        return meta

    def read_records(self, meta: Meta) -> dict[bytes, bytes]:
        """All records, verified.

        Raises:
            StorageError: they are not those that were written.
        """
        assert self._reader is not None
        with self._translating("read it"):
            # Structure first: a free page that is in use as well would be written over later.
            found = self._reader.execute("PRAGMA integrity_check(1)").fetchall()[0][0]
            if found != b"ok":
                raise DamageError(" ".join(found.decode("utf-8", "replace").split()))
            return gather(schema.read_rows(self._reader), meta)

    def start_writing(self, meta: Meta) -> None:
        """Open what commits need.

        Raises:
            StorageError: it cannot be opened, or is no longer what was verified.
        """
        with self._translating("open it for writing"):
            self._writer = schema.connect(self._files.database, writing=True)
            self._writer.execute("PRAGMA synchronous = FULL")
            # Not within commits: see `checkpoint`.
            self._writer.execute("PRAGMA wal_autocheckpoint = 0")
            # Else pages that become free are written as well, full of zeros; a full disk could not even
            # be helped by removing records. What is stored of secrets are hashes.
            self._writer.execute("PRAGMA secure_delete = OFF")
            self._writer.execute(f"PRAGMA journal_size_limit = {WAL_BYTES_KEPT:d}")
            if schema.read_meta(self._writer) != meta:
                raise DamageError("another program changed it while the server started")
        with self._translating("write it", self._files.acked):
            self._acked = AckedFile(self._files.acked)
            self._acked.renew(meta)
        with self._translating("find it"):
            paths = (self._files.database, self._files.wal, self._files.acked)
            self._opened = {path: os.stat(path) for path in paths}

    def check_in_place(self) -> None:
        """Writing to a removed file succeeds, but the next start would find nothing of it.

        Raises:
            StorageError: an open file no longer has its name.
        """
        for path, opened in self._opened.items():
            with self._translating("find it", path), contextlib.suppress(FileNotFoundError):
                if os.path.samestat(os.stat(path), opened):
                    continue
            raise StorageError(
                f"{path} was removed or replaced while the server ran: move it back, or restart the server "
                "(without its state, all jobs form again)",
                "lost",
            )

    def begin(self, before: Meta, changes: Changes, version: int) -> Meta:
        """Write changes, up to but not including the moment that makes them durable.

        Returns:
            How things stand if they get through.

        Raises:
            StorageError: they cannot be written.
        """
        assert self._writer is not None
        with self._translating("write it"):
            self._writer.execute("BEGIN IMMEDIATE")
            step = Step(before)
            schema.write(self._writer, step, changes)
            return schema.finish(self._writer, before, step.after(version))

    def end(self, after: Meta) -> None:
        """Make durable what was begun.

        Raises:
            StorageError: nobody knows whether it is.
        """
        assert self._writer is not None
        assert self._acked is not None
        with self._translating("write it"):
            self._writer.execute("COMMIT")
        with self._translating("write it", self._files.acked):
            self._acked.write(after)

    def checkpoint(self, *, closing: bool = False) -> None:
        """Bring the log into the main file, so that it can start anew.

        Raises:
            StorageError: it failed. What was committed is in the log, as before.
        """
        assert self._writer is not None
        mode = "TRUNCATE" if closing else "PASSIVE"
        with self._translating("write it"):
            self._writer.execute(f"PRAGMA wal_checkpoint({mode})").fetchone()

    def close(self) -> None:
        """Close it after all went well: the log is brought in and removed."""
        if self._writer is not None and self._acked is not None:
            with contextlib.suppress(StorageError, OSError):
                self.checkpoint(closing=True)
                self._acked.sync()
                self._close(self._reader)
                self._reader = None
        self.abandon()

    def abandon(self) -> None:
        """Close it and leave the files as they are."""
        if self._writer is not None:
            with contextlib.suppress(sqlite3.Error):
                if self._writer.in_transaction:
                    self._writer.execute("ROLLBACK")
        # The reader last: see above.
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


TIDY_BYTES = 4 << 20
"""So much written since the last time, and `tidy` brings the log into the main file: SQLite's own figure,
1000 pages."""

_LOG_BYTES_MAX = 4 * TIDY_BYTES
"""So much, and a commit does it itself, although somebody waits: the log must not grow without bound."""

_PAGE_BYTES = 4096


class SqliteStore:
    """One server's records.

    Commits are numbered. After a commit that failed nothing is written to the descriptors it failed on:
    the next one opens the files anew, makes sure that what is there is what was acknowledged, with or
    without the failed commit and nothing else, and goes on from there.

    Args:
        path: of the database. Further files lie beside it, under its name and an ending.
        force_network_fs: take a network file system.
        layout: version and migrations of the records.

    Raises:
        StorageError: another server has it, or its place is no good.
    """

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
                f"Python's SQLite is {sqlite3.sqlite_version}, and {least} or later is needed: take "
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
        self._unsettled_bytes = 0
        self.full = False
        """`load` found no room. What it returned must not be acknowledged before a commit has succeeded."""
        self.migrated: tuple[int, int] | None = None
        """Schema versions, of before and now, if `load` brought the records forward."""
        files.prepare_directory(self._files.directory)
        if not force_network_fs:
            files.refuse_network(self._files.directory)
        self._lock: Lock | None = Lock(self._files)

    @property
    def name(self) -> str:
        """What READY and `rdzv status` call it."""
        return "sqlite"

    def load(self) -> dict[bytes, bytes]:
        """Everything that is stored, verified. Makes the database if there is none.

        On a full disk it only reads, and leaves the rest to the first commit that finds room.

        Raises:
            StorageError: it cannot be read, is not what was written, or is less than was acknowledged.
                All files are then as they were.
        """
        assert self._lock is not None
        assert self._meta is None
        if os.path.lexists(self._files.repaired):
            raise StorageError(
                f"{self._files.repaired}: a repair was interrupted: run `rdzv-server --repair` again",
                "corrupt",
            )
        try:
            records = self._open()
        except StorageError as error:
            if error.cause != "full":
                raise
            self.full = True
            if self._is_new():
                return {}
            records = self._read_only()
        self._migrate(records)
        return records

    def commit(self, changes: Changes) -> None:
        """Store changes, all or none; they are durable when this returns.

        Raises:
            StorageError: nothing of it counts as done; commit it again, alone or with later changes.
        """
        if self._meta is None and self.full and self._lock is not None:
            self._open_new()
        assert self._meta is not None, "a store is loaded before it is written to"
        self._commit({**self._migration, **changes}, self._layout.version)
        self._migration = {}

    def tidy(self) -> None:
        """Do now what a later commit would have to do: to be called when nobody waits. Never raises; if
        it fails, the next commit opens the files anew."""
        if self._database is not None and self._unsettled_bytes >= TIDY_BYTES:
            self._checkpoint(self._database)

    def close(self) -> None:
        """Let go of everything. Never raises."""
        if self._database is not None:
            self._database.close()
            self._database = None
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def _open(self) -> dict[bytes, bytes]:
        if self._is_new():
            self._create()
        database = Database(self._files)
        try:
            meta, records = self._read(database)
            database.start_writing(meta)
        except BaseException:
            database.abandon()
            raise
        self._database, self._meta = database, meta
        return records

    def _open_new(self) -> None:
        """Make the database for which `load` had no room."""
        last = integrity.read(self._files.acked)
        if last is not None and last.number:
            text = "was put there after the server had started without one: start the server again"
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
        self._check_version(database.version)
        meta = database.read_meta()
        return meta, database.read_records(meta)

    def _commit(self, changes: Changes, version: int) -> None:
        assert self._lock is not None, "a closed store is not written to"
        database = self._database
        if database is None:
            database, done = self._open_again(changes)
            if done:
                return
        assert self._meta is not None
        # This failure leaves the files open: whatever has their names now may belong to another server.
        database.check_in_place()
        try:
            after = database.begin(self._meta, changes, version)
            self._failed = (after, dict(changes))
            database.end(after)
        except BaseException:
            self._database = None
            database.abandon()
            raise
        self._meta, self._failed = after, None
        self._unsettled_bytes += _log_bytes(changes)
        if self._unsettled_bytes >= _LOG_BYTES_MAX:
            self._checkpoint(database)

    def _open_again(self, changes: Changes) -> tuple[Database, bool]:
        """After a fault: on new descriptors, and only if what is there is what it must be.

        Returns:
            What was opened; and True if the failed commit got through after all, and `changes` are
            just that commit's.
        """
        assert self._meta is not None
        assert self._lock is not None
        if not self._lock.guards(self._files):  # The operator moved the state to a disk with room.
            old, self._lock = self._lock, Lock(self._files)
            old.release()
        database = Database(self._files)
        try:
            meta = database.read_meta()
            through = self._failed is not None and meta == self._failed[0]
            if meta != self._meta and not through:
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
        done = through and self._failed is not None and self._failed[1] == changes
        self._database, self._meta, self._failed = database, meta, None
        return database, done

    def _checkpoint(self, database: Database) -> None:
        # Set back even if it fails: so it is tried again after as much again, not with every commit.
        self._unsettled_bytes = 0
        try:
            database.checkpoint()
        except StorageError:
            self._database = None
            database.abandon()

    def _is_new(self) -> bool:
        """Whether no commit was ever acknowledged here. A crash while the database was made leaves the
        file with the acknowledged number, which says 0."""
        if files.check(self._files.database):
            return False
        if files.check(self._files.wal):
            what = "it is missing, though its write-ahead log is there"
            raise files.lost(self._files.database, what)
        last = integrity.read(self._files.acked)
        if last is not None and (last.number > 0 or not last.whole):
            what = f"it is missing, though {self._files.acked} tells of {last.number} commits"
            raise files.lost(self._files.database, what)
        return True

    def _create(self) -> None:
        """The file with the number first: without it the database would be refused."""
        try:
            meta = schema.create(self._files, self._files.new, self._layout.version, ())
            files.replace(self._files.acked, integrity.content(meta))
            files.sync_directory(self._files.directory)
            os.rename(self._files.new, self._files.database)
            files.sync_directory(self._files.directory)
        except (OSError, sqlite3.Error) as error:
            failure = files.translate(error, self._files.database, "make it")
            with contextlib.suppress(OSError):
                files.remove(self._files.of_new)
            raise failure from None

    def _check_version(self, version: int) -> None:
        self._layout.check(
            str(self._files.database),
            version,
            back="put back a copy from before the upgrade and run `rdzv-server --repair`",
        )

    def _migrate(self, records: dict[bytes, bytes]) -> None:
        """Bring records of an older version forward, in one commit: a crash leaves the old ones or the new ones."""
        assert self._meta is not None
        was, now = self._meta.schema, self._layout.version
        if was < now:
            self._migration = self._layout.forward(was, records)
            try:
                if not self.full:
                    self.commit({})
            except StorageError as error:
                if error.cause != "full":
                    raise
                self.full = True
            self.migrated = was, now


def _log_bytes(changes: Changes) -> int:
    """How much a commit may add to the log: some page for each record, and those of long values."""
    return _PAGE_BYTES * (2 + len(changes)) + sum(len(value or b"") for value in changes.values())
