"""The queue of a connection whose run has too much unstored or unsent."""

from collections import deque
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from rdzv_proto import messages as msg
from rdzv_proto.codec import Codec, MalformedError
from rdzv_server.net.backlog import REPORTS, Answer, Backlog, has_shared_result, is_bulk

PINNED_BYTES_MAX = 256 << 20
"""A run's waiting answers may keep alive four versions of everything that its keys can hold."""

POSTPONED_BYTES_MAX = 2 << 20
"""A connection is read this far ahead to find its heartbeats. The largest request is smaller."""

REQUEST_BYTES = 176
"""The memory that a waiting request takes beside its body."""


class Owner(Protocol):
    """The part of a `Connection` that its queue uses."""

    codec: Codec
    counted_bytes: int
    postponed: Postponed | None

    def take_postponed(self, request_id: int, message: msg.AnyRequest) -> None: ...
    def malformed(self, error: MalformedError) -> None: ...
    def send_counted(self, data: bytes) -> None: ...
    def cut(self, event: str, text: str) -> None: ...


class _Request(NamedTuple):
    number: int
    body: bytes
    is_bulk: bool
    has_shared_result: bool


class Postponed:
    """The answers and requests of one connection that wait for room. Answers go first.

    Both wait in their smaller form: answers are not encoded, and requests are not decoded. Only a
    report is smaller when it is encoded, because it shares little with the state.
    """

    def __init__(self, connection: Owner, backlog: Backlog) -> None:
        self._connection, self._backlog = connection, backlog
        self._answers: deque[tuple[int, Answer]] = deque()
        self._requests: deque[_Request] = deque()
        self.request_bytes = 0

    @property
    def full(self) -> bool:
        """True if the connection should not be read any further."""
        return self.request_bytes > POSTPONED_BYTES_MAX

    def add_answer(self, request_id: int, message: msg.AnyReply | msg.AnyPush) -> None:
        answer = self._encode(request_id, message) if type(message) in REPORTS else message
        self._answers.append((request_id, answer))
        self._backlog.pinned.change(answer, 1)
        if self._backlog.pinned.used <= PINNED_BYTES_MAX:
            self.schedule()
            return
        self.end()
        self._connection.cut(
            "slow_reader", f"the unread answers of its run hold more than {PINNED_BYTES_MAX} bytes"
        )

    def add_request(self, request_id: int, body: bytes, message: msg.AnyRequest) -> None:
        self._requests.append(
            _Request(request_id, bytes(body), is_bulk(message), has_shared_result(message))
        )
        self.request_bytes += REQUEST_BYTES + len(body)
        self.schedule()

    def overtake(self, beat: msg.Heartbeat) -> msg.Heartbeat:
        """Add the waiting requests to a heartbeat that overtakes them.

        One may be a retry. If the core dropped its recorded reply, it would be executed twice.
        """
        return replace(beat, pending=[*beat.pending, *(one.number for one in self._requests)])

    def schedule(self) -> None:
        """Queue the next step. The connection calls this again when its output has drained."""
        if not self._answers and not self._requests:
            self.end()
        elif self._connection.counted_bytes:
            pass
        elif self._answers:
            self._backlog.unsent.wait(self._answer)
        elif self._requests[0].has_shared_result and self._backlog.unsent.exceeded:
            self._backlog.unsent.wait(self.schedule)
        else:
            self._backlog.unstored.wait(self._request)

    def end(self) -> None:
        """Drop what is left. The client asks for it again on its next connection."""
        self._backlog.unpin([message for _, message in self._answers])
        self._answers.clear()
        self._requests.clear()
        for step in (self.schedule, self._answer, self._request, self._handle):
            self._backlog.cancel(step)
        self._connection.postponed = None

    def _answer(self) -> None:
        request_id, message = self._answers.popleft()
        self._backlog.pinned.change(message, -1)
        self._connection.send_counted(self._encode(request_id, message))
        self.schedule()

    def _encode(self, request_id: int, answer: Answer) -> bytes:
        encode = self._connection.codec.encode
        return answer if isinstance(answer, bytes) else encode(request_id, answer)

    def _request(self) -> None:
        """Continue when the run has room. A bulk write needs the shared room as well."""
        if self._backlog.bulk.full and not self._answers and self._requests[0].is_bulk:
            self._backlog.wait_for_bulk(self._handle)
        else:
            self._handle()

    def _handle(self) -> None:
        # Many may have passed the run's room, and have then waited for the shared one. The room's
        # own limit is too tight here: other writes keep it full, and this one would starve.
        if not (self._answers or self._backlog.held or self._backlog.overdrawn):
            body = self._requests.popleft().body
            self.request_bytes -= REQUEST_BYTES + len(body)
            try:
                request = self._connection.codec.decode_request(body)
            except MalformedError as error:  # The nesting that fits depends on the stack.
                self._connection.malformed(error)
            else:
                self._connection.take_postponed(*request)
        self.schedule()
