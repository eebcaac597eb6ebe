"""Requests that have no answer yet, and what the server may forget of the others.

When heartbeats are due, and when their answers are overdue. Pure; times are monotonic seconds.
"""

import random
from collections import OrderedDict, deque
from collections.abc import Iterator

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode, Retry, info

ACKNOWLEDGE_EVERY = 256
"""Answers after which the server is told that it may forget them; its window holds 1,024."""


ACKNOWLEDGE_BYTES = 1 << 20
"""Bytes of answers after which it is told so as well: gathers at barriers may be large, and the server
keeps each one for a retry until then."""


OPERATIONS_MAX = 256
"""Requests at the server that it answers at once. This many keep a connection busy."""

OPERATION_BYTES_MAX = 2 << 20
"""Their size together, since a heartbeat has to queue behind them."""

KEY_WAITS_MAX, MEETINGS_MAX = 768, 250
"""Waits for keys, and for barriers or unique ids, at the server. It parks 1,024 requests of a session."""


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
        """One more request may go to the server."""
        return len(self.admitted) < self._places and self._bytes < self._bytes_max

    def admit(self, request_id: int, size: int) -> None:
        """Give a request a place."""
        self.admitted[request_id] = size
        self._bytes += size

    def remove(self, request_id: int) -> None:
        """The request is over."""
        self._bytes -= self.admitted.pop(request_id, 0)
        self.queue.pop(request_id, None)


class InFlight:
    """Ids and requests of one session, in the order in which they were made."""

    def __init__(self) -> None:
        self._last = 0
        self._requests: dict[int, msg.AnyRequest] = {}
        self._unsent: set[int] = set()
        self._answered = self._answered_bytes = 0
        self._operations = Lane(OPERATIONS_MAX, OPERATION_BYTES_MAX)
        self._key_waits, self._meetings = Lane(KEY_WAITS_MAX), Lane(MEETINGS_MAX)
        self._lanes = (self._operations, self._key_waits, self._meetings)
        self._recorded = self._newest_recorded = 0
        """How many requests with a recorded reply are over, and the highest of their ids."""
        self._abandoned = self._ever_abandoned = False
        """A caller gave up a wait for keys: since the last heartbeat, and at all."""

    def next_id(self) -> int:
        """A new request id."""
        self._last += 1
        return self._last

    def add(self, request_id: int, message: msg.AnyRequest, size: int = 0) -> bool:
        """A request that must be answered, on this connection or a later one. False: it has to queue."""
        self._requests[request_id] = message
        self._unsent.add(request_id)
        lane = self._lane(message)
        if lane.queue or not lane.has_room:
            lane.queue[request_id] = size
            return False
        lane.admit(request_id, size)
        return True

    def admit(self) -> list[tuple[int, msg.AnyRequest]]:
        """Give the free places to requests that queue, and return these."""
        admitted = []
        for lane in self._lanes:
            while lane.queue and lane.has_room:
                request_id, size = lane.queue.popitem(last=False)
                lane.admit(request_id, size)
                admitted.append((request_id, self._requests[request_id]))
        return admitted

    def queues(self, request_id: int) -> bool:
        """Whether a request still waits for a place."""
        return any(request_id in lane.queue for lane in self._lanes)

    def _lane(self, message: msg.AnyRequest) -> Lane:
        if isinstance(message, (msg.KvGet, msg.KvMultiGet, msg.KvWait)) and message.timeout_ms:
            return self._key_waits
        return (
            self._meetings if isinstance(message, (msg.Barrier, msg.NcclGet)) else self._operations
        )

    def sent(self, request_id: int) -> None:
        """It went to a server."""
        self._unsent.discard(request_id)

    def take(self, request_id: int) -> msg.AnyRequest | None:
        """Its answer came, or nobody waits for it any more; None if it was not there."""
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
        """Nobody waits for the answer any more."""
        if request_id in self._key_waits.admitted and request_id not in self._unsent:
            self._abandoned = self._ever_abandoned = True
        self.take(request_id)

    def received(self, frame_bytes: int) -> None:
        """So many bytes came from the server."""
        self._answered_bytes += frame_bytes

    def __iter__(self) -> Iterator[tuple[int, msg.AnyRequest]]:
        return iter(list(self._requests.items()))

    def without_answer(self, request_id: int, why: msg.Error) -> msg.Error:
        """What a request is told that never gets an answer. One that was sent may have been done: `why` is told
        of what came after it, and must not say that it certainly was not (`definite` in the table of errors), or
        somebody does it twice. For those that change nothing, or may be repeated, that makes no difference."""
        message, row = self._requests[request_id], info(why.code)
        harmless = not message.recorded or isinstance(message, msg.Join | msg.Leave | msg.Finished)
        if not row.definite or harmless or request_id in self._unsent:
            return why
        rejoin = row.retry is Retry.REJOIN
        return msg.Error(
            code=ErrorCode.SESSION_LOST if rejoin else ErrorCode.CONNECTION_LOST,
            message=f"{why.message}; `{message.op}` had been sent before, and may have been done",
            action=why.action or row.action,
        )

    def acknowledge(self) -> int:
        """All ids up to this one are answered: what a heartbeat tells the server."""
        self._answered = self._answered_bytes = 0
        return next(iter(self._requests), self._last + 1) - 1

    def heartbeat(self) -> msg.Heartbeat:
        """Tell the server what it may forget. Each one says all of it, so a lost one does no harm."""
        acknowledged, self._abandoned = self.acknowledge(), False
        if self._newest_recorded <= acknowledged and not self._ever_abandoned:
            return msg.Heartbeat(acknowledged=acknowledged)
        pending = [request_id for lane in self._lanes for request_id in lane.admitted]
        return msg.Heartbeat(acknowledged=acknowledged, settled=self._last, pending=pending)

    @property
    def server_may_be_full(self) -> bool:
        """After a reconnect: heartbeats may be lost, and a restart brings back replies that were forgotten."""
        return self._recorded >= ACKNOWLEDGE_EVERY or self._ever_abandoned

    @property
    def acknowledgement_due(self) -> bool:
        """So many answers came since the last heartbeat that the server's window fills up."""
        return (
            self._abandoned
            or self._answered >= ACKNOWLEDGE_EVERY
            or self._answered_bytes >= ACKNOWLEDGE_BYTES
        )


