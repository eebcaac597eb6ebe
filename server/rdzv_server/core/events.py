"""Events go into the core, and effects come out of it.

The network layer turns bytes into events and executes the effects in the order given.
Most are structs, which are cheap to create. A dataclass keeps the data of users out of its `repr`.
"""

from dataclasses import dataclass, field
from typing import Literal

from msgspec import Struct

from rdzv_proto.auth import Grant
from rdzv_proto.messages import AnyPush, AnyReply, AnyRequest, Goodbye, HelloNode


class Opened(Struct, frozen=True):
    """A connection was accepted and sent a valid preamble."""

    conn: int
    """The network layer assigns this id and never reuses it."""
    peer_host: str = ""
    local_host: str = ""
    """The server's own address on this connection."""


class VersionAgreed(Struct, frozen=True):
    """A connection has agreed on a protocol version. This comes before its hello."""

    conn: int
    version: int


class Authenticated(Struct, frozen=True):
    """A client has proved its identity. This comes before its hello.

    A connection that never gets this event has all rights.
    """

    conn: int
    grant: Grant
    names: tuple[str, ...] | None = None
    """The names in the client's certificate, or None if no certificate was required."""
    key: str = ""
    """The key id of its token, if it has one."""


class AuthFailed(Struct, frozen=True):
    """A client failed authentication, or left when it was asked for a token."""

    hello: HelloNode | None = None
    """The hello, if it came from a node. Nothing in it is proven."""
    peer_host: str = ""
    reason: str = ""


class CertificateRefused(Struct, frozen=True):
    """A TLS handshake failed for the client's certificate. Only the address tells who that was."""

    peer_host: str
    reason: str


class TokensRemoved(Struct, frozen=True):
    """A reload has removed the tokens with these key ids."""

    keys: frozenset[str]


class WakeMore(Struct, frozen=True):
    """A run in `Tables.waking` has time for the next portion of its waits.

    Until it has left that table, the caller must hold back all its requests but heartbeats. So the
    portions together act like one step.
    """

    run: str


class PeerActive(Struct, frozen=True):
    """A peer whose input is paused has read some output, which shows that it is alive."""

    conn: int


class StorageTrouble(Struct, frozen=True):
    """The storage cannot be written. An empty reason means that it has recovered."""

    reason: str


class ProcessHealth(Struct, frozen=True):
    """Problems of the server process. The core only shows them in its status."""

    log_lost: int = 0
    log_trouble: str = ""
    starved: str = ""
    damaged: bool = False
    reload_failing: bool = False


class AcceptBacklog(Struct, frozen=True):
    """The server fell behind with accepting connections or reading their hellos, or caught up."""

    behind: bool


class Received(Struct, frozen=True):
    """A request arrived."""

    conn: int
    request_id: int
    message: AnyRequest


class SocketClosed(Struct, frozen=True):
    """A socket is gone. `Lost` follows in its run's turn, or never if the peer keeps its lease."""

    conn: int


class Lost(Struct, frozen=True):
    """A connection was closed by the peer or by the network layer."""

    conn: int
    reason: str = "connection closed"


class ListenerOpened(Struct, frozen=True):
    """An `OpenListener` succeeded."""

    listener: int
    port: int


class ListenerFailed(Struct, frozen=True):
    """An `OpenListener` failed."""

    listener: int
    reason: str


class StoreOpened(Struct, frozen=True):
    """A TCPStore client connected to a store's port, or sent its hello to the main port."""

    conn: int
    """It comes from the same sequence as `Opened.conn`."""
    listener: int
    """The main port is listener 0."""
    peer_host: str = ""


@dataclass(slots=True)
class StoreReceived:
    """A TCPStore client sent data."""

    conn: int
    data: bytes = field(repr=False)


class StoreLost(Struct, frozen=True):
    """A TCPStore client disconnected."""

    conn: int


ConnectionEvent = (
    Opened | VersionAgreed | Authenticated | AuthFailed | PeerActive | SocketClosed | Lost
)
ProcessEvent = (
    AcceptBacklog | CertificateRefused | StorageTrouble | ProcessHealth | TokensRemoved | WakeMore
)
StoreEvent = StoreReceived | StoreOpened | StoreLost | ListenerOpened | ListenerFailed
Event = Received | ConnectionEvent | ProcessEvent | StoreEvent


class Send(Struct, frozen=True):
    """Send one message on one connection."""

    conn: int
    request_id: int
    message: AnyReply | AnyPush


class Broadcast(Struct, frozen=True):
    """Send the same push on many connections; it is encoded once."""

    conns: tuple[int, ...]
    message: AnyPush
    topic: tuple[str, str] | None = None
    """If this is still unsent, a later broadcast with the same topic makes it needless."""


class Release(Struct, frozen=True):
    """Send the same reply to many waiting requests; it is encoded once."""

    to: tuple[tuple[int, int], ...]
    """(connection, request id), in the order in which they are written."""
    message: AnyReply


class Close(Struct, frozen=True):
    """Close a connection, after sending the goodbye if there is one."""

    conn: int
    goodbye: Goodbye | None = None
    had_session: bool = True
    """Without a session, the end depends on nothing that must be stored first."""


class OpenListener(Struct, frozen=True):
    """Open a port for a workers' store, and answer with `ListenerOpened` or `ListenerFailed`."""

    listener: int
    """The core assigns one id to each store, and asks with it again after a failure."""
    avoid: frozenset[int] = frozenset()
    """The workers of other jobs still take these ports for their own store, or need them again."""


class CloseListener(Struct, frozen=True):
    """Stop accepting on a store's port. Open connections stay open."""

    listener: int


@dataclass(slots=True)
class StoreSend:
    """Answer a TCPStore client."""

    conn: int
    data: bytes = field(repr=False)


class StoreClose(Struct, frozen=True):
    """Flush and close a TCPStore client's connection."""

    conn: int
    refused: bool = False
    """It has broken a rule or a limit, and counts in no quota any more."""


@dataclass(slots=True)
class Persist:
    """Store these records durably before executing any later effect."""

    changes: dict[bytes, bytes | None] = field(repr=False)
    """A value of None deletes the record."""


Level = Literal["debug", "info", "warning", "error"]


class Report(Struct, frozen=True):
    """Write one line to the log."""

    event: str
    level: Level = "info"
    run: str = "-"
    node: str = "-"
    fence: str = "-"
    fields: dict[str, str | int | float] = {}


Effect = (
    Persist | Send | Broadcast | Release | Close | Report | OpenListener | CloseListener | StoreSend
    | StoreClose
)  # fmt: skip
