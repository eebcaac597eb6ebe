"""Ports for the workers' stores: opened and closed as the core asks, and who connects to them.

A port is bound and listens before the core hears of it, so that no worker comes too early; the kernel
queues them until the loop accepts.

One TCPStore client's connection. The core reads the bytes; this only moves them.

The side of the server that TCPStore clients see: their ports and their connections.
"""

import asyncio
import errno
import socket
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from rdzv_proto import limits
from rdzv_server.core import events
from rdzv_server.core.coordinator import Coordinator
from rdzv_server.net.accept import Acceptor, Reporter
from rdzv_server.net.admission import Admission
from rdzv_server.net.backlog import SMALL_BYTES_MAX, Room
from rdzv_server.net.listen import bind
from rdzv_server.net.stream import Peer

if TYPE_CHECKING:
    from rdzv_server.net.server import Server


SLICE_BYTES = 32 * 1024
"""Of input that are done in one turn of the loop: a thousand of the smallest requests, about 5 ms. One read may
bring eight times as much."""

HELLO_BYTES = 5
"""An operation and torch's magic number."""


class StoreConnection(Peer):
    """The server's end of one connection of a TCPStore client.

    Args:
        server: whom bytes go to.
        conn: its number, never reused.
        listener: which store it wants; 0 is the one at the main port.
    """

    # One batch of answers at its largest, and room for wakes beside it.
    write_bytes_max = limits.STORE_ANSWER_BYTES_MAX + (1 << 20)

    def __init__(self, server: "Server", conn: int, listener: int) -> None:
        super().__init__(server, conn)
        self.listener = listener
        self.greeted = False
        """Its hello was good."""
        self.share = server.turns.share(f"store {listener}")
        self._rest = bytearray()
        """Read, and waits for its turn."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """A client connected."""
        super().connection_made(transport)
        self._server.stores.opened(self)
        self.backlog = self._server.backlog_of(self)

    def data_received(self, data: bytes) -> None:
        """Bytes came."""
        if self._closing:
            return
        if self._rest:  # read before it was held
            self._rest += data
        elif (
            len(data) <= SLICE_BYTES
            and self._server.turns.left_s(self.share) > 0
            and self._full_room() is None
        ):
            self._do(data)
        else:
            self._rest += data
            if self._transport is not None:
                self._transport.pause_reading()
            self._server.next_turn(self)

    def go_on(self) -> None:
        """Its next turn has come."""
        room = self._full_room()
        if room is None or self._closing:
            self._slice()
            return
        # The hello has a deadline and no answer, so it does not wait.
        for _ in range(min(HELLO_BYTES, len(self._rest))):
            if not self.greeted:
                self._do(bytes([self._rest.pop(0)]))
        if self._rest:
            room.wait(self._has_room)
        else:
            self._slice()

    def _full_room(self) -> Room | None:
        """The room that its next requests must wait for, if any."""
        backlog = self.backlog
        if backlog is None:
            return None
        if backlog.unsent.full:
            return backlog.unsent
        return backlog.unstored if backlog.unstored.full else None

    def _has_room(self) -> None:
        """It is first in one room. The other one may have filled meanwhile."""
        assert self.backlog is not None, "it waited without a backlog"
        for room in (self.backlog.unsent, self.backlog.unstored):
            if room.exceeded:
                room.wait(self._has_room)
                return
        self._slice()

    def _slice(self) -> None:
        part = bytes(self._rest[:SLICE_BYTES])
        del self._rest[:SLICE_BYTES]
        if self._closing:
            self._rest.clear()
            return
        self._do(part)
        if self._rest:
            self._server.next_turn(self)
        elif self._transport is not None and not self._closing:
            self._transport.resume_reading()

    def _do(self, data: bytes) -> None:
        server = self._server
        began = server.begin()
        server.stores.received(self, data)
        now = server.now()
        self.share.left_s -= now - began
        if now >= server.flush_at:
            server.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        """End of stream, reset, or cut by us."""
        self._gone()
        if self.backlog is not None:
            self.backlog.unsent.cancel(self._has_room)
            self.backlog.unstored.cancel(self._has_room)
        self._server.stores.lost(self)


TRIES = 8
"""With several addresses, a free port of the first may be taken on another; then the next is tried."""

RAISE = " (raise the limit of open files of rdzv-server)"


@dataclass(frozen=True)
class StorePorts:
    """Where stores may listen."""

    host: str = "127.0.0.1"
    low: int = 0
    """0: any free port."""
    high: int = 0


class NoPortError(Exception):
    """There is no port; the text is for the operator and for the nodes that wait."""


@dataclass(frozen=True)
class _Listener:
    sockets: list[socket.socket]
    acceptor: Acceptor


class StoreListeners:
    """The open ports.

    Args:
        ports: where they may be.
        protocol: makes a connection's end, given the listener's number.
        admission: the books of all connections; a port takes a descriptor too, and counts in them.
        report: writes to the log.
    """

    def __init__(
        self,
        ports: StorePorts,
        protocol: Callable[[int], StoreConnection],
        admission: Admission,
        report: Reporter,
    ) -> None:
        self._ports = ports
        self._protocol = protocol
        self._admission = admission
        self._report = report
        self._next = ports.low
        self._open: dict[int, _Listener] = {}

    def open(self, listener: int) -> int:
        """Listen.

        Returns:
            The port.

        Raises:
            NoPortError: none is free, or the process has too many descriptors.
        """
        if self._admission.full:
            raise NoPortError(
                f"the server has {self._admission.connections} connections and store ports, as many "
                f"as it may have{RAISE}"
            )
        sockets = self._bind()
        # A TCPStore client would not understand why it is turned away: nothing is sent.
        acceptor = Acceptor(
            sockets, partial(self._protocol, listener), self._admission, self._report
        )
        try:
            acceptor.start()
        except OSError as error:
            acceptor.stop()
            raise NoPortError(_reason(error)) from None
        for sock in sockets:
            self._admission.hold(sock)
        self._open[listener] = _Listener(sockets, acceptor)
        port: int = sockets[0].getsockname()[1]
        return port

    def close(self, listener: int) -> None:
        """Take no new connections. Unknown numbers are fine."""
        entry = self._open.pop(listener, None)
        if entry is None:
            return
        entry.acceptor.stop()
        for sock in entry.sockets:
            self._admission.closed(sock)

    def close_all(self) -> None:
        """The server ends."""
        for listener in list(self._open):
            self.close(listener)

    def _bind(self) -> list[socket.socket]:
        ports = self._ports
        if not ports.low:
            return self._bind_any()
        count = ports.high - ports.low + 1
        for step in range(count):
            # The port that was used longest ago: late clients of an ended store find nobody.
            port = ports.low + (self._next - ports.low + step) % count
            try:
                sockets = bind(ports.host, port)
            except OSError as error:
                if error.errno in (errno.EADDRINUSE, errno.EACCES):
                    continue
                raise NoPortError(_reason(error)) from None
            self._next = port + 1
            return sockets
        raise NoPortError(
            f"all {count} ports of --store-ports {ports.low}-{ports.high} are in use; each live "
            "run with worker_store=server needs one"
        )

    def _bind_any(self) -> list[socket.socket]:
        reason = ""
        for _ in range(TRIES):
            try:
                return bind(self._ports.host, 0)
            except OSError as error:
                reason = _reason(error)
                if error.errno != errno.EADDRINUSE:
                    break
        raise NoPortError(reason)


def _reason(error: OSError) -> str:
    text = error.strerror or str(error)
    if error.errno in (errno.EMFILE, errno.ENFILE):
        text += RAISE
    return text


class StoreSide:
    """Ports and connections of all stores.

    Args:
        server: what they belong to.
        core: who reads their bytes.
        admission: the books of all connections.
        ports: where stores may listen.
    """

    def __init__(
        self, server: "Server", core: Coordinator, admission: Admission, ports: StorePorts
    ) -> None:
        self._server = server
        self._core = core
        self._admission = admission
        self._connections: dict[int, StoreConnection] = {}
        self._listeners = StoreListeners(ports, self.protocol, admission, server.lines.tell)

    def protocol(self, listener: int) -> StoreConnection:
        """The end of a new client's connection."""
        return StoreConnection(self._server, self._server.next_conn(), listener)

    def close_all(self) -> None:
        """The server ends."""
        self._listeners.close_all()
        for connection in list(self._connections.values()):
            connection.finish()

    # --- from connections ---------------------------------------------------------------------

    def opened(self, connection: StoreConnection) -> None:
        """A client connected."""
        self._server.count(1)
        self._connections[connection.conn] = connection
        self._server.handle(
            events.StoreOpened(connection.conn, connection.listener, connection.peer_host)
        )
        self._server.flush()

    def received(self, connection: StoreConnection, data: bytes) -> None:
        """Bytes came."""
        self._server.handle(events.StoreReceived(connection.conn, data), connection)
        if not connection.greeted and self._core.store_greeted(connection.conn):
            connection.greeted = True
            self._admission.greeted(connection)

    def lost(self, connection: StoreConnection) -> None:
        """A client is gone."""
        self._connections.pop(connection.conn, None)
        self._admission.closed(connection)
        self._server.count(-1)
        self._server.handle(events.StoreLost(connection.conn))
        self._server.flush()

    # --- from the core ------------------------------------------------------------------------

    def execute(self, effect: events.CloseListener | events.StoreSend | events.StoreClose) -> None:
        """What the core wants."""
        match effect:
            case events.StoreSend(conn, data):
                connection = self._connections.get(conn)
                if connection is None:
                    return
                if len(data) > SMALL_BYTES_MAX:
                    connection.send_counted(data)
                else:
                    connection.send(data)
            case events.StoreClose(conn):
                connection = self._connections.get(conn)
                if connection is not None:
                    connection.finish()
            case events.CloseListener(listener):
                self._listeners.close(listener)

    def listen(self, listener: int) -> events.ListenerOpened | events.ListenerFailed:
        """Open a port."""
        try:
            return events.ListenerOpened(listener, self._listeners.open(listener))
        except NoPortError as error:
            return events.ListenerFailed(listener, str(error))
