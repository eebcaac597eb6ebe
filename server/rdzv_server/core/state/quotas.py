"""Accounting that keeps one run from using up the server's memory."""

from collections import Counter, OrderedDict
from collections.abc import Iterator, Mapping

from rdzv_proto import limits
from rdzv_proto.errors import ERRORS, ErrorCode
from rdzv_proto.messages import Error, KvSwapped, Released
from rdzv_server.core.state.refusal import RefusedUnread

LargeReply = KvSwapped | Released | Error
"""Recorded replies with values or texts. The others are small, so only their count is limited."""

LARGE_REPLIES = frozenset(LargeReply.__args__)

ITEM_BYTES = 50
"""Memory of one rank or payload in the lists of a reply, without the payload's own bytes."""

ERROR_BYTES = 400
"""Memory of a recorded error, without its message."""

_NOT_KEPT = "this request was refused; its run has too many unacknowledged replies to keep the text"
_BARE = {
    int(code): Error(code=code, message=_NOT_KEPT, action=row.action)
    for code, row in ERRORS.items()
}


SHARES = 2
"""A table holds this many times the limit of one run, so a run evicts at most the older half."""

TABLE_BYTES, ENTRY_BYTES = 384, 150
"""A dict that has only grown takes less than this for itself, and for each entry."""


def shrunk[K, V](table: dict[K, V]) -> dict[K, V]:
    """Return a smaller copy if most entries are gone. No quota counts the room they leave."""
    size = table.__sizeof__()  # `sys.getsizeof` costs five times as much, at each answer.
    return dict(table) if size > TABLE_BYTES + ENTRY_BYTES * len(table) else table


class Quota:
    """Counts the keys and bytes of several key spaces against one limit.

    The bytes are those of keys and values together. A queued value counts as a key.
    """

    __slots__ = ("bytes_max", "bytes_used", "keys_max", "keys_used", "wait_bytes")

    def __init__(self, bytes_max: int, keys_max: int) -> None:
        self.bytes_max, self.keys_max = bytes_max, keys_max
        self.bytes_used = self.keys_used = 0
        self.wait_bytes = 0
        """Waits for keys have their own limit, so they never block the write that ends them."""

    def allows(self, grown_bytes: int, new_keys: int) -> bool:
        """True if a change fits. A change that adds nothing always fits."""
        return (grown_bytes <= 0 or self.bytes_used + grown_bytes <= self.bytes_max) and (
            new_keys <= 0 or self.keys_used + new_keys <= self.keys_max
        )

    def take(self, grown_bytes: int, new_keys: int) -> None:
        """Count a change. Negative numbers free space."""
        self.bytes_used += grown_bytes
        self.keys_used += new_keys
        assert self.bytes_used >= 0, "more bytes given back than taken"
        assert self.keys_used >= 0, "more keys given back than taken"


def has_content(reply: LargeReply) -> bool:
    """True if `bytes_of` is above 0. Most barriers carry nothing and can skip the accounting."""
    if isinstance(reply, Released):
        return bool(reply.payloads or reply.members or reply.against)
    return bytes_of(reply) > 0


def text_bytes(text: str) -> int:
    """One wide character makes each take four bytes, and Python keeps the UTF-8 form as well."""
    return len(text) if text.isascii() else 8 * len(text)


def bytes_of(reply: LargeReply) -> int:
    """The memory that the variable parts of a reply take."""
    if isinstance(reply, KvSwapped):
        return len(reply.value or b"")
    if isinstance(reply, Error):
        return 0 if reply.message == _NOT_KEPT else ERROR_BYTES + text_bytes(reply.message)
    items = len(reply.members) + len(reply.payloads) + len(reply.against)
    return ITEM_BYTES * items + sum(len(payload) for payload in reply.payloads if payload)


class Account:
    """Counts the sessions of one run id by role, their waiting requests and their replies.

    It is separate from the run, because sessions can exist before their run and outlast it.
    """

    __slots__ = ("_holders", "parked", "pointers", "replies", "reply_bytes", "sessions")

    def __init__(self) -> None:
        self.sessions: Counter[str] = Counter()
        self.parked = self.replies = self.reply_bytes = 0
        self._holders: dict[int, int] = {}
        """Reference counts by `id(reply)`. The members of a barrier share one reply."""
        self.pointers: dict[int, bytes] = {}
        """A cache for `durable.contents` by `id(reply)`, so that a shared reply is hashed once."""

    def hold(self, reply: LargeReply) -> None:
        holders = self._holders.get(id(reply), 0)
        self._holders[id(reply)] = holders + 1
        if not holders:
            self.reply_bytes += bytes_of(reply)

    def release(self, reply: LargeReply) -> None:
        holders = self._holders.pop(id(reply)) - 1
        if holders:
            self._holders[id(reply)] = holders
        else:
            self.reply_bytes -= bytes_of(reply)
            self.pointers.pop(id(reply), None)

    def fitted(self, error: Error) -> Error:
        """Return the form in which to record an error. Beyond the quota, only its code is kept.

        Any request can fail, so refusing in advance would also stop joins and leaves.
        """
        fits = self.reply_bytes < limits.REPLY_BYTES_PER_RUN_MAX or id(error) in self._holders
        return error if fits and has_content(error) else _BARE.get(error.code, error)

    def check_room_for_reply(self, run_id: str) -> None:
        """Raise if the quota is used up. Call it before a request changes anything."""
        if self.reply_bytes >= limits.REPLY_BYTES_PER_RUN_MAX:
            raise RefusedUnread(
                ErrorCode.LIMIT_EXCEEDED,
                f"the clients of run {run_id!r} have not acknowledged {self.reply_bytes} bytes of "
                f"replies; the limit is {limits.REPLY_BYTES_PER_RUN_MAX}",
                "Try again after the next heartbeat, and have fewer large calls in flight.",
            )


class BoundedTable[K, V](Mapping[K, V]):
    """A table that all runs share. A run at its limit evicts its own oldest entry."""

    def __init__(self) -> None:
        self._entries: OrderedDict[K, tuple[str, V]] = OrderedDict()
        self._of_run: dict[str, dict[K, None]] = {}

    def __getitem__(self, key: K) -> V:
        return self._entries[key][1]

    def __iter__(self) -> Iterator[K]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, run_id: str, key: K, value: V) -> None:
        self.remove(key)
        self._entries[key] = (run_id, value)
        self._of_run.setdefault(run_id, {})[key] = None

    def remove(self, key: K) -> V | None:
        if key not in self._entries:
            return None
        run_id, value = self._entries.pop(key)
        del self._of_run[run_id][key]
        if not self._of_run[run_id]:
            del self._of_run[run_id]
        return value

    def trim(self, run_id: str, per_run_max: int) -> list[tuple[K, V]]:
        """Evict and return the oldest entries above the limit of this run or of the table."""
        gone: list[tuple[K, V]] = []
        own = self._of_run.get(run_id, {})
        while len(own) > per_run_max or len(self) > SHARES * per_run_max:
            key = next(iter(own if len(own) > per_run_max else self))
            gone.append((key, self[key]))
            self.remove(key)
        return gone
