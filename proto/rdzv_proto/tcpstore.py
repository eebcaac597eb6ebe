"""The server side of torch's TCPStore protocol, for torch 2.2 to 2.16.

All integers are little-endian. A request is one `op` byte and its fields. It has no length prefix,
so only parsing finds its end. `Parser` accepts bytes in pieces of any size and checks each limit as
soon as the length or count has arrived. Answers have no op or id. They are sent in the order in
which the requests complete.
"""

import re
import struct
from typing import Any, ClassVar

import msgspec

from rdzv_proto import limits

HELLO = b"\x00" + (0x3C85F7CE).to_bytes(4, "little")
"""The first bytes of every connection: op VALIDATE and a magic number. They get no answer."""

_U32, _U64, _I64 = struct.Struct("<I"), struct.Struct("<Q"), struct.Struct("<q")

YES = b"\x00"
"""Answers CHECK if all keys exist, and WAIT or BARRIER when the wait is over."""
NO = b"\x01"
"""Answers CHECK if a key is missing, and CANCEL_WAIT."""

_KEEP_BYTES = 1 << 16
"""Below this many consumed bytes, compacting the buffer is not worth the copy."""


class BadRequestError(Exception):
    """The peer broke the protocol or a limit. The text never quotes a key or value."""


class StoreRequest(msgspec.Struct, frozen=True):
    """The base of all requests. `repr` hides the fields, because values may be secret."""

    op: ClassVar[int]

    def __repr__(self) -> str:
        return type(self).__name__


class Set(StoreRequest, frozen=True):
    """Set a key. No answer."""

    op = 1
    key: bytes
    value: bytes


class CompareSet(StoreRequest, frozen=True):
    """Set a key if it has the expected value; answered with the resulting value."""

    op = 2
    key: bytes
    expected: bytes
    desired: bytes


class Get(StoreRequest, frozen=True):
    """Get a key's value, which is empty if the key does not exist."""

    op = 3
    key: bytes


class Add(StoreRequest, frozen=True):
    """Add to a decimal counter; answered with the new number."""

    op = 4
    key: bytes
    delta: int


class Check(StoreRequest, frozen=True):
    """Ask whether all keys exist."""

    op = 5
    keys: tuple[bytes, ...]


class Wait(StoreRequest, frozen=True):
    """Wait until all keys exist."""

    op = 6
    keys: tuple[bytes, ...]


class GetNumKeys(StoreRequest, frozen=True):
    """Count the keys."""

    op = 7


class DeleteKey(StoreRequest, frozen=True):
    """Delete a key; answered with 1 if it was there."""

    op = 8
    key: bytes


class Append(StoreRequest, frozen=True):
    """Append to a key's value. No answer."""

    op = 9
    key: bytes
    value: bytes


class MultiGet(StoreRequest, frozen=True):
    """Get several values."""

    op = 10
    keys: tuple[bytes, ...]


class MultiSet(StoreRequest, frozen=True):
    """Set several keys. No answer."""

    op = 11
    keys: tuple[bytes, ...]
    values: tuple[bytes, ...]


class CancelWait(StoreRequest, frozen=True):
    """Give up the pending wait."""

    op = 12


class Ping(StoreRequest, frozen=True):
    """Echo a number. torch sends its process id."""

    op = 13
    nonce: int


class QueuePush(StoreRequest, frozen=True):
    """Append to a queue. No answer."""

    op = 14
    key: bytes
    value: bytes


class QueuePop(StoreRequest, frozen=True):
    """Get a queue's length, and take its first value if there is one."""

    op = 15
    key: bytes


class QueueLen(StoreRequest, frozen=True):
    """Get a queue's length."""

    op = 16
    key: bytes


class ListKeys(StoreRequest, frozen=True):
    """List all keys."""

    op = 17


class Barrier(StoreRequest, frozen=True):
    """Count an arrival, and wait until `world_size` clients have arrived."""

    op = 18
    key: bytes
    world_size: int


AnyRequest = (
    Set | CompareSet | Get | Add | Check | Wait | GetNumKeys | DeleteKey | Append | MultiGet
    | MultiSet | CancelWait | Ping | QueuePush | QueuePop | QueueLen | ListKeys | Barrier
)  # fmt: skip

