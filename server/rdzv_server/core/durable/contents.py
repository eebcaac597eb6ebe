"""Stores a large reply once, however many requests it answered.

The record of each request holds only a pointer, which is the digest of a `content` record. That
record is written with its first pointer and removed with its last one.
"""

import hashlib
from collections import Counter

from rdzv_proto import codec
from rdzv_server.core.state import records
from rdzv_server.core.state.quotas import bytes_of
from rdzv_server.core.state.records import Key
from rdzv_server.core.state.sessions import Session

INLINE_BYTES_MAX = 128
"""A copy of a smaller reply costs little more than a pointer. Thousands of ranks may share one."""

POINTER = b"\xc1"
"""The first byte of a pointer. No reply starts with it, because msgpack never uses it."""


def pointer_of(session: Session, request_id: int) -> bytes:
    """Return the pointer to a recorded reply, or empty bytes if the reply is small."""
    reply = session.large.get(request_id)
    if reply is None:
        return b""
    known = session.account.pointers
    if id(reply) not in known:
        small = bytes_of(reply) <= INLINE_BYTES_MAX
        known[id(reply)] = (
            b"" if small else POINTER + hashlib.sha256(codec.encode_tail(reply)).digest()
        )
    return known[id(reply)]


def target(pointer: bytes) -> Key:
    """Return the key of the record that a pointer refers to."""
    return ("content", pointer.removeprefix(POINTER).hex())


class Contents:
    """Counts the pointers that are stored."""

    def __init__(self) -> None:
        self._pointers: dict[Key, bytes] = {}
        self._counts: Counter[bytes] = Counter()

    def add(self, key: Key, record: bytes) -> bool:
        """Count a stored reply. Returns True if it is the first pointer to its content."""
        if not record.startswith(POINTER):
            return False
        self._pointers[key] = record
        self._counts[record] += 1
        return self._counts[record] == 1

    def remove(self, key: Key, changes: dict[bytes, bytes | None]) -> None:
        """Stop counting a stored reply, and delete its content if this was the last pointer."""
        pointer = self._pointers.pop(key, None)
        if pointer is not None:
            self._counts[pointer] -= 1
            if not self._counts[pointer]:
                del self._counts[pointer]
                changes[records.key_bytes(target(pointer))] = None
