"""A key space: values, counters, revisions and the requests that wait for keys.

A key space belongs to a generation or to a run. Every change raises its revision, and a key has the
revision of its last change. A write returns the waits that it completes, so that they are answered
in the same step. If it concerns too many, the rest stay `due` for the next steps. A call that would
exceed a limit raises `Refused` and changes nothing.
"""

import re
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import chain
from operator import attrgetter
from typing import NamedTuple

import msgspec
from msgspec import Struct

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import KvGet, KvMultiGet, KvWait
from rdzv_proto.tcpstore import INT64_MAX, INT64_MIN
from rdzv_server.core.state.quotas import Quota, shrunk
from rdzv_server.core.state.refusal import Refused

_DECIMAL = re.compile(rb"-?[0-9]{1,19}")

WAIT_BYTES = 1_100
WAITED_KEY_BYTES = 80
"""Memory of a wait with its deadline, and of each key that it names without the characters."""

CHECKED_KEYS_PER_STEP, KEYS_PER_WAIT = 16_384, 16
"""A step checks waits until it has looked at this many keys, which takes up to 10 ms. A wait itself
costs as much as a few keys. The quota for waits allows a hundred times as much.
"""

MERGED_KEYS_MAX = 4_096
"""To find the places of this many keys can take as long as to sort the largest key space."""


class Waiter(NamedTuple):
    """Identifies a request that waits. A plain tuple has another hash, so it finds no wait."""

    session_id: int
    request_id: int

    def __hash__(self) -> int:
        """A text salts the hash. Otherwise a client could choose request ids that collide."""
        return hash(("wait", *self))


Read = KvGet | KvWait | KvMultiGet
"""Requests that may wait for keys."""


class Entry(msgspec.Struct, frozen=True, gc=False):
    """The value of a key."""

    value: bytes
    revision: int
    number: int | None = None
    """The value as an integer if `add` wrote it, so that the next `add` need not parse it."""


class KeyWait(Struct):
    """A request that waits."""

    waiter: Waiter
    ask: Read
    serial: int
    """Waits that end together are answered in this order."""
    size: int
    at: int = 0
    """The index of the missing key that it watches. Watching all takes five times the memory."""

    @property
    def key(self) -> str:
        return keys_of(self.ask)[self.at]


def wait_bytes(ask: Read) -> int:
    """The memory that a request takes while it waits."""
    keys = keys_of(ask)
    # Python takes up to four bytes for every character of a text that is not ASCII.
    text = sum(len(key) if key.isascii() else 4 * len(key) for key in keys)
    return WAIT_BYTES + WAITED_KEY_BYTES * len(keys) + text


def keys_of(ask: Read) -> list[str]:
    return [ask.key] if isinstance(ask, KvGet) else ask.keys


