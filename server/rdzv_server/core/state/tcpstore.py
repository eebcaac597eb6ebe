"""One key space with the semantics of torch's TCPStore server: values, queues, waits and barriers.

Pure: a request goes in, the bytes of its answer come out, and waits that it completes are handed back
for their own answers. What the C++ server does by accident is not copied (see `tests/e2e/
test_tcpstore_wire.py` for the list).

NCCL unique ids on their way through a store, recognised by their keys and their size.

torch gives each communicator one key: rank 0 of it sets 128 bytes, the others wait for them and get
them. So the server can tell who has not fetched an id yet, which is what such a job hangs on. The ids
themselves are never looked at.

The data of the stores that the server serves to torch's TCPStore clients. No rules live here.
"""

import enum
import re
from collections import deque
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from rdzv_proto import limits, tcpstore
from rdzv_proto.messages import Fence
from rdzv_proto.tcpstore import (
    Add,
    AnyRequest,
    Append,
    BadRequestError,
    Barrier,
    CancelWait,
    Check,
    CompareSet,
    DeleteKey,
    Get,
    GetNumKeys,
    ListKeys,
    MultiGet,
    MultiSet,
    Parser,
    Ping,
    QueueLen,
    QueuePop,
    QueuePush,
    Set,
    Wait,
    blob,
    number,
)
from rdzv_server.core.state.quotas import Quota

C = TypeVar("C", bound=Hashable)

Reading = Get | MultiGet | Check | GetNumKeys | ListKeys | QueueLen
Writing = Set | MultiSet | Add | CompareSet | Append | DeleteKey | QueuePush | QueuePop

_NUMBER_BYTES = 20
"""The longest decimal number of 64 bits."""

WAITED_KEY_BYTES = 280
WAITER_BYTES = 110
"""Memory of the table of those who wait for one key, and of each one in it."""


@dataclass(slots=True, eq=False)
class Pending(Generic[C]):
    """A WAIT or BARRIER that is not over."""

    client: C
    missing: dict[bytes, None]
    """Keys that have not been there since the wait began."""
    cost_bytes: int
    table_bytes: int


class StoreFullError(BadRequestError):
    """A request does not fit into the quota."""

    def __init__(self, quota: Quota) -> None:
        super().__init__(
            f"the run's stores would exceed {quota.bytes_max} bytes or {quota.keys_max} keys; start "
            "rdzv-server with a larger --store-mib, or use worker_store=rank0"
        )


