"""`rdzv-server --repair`: builds a new database from the intact records of a damaged one.

SQLite does the reading, and the checksums decide which rows are intact. Records that cannot be read
come from the last snapshot, if there is one. The damaged files are renamed but never changed.
"""

import os
import sqlite3
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

from msgspec import Struct, field

from rdzv_server.storage.base import StorageError
from rdzv_server.storage.sqlite import files, integrity, schema
from rdzv_server.storage.sqlite.files import Files, Lock
from rdzv_server.storage.sqlite.integrity import Acked, Meta
from rdzv_server.storage.sqlite.schema import CURRENT, READ_ERRORS, DamageError, Schema

Records = dict[bytes, bytes]
_Row = tuple[bytes, int, bytes, bytes]

VARIED_BYTES_MAX = 256
"""The search around a bad page varies this many bytes of a key. Each costs up to 1,000 queries."""

ROWIDS_TRIED = 512
"""Behind a bad page of the table, this many row ids are tried one by one: more than a page holds.
Then the steps double, and the index finds the rows that they skip.
"""

_TABLE = (
    "SELECT rowid, key, number, checksum, value FROM records WHERE rowid >= ? "
    "ORDER BY rowid LIMIT 1"
)
_KEY = "SELECT key FROM records "
_ROW = "SELECT key, number, checksum, value FROM records "
_DIRECTIONS = ("WHERE key > ? ORDER BY key LIMIT 1", "WHERE key < ? ORDER BY key DESC LIMIT 1")


class RepairReport(Struct):
    """The outcome of a repair. Records are counted by kind, and None means unknown."""

    path: str
    kept: Mapping[str, int] = field(default_factory=dict)
    """The content of the new database."""
    removed: Mapping[str, int] = field(default_factory=dict)
    """Intact records that the rewrite left out."""
    exact: bool = False
    """The recovered records add up to the checksum of a commit."""
    dropped: Mapping[str, int] = field(default_factory=dict)
    missing: int | None = None
    """Unless `exact`, this is a lower bound: a deleted record that returns hides a missing one."""
    lost_commits: int | None = None
    snapshot: str = "not needed"
    saved_as: tuple[str, ...] = ()
    resumed: bool = False

    @property
    def lossless(self) -> bool:
        return self.exact and self.lost_commits == 0

    def __str__(self) -> str:
        lines = [f"{self.path}: kept {_counts(self.kept)}"]
        if self.resumed:
            lines.append("this completes an earlier repair that was interrupted")
        else:
            lines.append(f"damaged and dropped: {_counts(self.dropped)}")
            bound = f"at least {self.missing}" if self.missing else "unknown"
            lines.append(f"records that could not be found: {0 if self.lossless else bound}")
            lines.append(f"acknowledged commits that are lost: {_known(self.lost_commits)}")
            lines.append(f"snapshot: {self.snapshot}")
            lines.append(f"intact, but not part of the new epoch: {_counts(self.removed)}")
            lines.append(
                "result: all records were recovered, as their checksums confirm"
                if self.lossless
                else "result: records may be missing or out of date, and deleted ones may be back"
            )
        lines += [f"an old file was saved as {name}" for name in self.saved_as]
        return "\n".join(lines)


def repair(
    path: Path, rewrite: Callable[[Records], Records] = dict, *, layout: Schema = CURRENT
) -> RepairReport:
    """Replace the database with a new one, or raise `StorageError`.

    The records pass through `rewrite` before they are stored. After an interruption, either the old
    files are still in place, or the server refuses to start until the repair is run again.
    """
    paths = Files(path)
    if not any(map(_exists, (paths.database, paths.repaired, paths.snapshot))):
        raise StorageError(f"{paths.database}: there is no database", "access")
    lock = Lock(paths)
    try:
        if files.check(paths.repaired):
            return _resume(paths)
        for name in (*paths.kept, paths.shm):
            files.check(name)
        files.check_readable(paths.wal)  # SQLite would read nothing, not even the database.
        files.check_readable(paths.acked)
        with files.keeping(paths.wal):
            records, report = _recover(paths, layout)
        kept = rewrite(records)
        report.kept, report.removed = _kinds(kept), _kinds(records.keys() - kept.keys())
        meta = schema.create(paths, paths.new, layout.version, kept.items())
        os.rename(paths.new, paths.repaired)
        files.sync_directory(paths.directory)
        report.saved_as = _install(paths, meta)
        return report
    except (OSError, sqlite3.Error) as error:
        raise files.translate(error, paths.database, "repair it") from None
    finally:
        lock.release()