class KeySpace:
    """The keys of one run or generation. They count against the quota of the run."""

    __slots__ = (
        "_by_key",
        "_bytes",
        "_entries",
        "_moved",
        "_order",
        "_quota",
        "_serial",
        "_waits",
        "due",
        "revision",
    )

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        self._entries: dict[str, Entry] = {}
        self._bytes = 0
        self.revision = 0
        """Number of changes so far."""
        self._waits: dict[Waiter, KeyWait] = {}
        self._by_key: dict[str, dict[Waiter, KeyWait]] = {}
        """Each wait under the one missing key that it watches."""
        self.due: deque[KeyWait] = deque()
        """Waits whose key has come, for `check_due`. A deletion before that could hide it."""
        self._serial = 0
        self._order: list[str] | None = None
        """The sorted keys as of the last listing. Writes skip this until the first one."""
        self._moved: set[str] = set()
        """Keys that were created or deleted since the last listing, but not both."""

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def bytes_used(self) -> int:
        return self._bytes

    # --- reading --------------------------------------------------------------------------------

    def get(self, keys: Sequence[str]) -> list[Entry] | None:
        """The entries of all keys, or None if one is missing."""
        try:
            return [self._entries[key] for key in keys]
        except KeyError:
            return None

    def names(self) -> list[str]:
        return list(self._entries)

    def entries(self) -> Iterable[tuple[str, Entry]]:
        return self._entries.items()

    def restore(self, key: str, entry: Entry) -> None:
        """Add a key from the storage."""
        self._entries[key] = entry
        self._take(len(key.encode()) + len(entry.value), 1)

    def find(self, key: str) -> Entry | None:
        return self._entries.get(key)

    def missing(self, keys: Sequence[str]) -> list[str]:
        return [key for key in keys if key not in self._entries]

    def count(self, prefix: str) -> int:
        return len(self._span(prefix)[1]) if prefix else len(self)

    def page(self, prefix: str, after: str, keys_max: int) -> list[tuple[str, Entry]]:
        """Return the first keys after `after` that start with a prefix, in order."""
        order, span = self._span(prefix)
        start = bisect_right(order, after, span.start, span.stop)
        found = order[start : min(span.stop, start + keys_max)]
        return [(key, self._entries[key]) for key in found]

    # --- writing --------------------------------------------------------------------------------

    def put(self, key: str, value: bytes, number: int | None = None) -> Sequence[KeyWait]:
        """Set one key. `number` is the value as an integer, if the caller knows it."""
        old = self._entries.get(key)
        if old is None:
            self._take(len(key.encode()) + len(value), 1)
            if self._order is not None:
                self._note_moved((key,))
        elif len(old.value) != len(value):
            self._take(len(value) - len(old.value), 0)
        self.revision += 1
        self._entries[key] = Entry(value, self.revision, number)
        return self._wake((key,)) if self._waits else ()

    def set(self, keys: Sequence[str], values: Sequence[bytes]) -> list[KeyWait]:
        """Set several keys in one change."""
        new = dict(zip(keys, values, strict=True))
        entries = self._entries
        grown = added = 0
        for key, value in new.items():
            old = entries.get(key)
            if old is None:
                added += 1
                grown += len(key.encode()) + len(value)
            else:
                grown += len(value) - len(old.value)
        self._take(grown, added)
        self._note_moved(key for key in new if key not in entries)
        self.revision += 1
        for key, value in new.items():
            entries[key] = Entry(value, self.revision)
        return self._wake(new) if self._waits else []

    def add(self, key: str, delta: int) -> tuple[int, Sequence[KeyWait]]:
        """Add to a decimal counter and return the sum. A missing key counts as 0."""
        entry = self._entries.get(key)
        if entry is None:
            old = 0
        elif entry.number is not None:
            old = entry.number
        elif _DECIMAL.fullmatch(entry.value):
            old = int(entry.value)
        else:
            raise Refused(
                ErrorCode.NOT_A_NUMBER, f"the value of key {key!r} is not a decimal number"
            )
        total = old + delta
        if not INT64_MIN <= total <= INT64_MAX:
            raise Refused(ErrorCode.NOT_A_NUMBER, f"counter {key!r} would overflow 64 bits")
        return total, self.put(key, b"%d" % total, total)

    def append(self, key: str, value: bytes) -> tuple[int, Sequence[KeyWait]]:
        """Append to a value and return the new length. A missing key counts as empty."""
        entry = self._entries.get(key)
        joined = value if entry is None else entry.value + value
        if len(joined) > limits.VALUE_BYTES_MAX:
            raise Refused(
                ErrorCode.LIMIT_EXCEEDED,
                f"the value of key {key!r} would have {len(joined)} bytes; the limit is "
                f"{limits.VALUE_BYTES_MAX}",
            )
        return len(joined), self.put(key, joined)

    def delete(self, keys: Sequence[str]) -> int:
        """Delete keys in one change and return how many existed.

        A wait needs all its keys to exist at the same time, so it waits for a deleted key again.
        """
        there = [key for key in dict.fromkeys(keys) if key in self._entries]
        if not there:
            return 0
        self.revision += 1
        freed = 0
        for key in there:
            freed += len(key.encode()) + len(self._entries.pop(key).value)
        self._note_moved(there)
        self._take(-freed, -len(there))
        return len(there)

    def clear(self) -> None:
        """Delete all keys. Pending waits stay in place."""
        self.delete(list(self._entries))

    # --- waits ----------------------------------------------------------------------------------

    def wait(self, waiter: Waiter, ask: Read) -> None:
        """Wait for all keys of a request. At least one of them must be missing."""
        size = wait_bytes(ask)
        if self._quota.wait_bytes + size > limits.WAIT_BYTES_PER_RUN_MAX:
            raise Refused(
                ErrorCode.LIMIT_EXCEEDED,
                f"the run's waits for keys would take more than {limits.WAIT_BYTES_PER_RUN_MAX} "
                "bytes of the server's memory",
                "Wait for fewer keys at a time, or gather the values at a barrier.",
            )
        self._quota.wait_bytes += size
        self._serial += 1
        wait = self._waits[waiter] = KeyWait(waiter, ask, self._serial, size)
        self._watch(wait)

    def drop(self, waiter: Waiter) -> KeyWait | None:
        wait = self._waits.pop(waiter, None)
        if wait is not None:
            self._quota.wait_bytes -= wait.size
            waits = self._by_key.get(wait.key, {})
            waits.pop(waiter, None)
            if waits:
                self._by_key[wait.key] = shrunk(waits)
            else:
                self._by_key.pop(wait.key, None)
        return wait

    def waiters(self) -> list[Waiter]:
        """Return the waiting requests, oldest first."""
        return list(self._waits)

    def waits(self) -> list[KeyWait]:
        return list(self._waits.values())

    def check_due(self) -> list[KeyWait]:
        """Check as many due waits as one step allows, and return those that are complete."""
        complete, left = [], CHECKED_KEYS_PER_STEP
        while self.due and left > 0:
            wait = self.due.popleft()
            left -= KEYS_PER_WAIT
            if self._waits.get(wait.waiter) is not wait:
                continue  # It was dropped meanwhile.
            began, count = wait.at, len(keys_of(wait.ask))
            if self._watch(wait):
                left -= (wait.at - began) % count
            else:
                left -= count - 1
                self.drop(wait.waiter)
                complete.append(wait)
        return complete

    def _wake(self, keys: Iterable[str]) -> list[KeyWait]:
        for key in keys:
            if waits := self._by_key.pop(key, None):
                self.due += sorted(waits.values(), key=attrgetter("serial"))
        return self.check_due()

    def _watch(self, wait: KeyWait) -> bool:
        """Let a wait watch its next missing key. Returns False if all keys are there."""
        keys, entries = keys_of(wait.ask), self._entries
        # Keys that it has passed may have been deleted since, so they are checked again at the end.
        for at in chain(range(wait.at, len(keys)), range(wait.at)):
            if keys[at] not in entries:
                wait.at = at
                self._by_key.setdefault(keys[at], {})[wait.waiter] = wait
                return True
        return False

    def _span(self, prefix: str) -> tuple[list[str], range]:
        """All keys in order, and the indexes of those that begin with a prefix."""
        if self._order is None:
            # Python compares other texts character by character, and UTF-8 has the same order.
            is_plain = all(map(str.isascii, self._entries))
            self._order = sorted(self._entries, key=None if is_plain else str.encode)
        elif self._moved:
            self._order = self._merged(self._order)
        self._moved.clear()
        order = self._order
        start = bisect_left(order, prefix)
        stop = bisect_right(order, prefix, start, key=lambda key: key[: len(prefix)])
        return order, range(start, stop)

    def _merged(self, old: list[str]) -> list[str]:
        """Update the sorted keys. Only created and deleted keys are compared."""
        new: list[str] = []
        done = 0
        for key in sorted(self._moved):
            at = bisect_left(old, key, done)
            new += old[done:at]
            done = at + (old[at : at + 1] == [key])
            if key in self._entries:
                new.append(key)
        new += old[done:]
        return new

    def _note_moved(self, keys: Iterable[str]) -> None:
        """Track created or deleted keys, until there are so many that a full sort is cheaper."""
        if self._order is not None:
            self._moved.symmetric_difference_update(keys)
            if len(self._moved) > min(len(self._entries), MERGED_KEYS_MAX):
                self._order = None
                self._moved.clear()

    def _take(self, grown: int, keys_new: int) -> None:
        """Charge a change to the quota. Negative numbers free space."""
        if (grown > 0 or keys_new > 0) and not self._quota.allows(grown, keys_new):
            raise Refused(
                ErrorCode.LIMIT_EXCEEDED,
                f"the run's keys would exceed {self._quota.bytes_max} bytes of keys and values, or "
                f"{self._quota.keys_max} keys",
                "Delete keys that are not needed, or keep large values elsewhere.",
            )
        self._quota.take(grown, keys_new)
        self._bytes += grown