_KEY, _VALUE, _NUMBER, _NONCE, _KEYS, _PAIRS = range(6)

_SHAPES: dict[int, tuple[type[Any], tuple[int, ...]]] = {
    Set.op: (Set, (_KEY, _VALUE)),
    CompareSet.op: (CompareSet, (_KEY, _VALUE, _VALUE)),
    Get.op: (Get, (_KEY,)),
    Add.op: (Add, (_KEY, _NUMBER)),
    Check.op: (Check, (_KEYS,)),
    Wait.op: (Wait, (_KEYS,)),
    GetNumKeys.op: (GetNumKeys, ()),
    DeleteKey.op: (DeleteKey, (_KEY,)),
    Append.op: (Append, (_KEY, _VALUE)),
    MultiGet.op: (MultiGet, (_KEYS,)),
    MultiSet.op: (MultiSet, (_PAIRS,)),
    CancelWait.op: (CancelWait, ()),
    Ping.op: (Ping, (_NONCE,)),
    QueuePush.op: (QueuePush, (_KEY, _VALUE)),
    QueuePop.op: (QueuePop, (_KEY,)),
    QueueLen.op: (QueueLen, (_KEY,)),
    ListKeys.op: (ListKeys, ()),
    Barrier.op: (Barrier, (_KEY, _NUMBER)),
}
"""The request type and the fields that follow each op."""


class Parser:
    """Parses one connection. It reads no byte twice, so tiny pieces do not make it slow."""

    __slots__ = (
        "_at", "_buffer", "_fields", "_items", "_kind", "_left", "_request_bytes",
        "_todo", "greeted",
    )  # fmt: skip

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._at = 0
        self.greeted = False
        self._kind: type[Any] | None = None
        """The type of the request being parsed. The next three attributes hold its progress."""
        self._todo: tuple[int, ...] = ()
        self._fields: list[Any] = []
        self._items: list[bytes] = []
        self._left = -1
        """The list items still to come, or -1 before the count is read."""
        self._request_bytes = 0
        """The bytes consumed so far for the current request."""

    def __len__(self) -> int:
        """Count the bytes held for incomplete requests."""
        return len(self._buffer) - self._at + self._request_bytes

    @property
    def memory(self) -> int:
        """The same, with the 56 bytes that Python takes for each item of a list."""
        return len(self) + 56 * len(self._items)

    @property
    def consumed_bytes(self) -> int:
        """The parsed bytes that the buffer still holds besides that."""
        return self._at

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next(self) -> AnyRequest | None:
        """Return the next complete request, if any. Raises BadRequestError on invalid input."""
        if not self.greeted and not self._greet():
            return None
        if self._kind is None and not self._begin():
            return None
        while len(self._fields) < len(self._todo):
            if not self._read(self._todo[len(self._fields)]):
                self._compact()
                return None
        assert self._kind is not None, "a request without its kind"
        if self._todo and self._todo[0] == _PAIRS:
            pairs = self._fields[0]
            request: AnyRequest = MultiSet(pairs[::2], pairs[1::2])
        else:
            request = self._kind(*self._fields)
        self._kind, self._fields = None, []  # An idle client must not keep its last request alive.
        self._request_bytes = 0
        return request

    def _greet(self) -> bool:
        got = bytes(self._buffer[: len(HELLO)])
        if not HELLO.startswith(got):
            raise BadRequestError("the first bytes are not the hello of a TCPStore client")
        self.greeted = got == HELLO
        self._at = len(HELLO) if self.greeted else 0
        return self.greeted

    def _begin(self) -> bool:
        if self._at >= len(self._buffer):
            self._compact()
            return False
        op = self._buffer[self._at]
        shape = _SHAPES.get(op)
        if shape is None:
            raise BadRequestError(f"op {op} is not known" if op else "a second hello")
        self._kind, self._todo = shape
        self._left = -1
        self._at += 1
        return True

    def _read(self, field: int) -> bool:
        """Read one field. Return False if it is incomplete."""
        value: Any
        if field == _KEY:
            value = self._blob(limits.STORE_KEY_BYTES_MAX)
        elif field == _VALUE:
            value = self._blob(limits.STORE_VALUE_BYTES_MAX)
        elif field == _NUMBER:
            value = self._number(_I64)
        elif field == _NONCE:
            value = self._number(_U32)
        else:
            value = self._list(field)
        if value is None:
            return False
        self._fields.append(value)
        return True

    def _list(self, field: int) -> tuple[bytes, ...] | None:
        if self._left < 0:
            count = self._number(_U64)
            if count is None:
                return None
            if count > limits.STORE_KEYS_PER_REQUEST_MAX:
                raise BadRequestError(
                    f"{count} keys in one request exceed the limit of "
                    f"{limits.STORE_KEYS_PER_REQUEST_MAX}"
                )
            self._left = count if field == _KEYS else 2 * count
            self._items = []
        while self._left:
            is_value = field == _PAIRS and self._left % 2 == 1
            item = self._blob(
                limits.STORE_VALUE_BYTES_MAX if is_value else limits.STORE_KEY_BYTES_MAX
            )
            if item is None:
                return None
            self._items.append(item)
            self._left -= 1
        items, self._items = tuple(self._items), []
        return items

    def _number(self, kind: struct.Struct) -> int | None:
        if len(self._buffer) - self._at < kind.size:
            return None
        number: int = kind.unpack_from(self._buffer, self._at)[0]
        self._consume(kind.size)
        return number

    def _blob(self, bytes_max: int) -> bytes | None:
        start = self._at + 8
        if len(self._buffer) < start:
            return None
        size: int = _U64.unpack_from(self._buffer, self._at)[0]
        if size > bytes_max:
            raise BadRequestError(f"{size} bytes exceed the limit of {bytes_max} bytes")
        if self._request_bytes + size > limits.STORE_REQUEST_BYTES_MAX:
            raise BadRequestError(
                f"one request exceeds the limit of {limits.STORE_REQUEST_BYTES_MAX} bytes"
            )
        if len(self._buffer) < start + size:
            return None
        data = bytes(memoryview(self._buffer)[start : start + size])
        self._consume(8 + size)
        return data

    def _consume(self, count: int) -> None:
        self._at += count
        self._request_bytes += count

    def _compact(self) -> None:
        """Drop the consumed bytes. This runs once per batch of input, not once per request."""
        if self._at == len(self._buffer):
            self._buffer.clear()
        elif self._at > _KEEP_BYTES:
            del self._buffer[: self._at]
        else:
            return
        self._at = 0


