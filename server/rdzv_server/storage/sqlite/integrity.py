"""Detects damaged records and lost commits. SQLite alone notices neither.

Each record has a checksum over its key, its value and the number of the commit that wrote it. The
`Meta` row holds the sum of all checksums, which reveals missing, duplicate and stale records.

SQLite treats damage in its write-ahead log as the end of the log. So a small file next to the
database holds the number of the last acknowledged commit. Syncing that file would double the cost
of a commit. After a power loss it may therefore be behind, but it is never ahead.

The file has two slots that are written in turn. If one is torn and the other holds n, the torn one
held at most n + 1. The server then starts only if the database has commit n + 1.
"""

import os
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from hashlib import blake2b

from rdzv_server.storage.sqlite import files

SUM_BYTES = 16
"""The checksums guard against accidents, not forgery, so 128 bits are plenty."""

MODULUS = 1 << (8 * SUM_BYTES)
_META = struct.Struct(">QQQ16s16s16s")
_LENGTHS = struct.Struct(">QQ")


@dataclass(frozen=True)
class Meta:
    """The row that summarizes all records.

    Args:
        schema: the version of the records' layout.
        number: the number of the last commit.
        rows: the number of records.
        identity: a random id, so that the files of two databases are never mixed.
        chain: a hash over all commits, in order.
        digest: sum of the checksums of all records, modulo 2**128.
    """

    schema: int
    number: int
    rows: int
    identity: bytes
    chain: bytes
    digest: int

    def seal(self) -> bytes:
        """Return the checksum of this row."""
        digest = self.digest.to_bytes(SUM_BYTES, "big")
        fields = (self.schema, self.number, self.rows, self.identity, self.chain, digest)
        return blake2b(_META.pack(*fields), digest_size=SUM_BYTES, person=b"rdzv meta").digest()


@dataclass
class CommitSums:
    """Accumulates the checksums of one commit."""

    before: Meta

    def __post_init__(self) -> None:
        self.number = self.before.number + 1
        self._rows = self.before.rows
        self._digest = self.before.digest
        self._chain = blake2b(self.before.chain, digest_size=SUM_BYTES, person=b"rdzv chain")

    def put(self, key: bytes, value: bytes) -> bytes:
        """Add a record and return its checksum."""
        checksum = row_sum(key, value, self.number)
        self._chain.update(checksum)
        self._rows += 1
        self._digest += int.from_bytes(checksum, "big")
        return checksum

    def delete(self, key: bytes) -> None:
        self._chain.update(_sum(key, b"", self.number, b"rdzv gone"))

    def subtract(self, checksum: bytes) -> None:
        """Subtract the old version of a record that is overwritten or deleted."""
        self._rows -= 1
        self._digest -= int.from_bytes(checksum, "big")

    def after(self, schema: int | None = None) -> Meta:
        return replace(
            self.before,
            schema=self.before.schema if schema is None else schema,
            number=self.number,
            rows=self._rows,
            chain=self._chain.digest(),
            digest=self._digest % MODULUS,
        )


def row_sum(key: bytes, value: bytes, number: int) -> bytes:
    return _sum(key, value, number, b"rdzv row")


def is_intact(key: object, number: object, checksum: object, value: object) -> bool:
    return (
        isinstance(key, bytes)
        and isinstance(value, bytes)
        and isinstance(number, int)
        and 0 <= number < 1 << 63
        and checksum == row_sum(key, value, number)
    )


