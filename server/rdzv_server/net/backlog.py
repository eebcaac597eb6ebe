"""What a run has caused and is not through yet: changes that are not stored, and answers that are not sent.

Small requests can cause a lot of both. A run that has too much of either waits until it has less. Nothing is refused,
and heartbeats pass what waits, so the run keeps its nodes.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from rdzv_proto import messages as msg
from rdzv_server.core.events import Effect, Persist, Send, StoreSend
from rdzv_server.core.requests import HANDLERS
from rdzv_server.core.state.sessions import Role

if TYPE_CHECKING:
    from rdzv_server.net.connection import Connection
    from rdzv_server.net.pacing import Share
    from rdzv_server.net.server import Server

UNSENT_BYTES_MAX = 128 << 20
"""Answers of one run that its sockets have not taken: 100 ms of a link of 10 Gbit/s. Two dozen clients that
stop reading do not fill it, so the others need not wait until those are cut."""

UNSTORED_BYTES_MAX = 4 << 20
"""Changes of one run and the answers that wait for them. Other runs wait for the same commit, and etcd needs about
half a second for this much."""

PINNED_BYTES_MAX = 256 << 20
"""Values that the waiting answers of one run keep alive: four versions of everything that its keys may hold."""

ITEM_BYTES = 1_000
"""What a record or a waiting answer counts beside its bytes. Storages take their time for each record."""

ROW_BYTES = 100
"""Memory of a row in a page, or of a postponed request without its bytes."""

POSTPONED_BYTES_MAX = 2 << 20
"""Requests of one connection that are read ahead to find its heartbeats: more than the largest one."""

SMALL_BYTES_MAX = 4_096
"""A value of this size costs less than its connection, and is always sent at once."""

PACED = frozenset(
    (msg.Barrier, msg.Members, *(kind for kind in HANDLERS[Role.NODE] if kind.op.startswith("kv_")))
)
"""Requests that wait for room. Joins and leaves do not, because a world must form in time."""

_WITH_LISTS = frozenset((msg.KvValues, msg.KvPage, msg.MemberPage, msg.Released))


class Room:
    """So many bytes, and those who wait for them, in order. The last one that gets in may exceed the limit."""

    def __init__(self, server: "Server", share: "Share", bytes_max: int) -> None:
        self._server, self.share, self._bytes_max = server, share, bytes_max
        self.used = 0
        self.full = False
        """A newcomer has to wait."""
        self._waiting: dict[Callable[[], None], None] = {}
        self._scheduled = False

    @property
    def exceeded(self) -> bool:
        """Even the first who waits cannot go on."""
        return self.used > self._bytes_max

    def add(self, size: int) -> None:
        """Take bytes; a negative number gives them back."""
        self.used += size
        self._changed()

    def wait(self, step: Callable[[], None]) -> None:
        """Call `step` once, when there is room."""
        self._waiting[step] = None
        self._changed()

    def cancel(self, step: Callable[[], None]) -> None:
        """Its connection is gone."""
        self._waiting.pop(step, None)
        self._changed()

    def go_on(self) -> None:
        """Serve those who wait, as far as the room and the run's share of this turn go."""
        server, share = self._server, self.share
        try:
            while self._waiting and not self.exceeded:
                began, left_s = server.begin(), server.turns.left_s(share)
                if left_s <= 0 or not self._waiting:
                    break
                step = next(iter(self._waiting))
                del self._waiting[step]
                step()
                share.left_s = left_s - (server.now() - began)
        finally:
            self._scheduled = False
            self._changed()

    def _changed(self) -> None:
        over = self.exceeded
        self.full = over or bool(self._waiting)
        if self._waiting and not over and not self._scheduled:
            self._scheduled = True
            self._server.next_turn(self)


class Pinned:
    """The memory of answers that wait. They keep values alive that the run may have overwritten since.

    A value that many answers share counts once.
    """

    def __init__(self) -> None:
        self.used = 0
        self._holders: dict[int, int] = {}

    def change(self, message: msg.AnyReply | msg.AnyPush, by: int) -> None:
        """Count an answer that begins to wait (1) or stops waiting (-1)."""
        values = _values(message)
        self.used += by * 8 * len(values)
        for value in filter(None, values):
            before = self._holders.pop(id(value), 0)
            if after := before + by:
                self._holders[id(value)] = after
            if not (before and after):
                self.used += by * (ROW_BYTES + len(value))


