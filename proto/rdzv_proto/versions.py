"""Describes each protocol version: which messages it has, and which of them differ.

The core and the client session only know the messages of the newest version. The codec converts
older forms up when they arrive and down when they leave.

A version may only grow (see `messages.py`). Removing a field, changing its meaning, or adding a
message that an older peer must not get needs a new version. The handshake messages are the same in
all versions, because they are sent before the sides have agreed on one.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from rdzv_proto import PROTOCOL_VERSION
from rdzv_proto import messages as msg

OPENING: tuple[type[msg.Message], ...] = (
    msg.HelloNode,
    msg.HelloWorker,
    msg.HelloAdmin,
    msg.Authenticate,
    msg.Welcome,
    msg.Error,
    msg.Goodbye,
)
"""The messages that may be sent before both sides have agreed on a version."""


@dataclass(frozen=True)
class Form:
    """The form of a message in a version where it differs from `messages.py`."""

    wire: type[msg.Message]
    """The type on the wire. It has the same `op`."""
    up: Callable[[Any], msg.Message]
    """Converts the wire type to the current message, which must be within its bounds."""
    down: Callable[[Any], msg.Message]
    """Converts the current message to the wire type."""


@dataclass(frozen=True)
class Version:
    """One version of the protocol, with its messages by `op`. An incomplete one is a ValueError."""

    number: int
    requests: Mapping[str, type[msg.Message]]
    replies: Mapping[str, type[msg.Message]]
    pushes: Mapping[str, type[msg.Message]]
    forms: Mapping[type[msg.Message], Form] = field(default_factory=dict)
    """The messages that differ in this version."""

    def __post_init__(self) -> None:
        messages = self.messages
        for kind in OPENING:
            if messages.get(kind.op) is not kind or kind in self.forms:
                raise ValueError(f"version {self.number}: {kind.op} must not differ by version")
        for op, kind in self.requests.items():
            answer = getattr(kind, "answer", None)
            if answer not in self.replies:
                raise ValueError(f"version {self.number} has {op} but not its answer {answer}")
        for kind, form in self.forms.items():
            if messages.get(kind.op) is not kind or form.wire.op != kind.op:
                raise ValueError(f"version {self.number}: {kind.op} does not match its form")

    @property
    def messages(self) -> dict[str, type[msg.Message]]:
        return {**self.requests, **self.replies, **self.pushes}

    def wire(self, kind: type[msg.Message]) -> type[msg.Message]:
        """Return the type that represents a message on the wire."""
        form = self.forms.get(kind)
        return kind if form is None else form.wire


V1 = Version(1, msg.REQUESTS, msg.REPLIES, msg.PUSHES)

NEWEST = V1
assert NEWEST.number == PROTOCOL_VERSION
