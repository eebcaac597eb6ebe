"""Reads a range of keys in pages that etcd can afford and that the network carries."""

import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from rdzv_server.storage.base import StorageError
from rdzv_server.storage.etcd.gateway import decoded, encoded, value_of
from rdzv_server.storage.etcd.owner import TIMEOUT_S

PAGES_AHEAD = 16
"""If more pages than these remain, a request names a nearer end, about this far ahead. With
millions of keys, etcd would otherwise spend most of the time on counting the rest.
"""

PAGE_BYTES, GROWTH_MAX = 4 << 20, 16
"""Each page aims at this size, judging by the last one. The first is small."""

PAGE_S = 2.0
"""A page gets this long beyond twice the time of the slowest answer. It is then retried with fewer
rows, because older servers wrote larger ones.
"""

SMALL_PAGE_BYTES, LOST_S_MAX = 16 << 10, 20.0
"""If timeouts take this long and no larger page arrives between them, the way to etcd probably
drops large packets. The load would outlast the jobs, so another server must try.
"""

Read = Callable[[Mapping[str, Any], float], dict[str, Any]]
"""Sends a range request with a timeout in seconds, and returns etcd's answer."""


class Pages:
    """Reads one range at one revision, and learns how large a page may be."""

    def __init__(self, read: Read, revision: str, rows_max: int) -> None:
        self._read, self._revision, self._rows_max = read, revision, rows_max
        self._limit, self._timeout_s = rows_max // GROWTH_MAX, PAGE_S
        self._growth, self._grows_at, self._lost_s = GROWTH_MAX, 0.0, 0.0

    def rows(self, low: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys from `low` up to but without `end`, with their values."""
        high = end
        while low < end:
            answer = self._page(low, high)
            found = [(decoded(row["key"]), value_of(row)) for row in answer.get("kvs") or []]
            yield from found
            if not answer.get("more"):
                low, high = high, end
                continue
            low = found[-1][0] + b"\0"
            if int(answer.get("count", 0)) > PAGES_AHEAD * self._rows_max:
                high = min(high, _ahead(found[0][0], low))

    def _page(self, low: bytes, high: bytes) -> dict[str, Any]:
        span = {"key": encoded(low), "range_end": encoded(high), "revision": self._revision}
        while True:
            asked_at, is_smallest = time.monotonic(), self._limit == 1
            timeout_s = TIMEOUT_S if is_smallest else self._timeout_s
            try:
                answer = self._read(span | {"limit": str(self._limit)}, timeout_s)
            except StorageError as error:
                if is_smallest or not (error.cause == "io" or "larger than max" in str(error)):
                    raise
                self._shrink(error, asked_at)
            else:
                self._adapt(answer, asked_at)
                return answer

    def _shrink(self, error: StorageError, asked_at: float) -> None:
        now = time.monotonic()
        self._lost_s += now - asked_at
        if self._lost_s > LOST_S_MAX:
            text = f"{error}, but smaller answers arrive; check the MTU on the way to etcd"
            raise StorageError(text, "io") from error
        self._limit, self._growth = max(1, self._limit // 8), 2
        # If only small pages get through, timeouts must not take most of the time.
        self._grows_at = now + (now - asked_at)

    def _adapt(self, answer: Mapping[str, Any], asked_at: float) -> None:
        took_s = time.monotonic() - asked_at
        self._timeout_s = min(max(self._timeout_s, PAGE_S + 2 * took_s), TIMEOUT_S)
        if not answer.get("more"):  # The end of the range has cut this page short.
            return
        size = sum(len(row["key"]) + len(row.get("value", "")) for row in answer["kvs"])
        if size > SMALL_PAGE_BYTES:
            self._lost_s = 0.0
        grown = self._limit * (self._growth if asked_at >= self._grows_at else 1)
        self._limit = max(1, min(self._rows_max, grown, self._limit * PAGE_BYTES // size))


def _ahead(start: bytes, stop: bytes) -> bytes:
    """Return a key after `stop`, as far from it as `PAGES_AHEAD` ranges like this one are long."""
    size = max(len(start), len(stop)) + 1
    low, high = (int.from_bytes(key.ljust(size, b"\0"), "big") for key in (start, stop))
    return min(high + PAGES_AHEAD * (high - low), (1 << 8 * size) - 1).to_bytes(size, "big")