SLOW_S = 0.15
"""With a shorter round trip a reconnect fits into the server's usual grace of 1 s."""

SAMPLES = 3
"""The round trip is the shortest of so many, since one slow answer may only mean a busy server."""


class RoundTrip:
    """How slow the link is. Hellos and heartbeats measure it: TCP's own figure ends at the first proxy."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self.slow_s = 0.0
        """The round trip, or 0 if the link is not known to be slow."""

    @property
    def slow_ms(self) -> int:
        """For the wire."""
        return round(self.slow_s * 1000)

    def measured(self, took_s: float) -> bool:
        """Take a sample. True if a heartbeat should follow now, to confirm it or to tell the server of a change."""
        self._samples.append(took_s)
        shortest_s = min(self._samples)
        if len(self._samples) == 1:
            return shortest_s >= SLOW_S
        before_s, self.slow_s = self.slow_s, shortest_s if shortest_s >= SLOW_S else 0.0
        return bool(before_s) != bool(self.slow_s)


class Heartbeats:
    """The heartbeats of one connection.

    One is due every third of the lease. Half a lease without an answer means that the connection is
    dead in one direction at least; the other half is left for a new one.
    """

    def __init__(self) -> None:
        self.due_at: float | None = None
        self.asked_at = 0.0
        """When the heartbeat was sent whose answer is waited for, or came last."""
        self._lease_s = 0.0
        self._waiting: tuple[int, float] | None = None

    def start(self, now: float, lease_s: float, rng: random.Random) -> None:
        """A connection was welcomed."""
        self._lease_s, self._waiting = lease_s, None
        # The phase is random, so that the heartbeats of a whole world do not come together.
        self.due_at = now + lease_s / 3 * rng.uniform(0.5, 1.0)

    def stop(self) -> None:
        """The connection is gone."""
        self.due_at = self._waiting = None

    @property
    def answer_s(self) -> float:
        """Patience for an answer."""
        return self._lease_s / 2

    @property
    def overdue_at(self) -> float | None:
        """When the connection must be given up if no answer comes."""
        return None if self._waiting is None else self._waiting[1] + self.answer_s

    @property
    def next_at(self) -> float | None:
        """When the session must look again: the next one is due, or patience is over."""
        overdue_at = self.overdue_at
        if self.due_at is None or overdue_at is None:
            return self.due_at
        return min(self.due_at, overdue_at)

    def sent(self, now: float, request_id: int) -> None:
        """A heartbeat was sent."""
        self.due_at = now + self._lease_s / 3
        if self._waiting is None:
            self._waiting = (request_id, now)
            self.asked_at = now

    def answered(self, request_id: int) -> bool:
        """True if the reply belongs to the heartbeat that is waited for."""
        if self._waiting is None or self._waiting[0] != request_id:
            return False
        self._waiting = None
        return True
