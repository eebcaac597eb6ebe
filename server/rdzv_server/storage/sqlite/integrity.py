"""Checksums over what is stored. SQLite has none of its own in the main file, and takes what follows a
flipped bit in its write-ahead log for a log that ended there.

Each record carries a checksum over its key, its value and the number of the commit that wrote it. One
more row, `Meta`, holds the sum of them all, so that a record that is lost, doubled or older than it
should be is noticed although every record there is good by itself.

The number of the last acknowledged commit, in a small file beside the database.

It tells a log that ended from one that was damaged: SQLite recovers both without a word. The file is not
fsynced with each commit, which would double its cost: it survives the death of the process, and after a
loss of power it may say less than there is, never more.

It has two slots, written in turn, so that one is always whole. When a slot is damaged, by a write that
was torn, the other says n and the damaged one may have said n + 1, not more. A commit is on the disk
before its number is written here; so with commit n + 1 in the database nothing is lost, and the server
starts. Without it nobody can tell, and it refuses. It also refuses without the file: it is made, and
brought to the disk, before the database is.
"""

import os
import struct
from collections.abc import Iterable
from dataclasses import dataclass, replace
from hashlib import blake2b

from rdzv_server.storage.sqlite import files

SUM_BYTES = 16
"""Of a checksum. Against accidents, so 128 bits are plenty; whoever can write the file can forge them."""

_MODULUS = 1 << (8 * SUM_BYTES)
_META = struct.Struct(">QQQ16s16s16s")
_LENGTHS = struct.Struct(">QQ")


@dataclass(frozen=True)
class Meta:
    """What is said of all records together.

    Args:
        schema: version of the records' layout.
        number: of the last commit.
        rows: how many records there are.
        identity: of the database; random, so that files of two databases are never mixed.
        chain: hash over all commits since the database was made, in their order.
        digest: sum of the checksums of all records, modulo 2**128.
    """

    schema: int
    number: int
    rows: int
    identity: bytes
    chain: bytes
    digest: int

    def seal(self) -> bytes:
        """A checksum over all of it."""
        digest = self.digest.to_bytes(SUM_BYTES, "big")
        fields = (self.schema, self.number, self.rows, self.identity, self.chain, digest)
        return blake2b(_META.pack(*fields), digest_size=SUM_BYTES, person=b"rdzv meta").digest()


@dataclass
class Step:
    """The checksums of one commit as it is put together.

    Args:
        before: how things stood.
    """

    before: Meta

    def __post_init__(self) -> None:
        self.number = self.before.number + 1
        self._rows = self.before.rows
        self._digest = self.before.digest
        self._chain = blake2b(self.before.chain, digest_size=SUM_BYTES, person=b"rdzv chain")

    def put(self, key: bytes, value: bytes) -> bytes:
        """A record is there from now on.

        Returns:
            Its checksum.
        """
        checksum = row_sum(key, value, self.number)
        self._chain.update(checksum)
        self._rows += 1
        self._digest += int.from_bytes(checksum, "big")
        return checksum

    def gone(self, key: bytes) -> None:
        """A record shall not be there any longer."""
        self._chain.update(_sum(key, b"", self.number, b"rdzv gone"))

    def replaced(self, checksum: bytes) -> None:
        """This is what was there in the place of one that was put, or is gone."""
        self._rows -= 1
        self._digest -= int.from_bytes(checksum, "big")

    def after(self, schema: int | None = None) -> Meta:
        """How things stand after it."""
        return replace(
            self.before,
            schema=self.before.schema if schema is None else schema,
            number=self.number,
            rows=self._rows,
            chain=self._chain.digest(),
            digest=self._digest % _MODULUS,
        )


def row_sum(key: bytes, value: bytes, number: int) -> bytes:
    """The checksum of a record."""
    return _sum(key, value, number, b"rdzv row")


def is_whole(key: object, number: object, checksum: object, value: object) -> bool:
    """Whether a row is a record as it was written."""
    return (
        isinstance(key, bytes)
        and isinstance(value, bytes)
        and isinstance(number, int)
        and 0 <= number < 1 << 63
        and checksum == row_sum(key, value, number)
    )