class StoreKeys(Generic[C]):
    """Keys, queues and waits of one store.

    Args:
        quota: of the owner; keys, queued values and the keys of waits count against it.
    """

    __slots__ = (
        "_bytes",
        "_keys",
        "_pending",
        "_queues",
        "_quota",
        "_values",
        "_wait_bytes",
        "_waiters",
        "_woken",
    )

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        self._values: dict[bytes, bytes | bytearray] = {}
        self._queues: dict[bytes, deque[bytes]] = {}
        self._pending: dict[C, Pending[C]] = {}
        self._waiters: dict[bytes, dict[Pending[C], None]] = {}
        """By key; who has waited longest comes first."""
        self._woken: list[C] = []
        self._bytes = self._keys = self._wait_bytes = 0

    def __len__(self) -> int:
        """Keys, queues not counted."""
        return len(self._values)

    @property
    def bytes_used(self) -> int:
        """Of keys, values, queued values and the keys that somebody waits for."""
        return self._bytes

    @property
    def waiting(self) -> int:
        """Clients whose WAIT or BARRIER is not over."""
        return len(self._pending)

    def do(self, client: C, ask: AnyRequest) -> bytes:
        """Do one request.

        Returns:
            What is answered now; nothing for a wait, or for a request without an answer. Who else has
            become due is told by `woken`.

        Raises:
            BadRequestError: not a number, or a limit is exceeded. Nothing is changed.
        """
        match ask:
            case Get() | MultiGet() | Check() | GetNumKeys() | ListKeys() | QueueLen():
                return self._read(ask)
            case Wait():
                return self._wait(client, ask.keys)
            case Barrier():
                return self._barrier(client, ask)
            case CancelWait():
                self.drop(client)
                return tcpstore.NO
            case Ping():
                return tcpstore.nonce(ask.nonce)
            case _:
                return self._write(ask)

    def woken(self) -> list[C]:
        """Whose waits the last requests completed: each is answered with `tcpstore.YES`."""
        woken = self._woken
        if woken:
            self._woken = []
        return woken

    def drop(self, client: C) -> None:
        """The client gives up its wait, or is gone. Its arrivals at barriers stay counted."""
        pending = self._pending.pop(client, None)
        if pending is None:
            return
        self._account(-pending.cost_bytes, 0)
        self._account_waits(-pending.table_bytes)
        for key in pending.missing:
            self._unlist(pending, key)

    def clear(self) -> None:
        """Forget everything and give its quota back."""
        self._account(-self._bytes, -self._keys)
        self._account_waits(-self._wait_bytes)
        self._values.clear()
        self._queues.clear()
        self._pending.clear()
        self._waiters.clear()
        self._woken.clear()

    # --- values -------------------------------------------------------------------------------

    def _read(self, ask: Reading) -> bytes:
        match ask:
            case Get():
                return blob(self._values.get(ask.key, b""))
            case MultiGet():
                return self._multi_get(ask.keys)
            case Check():
                return tcpstore.YES if all(map(self._present, ask.keys)) else tcpstore.NO
            case GetNumKeys():
                return number(len(self._values))
            case ListKeys():
                return number(len(self._values)) + b"".join(map(blob, self._values))
            case QueueLen():
                return number(len(self._queues.get(ask.key, ())))

    def _write(self, ask: Writing) -> bytes:
        match ask:
            case Set():
                self._put({ask.key: ask.value})
            case MultiSet():
                self._put(dict(zip(ask.keys, ask.values, strict=True)))
            case Add():
                return number(self._add(ask.key, ask.delta))
            case CompareSet():
                return self._compare_set(ask)
            case Append():
                self._append(ask.key, ask.value)
            case DeleteKey():
                return number(self._delete(ask.key))
            case QueuePush():
                self._push(ask.key, ask.value)
            case QueuePop():
                return self._pop(ask.key)
        return b""

    def _put(self, new: dict[bytes, bytes]) -> None:
        self._store(new)
        if self._waiters:
            for key in new:
                self._wake(key)

    def _store(self, new: dict[bytes, bytes]) -> None:
        """Set without waking anybody."""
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
        total = delta
        if key in self._values:
            total = tcpstore.wrapped(self._number(key) + delta)
        self._put({key: b"%d" % total})
        return total

    def _number(self, key: bytes) -> int:
        value = tcpstore.counter(self._values[key])
        if value is None:
            raise BadRequestError("the value of a counter is no 64-bit number")
        return value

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
        self._wake(key)

    def _compare_set(self, ask: CompareSet) -> bytes:
        present = self._values.get(ask.key)
        if present is None and ask.expected:
            answer: bytes | bytearray = ask.expected  # c10d depends on it
        elif present is None or present == ask.expected:
            self._put({ask.key: ask.desired})
            return blob(ask.desired)
        else:
            answer = present
        self._wake(ask.key)
        return blob(answer)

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

    # --- queues -------------------------------------------------------------------------------

    def _push(self, key: bytes, value: bytes) -> None:
        grown = len(key) + len(value)
        self._check(grown, 1)
        self._queues.setdefault(key, deque()).append(value)
        self._account(grown, 1)
        for pending in list(self._waiters.get(key, ())):
            if self._seen(pending, key):
                break  # one value, one waiter

    def _pop(self, key: bytes) -> bytes:
        queue = self._queues.get(key)
        if queue is None:
            return number(0)
        length, value = len(queue), queue.popleft()
        if not queue:
            del self._queues[key]
        self._account(-len(key) - len(value), -1)
        return number(length) + blob(value)

    # --- waits --------------------------------------------------------------------------------

    def _present(self, key: bytes) -> bool:
        return key in self._values or key in self._queues

    def _wait(self, client: C, keys: Iterable[bytes]) -> bytes:
        self.drop(client)  # torch never has two waits on one connection; the newer one counts
        missing = {key: None for key in keys if not self._present(key)}
        if not missing:
            return tcpstore.YES
        self._block(client, missing)
        return b""

    def _barrier(self, client: C, ask: Barrier) -> bytes:
        self.drop(client)
        count = 1
        if ask.key in self._values:
            count = tcpstore.wrapped(self._number(ask.key) + 1)
        if count >= ask.world_size:
            self._put({ask.key: b"%d" % count})
            return tcpstore.YES
        self._check(2 * len(ask.key) + _NUMBER_BYTES, 1)  # all or nothing
        self._store({ask.key: b"%d" % count})  # such an arrival wakes nobody
        self._block(client, {ask.key: None})
        return b""

    def _block(self, client: C, missing: dict[bytes, None]) -> None:
        cost = sum(map(len, missing))
        self._check(cost, 0)
        own = WAITER_BYTES * len(missing)
        grown = own + WAITED_KEY_BYTES * sum(key not in self._waiters for key in missing)
        room = max(self._quota.bytes_max, limits.WAIT_BYTES_PER_RUN_MAX)
        # A wait for one key always fits: a client has only one, and it costs less than its connection.
        if len(missing) > 1 and self._quota.wait_bytes + grown > room:
            raise StoreFullError(self._quota)
        self._account_waits(grown)
        pending = self._pending[client] = Pending(client, missing, cost, own)
        self._account(cost, 0)
        for key in missing:
            self._waiters.setdefault(key, {})[pending] = None

    def _wake(self, key: bytes) -> None:
        if key in self._waiters:
            for pending in list(self._waiters[key]):
                self._seen(pending, key)

    def _seen(self, pending: Pending[C], key: bytes) -> bool:
        """The key was there for a moment, which is enough; True if the wait is over."""
        del pending.missing[key]
        self._unlist(pending, key)
        if pending.missing:
            return False
        del self._pending[pending.client]
        self._account(-pending.cost_bytes, 0)
        self._account_waits(-pending.table_bytes)
        self._woken.append(pending.client)
        return True

    def _unlist(self, pending: Pending[C], key: bytes) -> None:
        waiters = self._waiters[key]
        del waiters[pending]
        if not waiters:
            del self._waiters[key]
            self._account_waits(-WAITED_KEY_BYTES)

    # --- quota --------------------------------------------------------------------------------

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


