"""The stores that the server offers to torch's TCPStore clients.

`StoreKeys` has the semantics of torch's own server. It does not copy the quirks of the C++
implementation, which tests/e2e/test_tcpstore_wire.py lists.
"""

import enum
import re
from collections import OrderedDict, deque
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from itertools import islice

import msgspec
from msgspec import Struct

from rdzv_proto import limits, tcpstore
from rdzv_proto.messages import Fence
from rdzv_proto.tcpstore import AnyRequest, BadRequestError, Parser, blob, number
from rdzv_server.core.state.quotas import Quota, shrunk

_Write = (
    tcpstore.Set
    | tcpstore.MultiSet
    | tcpstore.Add
    | tcpstore.CompareSet
    | tcpstore.Append
    | tcpstore.DeleteKey
    | tcpstore.QueuePush
    | tcpstore.QueuePop
)

_NUMBER_BYTES = 20
"""The longest decimal number of 64 bits."""

QUEUE_BYTES = 800
"""The memory of an empty queue."""

WAITED_KEY_BYTES = 280
WAITER_BYTES = 110
"""The memory of one key's table of waiters, and of each entry in it."""

LISTED_BYTES_MAX, LISTED_KEY_BYTES = 32 << 20, 64
"""A list of all keys is made in one step, and each key takes time besides its bytes. This is room
for 250,000 of torch's keys, in a tenth of a second.
"""

TICKED_PER_STEP = 4_096
"""A step ticks off this many keys of waits, in a few milliseconds. The quota allows millions."""


@dataclass(slots=True, eq=False)
class StoreWait[C: Hashable]:
    """A WAIT or BARRIER request that is blocked."""

    client: C
    missing: dict[bytes, None]
    """The keys that have not existed at any time since the wait began."""
    cost_bytes: int
    table_bytes: int


class StoreFullError(BadRequestError):
    """A request does not fit into the quota."""

    def __init__(self, quota: Quota) -> None:
        super().__init__(
            f"the run's stores would exceed {quota.bytes_max} bytes or {quota.keys_max} keys; "
            f"start rdzv-server with a larger --store-mib, or use worker_store=rank0"
        )


