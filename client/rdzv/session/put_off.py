"""Keeps a join that the server has put off, because an earlier job still has the run."""

from msgspec.structs import replace

from rdzv.session.events import Answered, Event
from rdzv.session.inflight import InFlight
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode


class PutOffJoin:
    """At most one join waits here. Its request stays in flight meanwhile."""

    def __init__(self, in_flight: InFlight) -> None:
        self._in_flight = in_flight
        self._request_id = 0
        self.due_at: float | None = None
        self._told = ""
        """The reason that the user was last given for this join."""

    def begin(self, now: float, request_id: int, reply: msg.Error) -> list[Event]:
        """Keep the join, and charge the pause to its timeout."""
        join = self._in_flight.get(request_id)
        if not isinstance(join, msg.Join):
            return []
        if join.timeout_ms is not None:
            left_ms = max(0, join.timeout_ms - reply.retry_after_ms)
            self._in_flight.amend(request_id, replace(join, timeout_ms=left_ms))
        is_news = (self._request_id, self._told) != (request_id, reply.message)
        self._request_id, self._told = request_id, reply.message
        self.due_at = now + reply.retry_after_ms / 1000
        if any(one > request_id and isinstance(ask, msg.Join) for one, ask in self._in_flight):
            return self.supersede()
        text = f"{reply.message}; this node waits, in case that job is stopping or has died"
        return [msg.Notice(message=text)] if is_news else []

    def supersede(self) -> list[Event]:
        """Give way to a newer join. If this one came again, it would replace that one."""
        is_waiting, self.due_at = self.due_at is not None, None
        if not is_waiting or self._in_flight.take(self._request_id) is None:
            return []
        text = "a newer join from this node replaced this one"
        return [Answered(self._request_id, msg.Error(code=ErrorCode.SUPERSEDED, message=text))]

    def take_due(self, now: float) -> tuple[int, msg.AnyRequest] | None:
        """Return the join if it is time to repeat it, and its caller still waits."""
        if self.due_at is None or now < self.due_at:
            return None
        self.due_at, join = None, self._in_flight.get(self._request_id)
        return None if join is None else (self._request_id, join)