def _values(message: msg.AnyReply | msg.AnyPush) -> Sequence[bytes | None]:
    match message:
        case msg.KvValue(value=value) | msg.KvSwapped(value=value):
            return (value,)
        case msg.KvValues():
            return message.values
        case msg.KvPage():
            return [entry.value for entry in message.entries]
        case msg.Released():
            return message.payloads
        case _:
            return ()


class Backlog:
    """The two rooms of a run's sessions, or of its stores."""

    def __init__(self, server: "Server", share: "Share") -> None:
        self.unsent = Room(server, share, UNSENT_BYTES_MAX)
        self.unstored = Room(server, share, UNSTORED_BYTES_MAX)
        self.pinned = Pinned()


def weight(effects: Iterable[Effect]) -> int:
    """What the effects of one request count while they wait for a commit."""
    size = ITEM_BYTES
    for effect in effects:
        if isinstance(effect, Persist):
            for key, record in effect.changes.items():
                size += ITEM_BYTES + len(key) + len(record or b"")
        elif isinstance(effect, StoreSend):
            size += len(effect.data)
        elif isinstance(effect, Send):  # its values are those of the state, and no copies
            message = effect.message
            if type(message) is msg.KvValues:
                size += 8 * len(message.values)
            elif type(message) is msg.KvPage:
                size += ROW_BYTES * len(message.entries)
            elif type(message) is msg.MemberPage:
                size += ROW_BYTES * len(message.members)
    return size


def may_be_large(message: msg.AnyReply | msg.AnyPush) -> bool:
    """Whether an answer needs room before it is encoded."""
    if type(message) is msg.KvValue or type(message) is msg.KvSwapped:
        return len(message.value or b"") > SMALL_BYTES_MAX
    return type(message) in _WITH_LISTS


class Postponed:
    """The answers and requests of one connection that wait for room. Answers go first.

    Both wait in their smaller form: answers are not encoded, and requests are not decoded.
    """

    def __init__(self, server: "Server", connection: "Connection", backlog: Backlog) -> None:
        self._server, self._connection, self._backlog = server, connection, backlog
        self._answers: deque[tuple[int, msg.AnyReply | msg.AnyPush]] = deque()
        self._requests: deque[tuple[int, bytes]] = deque()
        self._bytes = 0

    @property
    def full(self) -> bool:
        """Nothing more should be read from the connection."""
        return self._bytes > POSTPONED_BYTES_MAX

    def add_answer(self, request_id: int, message: msg.AnyReply | msg.AnyPush) -> None:
        """Send this later."""
        self._answers.append((request_id, message))
        self._backlog.pinned.change(message, 1)
        if self._backlog.pinned.used <= PINNED_BYTES_MAX:
            self.schedule()
            return
        self.end()
        self._connection.cut(
            "slow_reader", f"the unread answers of its run hold more than {PINNED_BYTES_MAX} bytes"
        )

    def add_request(self, request_id: int, body: bytes) -> None:
        """Do this later."""
        self._requests.append((request_id, bytes(body)))
        self._bytes += ROW_BYTES + len(body)
        self.schedule()

    def passing(self, beat: msg.Heartbeat) -> msg.Heartbeat:
        """A heartbeat that passes a retry must leave its reply on record, or the request would be done twice."""
        return replace(beat, pending=[*beat.pending, *(number for number, _ in self._requests)])

    def schedule(self) -> None:
        """Wait for the room that the next step needs. The connection calls this again when its peer has read all."""
        if not self._answers and not self._requests:
            self.end()
        elif self._connection.counted_bytes:
            pass
        elif self._answers:
            self._backlog.unsent.wait(self._answer)
        else:
            self._backlog.unstored.wait(self._request)

    def end(self) -> None:
        """Drop what is left. The client asks for it again on its next connection."""
        while self._answers:
            self._backlog.pinned.change(self._answers.pop()[1], -1)
        self._requests.clear()
        self._backlog.unsent.cancel(self._answer)
        self._backlog.unstored.cancel(self._request)
        self._connection.postponed = None

    def _answer(self) -> None:
        request_id, message = self._answers.popleft()
        self._backlog.pinned.change(message, -1)
        self._connection.send_counted(self._connection.codec.encode(request_id, message))
        self.schedule()

    def _request(self) -> None:
        connection = self._connection
        if not self._answers:
            _, body = self._requests.popleft()
            self._bytes -= ROW_BYTES + len(body)
            self._server.received(connection, *connection.codec.decode_request(body))
        self.schedule()