def _exists(path: str) -> bool:
    """Unlike `os.path.lexists`, this does not take a forbidden folder for an empty one."""
    try:
        os.lstat(path)
    except FileNotFoundError, NotADirectoryError:
        return False
    except OSError as error:
        raise files.translate(error, path, "repair it") from None
    return True


class _Salvage:
    """Reads the rows that SQLite can still reach in a damaged database."""

    def __init__(self, paths: Files) -> None:
        self.records: Records = {}
        self.numbers: dict[bytes, int] = {}
        """The commit that wrote each record."""
        self.damaged: dict[bytes, bytes] = {}
        """The key and the checksum of each bad row. Either may be the damaged part."""
        self.meta: Meta | None = None
        self._seen: set[bytes] = set()
        """The keys that the index has shown, whether or not their rows could be read."""
        self._visited: set[tuple[str, bytes]] = set()
        self._edges: list[bytes] = []
        self._varied: set[bytes] = set()
        self._alphabet: set[int] = set()
        try:
            self._connection = schema.connect_without_room(paths)
        except READ_ERRORS:
            self._connection = sqlite3.connect(":memory:")  # every query will fail

    def read(self) -> None:
        """Read all rows, by whichever way still leads to them."""
        with suppress(*READ_ERRORS):
            # With this, SQLite accepts a file that is shorter than its header claims.
            self._fetch("PRAGMA writable_schema = ON")
            self.meta = schema.read_meta(self._connection)
        try:
            for row in schema.read_rows(self._connection):
                self.add(*row)
        except READ_ERRORS:
            self.search([b"", *(bytes([first]) for first in range(256))])
        if self.shortfall() != 0:
            self._scan_table()

    def search(self, keys: Iterable[bytes]) -> None:
        """Walk in both directions from each key.

        A scan ends at the first bad page, but a seek can land behind it. The keys there are
        unknown, so we try variations of each key that borders on a bad page.
        """
        for key in keys:
            self._walk(key)
        while self._edges:
            edge = self._edges.pop()
            if edge in self._varied:  # A key is one of its own variations.
                continue
            self._varied.add(edge)
            for at in range(min(len(edge), VARIED_BYTES_MAX)):
                for byte in sorted(self._alphabet):
                    prefix = edge[:at] + bytes([byte])
                    self._walk(prefix)
                    self._walk(prefix + edge[at + 1 :])

    def may_exist(self, key: bytes) -> bool:
        """Read one row. Return False only if the database shows that there is none."""
        with suppress(*READ_ERRORS):
            row = self._fetch(_ROW + "WHERE key = ?", key)
            if row is None:
                return False
            self.add(*row)
        return True

    def add(self, key: Any, number: Any, checksum: Any, value: Any) -> None:
        if not integrity.is_intact(key, number, checksum, value):
            self.damaged[key] = checksum
        elif number >= self.numbers.get(key, 0):
            self.records[key], self.numbers[key] = value, number
            self._alphabet.update(key)

    def checksums(self) -> set[bytes]:
        return {integrity.row_sum(k, v, self.numbers[k]) for k, v in self.records.items()}

    def shortfall(self) -> int | None:
        """Return the stored sum of all checksums minus that of the records, if it is known."""
        if self.meta is None:
            return None
        total = sum(int.from_bytes(checksum, "big") for checksum in self.checksums())
        return (self.meta.digest - total) % integrity.MODULUS

    def close(self) -> None:
        self._connection.close()

    @schema.false_lengths()
    def _fetch(self, statement: str, *values: object) -> Any:
        return self._connection.execute(statement, values).fetchone()

    def _scan_table(self) -> None:
        """Read the rows without the index of keys, which may be the damaged part."""
        rowid = failures = 0
        while rowid < 1 << 62:
            with suppress(*READ_ERRORS):
                if (row := self._fetch(_TABLE, rowid)) is None:
                    return
                self.add(*row[1:])
                if row[0] >= rowid:  # A bad page may lead many ids to one earlier row.
                    rowid, failures = row[0] + 1, 0
                    continue
            failures += 1
            rowid += 1 << max(0, failures - ROWIDS_TRIED)

    def _walk(self, start: bytes) -> None:
        for direction in _DIRECTIONS:
            key: bytes | None = start
            while key is not None and (direction, key) not in self._visited:
                if key in self._seen:
                    self._visited.add((direction, key))
                key = self._step(direction, key)

    def _step(self, direction: str, key: bytes) -> bytes | None:
        """Read the neighboring row and return its key. Known values are not read again."""
        try:
            row = self._fetch(_KEY + direction, key)
        except READ_ERRORS:
            if key in self.records:
                self._edges.append(key)
            return None
        if row is None:
            return None
        if row[0] not in self.records and row[0] not in self._seen:
            with suppress(*READ_ERRORS):
                self.add(*self._fetch(_ROW + direction, key))
        self._seen.add(row[0])
        return cast(bytes, row[0])


