"""Keeps a commit of thousands of records from holding up the commits behind it.

A store takes its time for each record: etcd needs over a second for the keys of the largest
`multi_set`. So such changes are first stored as one record, a bundle, which makes them durable.
Each later commit moves a slice of them to their own records, and the last one deletes the bundle.

A second record has one bit for each change in the bundle. The bit is set when the change is moved
or overwritten, so only one bundle counts for a key. A server that finds bundles at its start
applies the other changes. On etcd, that would take long, so it goes on moving them instead. No
bundle is written again, or a run could fill etcd with its copies.
"""

from itertools import count, islice

import msgspec

from rdzv_server.storage.base import Changes, StorageError

_PREFIX = b"bundle\0"
"""An older server takes this for a record of an unknown kind, and refuses to start."""

RECORDS_MIN = 1024
"""Fewer records take SQLite 10 ms and etcd 100 ms, which is not worth writing them twice."""

RECORD_BYTES_MAX = 2048
"""A larger record takes its time for its bytes, so it stays outside the bundle."""

FURTHER = 8
"""A further bundle needs this many times `RECORDS_MIN`, and this part of what is left. Smaller
commits are stored as they are, so that changes cannot pile up faster than they are moved.
"""


def keys(number: int) -> tuple[bytes, bytes]:
    """Return the keys of a bundle's changes and of its bits."""
    changes, done = (_PREFIX + msgspec.msgpack.encode([2 * number + odd]) for odd in (0, 1))
    return changes, done


class _Bundle:
    def __init__(self, changes: Changes) -> None:
        self.left = dict(zip(changes, enumerate(changes.values()), strict=True))
        self.done = bytearray(len(changes) // 8 + 1)

    def take(self, key: bytes) -> bytes | None:
        index, value = self.left.pop(key)
        self.done[index // 8] |= 1 << index % 8
        return value


class Bundles:
    """The changes that still have to be moved."""

    def __init__(self, slice_records: int) -> None:
        self._slice_records = slice_records
        self._open: dict[int, _Bundle] = {}
        """The bundles by number, oldest first."""

    def __bool__(self) -> bool:
        return bool(self._open)

    def resume(self, stored: dict[bytes, bytes]) -> None:
        """Take over an earlier server's bundles, before the first commit."""
        self._open = _restore(stored)

    def next_commit(self, changes: Changes) -> Changes:
        """Return what to store for these changes. The results must be stored in their order."""
        small = self._worth_packing(changes)
        commit: dict[bytes, bytes | None] = {}
        room = 0 if small else self._room(changes)
        for number, bundle in list(self._open.items()):
            before = len(bundle.left)
            for key in [key for key in changes if key in bundle.left]:
                bundle.take(key)
                room = max(room, self._slice_records)  # So its bits are written once for a slice.
            for key in list(islice(reversed(bundle.left), room)):
                commit[key], room = bundle.take(key), room - 1
            if not bundle.left:
                del self._open[number]
                commit |= dict.fromkeys(keys(number))
            elif len(bundle.left) < before:
                commit[keys(number)[1]] = bytes(bundle.done)
        if not small:
            return commit | dict(changes) if commit else changes
        number = next(one for one in count() if one not in self._open)
        bundle = self._open[number] = _Bundle(small)
        commit |= zip(
            keys(number), (msgspec.msgpack.encode(small), bytes(bundle.done)), strict=True
        )
        return commit | {key: value for key, value in changes.items() if key not in small}

    def _room(self, changes: Changes) -> int:
        """Once bundles pile up, a commit moves as much as it writes. A loss deletes all that its
        node has written, and the next leader must read the whole pile before it serves.
        """
        return max(self._slice_records, len(changes) if len(self._open) > 1 else 0)

    def _worth_packing(self, changes: Changes) -> Changes:
        """Return the changes for a new bundle, if they are enough for one."""
        left = sum(len(bundle.left) for bundle in self._open.values())
        if len(changes) < (max(FURTHER * RECORDS_MIN, left // FURTHER) if left else RECORDS_MIN):
            return {}
        small = {k: v for k, v in changes.items() if len(k) + len(v or b"") <= RECORD_BYTES_MAX}
        return small if len(small) >= RECORDS_MIN else {}


def stored_in(records: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the records that belong to bundles."""
    return {key: record for key, record in records.items() if key.startswith(_PREFIX)}


def unpack(records: dict[bytes, bytes]) -> Changes:
    """Return the changes that complete and delete the stored bundles."""
    own = stored_in(records)
    result: dict[bytes, bytes | None] = dict.fromkeys(own)  # A repair may find only the bits.
    for bundle in _restore(own).values():
        result |= ((key, value) for key, (_, value) in bundle.left.items())
    return result


def _restore(own: dict[bytes, bytes]) -> dict[int, _Bundle]:
    found = {}
    try:
        for name, record in own.items():
            (number,) = msgspec.msgpack.decode(name[len(_PREFIX) :], type=tuple[int])
            if number % 2:
                continue
            changes = msgspec.msgpack.decode(record, type=dict[bytes, bytes | None])
            bundle = found[number // 2] = _Bundle(changes)
            done = own.get(keys(number // 2)[1], b"").ljust(len(changes), b"\0")
            for at, key in enumerate(changes):
                if done[at // 8] >> at % 8 & 1:
                    bundle.take(key)
    except msgspec.MsgspecError as error:
        text = f"the record of a large commit is damaged ({error}): restore a backup"
        raise StorageError(text, "corrupt") from None
    return found