_UNIQUE_ID = re.compile(
    rb"(?:.*//)?cuda//(?:(?P<count>\d{1,18})|(?P<low>\d{1,9}):(?P<high>\d{1,9})"
    rb"|UniqueNCCLID:(?P<root>\d{1,9}))",
    re.DOTALL,
)
"""A counter for each communicator of a group, a pair of ranks for a single send and receive, or one
of several roots of a large communicator."""

_DEFAULT_GROUP = re.compile(rb"/default_pg/\d+//(?:cpu|cuda)//")
"""Only here are the ranks in keys those of the whole job."""

_OWN_RANK = re.compile(rb"/default_pg/\d+//(?:cpu//\d+/|cuda//UniqueNCCLID:)(?P<rank>\d{1,9})")
"""Keys that name the rank of who sets them: gloo's addresses, and ids of several roots."""

FETCHES_MAX = 1_000_000
"""Noted (key, client) pairs of one store: the largest default group a few times over."""


@dataclass(slots=True, eq=False)
class Exchange(Generic[C]):
    """One unique id."""

    key: bytes
    minter: C
    published_at: float
    attempt: int = 0
    """How often the key was set before: a second id under one key is a stale one for somebody."""
    fetched: dict[C, None] = field(default_factory=dict)
    pair: tuple[int, int] | None = None
    """The two ranks of its group that a send and receive is between."""

    @property
    def of_all(self) -> bool:
        """All ranks of the job need this id."""
        return self.pair is None and _DEFAULT_GROUP.match(self.key) is not None