def _recover(paths: Files, layout: Schema) -> tuple[Records, RepairReport]:
    """Collect the records and migrate them to the current version."""
    report, acked = RepairReport(paths.database), None
    try:
        acked = integrity.read_acked(paths.acked)
    except StorageError as error:
        if error.cause != "corrupt":
            raise
    with closing(_Salvage(paths)) as found:
        found.read()
        if found.shortfall() != 0 or _lost_commits(found.meta, acked) != 0:
            try:
                report.snapshot = _fill_gaps(found, paths.snapshot, acked)
            except READ_ERRORS as error:
                report.snapshot = f"not used ({error})"
    meta, records = found.meta, found.records
    report.exact, report.lost_commits = found.shortfall() == 0, _lost_commits(meta, acked)
    if not report.exact:
        good = found.checksums()
        report.dropped = _kinds(
            key
            for key, checksum in found.damaged.items()
            if key not in records and checksum not in good
        )
    if meta is not None and report.lost_commits == 0:  # an older row count proves nothing
        report.missing = max(meta.rows - len(records) - sum(report.dropped.values()), 0)
    # If the version is unknown, assume the oldest: a migration may be repeated but not skipped.
    version = layout.oldest if meta is None else meta.schema
    layout.check(paths.database, version, back="run its `--repair`")
    if not records and not report.lossless:
        raise StorageError(
            f"{paths.database}: no record can be recovered, so nothing was changed (snapshot: "
            f"{report.snapshot}). Restore a backup into an empty folder, or move "
            f"{paths.database}* away to start without state",
            "lost",
        )
    layout.forward(version, records)
    return records, report


def _lost_commits(meta: Meta | None, acked: Acked | None) -> int | None:
    if meta is None or acked is None or acked.identity != meta.identity:
        return None
    if acked.number < meta.number:
        return 0
    if not acked.intact or (acked.number == meta.number and acked.chain != meta.chain):
        return None
    return acked.number - meta.number


