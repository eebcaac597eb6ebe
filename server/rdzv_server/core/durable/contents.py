"""A large reply is stored once, however many requests it answered.

The record of each request then holds only a pointer. It names a record of the kind `content` by the digest of
the reply. That record is written with its first pointer and removed with its last one.
"""

import hashlib
from collections import Counter

from rdzv_proto import codec
from rdzv_server.core.state import records
from rdzv_server.core.state.quotas import bytes_of
from rdzv_server.core.state.records import Key
from rdzv_server.core.state.sessions import Session

INLINE_BYTES_MAX = 1_024
"""A copy of a smaller reply costs less than a second record."""

POINTER = b"\xc1"
"""Begins a pointer. No reply begins so, because msgpack never uses this byte."""


def pointer_of(session: Session, request_id: int) -> bytes:
    """The pointer to a recorded reply; empty if the reply is small."""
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
    """The record that a pointer names."""
    return ("content", pointer.removeprefix(POINTER).hex())


class Contents:
    """Counts the pointers that are stored."""

    def __init__(self) -> None:
        self._pointers: dict[Key, bytes] = {}
        self._counts: Counter[bytes] = Counter()

    def add(self, key: Key, record: bytes) -> bool:
        """A reply's record is stored. Returns True if it is the first pointer to its content."""
        if not record.startswith(POINTER):
            return False
        self._pointers[key] = record
        self._counts[record] += 1
        return self._counts[record] == 1

    def remove(self, key: Key, changes: dict[bytes, bytes | None]) -> None:
        """A reply's record goes. The last pointer takes its content along."""
        pointer = self._pointers.pop(key, None)
        if pointer is not None:
            self._counts[pointer] -= 1
            if not self._counts[pointer]:
                del self._counts[pointer]
                changes[records.key_bytes(target(pointer))] = None
