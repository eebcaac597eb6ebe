"""Tracks unanswered requests, limits how many are at the server, and acknowledges replies."""

from collections import OrderedDict
from collections.abc import Iterator

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode, Retry, info

ACKNOWLEDGE_EVERY = 256
"""Acknowledge after this many replies. The server keeps up to 1,024 of them for retries."""


ACKNOWLEDGE_BYTES = 1 << 20
"""Also acknowledge after this many bytes, because barrier replies can be large."""


OPERATIONS_MAX = 256
"""The limit on outstanding requests that do not wait. This many keep a connection busy."""

OPERATION_BYTES_MAX = 2 << 20
"""Their total size is limited too, because a heartbeat has to queue behind them."""

KEY_WAITS_MAX, MEETINGS_MAX = 768, 250
"""The limits on waits for keys, and for barriers or ids. The server parks 1,024 per session."""


class Lane:
    """Requests of one kind. Some may be at the server, and the rest queue in order.

    Each kind has its own lane, so that waits cannot hold back the write that would end them.
    """

    def __init__(self, places: int, bytes_max: float = float("inf")) -> None:
        self._places, self._bytes_max = places, bytes_max
        self._bytes = 0
        self.admitted: dict[int, int] = {}
        self.queue: OrderedDict[int, int] = OrderedDict()
        """Both map request ids to sizes."""

    @property
    def has_room(self) -> bool:
        return len(self.admitted) < self._places and self._bytes < self._bytes_max

    def admit(self, request_id: int, size: int) -> None:
        self.admitted[request_id] = size
        self._bytes += size

    def remove(self, request_id: int) -> None:
        self._bytes -= self.admitted.pop(request_id, 0)
        self.queue.pop(request_id, None)


class InFlight:
    """The unanswered requests of one session, oldest first."""

    def __init__(self) -> None:
        self._last = 0
        self._requests: dict[int, msg.AnyRequest] = {}
        self._unsent: set[int] = set()
        self._answered = self._answered_bytes = 0
        self._operations = Lane(OPERATIONS_MAX, OPERATION_BYTES_MAX)
        self._key_waits, self._meetings = Lane(KEY_WAITS_MAX), Lane(MEETINGS_MAX)
        self._lanes = (self._operations, self._key_waits, self._meetings)
        self._recorded = self._newest_recorded = 0
        """The count and the highest id of the completed requests whose reply the server records."""
        self._abandoned = self._ever_abandoned = False
        """A caller abandoned a wait for keys since the last heartbeat, or at any time."""

    def next_id(self) -> int:
        self._last += 1
        return self._last

    def add(self, request_id: int, message: msg.AnyRequest, size: int = 0) -> bool:
        """Track a request until it is answered. Return False if it has to queue."""
        self._requests[request_id] = message
        self._unsent.add(request_id)
        lane = self._lane(message)
        if lane.queue or not lane.has_room:
            lane.queue[request_id] = size
            return False
        lane.admit(request_id, size)
        return True

    def admit(self) -> list[tuple[int, msg.AnyRequest]]:
        """Give the free places to queued requests, and return those requests."""
        admitted = []
        for lane in self._lanes:
            while lane.queue and lane.has_room:
                request_id, size = lane.queue.popitem(last=False)
                lane.admit(request_id, size)
                admitted.append((request_id, self._requests[request_id]))
        return admitted

    def queues(self, request_id: int) -> bool:
        return any(request_id in lane.queue for lane in self._lanes)

    def _lane(self, message: msg.AnyRequest) -> Lane:
        if isinstance(message, (msg.KvGet, msg.KvMultiGet, msg.KvWait)) and message.timeout_ms:
            return self._key_waits
        return (
            self._meetings if isinstance(message, (msg.Barrier, msg.NcclGet)) else self._operations
        )

    def sent(self, request_id: int) -> None:
        self._unsent.discard(request_id)

    @property
    def none_sent(self) -> bool:
        return len(self._unsent) == len(self._requests)

    def get(self, request_id: int) -> msg.AnyRequest | None:
        return self._requests.get(request_id)

    def amend(self, request_id: int, message: msg.AnyRequest) -> None:
        """Change a request that the server has not applied, before it is sent again."""
        self._requests[request_id] = message

    def take(self, request_id: int) -> msg.AnyRequest | None:
        """Remove and return a request, or return None if it is unknown."""
        message = self._requests.pop(request_id, None)
        self._unsent.discard(request_id)
        if message is not None:
            self._answered += 1
            self._lane(message).remove(request_id)
            if message.recorded:
                self._recorded += 1
                self._newest_recorded = max(self._newest_recorded, request_id)
        return message

    def abandon(self, request_id: int) -> None:
        """Remove a request whose caller has stopped waiting."""
        if request_id in self._key_waits.admitted and request_id not in self._unsent:
            self._abandoned = self._ever_abandoned = True
        self.take(request_id)

    def received(self, frame_bytes: int) -> None:
        self._answered_bytes += frame_bytes

    def __iter__(self) -> Iterator[tuple[int, msg.AnyRequest]]:
        return iter(list(self._requests.items()))

    def without_answer(self, request_id: int, why: msg.Error) -> msg.Error:
        """Return the error for a request that will never be answered.

        A request that was sent may have been applied. Its error must then not be `definite`, or the
        caller might apply it twice. This does not matter for reads and idempotent requests.
        """
        message, row = self._requests[request_id], info(why.code)
        harmless = not message.recorded or isinstance(message, msg.Join | msg.Leave | msg.Finished)
        if not row.definite or harmless or request_id in self._unsent:
            return why
        rejoin = row.retry is Retry.REJOIN
        return msg.Error(
            code=ErrorCode.SESSION_LOST if rejoin else ErrorCode.CONNECTION_LOST,
            message=f"{why.message}; `{message.op}` was already sent and may have been applied",
            action=why.action or row.action,
        )

    def acknowledge(self) -> int:
        """Return the id up to which all requests are answered, and reset the counters."""
        self._answered = self._answered_bytes = 0
        return next(iter(self._requests), self._last + 1) - 1

    def heartbeat(self) -> msg.Heartbeat:
        """Build a heartbeat. Its acknowledgements are cumulative, so losing one does no harm."""
        acknowledged, self._abandoned = self.acknowledge(), False
        if self._newest_recorded <= acknowledged and not self._ever_abandoned:
            return msg.Heartbeat(acknowledged=acknowledged)
        pending = [request_id for lane in self._lanes for request_id in lane.admitted]
        return msg.Heartbeat(acknowledged=acknowledged, settled=self._last, pending=pending)

    @property
    def server_may_be_full(self) -> bool:
        """True if a reconnect must acknowledge first. Earlier heartbeats may have been lost, and a
        restart brings back replies that the server had dropped.
        """
        return self._recorded >= ACKNOWLEDGE_EVERY or self._ever_abandoned

    @property
    def acknowledgement_due(self) -> bool:
        """True if the server should free replies or waits before the next regular heartbeat."""
        return (
            self._abandoned
            or self._answered >= ACKNOWLEDGE_EVERY
            or self._answered_bytes >= ACKNOWLEDGE_BYTES
        )
