"""Requests and how to read their replies, without any waiting: both client classes use these."""

from collections.abc import Iterable
from typing import Literal, NamedTuple, TypeVar, get_args

from rdzv import arguments, errors
from rdzv import options as names
from rdzv.session.session import ClientSession
from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.text import visible

R = TypeVar("R", bound=msg.Message)
Data = bytes | str
LeaveKind = Literal["finished", "failed", "drained"]

BarrierKind = Literal["nodes", "workers", "count"]


class KeyEntry(NamedTuple):
    """One key."""

    key: str
    revision: int
    """Number of the change that gave it its value."""
    value_bytes: int
    value: bytes | None = None
    """If it was asked for."""


class Swapped(NamedTuple):
    """What a compare-and-set did, and how the key is now."""

    swapped: bool
    value: bytes | None
    """None: the key is not there."""
    revision: int


class Meeting(NamedTuple):
    """A barrier round that was released: the same for all of its members."""

    round: int
    """From 1, counted by the server for each name."""
    payloads: list[bytes | None]
    """One for each member, by rank; empty if nobody gave one."""
    committed: bool | None
    """True: all voted yes. False: somebody did not. None: nobody voted."""
    against: list[int]
    """Ranks that did not vote yes, where anybody voted."""


OPERATION_S = 60.0
"""Patience for an operation that the server answers at once; long enough for a reconnect."""

SLACK_S = 5.0
"""The server keeps its own deadlines; the client waits this much longer for the answer."""

JOIN_SLACK_S = 1.0
"""The same for a join. It can be short, because a join without an answer is taken back."""

CONNECT_S = 1.0
"""A wait with a shorter timeout still gets this long to find a connection."""

GET_S = 300.0
"""Default patience for a key, as in torch's stores."""

BARRIER_S = 60.0
"""Default patience at a barrier, from its first member's arrival."""

DETAIL_CHARS = limits.TEXT_CHARS_MAX // 2
"""The server puts a detail into a sentence of its own, which has the protocol's limit."""


def expect(reply: msg.AnyReply, kind: type[R]) -> R:
    """The reply as the kind it must be.

    Raises:
        RdzvError: the server refused, or answered something else.
    """
    if isinstance(reply, kind):
        return reply
    if isinstance(reply, msg.Error):
        raise errors.from_reply(reply) from None
    raise errors.InternalServerError(f"the server answered with {reply.op} instead of {kind.op}")


def located(error: errors.RdzvError, session: ClientSession) -> errors.RdzvError:
    """The same error, saying which server told it: two servers at two addresses look alike."""
    welcome = session.welcome
    instance = "" if welcome is None else f", instance {welcome.instance}"
    made = type(error)(f"{error.message} (server {session.where}{instance})", error.action)
    vars(made).update(vars(error), message=made.message)
    return made


def overtime_s(session: ClientSession, timeout_s: float, slack_s: float) -> float:
    """How much longer a caller waits whose timeout is over, where the server keeps that timeout too.

    The server's answer says who or what was missing, but it can only come over a connection. A timeout of 0
    means "do not wait for others", and still needs an answer.
    """
    if session.connected_now or timeout_s == 0:
        return slack_s
    return min(slack_s, max(0.0, CONNECT_S - timeout_s))


def unanswered(
    message: msg.AnyRequest, session: ClientSession, timeout_s: float | None, request_id: int = 0
) -> errors.RequestTimeout:
    """The error of a request whose answer did not come within `timeout_s`."""
    text = f"{message.op}: no answer from {session.where} for {timeout_s:g} s"
    if not session.connected_now:
        text += f"; there is no connection (last error: {visible(session.last_error)})"
    elif session.queues(request_id):
        text += "; it was never sent, because hundreds of earlier calls of this client still wait"
    return errors.RequestTimeout(text)


def join_timeout(error: errors.RequestTimeout) -> errors.JoinTimeout:
    """The error of a join that the server did not answer in time."""
    return errors.JoinTimeout(
        error.message, "Check that the server runs and can be reached, and join again."
    )


def withdrawal(why: BaseException) -> msg.Leave:
    """Takes back a join that an exception has interrupted."""
    interrupted = isinstance(why, KeyboardInterrupt)
    return leave("drained", "interrupted" if interrupted else f"{type(why).__name__}: {why}", None)


def to_bytes(value: Data) -> bytes:
    """Text is stored as UTF-8."""
    return arguments.data(value, "a value or payload")


def kv_set(fence: msg.Fence | None, key: str, value: Data) -> msg.KvSet:
    """Set a key."""
    return msg.KvSet(fence=fence, key=_key(key), value=to_bytes(value))


def kv_get(fence: msg.Fence | None, key: str, timeout_s: float) -> msg.KvGet:
    """Get a key, waiting for it."""
    return msg.KvGet(fence=fence, key=_key(key), timeout_ms=_ms(timeout_s))


def kv_wait(fence: msg.Fence | None, keys: Iterable[str], timeout_s: float) -> msg.KvWait:
    """Wait for keys."""
    return msg.KvWait(fence=fence, keys=_keys(keys), timeout_ms=_ms(timeout_s))


