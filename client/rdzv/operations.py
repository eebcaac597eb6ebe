"""Builds requests from a caller's arguments and converts their replies. Nothing here blocks."""

from collections.abc import Iterable
from typing import Literal, NamedTuple, get_args

from rdzv import arguments, errors, options
from rdzv_proto import limits
from rdzv_proto import messages as msg

Data = bytes | str
LeaveKind = Literal["finished", "failed", "drained"]

BarrierKind = Literal["nodes", "workers", "count"]


class KeyEntry(NamedTuple):
    """A key and its metadata."""

    key: str
    revision: int
    """The number of the write that last changed the key."""
    value_bytes: int
    value: bytes | None = None
    """None unless the value was requested."""


class Swapped(NamedTuple):
    """The result of a compare-and-set, with the key's current state."""

    swapped: bool
    value: bytes | None
    """None if the key does not exist."""
    revision: int

    def __bool__(self) -> bool:
        """As a mere tuple, it would let every caller of `if kv.cas(...)` take the lock."""
        return self.swapped


class Meeting(NamedTuple):
    """The result of a barrier round. It is the same for all members."""

    round: int
    """The server numbers the rounds of each barrier from 1."""
    payloads: list[bytes | None]
    """One entry per member, by rank. The list is empty if no member sent a payload."""
    committed: bool | None
    """True if all members voted yes, None if none of them voted, and otherwise False."""
    against: list[int]
    """The ranks that did not vote yes, if there was a vote."""


OPERATION_S = 60.0
"""The timeout of a request that the server answers immediately. It allows for a reconnect."""

SLACK_S = 5.0
"""If the server enforces a timeout, the client waits this much longer for its reply."""

JOIN_SLACK_S = 1.0
"""The slack for a join can be short, because an unanswered join is withdrawn."""

CONNECT_S = 1.0
"""A wait with a shorter timeout still gets this long to find a connection."""

GET_S = 300.0
"""The default timeout for a key, as in torch's stores."""

BARRIER_S = 60.0
"""The default timeout of a barrier, counted from the first arrival."""

DETAIL_CHARS = limits.TEXT_CHARS_MAX // 2
"""The server embeds a detail in a longer text, which must fit the protocol's limit."""


def expect[R: msg.Message](reply: msg.AnyReply, kind: type[R]) -> R:
    """Return the reply if it has the expected type. Otherwise raise an RdzvError."""
    if isinstance(reply, kind):
        return reply
    if isinstance(reply, msg.Error):
        raise errors.from_reply(reply) from None
    raise errors.InternalServerError(f"the server answered with {reply.op} instead of {kind.op}")


def to_bytes(value: Data) -> bytes:
    return arguments.data(value, "a value or payload")


def kv_set(fence: msg.Fence | None, key: str, value: Data) -> msg.KvSet:
    return msg.KvSet(fence=fence, key=_key(key), value=to_bytes(value))


def kv_get(fence: msg.Fence | None, key: str, timeout_s: float) -> msg.KvGet:
    return msg.KvGet(fence=fence, key=_key(key), timeout_ms=arguments.milliseconds(timeout_s))


def kv_wait(fence: msg.Fence | None, keys: Iterable[str], timeout_s: float) -> msg.KvWait:
    return msg.KvWait(fence=fence, keys=_keys(keys), timeout_ms=arguments.milliseconds(timeout_s))


def kv_add(fence: msg.Fence | None, key: str, delta: int) -> msg.KvAdd:
    delta = arguments.integer(delta, "delta")
    if not -(1 << 63) <= delta < 1 << 63:
        raise ValueError(f"a counter has 64 bits; {delta} does not fit")
    return msg.KvAdd(fence=fence, key=_key(key), delta=delta)


def kv_multi_get(fence: msg.Fence | None, keys: Iterable[str], timeout_s: float) -> msg.KvMultiGet:
    return msg.KvMultiGet(
        fence=fence, keys=_keys(keys), timeout_ms=arguments.milliseconds(timeout_s)
    )


def kv_multi_set(
    fence: msg.Fence | None, keys: Iterable[str], values: Iterable[Data]
) -> msg.KvMultiSet:
    names, new = _keys(keys), [to_bytes(value) for value in arguments.several(values, "values")]
    if len(names) != len(new):
        raise ValueError(f"got {len(names)} keys and {len(new)} values; the numbers must match")
    return msg.KvMultiSet(fence=fence, keys=names, values=new)


def kv_check(fence: msg.Fence | None, keys: Iterable[str]) -> msg.KvCheck:
    return msg.KvCheck(fence=fence, keys=_keys(keys))


