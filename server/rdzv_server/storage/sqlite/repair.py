"""`rdzv-server --repair`: a new database with all that is whole in a damaged one.

Reading what can be read of a damaged database. Nothing here writes to its files.
"""

import os
import sqlite3
import struct
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from rdzv_server.storage.base import StorageError
from rdzv_server.storage.sqlite import files, integrity, schema
from rdzv_server.storage.sqlite.files import Files, Lock
from rdzv_server.storage.sqlite.integrity import Meta, is_whole, kind
from rdzv_server.storage.sqlite.pages import INTERIOR, LEAF, TABLE_LEAF, Column, Image
from rdzv_server.storage.sqlite.schema import CURRENT, DamageError, Schema, meta_of

_RECORD_COLUMNS = 4


@dataclass
class Found:
    """What could be read.

    Args:
        records: those that are as they were written.
        dropped: those that are not, by kind.
        unread: pages that hold neither records nor parts of one.
        doubtful: nobody knows which pages are free, so records that were removed may have come back.
        meta: what was said of all records together, if that is whole.
    """

    records: dict[bytes, bytes] = field(default_factory=dict)
    dropped: Counter[str] = field(default_factory=Counter)
    unread: int = 0
    doubtful: bool = False
    meta: Meta | None = None


def read(all_files: Files) -> Found:
    """All that can be read. The caller holds the lock.

    Raises:
        OSError: the files cannot be read at all.
    """
    return _Reader(Image(_content(all_files.database), _content(all_files.wal))).read()


class _Reader:
    """Goes through the pages as they lie, not through the tree: a bad page costs what is in it, and not
    what is below it. The checksums say what a record is."""

    def __init__(self, image: Image) -> None:
        self._image = image
        self._found = Found()
        self._numbers: dict[bytes, int] = {}
        self._bad: list[bytes] = []

    def read(self) -> Found:
        found = self._found
        try:
            free = self._image.free()
        except (ValueError, struct.error):
            free = set()
            found.doubtful = True
        # The first page is SQLite's own.
        unread = set(range(2, self._image.count + 1)) - free
        for number in sorted(unread):
            unread -= self._read_page(number)
        found.unread = len(unread)
        # An older form of a record that is there is none that was dropped.
        for key in self._bad:
            if key not in found.records:
                found.dropped[kind(key)] += 1
        return found

    def _read_page(self, number: int) -> set[int]:
        """Returns: the pages that are explained by this one."""
        try:
            first = self._image.page(number)[0]
        except ValueError:
            return set()
        if first == TABLE_LEAF:
            for columns, _ in self._image.cells(number):
                self._take_meta(columns)
            return {number}
        if first not in (INTERIOR, LEAF):
            return set()
        explained = {number}
        for columns, further in self._image.cells(number):
            if self._take(columns):
                explained.update(further)
        return explained

    def _take(self, columns: list[Column] | None) -> bool:
        if columns is None or len(columns) != _RECORD_COLUMNS:
            self._found.dropped["?"] += 1
            return False
        key, number, checksum, value = columns
        if not is_whole(key, number, checksum, value):
            self._bad.append(key if isinstance(key, bytes) else b"?")
            return False
        assert isinstance(key, bytes)
        assert isinstance(value, bytes)
        assert isinstance(number, int)
        if number >= self._numbers.get(key, 0):
            self._numbers[key] = number
            self._found.records[key] = value
        return True

    def _take_meta(self, columns: list[Column] | None) -> None:
        if columns is not None:
            try:
                # The first column is the row's number, which SQLite keeps elsewhere.
                self._found.meta = meta_of(columns[1:])
            except DamageError:
                return