# --- answers ------------------------------------------------------------------------------------


def blob(data: bytes | bytearray) -> bytes:
    """Encode bytes with their length."""
    return _U64.pack(len(data)) + data


def number(value: int) -> bytes:
    return _I64.pack(value)


def nonce(value: int) -> bytes:
    """Encode the answer to a ping."""
    return _U32.pack(value)


# --- counters -----------------------------------------------------------------------------------

INT64_MIN, INT64_MAX = -(1 << 63), (1 << 63) - 1

_COUNTER = re.compile(rb"[ \t\n\v\f\r]*([+-]?[0-9]+)")
_COUNTER_BYTES_MAX = 4096
"""Only this much of a counter is parsed. Scanning megabytes on each add would stall the loop."""

_DIGITS_MAX = 32
"""A number with more significant digits certainly does not fit in 64 bits."""


def counter(value: bytes | bytearray) -> int | None:
    """Read a counter as C++ `stoll` does: leading blanks, a sign, the longest run of digits.

    Returns:
        None if there are no digits, or if the number does not fit 64 bits.
    """
    found = _COUNTER.match(value, 0, _COUNTER_BYTES_MAX)
    if found is None:
        return None
    digits = found[1].lstrip(b"+-").lstrip(b"0")
    if len(digits) > _DIGITS_MAX:
        return None
    result = int(digits or b"0") * (-1 if found[1].startswith(b"-") else 1)
    return result if INT64_MIN <= result <= INT64_MAX else None


def wrapped(value: int) -> int:
    """Wrap around modulo 2^64, as torch's C++ store does."""
    return (value - INT64_MIN) % (1 << 64) + INT64_MIN