class Exchanges(Generic[C]):
    """The unique ids that passed through one store, by key."""

    __slots__ = ("_fetches", "by_key")

    def __init__(self) -> None:
        self.by_key: dict[bytes, Exchange[C]] = {}
        self._fetches = 0

    def published(self, key: bytes, size: int, client: C, t: float) -> None:
        """A client set a key to a value of this size."""
        if size != limits.NCCL_ID_BYTES:
            self.deleted(key)
            return
        found = _UNIQUE_ID.fullmatch(key)
        if found is None:
            return
        pair = None if found["low"] is None else (int(found["low"]), int(found["high"]))
        old = self.by_key.pop(key, None)
        if old is not None:
            self._fetches -= len(old.fetched)
        elif len(self.by_key) >= limits.NCCL_GROUPS_MAX:
            oldest = self.by_key.pop(next(iter(self.by_key)))
            self._fetches -= len(oldest.fetched)
        attempt = 0 if old is None else old.attempt + 1
        self.by_key[key] = Exchange(key, client, t, attempt, pair=pair)

    def fetched(self, key: bytes, client: C) -> None:
        """A client was given the value of a key."""
        exchange = self.by_key.get(key)
        if (
            exchange is None
            or client is exchange.minter
            or client in exchange.fetched
            or self._fetches >= FETCHES_MAX
        ):
            return
        exchange.fetched[client] = None
        self._fetches += 1

    def clear(self) -> None:
        """Forget everything."""
        self.by_key.clear()
        self._fetches = 0

    def deleted(self, key: bytes) -> None:
        """The key is gone, and its id with it."""
        exchange = self.by_key.pop(key, None)
        if exchange is not None:
            self._fetches -= len(exchange.fetched)


def rank_told_by(key: bytes) -> int | None:
    """The global rank of a client that sets this key, if the key tells it."""
    if not key.startswith(b"/default_pg/"):
        return None
    found = _OWN_RANK.fullmatch(key)
    return None if found is None else int(found["rank"])


SHARED = 0
"""Number of the one store that is not of a run: plain TCPStore clients at the main port."""


class StoreStage(enum.Enum):
    """How far a store's listener is."""

    OPENING = "opening"
    """The shell was asked for it and has not answered."""
    OPEN = "open"
    FAILED = "failed"
    """Asked for again at `retry_at`."""
    CLOSING = "closing"
    """Its generation is over: no new clients, and the present ones go soon."""


@dataclass(slots=True, eq=False)
class StoreClient:
    """One connection to a store."""

    conn: int
    peer_host: str
    store: "Store"
    parser: Parser = field(default_factory=Parser)
    held_bytes: int = 0
    """Of an incomplete request, counted against the quota."""
    pid: int | None = None
    """Of the worker, as its first ping tells."""
    rank: int | None = None
    """Global rank, if its keys told."""

    def __repr__(self) -> str:
        return f"StoreClient({self.conn}, {self.peer_host})"


@dataclass(slots=True, eq=False)
class Store:
    """One listener with its key space: of one generation, and of no other."""

    listener: int
    run_id: str
    keys: StoreKeys[StoreClient]
    quota: Quota
    """Of its run."""
    stage: StoreStage = StoreStage.OPENING
    port: int = 0
    reason: str = ""
    """Why it could not be opened."""
    retry_at: float = 0.0
    fence: Fence | None = None
    """Of the generation that has it."""
    clients: dict[int, StoreClient] = field(default_factory=dict)
    accepted: int = 0
    """Clients so far."""
    hosts: frozenset[str] = frozenset()
    """Addresses that its nodes had when it was last looked (where a token is in force)."""
    exchanges: Exchanges[StoreClient] = field(default_factory=Exchanges)
    refusals: int = 0
    """Not reported yet."""
    refusal_told_at: float | None = None
    told_full: bool = False
    """The nodes know that it has no room."""