def gather(rows: Iterable[tuple[bytes, int, bytes, bytes]], meta: Meta) -> dict[bytes, bytes]:
    """All records, out of rows in the order of their keys.

    Raises:
        ValueError: they are not those that were written; the text says what is wrong.
    """
    records: dict[bytes, bytes] = {}
    digest = 0
    last: bytes | None = None
    for key, number, checksum, value in rows:
        if not is_whole(key, number, checksum, value):
            place = f"record {len(records) + 1} of {meta.rows} (a {kind(key)!r})"
            raise ValueError(f"{place} does not match its checksum")
        # An order that is broken hides records from every search, though a scan still finds them.
        if last is not None and key <= last:
            raise ValueError(f"record {len(records) + 1} of {meta.rows} is in the wrong place")
        if number > meta.number:
            raise ValueError(f"a record of commit {number}, but the last one was {meta.number}")
        last = key
        records[key] = value
        digest += int.from_bytes(checksum, "big")
    if len(records) != meta.rows:
        raise ValueError(f"{len(records)} records, but {meta.rows} were stored")
    if digest % _MODULUS != meta.digest:
        raise ValueError("a record is an older one than was stored last")
    return records


def kind(key: object) -> str:
    """What a record is about: the part of its key before the first NUL or slash."""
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
_APART = 512
"""Between slots: a sector, the most that a disk writes all or nothing."""


@dataclass(frozen=True)
class Acked:
    """What the file says.

    Args:
        number: of the last acknowledged commit.
        identity: of the database.
        chain: hash over all commits.
        whole: False if a slot is damaged, and the number may be one higher.
    """

    number: int
    identity: bytes
    chain: bytes
    whole: bool = True


class AckedFile:
    """The file while commits are made.

    Args:
        path: of the file; it has to be there.

    Raises:
        OSError: it cannot be opened.
    """

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)

    def write(self, meta: Meta) -> None:
        """A commit is on the disk.

        Raises:
            OSError: it cannot be written.
        """
        files.write_at(self._fd, _pack(meta), meta.number % 2 * _APART)

    def renew(self, meta: Meta) -> None:
        """Make both slots whole, and bring them to the disk.

        Raises:
            OSError: they cannot be written.
        """
        for turn in (0, 1):
            files.write_at(self._fd, _pack(meta), (meta.number + turn) % 2 * _APART)
            os.fsync(self._fd)

    def sync(self) -> None:
        """Bring it to the disk.

        Raises:
            OSError: it cannot be written.
        """
        os.fsync(self._fd)

    def close(self) -> None:
        """Let go of it."""
        os.close(self._fd)


def content(meta: Meta) -> bytes:
    """A whole new file."""
    return 2 * _pack(meta).ljust(_APART, b"\0")


def read(path: str) -> Acked | None:
    """What the file says; None if there is none.

    Raises:
        StorageError: it cannot be read, or nothing in it is whole.
    """
    if not files.check(path):
        return None
    try:
        with open(path, "rb") as file:
            data = file.read(2 * _APART)
    except OSError as error:
        raise files.translate(error, path, "read it") from None
    slots = [slot for at in (0, _APART) if (slot := _unpack(data[at:])) is not None]
    if not slots:
        raise files.corrupt(path, "it is damaged, so nobody knows whether commits are lost")
    last = max(slots, key=lambda slot: slot.number)
    if len(slots) == 2 and slots[0].identity == slots[1].identity:
        return last
    return Acked(last.number, last.identity, last.chain, whole=False)


def compare(path: str, last: Acked | None, meta: Meta, place: str = "") -> None:
    """Hold what was recovered against what was acknowledged.

    Args:
        path: of the file.
        last: what it says.
        meta: what the database says.
        place: where the log is damaged, if it is.

    Raises:
        StorageError: acknowledged commits are lost, or may be.
    """
    if last is None:
        raise files.corrupt(path, "it is missing, so nobody knows whether commits are lost")
    if last.identity != meta.identity:
        raise files.corrupt(path, "it belongs to another database than the one beside it")
    missing = last.number - meta.number
    if missing > 0:
        what = f"acknowledged commit {last.number} is" if missing == 1 else (
            f"{missing} acknowledged commits, {meta.number + 1} to {last.number}, are"
        )  # fmt: skip
        raise files.lost(path, f"{what} lost{place}")
    if missing == 0 and last.chain != meta.chain:
        raise files.corrupt(path, f"commit {meta.number} is another one than was acknowledged")
    if missing == 0 and not last.whole:
        raise files.corrupt(
            path, f"it is damaged, so nobody knows whether commit {meta.number + 1} is lost"
        )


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