class StoreKeys[C: Hashable]:
    """The keys, queues and waits of one store. All three count against the quota."""

    __slots__ = (
        "_bytes",
        "_keys",
        "_queues",
        "_quota",
        "_values",
        "_wait_bytes",
        "_waiters",
        "_waits",
        "_woken",
        "due",
        "ticked",
    )

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        self._values: dict[bytes, bytes | bytearray] = {}
        self._queues: dict[bytes, deque[bytes]] = {}
        self._waits: dict[C, StoreWait[C]] = {}
        self._waiters: dict[bytes, dict[StoreWait[C], None]] = {}
        """The waits for each key, oldest first."""
        self.due: OrderedDict[bytes, dict[StoreWait[C], None]] = OrderedDict()
        """Written keys, with the waits that `tick_off` has not told yet. A run can put that off,
        so a cancelled wait must not stay here, where no quota would count it.
        """
        self.ticked = 0
        """How many keys of waits were ever ticked off or cancelled. It measures work."""
        self._woken: list[C] = []
        self._bytes = self._keys = self._wait_bytes = 0

    def __len__(self) -> int:
        """Count the keys, without the queues."""
        return len(self._values)

    @property
    def bytes_used(self) -> int:
        """The size of the keys, values, queued values and awaited keys."""
        return self._bytes

    @property
    def waiting(self) -> int:
        """The number of blocked clients."""
        return len(self._waits)

    def do(self, client: C, ask: AnyRequest) -> bytes:
        """Execute a request and return its answer, which is empty if it blocks or has none.

        Call `woken` afterwards. An invalid number or an exceeded limit raises `BadRequestError` and
        changes nothing.
        """
        match ask:
            case tcpstore.Get():
                return self._multi_get((ask.key,))
            case tcpstore.MultiGet():
                return self._multi_get(ask.keys)
            case tcpstore.Check():
                return tcpstore.YES if all(map(self._present, ask.keys)) else tcpstore.NO
            case tcpstore.GetNumKeys():
                return number(len(self._values))
            case tcpstore.ListKeys():
                return self._list_keys()
            case tcpstore.QueueLen():
                return number(len(self._queues.get(ask.key, ())))
            case tcpstore.Wait():
                return self._wait(client, ask.keys)
            case tcpstore.Barrier():
                return self._barrier(client, ask)
            case tcpstore.CancelWait():
                self.drop(client)
                return tcpstore.NO
            case tcpstore.Ping():
                return tcpstore.nonce(ask.nonce)
            case _:
                return self._write(ask)

    def woken(self) -> list[C]:
        """Take the clients whose waits have completed. Each must be sent `tcpstore.YES`."""
        woken = self._woken
        if woken:
            self._woken = []
        return woken

    def drop(self, client: C) -> None:
        """Cancel the wait of a client. Its arrivals at barriers stay counted."""
        wait = self._waits.pop(client, None)
        if wait is None:
            return
        self._account(-wait.cost_bytes, 0)
        self._account_waits(-wait.table_bytes)
        for key in wait.missing:
            self._unlist(wait, key)

    def tick_off(self) -> None:
        """Tell as many due waits of their keys as one step allows. Call `woken` afterwards."""
        until = self.ticked + TICKED_PER_STEP
        while self.due and self.ticked < until:
            key, waits = next(iter(self.due.items()))
            for wait in list(islice(waits, until - self.ticked)):
                self._seen(wait, key)

    def clear(self) -> None:
        """Forget everything and give its quota back."""
        self._account(-self._bytes, -self._keys)
        self._account_waits(-self._wait_bytes)
        self._values.clear()
        self._queues.clear()
        self._waits.clear()
        self._waiters.clear()
        self._woken.clear()
        self.due.clear()

    # --- values ---------------------------------------------------------------------------------

    def _write(self, ask: _Write) -> bytes:
        match ask:
            case tcpstore.Set():
                self._put({ask.key: ask.value})
            case tcpstore.MultiSet():
                self._put(dict(zip(ask.keys, ask.values, strict=True)))
            case tcpstore.Add():
                return number(self._add(ask.key, ask.delta))
            case tcpstore.CompareSet():
                return self._compare_set(ask)
            case tcpstore.Append():
                self._append(ask.key, ask.value)
            case tcpstore.DeleteKey():
                return number(self._delete(ask.key))
            case tcpstore.QueuePush():
                self._push(ask.key, ask.value)
            case tcpstore.QueuePop():
                return self._pop(ask.key)
        return b""

    def _put(self, new: dict[bytes, bytes]) -> None:
        self._store(new)
        if self._waiters:
            self._wake(new)

    def _store(self, new: dict[bytes, bytes]) -> None:
        """Set keys without waking their waiters."""
        grown = added = 0
        for key, value in new.items():
            old = self._values.get(key)
            if old is None:
                grown += len(key) + len(value)
                added += 1
            else:
                grown += len(value) - len(old)
        self._check(grown, added)
        self._values.update(new)
        self._account(grown, added)

    def _add(self, key: bytes, delta: int) -> int:
        total = self._sum(key, delta)
        self._put({key: b"%d" % total})
        return total

    def _sum(self, key: bytes, delta: int) -> int:
        value = tcpstore.counter(self._values.get(key, b"0"))
        if value is None:
            raise BadRequestError("the value of a counter is not a 64-bit number")
        return tcpstore.wrapped(value + delta)

    def _append(self, key: bytes, value: bytes) -> None:
        old = self._values.get(key)
        if old is None:
            self._put({key: value})
            return
        self._check(len(value), 0)
        if not isinstance(old, bytearray):  # grows in place from here on
            old = self._values[key] = bytearray(old)
        old += value
        self._account(len(value), 0)
        self._wake((key,))

    def _compare_set(self, ask: tcpstore.CompareSet) -> bytes:
        present = self._values.get(ask.key)
        if present is None and ask.expected:
            answer = blob(ask.expected)  # c10d depends on it
        elif present is None or present == ask.expected:
            self._put({ask.key: ask.desired})
            return blob(ask.desired)
        else:
            answer = self._multi_get((ask.key,))
        self._wake((ask.key,))
        return answer

    def _delete(self, key: bytes) -> int:
        value = self._values.pop(key, None)
        if value is None:
            return 0
        self._account(-len(key) - len(value), -1)
        return 1

    def _multi_get(self, keys: Iterable[bytes]) -> bytes:
        values = [self._values.get(key, b"") for key in keys]
        if sum(map(len, values)) > limits.STORE_ANSWER_BYTES_MAX:
            raise BadRequestError(
                f"the values asked for exceed the limit of {limits.STORE_ANSWER_BYTES_MAX} bytes"
            )
        return b"".join(map(blob, values))

    def _list_keys(self) -> bytes:
        keys = self._values
        if LISTED_KEY_BYTES * len(keys) + sum(map(len, keys)) > LISTED_BYTES_MAX:
            raise BadRequestError(f"the list of keys exceeds the limit of {LISTED_BYTES_MAX} bytes")
        return b"".join((number(len(keys)), *map(blob, keys)))

    # --- queues ---------------------------------------------------------------------------------

    def _push(self, key: bytes, value: bytes) -> None:
        grown = len(key) + len(value) + QUEUE_BYTES * (key not in self._queues)
        self._check(grown, 1)
        self._queues.setdefault(key, deque()).append(value)
        self._account(grown, 1)
        for wait in list(self._waiters.get(key, ())):
            if self._seen(wait, key):
                break  # one value, one waiter

    def _pop(self, key: bytes) -> bytes:
        queue = self._queues.get(key)
        if queue is None:
            return number(0)
        length, value = len(queue), queue.popleft()
        if not queue:
            del self._queues[key]
        self._account(-len(key) - len(value) - QUEUE_BYTES * (not queue), -1)
        return number(length) + blob(value)

    # --- waits ----------------------------------------------------------------------------------

    def _present(self, key: bytes) -> bool:
        return key in self._values or key in self._queues

    def _wait(self, client: C, keys: Iterable[bytes]) -> bytes:
        self.drop(client)  # torch never has two waits on one connection; the newer one counts
        missing = {key: None for key in keys if not self._present(key)}
        if not missing:
            return tcpstore.YES
        self._block(client, missing)
        return b""

    def _barrier(self, client: C, ask: tcpstore.Barrier) -> bytes:
        self.drop(client)
        count = self._sum(ask.key, 1)
        if count >= ask.world_size:
            self._put({ask.key: b"%d" % count})
            return tcpstore.YES
        self._check(2 * len(ask.key) + _NUMBER_BYTES, 1)  # all or nothing
        self._store({ask.key: b"%d" % count})  # only the last arrival wakes the others
        self._block(client, {ask.key: None})
        return b""

    def _block(self, client: C, missing: dict[bytes, None]) -> None:
        cost = sum(map(len, missing))
        self._check(cost, 0)
        own = WAITER_BYTES * len(missing)
        grown = own + WAITED_KEY_BYTES * sum(key not in self._waiters for key in missing)
        room = max(self._quota.bytes_max, limits.WAIT_BYTES_PER_RUN_MAX)
        # A wait for one key always fits. A client has only one, and its connection costs more.
        if len(missing) > 1 and self._quota.wait_bytes + grown > room:
            raise StoreFullError(self._quota)
        self._account_waits(grown)
        wait = self._waits[client] = StoreWait(client, missing, cost, own)
        self._account(cost, 0)
        for key in missing:
            self._waiters.setdefault(key, {})[wait] = None

    def _wake(self, keys: Iterable[bytes]) -> None:
        idle = not self.due  # Otherwise each request of a step would do a portion.
        for key in keys:
            waiters = self._waiters.pop(key, None)
            if waiters and self.due.setdefault(key, waiters) is not waiters:
                self.due[key].update(waiters)
                self._account_waits(-WAITED_KEY_BYTES)
        if idle:
            self.tick_off()

    def _seen(self, wait: StoreWait[C], key: bytes) -> bool:
        """Tick off a key, even if it is deleted later. Returns True if the wait is complete."""
        del wait.missing[key]
        self._unlist(wait, key)
        if wait.missing:
            return False
        self.drop(wait.client)
        self._woken.append(wait.client)
        return True

    def _unlist(self, wait: StoreWait[C], key: bytes) -> None:
        self.ticked += 1
        table = self._waiters if wait in self._waiters.get(key, ()) else self.due
        waiters = table[key]
        del waiters[wait]
        if waiters:
            table[key] = shrunk(waiters)
        else:
            del table[key]
            self._account_waits(-WAITED_KEY_BYTES)

    # --- quota ----------------------------------------------------------------------------------

    def _check(self, grown_bytes: int, new_keys: int) -> None:
        if not self._quota.allows(grown_bytes, new_keys):
            raise StoreFullError(self._quota)

    def _account_waits(self, grown_bytes: int) -> None:
        self._wait_bytes += grown_bytes
        self._quota.wait_bytes += grown_bytes

    def _account(self, grown_bytes: int, new_keys: int) -> None:
        self._bytes += grown_bytes
        self._keys += new_keys
        self._quota.take(grown_bytes, new_keys)