def verify(
    rows: Iterable[tuple[bytes, int, bytes, bytes]], meta: Meta
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the records of rows sorted by key. Raise `ValueError` if any are bad or missing."""
    count = digest = 0
    last: bytes | None = None
    for key, number, checksum, value in rows:
        if not is_intact(key, number, checksum, value):
            place = f"record {count + 1} of {meta.rows} (a {kind(key)!r})"
            raise ValueError(f"{place} does not match its checksum")
        # A wrong order hides records from lookups, although a scan still finds them.
        if last is not None and key <= last:
            raise ValueError(f"record {count + 1} of {meta.rows} is in the wrong place")
        if number > meta.number:
            raise ValueError(f"a record of commit {number}, but the last one was {meta.number}")
        last = key
        count += 1
        yield key, value
        digest += int.from_bytes(checksum, "big")
    if count != meta.rows:
        raise ValueError(f"{count} records, but {meta.rows} were stored")
    if digest % MODULUS != meta.digest:
        raise ValueError("a record is older than its last stored version")


def kind(key: object) -> str:
    """Return the part of the key before the first NUL or slash."""
    if not isinstance(key, bytes):
        return "?"
    return key.replace(b"\0", b"/").partition(b"/")[0][:32].decode("ascii", "backslashreplace")


def _sum(key: bytes, value: bytes, number: int, person: bytes) -> bytes:
    hasher = blake2b(_LENGTHS.pack(number, len(key)), digest_size=SUM_BYTES, person=person)
    hasher.update(key)
    hasher.update(value)
    return hasher.digest()


_MAGIC = b"rdzvack1"
_SLOT = struct.Struct(">8sQ16s16s")
_SLOT_DISTANCE = 512
"""The slots are a sector apart, because a disk writes one sector atomically."""


@dataclass(frozen=True)
class Acked:
    """The last acknowledged commit. Unless both slots are `intact`, there may be one more."""

    number: int
    identity: bytes
    chain: bytes
    intact: bool = True


class AckedFile:
    """Writes the number of the last acknowledged commit to an existing file."""

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)

    def write(self, meta: Meta) -> None:
        """Record a commit that is already durable."""
        files.write_at(self._fd, _pack(meta), meta.number % 2 * _SLOT_DISTANCE)

    def renew(self, meta: Meta) -> None:
        """Rewrite and sync both slots."""
        for turn in (0, 1):
            files.write_at(self._fd, _pack(meta), (meta.number + turn) % 2 * _SLOT_DISTANCE)
            os.fsync(self._fd)

    def sync(self) -> None:
        os.fsync(self._fd)

    def close(self) -> None:
        os.close(self._fd)


def acked_content(meta: Meta) -> bytes:
    return 2 * _pack(meta).ljust(_SLOT_DISTANCE, b"\0")


def read_acked(path: str) -> Acked | None:
    """Return None if the file is missing. Raise `StorageError` if both slots are damaged."""
    if not files.check(path):
        return None
    try:
        with open(path, "rb") as file:
            data = file.read(2 * _SLOT_DISTANCE)
    except OSError as error:
        raise files.translate(error, path, "read it") from None
    slots = [slot for at in (0, _SLOT_DISTANCE) if (slot := _unpack(data[at:])) is not None]
    if not slots:
        raise files.corrupt(path, "it is damaged, so commits may be lost")
    last = max(slots, key=lambda slot: slot.number)
    if len(slots) == 2 and slots[0].identity == slots[1].identity:
        return last
    return Acked(last.number, last.identity, last.chain, intact=False)


def check_acked(path: str, last: Acked | None, meta: Meta) -> None:
    """Raise `StorageError` if the database may lack an acknowledged commit."""
    if last is None:
        raise files.corrupt(path, "it is missing, so commits may be lost")
    if last.identity != meta.identity:
        raise files.corrupt(path, "it belongs to another database")
    missing = last.number - meta.number
    if missing > 0:
        what = f"acknowledged commit {last.number} is" if missing == 1 else (
            f"{missing} acknowledged commits, {meta.number + 1} to {last.number}, are"
        )  # fmt: skip
        raise files.lost(path, f"{what} lost")
    if missing == 0 and last.chain != meta.chain:
        raise files.corrupt(path, f"commit {meta.number} differs from the acknowledged one")
    if missing == 0 and not last.intact:
        raise files.corrupt(path, f"it is damaged, so commit {meta.number + 1} may be lost")


def _pack(meta: Meta) -> bytes:
    slot = _SLOT.pack(_MAGIC, meta.number, meta.identity, meta.chain)
    return slot + _checksum(slot)


def _unpack(data: bytes) -> Acked | None:
    slot, checksum = data[: _SLOT.size], data[_SLOT.size : _SLOT.size + SUM_BYTES]
    if len(slot) < _SLOT.size or checksum != _checksum(slot):
        return None
    magic, number, identity, chain = _SLOT.unpack(slot)
    return Acked(number, identity, chain) if magic == _MAGIC else None


def _checksum(slot: bytes) -> bytes:
    return blake2b(slot, digest_size=SUM_BYTES, person=b"rdzv acked").digest()