def kv_cas(
    fence: msg.Fence | None, key: str, expected: Data | None, value: Data, revision: int | None
) -> msg.KvCas:
    before = None if expected is None else to_bytes(expected)
    new = to_bytes(value)
    revision = arguments.optional_count(revision, "revision")
    return msg.KvCas(fence=fence, key=_key(key), expected=before, value=new, revision=revision)


def kv_append(fence: msg.Fence | None, key: str, value: Data) -> msg.KvAppend:
    return msg.KvAppend(fence=fence, key=_key(key), value=to_bytes(value))


def kv_delete(fence: msg.Fence | None, keys: Iterable[str]) -> msg.KvDelete:
    return msg.KvDelete(fence=fence, keys=_keys(keys))


def kv_count(fence: msg.Fence | None, prefix: str) -> msg.KvCount:
    return msg.KvCount(fence=fence, prefix=_short(prefix, "prefix"))


def kv_list(fence: msg.Fence | None, prefix: str, after: str, values: bool) -> msg.KvList:
    arguments.instance(values, bool, "values")
    return msg.KvList(fence=fence, prefix=_short(prefix, "prefix"), after=after, values=values)


def entries(page: msg.KvPage) -> list[KeyEntry]:
    return [KeyEntry(e.key, e.revision, e.value_bytes, e.value) for e in page.entries]


def swapped(reply: msg.KvSwapped) -> Swapped:
    return Swapped(reply.swapped, reply.value, reply.revision)


def barrier(
    fence: msg.Fence | None,
    name: str,
    of: BarrierKind,
    *,
    payload: Data | None,
    vote: bool | None,
    timeout_s: float,
    members: Iterable[int] | None = None,
    count: int = 0,
    round: int | None = None,
) -> msg.Barrier:
    given = [] if members is None else arguments.several(members, "members")
    ranks = sorted({arguments.integer(rank, "a rank in members") for rank in given})
    count = arguments.integer(count, "count")
    if members is not None and not ranks:
        raise ValueError("members is empty; omit it if all members take part")
    if of == "count" and count < 1:
        raise ValueError(f"count is {count}; it must be at least 1")
    for number, what in ((count, "count"), *((rank, "rank") for rank in ranks)):
        if not 0 <= number <= limits.RANKS_MAX:
            raise ValueError(f"{what} {number} is not between 0 and {limits.RANKS_MAX}")
    return msg.Barrier(
        fence=fence,
        name=options.checked(name, "barrier name"),
        of=of,
        members=ranks,
        count=count,
        round=arguments.optional_count(round, "round"),
        payload=None if payload is None else to_bytes(payload),
        vote=None if vote is None else arguments.boolean(vote, "vote"),
        timeout_ms=arguments.milliseconds(timeout_s),
    )


def meeting(reply: msg.Released) -> Meeting:
    return Meeting(reply.round, reply.payloads, reply.committed, reply.against)


def leave(kind: LeaveKind, detail: str, exit_code: int | None = None) -> msg.Leave:
    if arguments.instance(kind, str, "kind") not in get_args(LeaveKind):
        raise ValueError(f"kind must be one of {', '.join(get_args(LeaveKind))}, not {kind!r}")
    if exit_code is not None:
        exit_code = arguments.integer(exit_code, "exit_code")
    return msg.Leave(kind=kind, detail=printable(detail), exit_code=exit_code)


def close_run(run: str, detail: str) -> msg.CloseRun:
    return msg.CloseRun(run=run, detail=printable(detail))


def printable(text: str) -> str:
    """Shorten a text, and replace its control characters with spaces."""
    arguments.instance(text, str, "detail")
    return "".join(c if c.isprintable() else " " for c in text)[:DETAIL_CHARS]


def _key(key: str) -> str:
    if key == "":
        raise ValueError("a key must not be empty")
    return _short(key, "key")


def _keys(keys: Iterable[str]) -> list[str]:
    names = [_key(key) for key in arguments.several(keys, "keys")]
    if not 0 < len(names) <= limits.KEYS_PER_REQUEST_MAX:
        raise ValueError(
            f"{len(names)} keys at once; it must be 1 to {limits.KEYS_PER_REQUEST_MAX}"
        )
    return names


def _short(text: str, what: str) -> str:
    if len(arguments.instance(text, str, what)) > limits.KEY_CHARS_MAX:
        raise ValueError(
            f"the {what} {text[:32]!r}… has {len(text)} characters; the limit is "
            f"{limits.KEY_CHARS_MAX}"
        )
    return text