SHARED = 0
"""The listener number of the store at the main port, which belongs to no run."""


class StoreStage(enum.Enum):
    """The state of a store's listener."""

    OPENING = "opening"
    """The core has asked for a port and waits for the result."""
    OPEN = "open"
    FAILED = "failed"
    """The core asks again at `retry_at`."""
    CLOSING = "closing"
    """The generation has ended. New clients are refused, and the others are closed soon."""


class StoreClient(Struct, eq=False):
    """One connection to a store."""

    conn: int
    peer_host: str
    store: Store
    parser: Parser = msgspec.field(default_factory=Parser)
    held_bytes: int = 0
    """The size of an incomplete request that counts against the quota."""
    paused: bool = False
    """Its step is over, and more requests wait for a `StoreReceived` without data."""
    pid: int | None = None
    """The worker's process id, which torch sends in its first ping."""
    rank: int | None = None
    """The worker's global rank, if one of its keys revealed it."""

    def __repr__(self) -> str:
        return f"StoreClient({self.conn}, {self.peer_host})"


class Store(Struct, eq=False):
    """A listener and its keys. No two generations share one."""

    listener: int
    run_id: str
    keys: StoreKeys[StoreClient]
    quota: Quota
    stage: StoreStage = StoreStage.OPENING
    port: int = 0
    reason: str = ""
    """The reason why the port could not be opened."""
    retry_at: float = 0.0
    fence: Fence | None = None
    """None until a generation adopts the store."""
    clients: dict[int, StoreClient] = msgspec.field(default_factory=dict)
    accepted: int = 0
    """The number of clients that have ever connected."""
    hosts: frozenset[str] | None = None
    """A cache of the nodes' addresses. A server with authentication accepts only these."""
    refusals: int = 0
    """The number of refusals since the last one that was logged."""
    refusal_logged_at: float | None = None
    notified: bool = False
    """The nodes were told that a limit has cut a worker off."""


_OWN_RANK = re.compile(rb"/default_pg/\d+//(?:cpu//\d+/|cuda//UniqueNCCLID:)(?P<rank>\d{1,9})")
"""These keys contain the rank that sets them: gloo's addresses, and NCCL ids with several roots.
Only the default process group uses global ranks.
"""


def rank_in_key(key: bytes) -> int | None:
    """Return the global rank of the client that sets this key, if the key contains it."""
    found = _OWN_RANK.fullmatch(key)
    return None if found is None else int(found["rank"])
