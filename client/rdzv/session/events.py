"""The events that a session reports to its driver."""

import enum

from msgspec import Struct

from rdzv_proto.messages import AnyReply, NcclRevoked, Notice, Progress, View


class SessionState(enum.Enum):
    """The connection state of a session."""

    CONNECTED = "connected"
    SUSPENDED = "suspended"
    """There is no connection, but the lease may still be valid."""
    OVER = "over"
    """The session was fenced, refused or closed, or it timed out. This is final."""


class Answered(Struct, frozen=True):
    """A request has received its reply, which may be an `Error`."""

    request_id: int
    reply: AnyReply


class StateChanged(Struct, frozen=True):
    """The session became connected, suspended or over."""

    state: SessionState
    reason: str
    away_s: float = 0.0
    """The length of the outage after a reconnect, or 0 on first contact."""


class ServerUnreachable(Struct, frozen=True):
    """There is still no connection. This is emitted at most every five seconds."""

    elapsed_s: float
    limit_s: float
    reason: str


Event = Answered | StateChanged | ServerUnreachable | View | Progress | Notice | NcclRevoked