def _fill_gaps(found: _Salvage, path: str, acked: Acked | None) -> str:
    """Add records from the snapshot, and return a line for the report.

    A record is restored if the database is unreadable or older at its place, or if a checksum
    proves that it is missing. Any other absent record is left out, because it may have been
    deleted.
    """
    if not os.path.exists(path):
        return "there is none"
    meta, rows = _read_snapshot(path, found, acked)
    found.search({row[0] for row in rows} - found.records.keys())
    absent = {key for key, *_ in rows if key not in found.records and not found.may_exist(key)}
    before = dict(found.records)
    if found.meta.number <= meta.number if found.meta else not found.records:
        found.meta, absent = meta, set()  # the database knows of no later deletion
    # The snapshot is complete up to its commit, so only later rows can add to it.
    found.records = {k: v for k, v in before.items() if found.numbers[k] > meta.number}
    misnamed = set(found.damaged.values())
    for key, number, checksum, value in rows:
        if key not in absent or key in found.damaged or checksum in misnamed:
            found.add(key, number, checksum, value)
    if shortfall := found.shortfall():
        for row in _adding_up_to(shortfall, [row for row in rows if row[0] not in found.records]):
            found.add(*row)
    restored = _counts(_kinds(k for k, v in found.records.items() if before.get(k) != v))
    age = timedelta(seconds=max(0, time.time_ns() - os.stat(path).st_mtime_ns) // 10**9)
    line = f"restored {restored} from commit {meta.number}, taken {age} (h:mm:ss) ago"
    if left_out := _kinds(absent - found.records.keys()):
        fate = "deleted" if found.shortfall() == 0 else "deleted or lost"
        line += f"; {fate} since then, and not restored: {_counts(left_out)}"
    return line


def _read_snapshot(path: str, found: _Salvage, acked: Acked | None) -> tuple[Meta, list[_Row]]:
    """Raise one of `READ_ERRORS` if the snapshot is damaged or could mix two databases."""
    with closing(schema.connect_immutable(path)) as connection:
        meta, rows = schema.read_meta(connection), list(schema.read_rows(connection))
    for _ in integrity.verify(rows, meta):
        pass
    witness = found.meta or acked
    if witness.identity != meta.identity if witness else found.records:
        raise DamageError("it may belong to another database")
    if found.meta is not None and found.meta.schema != meta.schema:
        raise DamageError("it has another schema version")
    return meta, rows


def _adding_up_to(shortfall: int, rows: list[_Row]) -> list[_Row]:
    """Return consecutive rows whose checksums have this sum. A bad page can hide them silently."""
    total, starts = 0, {0: 0}
    for end, (_, _, checksum, _) in enumerate(rows, 1):
        total = (total + int.from_bytes(checksum, "big")) % integrity.MODULUS
        start = starts.get((total - shortfall) % integrity.MODULUS)
        if start is not None:
            return rows[start:end]
        starts[total] = end
    return []


def _install(paths: Files, meta: Meta) -> tuple[str, ...]:
    """Move the new database into place.

    The server refuses to start until the last rename. Otherwise it could apply the old log to the
    new database.
    """
    number = 1
    while any(os.path.lexists(_saved(name, number)) for name in paths.kept):
        number += 1
    saved = [name for name in paths.kept if os.path.lexists(name)]
    for name in saved:
        os.rename(name, _saved(name, number))
    files.remove([paths.shm])
    files.replace(paths.acked, integrity.acked_content(meta))
    files.sync_directory(paths.directory)
    os.rename(paths.repaired, paths.database)
    files.sync_directory(paths.directory)
    return tuple(_saved(name, number) for name in saved)


def _resume(paths: Files) -> RepairReport:
    """Finish an interrupted repair. Its database was complete before it got this name."""
    with closing(schema.connect_immutable(paths.repaired)) as connection:
        try:
            meta = schema.read_meta(connection)
        except DamageError as error:
            raise files.corrupt(paths.repaired, str(error)) from None
        kept = _kinds(row[0] for row in schema.read_rows(connection))
    saved_as = _install(paths, meta)
    return RepairReport(paths.database, kept, saved_as=saved_as, resumed=True)


def _kinds(keys: Iterable[bytes]) -> dict[str, int]:
    return dict(sorted(Counter(map(integrity.kind, keys)).items()))


def _saved(name: str, number: int) -> str:
    return f"{name}.damaged-{number}"


def _counts(kinds: Mapping[str, int]) -> str:
    total = sum(kinds.values())
    noun = "record" if total == 1 else "records"
    each = ", ".join(f"{name} {count}" for name, count in kinds.items())
    return f"{total} {noun} ({each})" if each else f"{total} {noun}"


def _known(count: int | None) -> str:
    return "unknown" if count is None else str(count)
