"""The stored format: one small record for each part of the state that changes on its own.

Records hold no times, because the clocks of two processes are unrelated. They hold no secrets, only
hashes. New fields go at the end and have defaults, so that older files stay readable. The history
is stored in the form in which it is sent, with times from the wall clock.
"""

from typing import Any

import msgspec
from msgspec.structs import replace

from rdzv_proto import bounds
from rdzv_proto.messages import Address, Allocation, Ended, Fence, Join, Launch, Policy

Key = tuple[str | int, ...]
"""The kind of a record, followed by the values that identify it."""

OF_RUN, OF_GENERATION = 0, 1
"""The scope in the record key of a value or a barrier."""

NCCL = ("nccl", "nccl_attempt", "nccl_next", "nccl_holders", "nccl_revoked")
"""The kinds of a communicator's records. The last three are pages of tables; see `paged`."""

SESSIONS_RESERVED = 1_000
"""Session ids are reserved in blocks, so only one new session in a thousand writes the counter."""


class _Stored(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Base of all records."""


class StoredMeta(_Stored, frozen=True):
    """The counters of the server itself."""

    epoch: int
    sessions_reserved: int
    """No session id above this was ever given out."""
    generation_floor: int
    later_epoch: int = 0


class StoredSession(_Stored, frozen=True):
    """A session and its membership."""

    role: str
    run: str
    node_id: str
    name: str
    incarnation: bytes
    token_hash: bytes
    lease_s: float
    client: str
    acknowledged: int
    """Only older servers set this. It changes too often, so it has a record of its own."""
    fence: Fence | None
    rank: int
    worker_hashes: list[tuple[int, bytes]]
    member: StoredMember | None = None
    domain: str = ""
    first_host: str = ""
    saving_ms: int = 0


class StoredMember(_Stored, frozen=True):
    """A node's part in its run."""

    order: int
    seat: int | None
    hint: int | None
    finished: bool
    successor: bool = False
    first_on_host: bool = False
    deferred: Join | None = None
    listed_as: str = ""
    has_state: bool = False
    was_undrained: bool = False
    on_trial: bool = False
    came_late: bool = False
    stopping: bool = False


class StoredRun(_Stored, frozen=True):
    """A run, without its generation."""

    number: int
    phase: str
    policy: Policy | None
    policy_from: str
    expected: list[str]
    """Only older servers filled this. It has its own record, which few joins change."""
    last_ended: Ended | None
    formed: int
    departed: list[str]
    departed_order: int
    arrivals: int
    reason: str
    kv_over: bool
    kv_abandoned: bool = False
    elastic_launches: tuple[Launch, ...] = ()
    due_order: int = 0
    closed_fence: Fence | None = None
    kv_in_doubt: bool = False
    closed_order: int = 0


class StoredParticipant(_Stored, frozen=True, gc=False):
    """A row of a generation's member table. It has the same form in memory."""

    node_id: str
    name: str
    session_id: int
    incarnation: bytes
    address: Address
    domain: str = ""


class StoredGeneration(_Stored, frozen=True):
    """The part of a generation that is fixed when it forms."""

    fence: Fence
    participants: list[StoredParticipant]
    digest: bytes
    reason: str
    master: Address
    master_reason: str
    served: bool
    """The server had opened a port for its workers' store."""
    launches: tuple[Launch, ...] = ()
    allocation: Allocation | None = None
    store_port: int = 0


class StoredEnd(_Stored, frozen=True):
    """The part of a generation that changes after it has formed."""

    finished: list[int]
    ended: Ended | None
    elastic: bool = False


class StoredEntry(_Stored, frozen=True):
    """The value of a key."""

    revision: int
    value: bytes


class StoredBarrier(_Stored, frozen=True):
    """The progress of a barrier."""

    where: str
    round: int
    had: dict[str | int, int]
    """The ranks are texts. Older servers stored numbers."""


class StoredDecision(_Stored, frozen=True):
    """The result of a barrier round, and the requests that it answered."""

    of: str
    needed: int
    members: list[int] | None
    reply: bytes
    answered: list[tuple[int, int]]


class StoredAttempt(_Stored, frozen=True):
    """One attempt to create a communicator. It never holds an id.

    The two lists are stored empty, and their rows in pages. Only older servers filled them.
    """

    attempt: int
    nranks: int
    n_ids: int
    minter: int | None
    by: str
    state: str
    """`begun` (ids are being minted or handed out), `spent` or `failed`."""
    code: int
    message: str
    """The code and the message are set only for a failure."""
    holders: list[tuple[int, int, str]]
    """The (rank, session id, process) of each rank that has fetched the ids."""
    revoked: list[int]


class StoredGroup(_Stored, frozen=True):
    """A communicator. Its attempts and `next` have their own records, except in older files."""

    floor: int
    next: dict[int, int]
    attempts: list[StoredAttempt]


class StoredFenced(_Stored, frozen=True):
    """A process that may never come back."""

    run: str
    node_id: str
    incarnation: bytes
    token_hash: bytes


class StoredLost(_Stored, frozen=True):
    """The last process of a node that was lost. It may return until it is replaced."""

    session: int
    incarnation: bytes
    token_hash: bytes


class StoredSeen(_Stored, frozen=True):
    """The fingerprint of a unique id that was used."""

    digest: bytes
    run: str
    where: str


_encode = msgspec.msgpack.Encoder().encode


def pack(value: Any) -> bytes:
    """Encode a record, truncated to the bounds that `unpack` checks."""
    return _encode(_fitted(value) if bounds.bounded(value.__class__) else value)


def _fitted[T](value: T) -> T:
    try:
        return bounds.fit(value)
    except bounds.BoundsError:
        return value  # Raising would stop every run now. The next start sets such a record aside.


def pack_generation(record: StoredGeneration) -> bytes:
    """Like `pack`. The rows passed the same bounds in their joins, and there may be thousands."""
    head = _fitted(replace(record, participants=[]))
    return _encode(replace(head, participants=record.participants))


def unpack[T](data: bytes, kind: type[T]) -> T:
    """Decode a record or raise `MsgspecError`. Overlong texts from older servers are truncated."""
    found: T = bounds.load(data, kind)
    return found


def key_bytes(key: Key) -> bytes:
    """Encode a key. The kind stays readable for people who inspect the storage."""
    return str(key[0]).encode() + b"\0" + _encode(key[1:])


def key_of(data: bytes) -> Key:
    kind, _, rest = data.partition(b"\0")
    return (kind.decode(), *unpack(rest, list))
