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

SPARE_BYTES = 64 << 20
"""A snapshot must leave this much disk space for commits: four times the usual largest log."""

STEP_PAGES = 1024
"""The copy is synced every 4 MiB, so that a commit never queues behind one large fsync."""


class Snapshotter:
    """Takes snapshots in its own thread. In WAL mode a reader does not block commits.

    Args:
        source: a read-only connection, which belongs to the thread until `stop` returns.
        path: the name of the snapshot.
        check_in_place: raises `StorageError` if the directory is no longer this database's.
    """

    def __init__(
        self, source: sqlite3.Connection, path: str, check_in_place: Callable[[], None]
    ) -> None:
        self._source, self._path, self._check_in_place = source, path, check_in_place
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
            if schema.read_meta(self._source) == self._copied:
                return
            files.remove([new])
            try:
                self._copy(new)
                meta = self._verify(new)
                self._check_in_place()
                os.rename(new, self._path)
            finally:
                files.remove([new])
            files.sync_directory(Path(new).parent)
            self._copied = meta
        except (OSError, StorageError, *schema.READ_ERRORS) as error:
            if not self._stopping.is_set():
                log.event("snapshot_failed", "warning", place=self._path, reason=str(error))

    def _run(self) -> None:
        while not self._stopping.wait(INTERVAL_S):
            self.take()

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

    def _verify(self, path: str) -> integrity.Meta:
        """A copy of a damaged database must not replace a good snapshot."""
        with contextlib.closing(schema.connect_immutable(path)) as copy:
            meta = schema.read_meta(copy)
            for _ in integrity.verify(schema.read_rows(copy), meta):
                self._check_running()
        return meta

    def _check_running(self) -> None:
        if self._stopping.is_set():
            raise InterruptedError
