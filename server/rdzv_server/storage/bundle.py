"""Keeps a commit of thousands of records from holding up the commits behind it.

A store takes its time for each record: etcd needs over a second for the keys of the largest
`multi_set`. So such changes are first stored as one record, the bundle, which makes them durable.
Each later commit moves a slice of them to their own records, and the last one deletes the bundle.

A second record has one bit for each change in the bundle. The bit is set when the change is moved
or overwritten. A server that finds a bundle at its start applies the other changes.
"""

import msgspec

from rdzv_server.storage.base import Changes, StorageError

CHANGES, DONE = b"bundle\0\x91\x00", b"bundle\0\x91\x01"
"""An older server takes these for records of an unknown kind, and refuses to start."""

RECORDS_MIN = 1024
"""Fewer records take SQLite 10 ms and etcd 100 ms, which is not worth writing them twice."""

RECORD_BYTES_MAX = 2048
"""A larger record takes its time for its bytes, so it stays outside the bundle."""

REPACKED = 8
"""A commit of this many times `RECORDS_MIN` is packed together with the rest of a bundle, unless
that rest is this many times larger still. Writing it again would then cost more than it saves.
"""

REWRITTEN_BYTES = 256
"""Each record of that commit pays for this much of the rest. Otherwise a run could have a bundle of
long keys written again and again, and fill etcd far beyond its rate.
"""


class Bundle:
    """The changes that still have to be moved. There is one bundle at a time."""

    def __init__(self, slice_records: int) -> None:
        self._slice_records = slice_records
        self._left: dict[bytes, tuple[int, bytes | None]] = {}
        self._done = bytearray()

    def __bool__(self) -> bool:
        return bool(self._left)

    def next_commit(self, changes: Changes) -> Changes:
        """Return what to store for these changes. The results must be stored in their order."""
        if self._is_worth_packing(len(changes)):
            merged = {key: value for key, (_, value) in self._left.items()} | dict(changes)
            small = {k: v for k, v in merged.items() if len(k) + len(v or b"") <= RECORD_BYTES_MAX}
            if len(small) >= RECORDS_MIN:
                return self._pack(merged, small)
        if not self._left:
            return changes
        moved = [(key, self._left.pop(key)) for key in changes if key in self._left]
        moved += [self._left.popitem() for _ in range(min(self._slice_records, len(self._left)))]
        commit: dict[bytes, bytes | None] = {}
        for key, (index, value) in moved:
            self._done[index // 8] |= 1 << index % 8
            commit[key] = value
        commit |= changes
        commit |= {DONE: bytes(self._done)} if self._left else {CHANGES: None, DONE: None}
        return commit

    def _is_worth_packing(self, records: int) -> bool:
        if not self._left:
            return records >= RECORDS_MIN
        if records < max(REPACKED * RECORDS_MIN, len(self._left) // REPACKED):
            return False
        rest = sum(len(key) + len(value or b"") for key, (_, value) in self._left.items())
        return rest <= REWRITTEN_BYTES * records

    def _pack(self, changes: Changes, small: Changes) -> Changes:
        self._left = dict(zip(small, enumerate(small.values()), strict=True))
        self._done = bytearray(len(small) // 8 + 1)
        large = {key: value for key, value in changes.items() if key not in small}
        return {**large, CHANGES: msgspec.msgpack.encode(small), DONE: bytes(self._done)}


def unpack(records: dict[bytes, bytes]) -> Changes:
    """Return the changes that complete and delete a stored bundle, if there is one."""
    if CHANGES not in records:
        return {DONE: None} if DONE in records else {}  # A repair may find one without the other.
    try:
        changes = msgspec.msgpack.decode(records[CHANGES], type=dict[bytes, bytes | None])
    except msgspec.MsgspecError as error:
        text = f"the record of a large commit is damaged ({error}): restore a backup"
        raise StorageError(text, "corrupt") from None
    done = records.get(DONE, b"").ljust(len(changes), b"\0")
    left = (row for at, row in enumerate(changes.items()) if not done[at // 8] >> at % 8 & 1)
    return {**dict(left), CHANGES: None, DONE: None}
