"""The etcd record store, which only the leader writes to.

Every write is a transaction that compares two keys. The leader key's create_revision keeps a
deposed leader out. The key `head` names the last write, so a delayed write cannot overwrite a later
one.

etcd allows 128 operations and 1.5 MiB per transaction. A larger commit is staged in parts, made
valid by a marker, and then applied to the records. `load` finishes an interrupted one. A large
record is split into chunks, so every valid commit can be applied and read in pages of known size.
"""

import asyncio
import hashlib
import itertools
import math
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping
from typing import Any, NoReturn

import msgspec

from rdzv_server.storage import bundle
from rdzv_server.storage.base import Changes, Lead, StorageError
from rdzv_server.storage.etcd.election import Claim
from rdzv_server.storage.etcd.gateway import Gateway, encoded, first, range_end, value_of
from rdzv_server.storage.etcd.owner import TIMEOUT_S, check_cluster, signature
from rdzv_server.storage.etcd.pages import Pages
from rdzv_server.storage.etcd.place import Place
from rdzv_server.storage.sqlite.schema import CURRENT, Schema

OPERATIONS_MAX = 100
"""etcd's --max-txn-ops is 128, and our own keys need some of those."""

BYTES_MAX = 1_200_000
"""The keys and values of a transaction must stay below etcd's --max-request-bytes of 1.5 MiB."""

ROW_BYTES_MAX, CHUNK_BYTES = 4 << 10, 64 << 10
"""A larger record is stored as chunks. etcd limits a page only in rows, and takes seven times its
size in memory. So a reader must know how large the rows ahead of it can be.
"""

PAGE_MAX, CHUNKS_PER_PAGE_MAX = 8_000, 256
"""A page has at most 32 MiB of values. etcd counts all remaining keys for each page, so smaller
pages would take quadratic time.
"""

FAILING_S_MAX = 60.0
"""A leader that renews its lease but cannot write for this long steps down. Only its own way to
etcd may be broken, as when that drops large packets.
"""

SCHEMA = b"\xc1schema"
"""The key of the schema version. No other key begins with this byte, which msgpack never uses."""

CHUNK = b"\xc1chunk"
"""A chunk's key is this prefix, six digits, and the record's key. Chunks are stored among the
records, so that an older server refuses to start instead of overlooking a record.
"""

_Operation = dict[str, Any]