def _content(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except FileNotFoundError:
        return b""


@dataclass(frozen=True)
class RepairReport:
    """What a repair did.

    Args:
        path: of the database.
        kept: records in the new one, by kind (the part of their key before the first NUL or slash).
        dropped: records that were found damaged, by kind.
        missing: records that were stored and not found; None if nobody knows.
        lost_commits: acknowledged commits of which nothing is left; None if nobody knows.
        unread: pages of which nothing could be read.
        doubtful: records that were removed long ago may be among those that were kept.
        saved_as: where the files of before are now.
        resumed: an earlier repair was brought to its end, and only `kept` is known.
    """

    path: str
    kept: Mapping[str, int]
    dropped: Mapping[str, int] = field(default_factory=dict)
    missing: int | None = None
    lost_commits: int | None = None
    unread: int = 0
    doubtful: bool = False
    saved_as: tuple[str, ...] = ()
    resumed: bool = False

    def __str__(self) -> str:
        lines = [f"{self.path}: kept {_counts(self.kept)}"]
        if self.resumed:
            lines.append("this is what an earlier repair, which was interrupted, had found")
        else:
            lines.append(f"damaged and dropped: {_counts(self.dropped)}")
            lines.append(f"pages of which nothing could be read: {self.unread}")
            if self.doubtful:
                lines.append(
                    "the list of free pages is damaged: records removed before may be back"
                )
            lines.append(f"records that are not there any longer: {_known(self.missing)}")
            lines.append(f"acknowledged commits that are lost: {_known(self.lost_commits)}")
        lines += [f"the file of before is {name}" for name in self.saved_as]
        return "\n".join(lines)


def repair(path: str | os.PathLike[str], *, layout: Schema = CURRENT) -> RepairReport:
    """Make a new database of what is whole. The files of before are kept under other names.

    Interrupted anywhere, it leaves the old files in their place, or a server that refuses to start until
    the repair is called again.

    Raises:
        StorageError: a server has it, there is no database, it is of a later version, or no new one can
            be written.
    """
    all_files = Files(Path(path))
    if not all_files.directory.is_dir():
        raise StorageError(f"{all_files.database}: there is no database", "access")
    lock = Lock(all_files)
    try:
        if files.check(all_files.repaired):
            return _resume(all_files)
        if not files.check(all_files.database):
            raise StorageError(f"{all_files.database}: there is no database", "access")
        files.check(all_files.wal)
        files.check(all_files.shm)
        return _repair(all_files, layout)
    except (OSError, sqlite3.Error) as error:
        raise files.translate(error, all_files.database, "repair it") from None
    finally:
        lock.release()


def _repair(all_files: Files, layout: Schema) -> RepairReport:
    lost_from: int | None = None
    try:
        last = integrity.read(all_files.acked)
        lost_from = None if last is None else last.number
    except StorageError as error:
        if error.cause != "corrupt":
            raise
    found = read(all_files)
    if found.meta is not None and found.meta.schema > layout.version:
        raise StorageError(
            f"{all_files.database} has schema version {found.meta.schema}, and this server knows "
            f"versions up to {layout.version}: repair it with the later version that wrote it",
            "newer",
        )
    # A version that cannot be read: the oldest, since a migration may be repeated but not left out.
    version = found.meta.schema if found.meta is not None else layout.oldest
    meta = schema.create(all_files, all_files.new, version, found.records.items())
    os.rename(all_files.new, all_files.repaired)
    files.sync_directory(all_files.directory)
    return _report(all_files, found, lost_from, _install(all_files, meta))


def _install(all_files: Files, meta: Meta) -> tuple[str, ...]:
    """Put the new database in its place. A server refuses to start while the name of before is there,
    so that no step in between is taken for a state; in particular the old log must not be found beside
    the new database, which it would be written into."""
    number = 1
    while any(os.path.lexists(_saved(name, number)) for name in all_files.kept):
        number += 1
    saved = [name for name in all_files.kept if os.path.lexists(name)]
    for name in saved:
        os.rename(name, _saved(name, number))
    files.remove([all_files.shm])
    files.replace(all_files.acked, integrity.content(meta))
    files.sync_directory(all_files.directory)
    os.rename(all_files.repaired, all_files.database)
    files.sync_directory(all_files.directory)
    return tuple(_saved(name, number) for name in saved)


def _resume(all_files: Files) -> RepairReport:
    """The decision of an earlier repair stands: its database was whole before it got that name."""
    with closing(schema.connect(all_files.repaired, writing=False)) as connection:
        try:
            meta = schema.read_meta(connection)
        except schema.DamageError as error:
            raise files.corrupt(all_files.repaired, str(error)) from None
        kept = _kinds(row[0] for row in schema.read_rows(connection))
    files.remove([f"{all_files.repaired}-wal", f"{all_files.repaired}-shm"])
    saved_as = _install(all_files, meta)
    return RepairReport(all_files.database, kept, saved_as=saved_as, resumed=True)


def _report(
    all_files: Files, found: Found, last_number: int | None, saved_as: tuple[str, ...]
) -> RepairReport:
    missing = lost = None
    if found.meta is not None:
        missing = max(found.meta.rows - len(found.records) - sum(found.dropped.values()), 0)
        if last_number is not None:
            lost = max(last_number - found.meta.number, 0)
    return RepairReport(
        path=all_files.database,
        kept=_kinds(found.records),
        dropped=dict(found.dropped),
        missing=missing,
        lost_commits=lost,
        unread=found.unread,
        doubtful=found.doubtful,
        saved_as=saved_as,
    )


def _kinds(keys: Iterable[bytes]) -> dict[str, int]:
    return dict(sorted(Counter(map(kind, keys)).items()))


def _saved(name: str, number: int) -> str:
    return f"{name}.damaged-{number}"


def _counts(kinds: Mapping[str, int]) -> str:
    total = sum(kinds.values())
    noun = "record" if total == 1 else "records"
    each = ", ".join(f"{name} {count}" for name, count in kinds.items())
    return f"{total} {noun} ({each})" if each else f"{total} {noun}"


def _known(count: int | None) -> str:
    return "unknown" if count is None else str(count)
