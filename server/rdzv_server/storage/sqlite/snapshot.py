"""Keeps a recent copy of the database, from which `--repair` takes the records it cannot read."""

import contextlib
import os
import shutil
import sqlite3
import threading
from collections.abc import Callable
from pathlib import Path

from rdzv_server import log
from rdzv_server.storage.base import StorageError
from rdzv_server.storage.sqlite import files, integrity, schema

INTERVAL_S = 300.0
"""A snapshot rewrites the whole database, so it must be rare compared with commits."""

FIRST_S = 5.0
"""A new, migrated or repaired database has no usable snapshot. So the first wait is short, and each
later one is twice as long, up to `INTERVAL_S`.
"""

SPARE_BYTES = 64 << 20
"""A snapshot must leave this much disk space for commits: four times the usual largest log."""

STEP_PAGES = 1024
"""The copy is synced every 4 MiB, so that a commit never queues behind one large fsync."""


class Snapshotter:
    """Takes snapshots in its own thread. In WAL mode a reader does not block commits.

    Args:
        source: a read-only connection, which belongs to the thread until `stop` returns.
        paths: the names of the database and its snapshot.
        check_in_place: raises `StorageError` if the directory is no longer this database's.
        damaged: set when the database is found damaged, and cleared by the next good snapshot.
    """

    def __init__(
        self,
        source: sqlite3.Connection,
        paths: files.Files,
        check_in_place: Callable[[], None],
        damaged: threading.Event,
    ) -> None:
        self._source, self._path, self._check_in_place = source, paths.snapshot, check_in_place
        self._database, self._damaged = paths.database, damaged
        self._copied: integrity.Meta | None = None
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="rdzv-snapshot", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Cancel a snapshot in progress and wait for the thread."""
        self._stopping.set()
        self._thread.join()

    def take(self) -> None:
        """Replace the snapshot if the database has changed. A failure keeps the old one."""
        new = files.temporary(self._path)
        try:
            self._check_in_place()
            # SQLite reports a read error as damage too, and that may have passed.
            if schema.read_meta(self._source) == self._copied and not self._damaged.is_set():
                return
            files.remove([new])
            try:
                self._copy(new)
                # A copy of a damaged database must not replace a good snapshot.
                with contextlib.closing(schema.connect_immutable(new)) as copy:
                    meta = self._verify(copy)
                self._check_in_place()
                os.rename(new, self._path)
            finally:
                files.remove([new])
            files.sync_directory(Path(new).parent)
            self._copied = meta
            self._damaged.clear()
        except (OSError, MemoryError, StorageError, *schema.READ_ERRORS) as error:
            if isinstance(error, schema.READ_ERRORS) and (reason := self._find_damage()):
                self._damaged.set()
                text = f"the next start will fail: stop the server, then {files.REPAIR}"
                log.event(
                    "storage_damaged", "error", place=self._database, reason=reason, text=text
                )
            elif not self._stopping.is_set():
                reason = str(error) or "out of memory"
                log.event("snapshot_failed", "warning", place=self._path, reason=reason)

    def _run(self) -> None:
        wait_s = FIRST_S
        while not self._stopping.wait(wait_s):
            self.take()
            wait_s = min(2 * wait_s, INTERVAL_S)

    def _find_damage(self) -> str:
        """Check the database itself, because the fault may have been only in the copy."""
        try:
            self._source.execute("BEGIN")
            try:
                self._verify(self._source)
            finally:
                self._source.rollback()
        except (OSError, sqlite3.Error) as error:
            cause = files.translate(error, self._database, "read it").cause
            return str(error) if cause == "corrupt" else ""
        except schema.READ_ERRORS as error:
            return str(error)
        except MemoryError:
            pass
        return ""

    def _copy(self, path: str) -> None:
        def after_step(*_: int) -> None:
            self._check_running()
            os.fsync(fd)

        with contextlib.ExitStack() as stack:
            # Without a read transaction, every commit would restart the backup.
            self._source.execute("BEGIN")
            stack.callback(self._source.rollback)
            (pages,) = self._source.execute("PRAGMA page_count").fetchone()
            if shutil.disk_usage(Path(path).parent).free < pages * schema.PAGE_BYTES + SPARE_BYTES:
                raise OSError("the disk is nearly full")
            fd = files.create(path)
            stack.callback(os.close, fd)
            target = stack.enter_context(contextlib.closing(schema.connect(path, writing=True)))
            target.execute("PRAGMA journal_mode = OFF")
            self._source.backup(target, pages=STEP_PAGES, progress=after_step)

    def _verify(self, connection: sqlite3.Connection) -> integrity.Meta:
        meta = schema.read_meta(connection)
        for _ in integrity.verify(schema.read_rows(connection), meta):
            self._check_running()
        schema.check_structure(connection)
        return meta

    def _check_running(self) -> None:
        if self._stopping.is_set():
            raise InterruptedError