class EtcdStore:
    """The `RecordStore` of a cluster's leader. It ends `lead` when a write is fenced off.

    Create it in the gateway's event loop, and call it from another thread. `written` is called in
    that loop with the size of each transaction.
    """

    name = "etcd"

    def __init__(
        self,
        gateway: Gateway,
        place: Place,
        claim: Claim,
        lead: Lead,
        cluster: str,
        layout: Schema = CURRENT,
        *,
        written: Callable[[int], None] = lambda size: None,
    ) -> None:
        self._count_write = written
        self._gateway, self._claim, self._lead = gateway, claim, lead
        self._place, self._leader_key = place.of_shard(claim.shard), place.leader_keys[claim.shard]
        self._key = self._place.key
        self._cluster, self._layout = cluster, layout
        self.migrated: tuple[int, int] | None = None
        """The old and the new schema version, if `load` migrated the records."""
        self.bundled: dict[bytes, bytes] = {}
        """The bundles that `load` has applied only to its result. The caller must resume them."""
        self._loop = asyncio.get_running_loop()
        self._head = ""
        """The name of the last write."""
        self._unsure: set[str] = set()
        """The names of later writes whose replies were lost."""
        self._names = itertools.count(1)
        self._unfinished = False
        """A large commit may be valid but not applied yet."""
        self._failing_since: float | None = None
        self._chunks: dict[bytes, int] = {}
        """How many chunks of a record may be in etcd, counting writes whose answer was lost."""

    def load(self) -> dict[bytes, bytes]:
        self._await(check_cluster(self._gateway, self._place, self._cluster))
        head = self._get(b"head")
        self._head = "" if head is None else head.decode()
        if self._get(b"cluster") is None:
            version = self._put(self._key(b"records", SCHEMA), b"%d" % self._layout.version)
            owner = self._put(self._key(b"cluster"), signature(self._place, self._cluster))
            self._write([owner, version])
        records = self._records()
        for key, value in self._finish().items():
            if value is None:
                records.pop(key, None)
            else:
                records[key] = value
        self._migrate(int(records.pop(SCHEMA, b"1")), records)
        return records

    def commit(self, changes: Changes) -> None:
        began = time.monotonic() if self._failing_since is None else self._failing_since
        self._failing_since = None
        try:
            self._commit(changes)
            self._lead.has_no_successor = False
        except StorageError as error:
            self._lead.has_no_successor = error.cause in ("full", "alarm", "access")
            if error.cause == "access":  # If all are refused, only this leader keeps jobs alive.
                text = f"{error}; or stop this server, if etcd accepts a standby"
                raise StorageError(text, error.cause) from error
            if error.cause == "io":  # An alarm of etcd would stop the next leader too.
                self._failing_since = began
                if time.monotonic() - began >= FAILING_S_MAX:
                    self._deposed(f"no write has succeeded for {FAILING_S_MAX:g} s", step_down=True)
            raise

    def _commit(self, changes: Changes) -> None:
        if self._unfinished:
            self._write([])  # this fences off writes that are still in flight
            self._finish()
        batches = list(_batches(self._rows(changes)))
        if len(batches) == 1:
            self._write(self._operations(batches[0]))
            self._written(changes)
            return
        self._drop_parts()
        data = msgspec.msgpack.encode(list(changes.items()))
        # Parts are as large as batches, so an etcd with a lower limit refuses before the marker.
        parts = _split(data, BYTES_MAX)
        for number, part in enumerate(parts):
            self._write([self._put(self._part(number), part)])
        digest = hashlib.sha256(data).digest()
        self._unfinished = True
        self._write([self._put(self._key(b"large"), msgspec.msgpack.encode((len(parts), digest)))])
        self._apply(batches)
        self._written(changes)

    def tidy(self) -> None:
        """Compaction is left to etcd and its operator."""

    def close(self) -> None:
        """The cluster owns the gateway and closes it."""

    def _migrate(self, was: int, records: dict[bytes, bytes]) -> None:
        """Migrate older records and their version in one commit."""
        now = self._layout.version
        back = "restore a snapshot of etcd from before the upgrade"
        self._layout.check(self._place.name, was, back=back)
        bundled = bundle.stored_in(records)
        changes = self._layout.forward(was, records)
        if was < now:
            self.commit({**changes, SCHEMA: b"%d" % now})
            self.migrated = was, now
        else:
            self.bundled = bundled

    # --- large records ------------------------------------------------------------------------

    def _rows(self, changes: Changes) -> Changes:
        """The rows to write and to delete for these changes of records."""
        rows = dict(changes)
        for key, value in changes.items():
            for number in range(self._chunks.get(key, 0)):
                rows[_chunk(key, number)] = None
            if value is not None and len(value) > ROW_BYTES_MAX:
                chunks = _split(value, CHUNK_BYTES)
                rows[key] = None
                rows |= {_chunk(key, number): chunk for number, chunk in enumerate(chunks)}
                self._chunks[key] = max(self._chunks.get(key, 0), len(chunks))
        return rows

    def _written(self, changes: Changes) -> None:
        """Forget the chunks that are certainly gone, so that no write deletes them again."""
        for key in self._chunks.keys() & changes.keys():
            if (size := len(changes[key] or b"")) > ROW_BYTES_MAX:
                self._chunks[key] = math.ceil(size / CHUNK_BYTES)
            else:
                del self._chunks[key]

    def _records(self) -> dict[bytes, bytes]:
        """Read all rows and join the chunks. Records of an unfinished large commit may be torn."""
        base = self._key(b"records", b"")
        records: dict[bytes, bytes] = {}
        chunks: dict[bytes, list[bytes]] = {}
        for row, value in self._scan(base):
            if row.startswith(base + CHUNK):
                name = row.removeprefix(base + CHUNK)
                number, key = int(name[:6]), name[6:]
                chunks.setdefault(key, []).append(value)
                self._chunks[key] = number + 1
            else:
                records[row.removeprefix(base)] = value
        return records | {key: b"".join(values) for key, values in chunks.items()}

    # --- large commits ------------------------------------------------------------------------

    def _finish(self) -> Changes:
        """Apply and return a large commit that has its marker. Discard one that has none."""
        marker = self._get(b"large")
        if marker is None:
            self._unfinished = False
            self._drop_parts()
            return {}
        count, digest = msgspec.msgpack.decode(marker, type=tuple[int, bytes])
        parts = [self._get(b"parts", b"%06d" % number) or b"" for number in range(count)]
        data = b"".join(parts)
        if hashlib.sha256(data).digest() != digest:
            text = f"{self._place.name}: the parts of a large commit do not match their checksum"
            raise StorageError(text, "corrupt")
        changes = dict(msgspec.msgpack.decode(data, type=list[tuple[bytes, bytes | None]]))
        self._apply(list(_batches(self._rows(changes))))
        self._written(changes)
        return changes

    def _apply(self, batches: list[dict[bytes, bytes | None]]) -> None:
        for batch in batches:
            self._write(self._operations(batch))
        self._write([self._delete(self._key(b"large"))])
        self._unfinished = False
        self._drop_parts()

    def _drop_parts(self) -> None:
        low = self._key(b"parts", b"")
        span = {"key": encoded(low), "range_end": encoded(range_end(low))}
        self._write([{"request_delete_range": span}])

    def _part(self, number: int) -> bytes:
        return self._key(b"parts", b"%06d" % number)

    # --- one transaction ----------------------------------------------------------------------

    def _write(self, operations: list[_Operation]) -> None:
        """Run the operations atomically, if this server leads and made the last write."""
        name = f"{self._claim.fence}.{next(self._names)}"
        while True:
            answer = self._transact(name, operations)
            if answer.get("succeeded"):
                break
            leader, last = (one.get("response_range", {}) for one in answer["responses"])
            if not self._claim.holds(leader):
                self._deposed()
            found = "" if (head := first(last)) is None else value_of(head).decode()
            if found == name:
                break  # an earlier attempt of this very call got through
            if found not in self._unsure:
                # Memory and etcd disagree, so retrying is useless. The next leader reloads.
                self._deposed(
                    f"etcd was restored, or another program wrote {found!r} after {self._head!r}"
                )
            self._head = found  # a write that counted as failed got through; continue after it
        self._head = name
        self._unsure.clear()
        self._loop.call_soon_threadsafe(self._count_write, _size(operations))

    def _transact(self, name: str, operations: list[_Operation]) -> dict[str, Any]:
        leader, head = encoded(self._leader_key), encoded(self._key(b"head"))
        same_head: dict[str, Any] = {"key": head, "result": "EQUAL"}
        if self._head:
            same_head |= {"target": "VALUE", "value": encoded(self._head.encode())}
        else:
            same_head |= {"target": "CREATE", "create_revision": "0"}
        body = {
            "compare": [
                {
                    "key": leader, "target": "CREATE", "result": "EQUAL",
                    "create_revision": str(self._claim.fence),
                },
                same_head,
            ],
            "success": [self._put(self._key(b"head"), name.encode()), *operations],
            "failure": [{"request_range": {"key": leader}}, {"request_range": {"key": head}}],
        }  # fmt: skip
        left_s = min(TIMEOUT_S, self._lead.until - time.monotonic())
        if left_s <= 0:
            self._deposed("its lease was not renewed in time")
        try:
            return self._await(self._gateway.call("kv/txn", body, left_s))
        except StorageError:
            self._unsure.add(name)
            raise

    def _deposed(
        self, why: str = "another server is now the leader", *, step_down: bool = False
    ) -> NoReturn:
        text = f"{self._place.name}: {why}"
        self._loop.call_soon_threadsafe(lambda: self._lead.end(text, step_down=step_down))
        raise StorageError(text, "deposed")

    # --- reading ------------------------------------------------------------------------------

    def _get(self, *parts: bytes) -> bytes | None:
        answer = self._read({"key": encoded(self._key(*parts))})
        found = first(answer)
        return None if found is None else value_of(found)

    def _scan(self, base: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield all rows with the prefix, at a single revision."""
        revision = self._read({"key": encoded(base)})["header"]["revision"]
        chunks, after_chunks = base + CHUNK, base + CHUNK + b"\xff"
        for low, end, rows_max in (
            (base, chunks, PAGE_MAX),
            (chunks, after_chunks, CHUNKS_PER_PAGE_MAX),
            (after_chunks, range_end(base), PAGE_MAX),
        ):
            yield from Pages(self._read, revision, rows_max).rows(low, end)

    def _read(self, request: Mapping[str, Any], timeout_s: float = TIMEOUT_S) -> dict[str, Any]:
        return self._await(self._gateway.call("kv/range", request, timeout_s))

    def _await[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Run a call in the event loop and wait for it. Every call has its own deadline."""
        return asyncio.run_coroutine_threadsafe(call, self._loop).result()

    # --- operations ---------------------------------------------------------------------------

    def _operations(self, changes: Changes) -> list[_Operation]:
        keys = ((self._key(b"records", key), value) for key, value in changes.items())
        return [self._delete(k) if v is None else self._put(k, v) for k, v in keys]

    @staticmethod
    def _put(key: bytes, value: bytes) -> _Operation:
        return {"request_put": {"key": encoded(key), "value": encoded(value)}}

    @staticmethod
    def _delete(key: bytes) -> _Operation:
        return {"request_delete_range": {"key": encoded(key)}}


def _batches(changes: Changes) -> Iterator[dict[bytes, bytes | None]]:
    """Yield at least one batch. Each fits into a transaction."""
    batch: dict[bytes, bytes | None] = {}
    size = 0
    for key, value in changes.items():
        more = len(key) + len(value or b"") + 100
        if batch and (len(batch) >= OPERATIONS_MAX or size + more > BYTES_MAX):
            yield batch
            batch, size = {}, 0
        batch[key] = value
        size += more
    yield batch


def _size(operations: list[_Operation]) -> int:
    """Return the bytes of the keys and values, which are in base64 here."""
    requests = (request for operation in operations for request in operation.values())
    return sum(len(text) for request in requests for text in request.values()) * 3 // 4


def _split(data: bytes, size: int) -> list[bytes]:
    return [data[at : at + size] for at in range(0, len(data), size)]


def _chunk(key: bytes, number: int) -> bytes:
    return b"%b%06d%b" % (CHUNK, number, key)