def kv_add(fence: msg.Fence | None, key: str, delta: int) -> msg.KvAdd:
    """Add to a counter."""
    delta = arguments.integer(delta, "delta")
    if not -(1 << 63) <= delta < 1 << 63:
        raise ValueError(f"a counter has 64 bits; {delta} does not fit")
    return msg.KvAdd(fence=fence, key=_key(key), delta=delta)


def kv_multi_get(fence: msg.Fence | None, keys: Iterable[str], timeout_s: float) -> msg.KvMultiGet:
    """Get keys, waiting for them."""
    return msg.KvMultiGet(fence=fence, keys=_keys(keys), timeout_ms=_ms(timeout_s))


def kv_multi_set(
    fence: msg.Fence | None, keys: Iterable[str], values: Iterable[Data]
) -> msg.KvMultiSet:
    """Set keys in one step."""
    names, new = _keys(keys), [to_bytes(value) for value in arguments.several(values, "values")]
    if len(names) != len(new):
        raise ValueError(f"{len(names)} keys and {len(new)} values")
    return msg.KvMultiSet(fence=fence, keys=names, values=new)


def kv_check(fence: msg.Fence | None, keys: Iterable[str]) -> msg.KvCheck:
    """Ask which keys are missing."""
    return msg.KvCheck(fence=fence, keys=_keys(keys))


def kv_cas(
    fence: msg.Fence | None, key: str, expected: Data | None, value: Data, revision: int | None
) -> msg.KvCas:
    """Set a key if it is as expected."""
    before = None if expected is None else to_bytes(expected)
    new = to_bytes(value)
    revision = arguments.optional_count(revision, "revision")
    return msg.KvCas(fence=fence, key=_key(key), expected=before, value=new, revision=revision)


def kv_append(fence: msg.Fence | None, key: str, value: Data) -> msg.KvAppend:
    """Append to a key."""
    return msg.KvAppend(fence=fence, key=_key(key), value=to_bytes(value))


def kv_delete(fence: msg.Fence | None, keys: Iterable[str]) -> msg.KvDelete:
    """Delete keys."""
    return msg.KvDelete(fence=fence, keys=_keys(keys))


def kv_count(fence: msg.Fence | None, prefix: str) -> msg.KvCount:
    """Count keys."""
    return msg.KvCount(fence=fence, prefix=_short(prefix, "prefix"))


def kv_list(fence: msg.Fence | None, prefix: str, after: str, values: bool) -> msg.KvList:
    """One page of keys."""
    arguments.instance(values, bool, "values")
    return msg.KvList(fence=fence, prefix=_short(prefix, "prefix"), after=after, values=values)


def entries(page: msg.KvPage) -> "list[KeyEntry]":
    """The rows of a page."""
    return [KeyEntry(e.key, e.revision, e.value_bytes, e.value) for e in page.entries]


def swapped(reply: msg.KvSwapped) -> Swapped:
    """What a compare-and-set did."""
    return Swapped(reply.swapped, reply.value, reply.revision)


def barrier(
    fence: msg.Fence | None,
    name: str,
    of: BarrierKind,
    *,
    members: Iterable[int] | None,
    count: int,
    payload: Data | None,
    vote: bool | None,
    round: int | None,
    timeout_s: float,
) -> msg.Barrier:
    """Meet at a barrier.

    Raises:
        ValueError: an argument is wrong; it is named.
    """
    given = [] if members is None else arguments.several(members, "members")
    ranks = sorted({arguments.integer(rank, "a rank in members") for rank in given})
    count = arguments.integer(count, "count")
    if members is not None and not ranks:
        raise ValueError("members is empty; leave it out where all take part")
    if of == "count" and count < 1:
        raise ValueError(f"count is {count}; nobody would meet")
    for number, what in ((count, "count"), *((rank, "rank") for rank in ranks)):
        if not 0 <= number <= limits.RANKS_MAX:
            raise ValueError(f"{what} {number} is not between 0 and {limits.RANKS_MAX}")
    return msg.Barrier(
        fence=fence,
        name=names.checked(name, "barrier name"),
        of=of,
        members=ranks,
        count=count,
        round=arguments.optional_count(round, "round"),
        payload=None if payload is None else to_bytes(payload),
        vote=None if vote is None else arguments.instance(vote, bool, "vote"),
        timeout_ms=_ms(timeout_s),
    )


def meeting(reply: msg.Released) -> Meeting:
    """A barrier round that was released."""
    return Meeting(reply.round, reply.payloads, reply.committed, reply.against)


def leave(kind: LeaveKind, detail: str, exit_code: int | None) -> msg.Leave:
    """Leave the run, with a detail for the others to read."""
    if arguments.instance(kind, str, "kind") not in get_args(LeaveKind):
        raise ValueError(f"kind must be one of {', '.join(get_args(LeaveKind))}, not {kind!r}")
    if exit_code is not None:
        exit_code = arguments.integer(exit_code, "exit_code")
    return msg.Leave(kind=kind, detail=printable(detail), exit_code=exit_code)


def close_run(run: str, detail: str) -> msg.CloseRun:
    """End a run, with a detail for its nodes to read."""
    return msg.CloseRun(run=run, detail=printable(detail))


def printable(text: str) -> str:
    """One line that fits into a sentence of the server's; control characters become spaces."""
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


def _ms(duration_s: float) -> int:
    return round(arguments.seconds(duration_s) * 1000)
