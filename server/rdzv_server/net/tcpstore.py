"""Ports and connections for torch's TCPStore clients. The core parses their bytes.

A port listens before the core learns its number, so no worker can connect too early.
"""

import asyncio
import contextlib
import errno
import socket
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Container, Iterator
from functools import partial
from itertools import chain

from msgspec import Struct

from rdzv_proto import limits
from rdzv_server.core import events
from rdzv_server.core.state import payers
from rdzv_server.net.abortable import Abortable
from rdzv_server.net.accept import Acceptor, Reporter, SharedTurns
from rdzv_server.net.admission import Admission
from rdzv_server.net.backlog import Room
from rdzv_server.net.connection import Host
from rdzv_server.net.listen import bind
from rdzv_server.net.pacing import NO_RUN, UNREAD_BYTES_MAX
from rdzv_server.net.stream import Stream, discard

SLICE_BYTES = 32 * 1024
"""One step gets this much input. One read can bring eight times as much."""

HELLO_BYTES = 5
"""A hello consists of an operation code and torch's magic number."""

BIND_ATTEMPTS = 8
"""A port that is free on one address may be taken on another, so several ports are tried."""

USED_PORTS_MAX = 512
"""Beyond this many closed ports, the oldest is used again. Closed connections keep a port from the
system for minutes, so a run that takes a new one for each generation could take all of the host's.
"""

_NOFILE_ADVICE = " (raise the limit of open files of rdzv-server)"


class StoreConnection(Stream):
    """The server's end of a TCPStore connection. `listener` identifies the store."""

    # This allows the largest batch of answers, and some wake-ups beside it.
    write_bytes_max = limits.STORE_ANSWER_BYTES_MAX + (1 << 20)

    def __init__(self, host: Host, conn: int, listener: int) -> None:
        super().__init__(host.pace, host.report, conn)
        self._host = host
        self.listener = listener
        self.greeted = False
        self.share = host.pace.share(NO_RUN)
        """This becomes the share of its run's stores. A run can have many of them at once."""
        self._rest = bytearray()
        """This input waits for its turn."""
        self._paused = False
        """The core has requests left, which come before `_rest`."""
        self._parser_bytes = 0
        """The memory of the input that the core holds for it."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        host = self._host
        host.connected(self)
        host.handle(events.StoreOpened(self.conn, self.listener, self.peer_host))
        self._pace.flush()
        if (client := host.core.tables.store_clients.get(self.conn)) is not None:
            self.share = self._pace.share(payers.beside(client.store.run_id, "stores"))
            self.belong_to(host.backlogs.of(client.store.run_id, self.share, stores=True))

    def data_received(self, data: bytes) -> None:
        if self._closing:
            discard(self._transport, data)
            return
        waited = self._is_waiting  # If so, the loop had already read this.
        if (
            not waited
            and len(data) <= SLICE_BYTES
            and self._pace.left_s(self.share) > 0
            and self._full_room() is None
        ):
            self._handle(data)
        else:
            self._rest += data
            self.count_input(len(self._rest) + self._parser_bytes)
        if self._is_waiting and not waited and self._transport is not None and not self._closing:
            self._transport.pause_reading()
            self._pace.defer(self.share, self.resume)

    @property
    def patient(self) -> bool:
        """torch never reconnects, so a cut ends the worker."""
        return self.unsent_bytes <= UNREAD_BYTES_MAX

    @property
    def _is_waiting(self) -> bool:
        return self._paused or bool(self._rest)

    def resume(self) -> None:
        room = self._full_room()
        if room is None or self._closing:
            self._slice()
            return
        # The hello has a deadline and no answer, so it does not wait.
        for _ in range(min(HELLO_BYTES, len(self._rest))):
            if self._rest and not self.greeted:
                self._handle(bytes([self._rest.pop(0)]))
        if self._is_waiting:
            self._pace.slow_peers.frame_complete(self)  # This wait is not the peer's fault.
            room.wait(self._slice)
        else:
            self._slice()

    def _full_room(self) -> Room | None:
        """Return the room that the next requests must wait for, if any."""
        backlog = self.backlog
        return backlog.unsent if backlog is not None and backlog.unsent.full else None

    def _slice(self) -> None:
        part = b"" if self._paused else bytes(self._rest[:SLICE_BYTES])
        del self._rest[: len(part)]
        if self._closing:
            return
        self._handle(part)
        if self._is_waiting:
            self._pace.defer(self.share, self.resume)
        elif self._transport is not None and not self._closing:
            self._transport.resume_reading()

    def _handle(self, data: bytes) -> None:
        host, pace = self._host, self._pace
        began = pace.begin()
        host.handle(events.StoreReceived(self.conn, data))
        self._paused = host.core.store_paused(self.conn)
        unfinished, self._parser_bytes = host.core.store_unfinished(self.conn)
        if unfinished and not self._paused:
            pace.slow_peers.half_frame(self, fresh=unfinished < len(data))
        else:
            pace.slow_peers.frame_complete(self)
        self.count_input(len(self._rest) + self._parser_bytes)
        if not self.greeted and host.core.store_greeted(self.conn):
            self.greeted = True
            host.admission.greeted(self)
        now = pace.now()
        pace.charge(self.share, now - began)
        if now >= pace.flush_at:
            pace.flush()

    def _drop_input(self) -> None:
        super()._drop_input()
        self._rest.clear()

    def connection_lost(self, exc: Exception | None) -> None:
        self._release()
        self.share.cancel(self.resume)
        if self.backlog is not None:
            self.backlog.cancel(self._slice)
        self._host.disconnected(self, "connection closed")


class StorePorts(Struct, frozen=True):
    """The address and the range of ports on which stores may listen."""

    host: str = "127.0.0.1"
    low: int = 0
    """Zero allows any free port."""
    high: int = 0
    shard: int = 0
    shards: int = 1

    @property
    def own(self) -> range:
        """This server may have led another shard, whose workers can still come to its ports."""
        return range(self.low + self.shard, self.high + 1, self.shards)

    def in_order(self, first: int) -> Iterator[int]:
        """Ports rotate, so that late clients of an ended store do not reach a new one."""
        start = bisect_left(self.own, first)
        return chain(self.own[start:], self.own[:start])


class NoPortError(Exception):
    """No port can be opened. The message is shown to the operator and to waiting nodes."""


class _Listener(Struct, frozen=True):
    sockets: list[socket.socket]
    acceptor: Acceptor


class StoreListeners:
    """The open store ports. Each takes a descriptor, and counts in `admission`.

    `protocol` creates a connection, given its listener's number. `shut_out` gets that number and a
    host, and returns True if the host's connection can be closed at once.
    """

    def __init__(
        self,
        ports: StorePorts,
        protocol: Callable[[int], Abortable],
        admission: Admission,
        report: Reporter,
        shut_out: Callable[[int, str], bool] = lambda listener, host: False,
    ) -> None:
        self._ports, self._shut_out = ports, shut_out
        self._protocol = protocol
        self._admission = admission
        self._report = report
        self._next, self._turns = ports.low, SharedTurns()
        self._open: dict[int, _Listener] = {}
        self._used: deque[int] = deque()
        """The closed ports that the system had chosen, oldest first."""

    def open(self, listener: int, avoid: Container[int] = ()) -> int:
        """Open a port and return its number. Raises NoPortError if ports or descriptors ran out."""
        if self._admission.full:
            raise NoPortError(
                f"the server has {self._admission.connections} connections and store ports, "
                f"which is its limit{_NOFILE_ADVICE}"
            )
        sockets = self._bind(avoid)
        # A TCPStore client would not understand a refusal, so none is sent.
        acceptor = Acceptor(
            sockets, partial(self._protocol, listener), self._admission, self._report,
            turns=self._turns, shut_out=partial(self._shut_out, listener),
        )  # fmt: skip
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
        """Close a port but keep its connections. Unknown listeners are ignored."""
        entry = self._open.pop(listener, None)
        if entry is None:
            return
        if not self._ports.low:
            self._used.append(entry.sockets[0].getsockname()[1])
        entry.acceptor.stop()
        for sock in entry.sockets:
            self._admission.closed(sock)

    def close_all(self) -> None:
        for listener in list(self._open):
            self.close(listener)

    def _bind(self, avoid: Container[int]) -> list[socket.socket]:
        ports = self._ports
        if not ports.low:
            return self._bind_any(avoid)
        for port in ports.in_order(self._next):
            if port in avoid:
                continue
            try:
                sockets = bind(ports.host, port)
            except OSError as error:
                if error.errno in (errno.EADDRINUSE, errno.EACCES):
                    continue
                raise NoPortError(_reason(error)) from None
            self._next = port + 1
            return sockets
        part = f" that belong to shard {ports.shard}" if ports.shards > 1 else ""
        raise NoPortError(
            f"all {len(ports.own)} ports of --store-ports {ports.low}-{ports.high}{part} are in "
            "use; each live run with worker_store=server needs one"
        )

    def _bind_any(self, avoid: Container[int]) -> list[socket.socket]:
        while len(self._used) > USED_PORTS_MAX:
            if (port := self._used.popleft()) not in avoid:
                with contextlib.suppress(OSError):  # Another program may have it by now.
                    return bind(self._ports.host, port)
        reason = "the system offers only ports that other jobs still use"
        for left in reversed(range(BIND_ATTEMPTS)):
            try:
                sockets = bind(self._ports.host, 0)
                port = sockets[0].getsockname()[1]
                # Late clients of an ended store may come to its port, so that is the last resort.
                if port not in avoid and not (left and port in self._used):
                    return sockets
                for sock in sockets:
                    sock.close()
            except OSError as error:
                reason = _reason(error)
                if error.errno != errno.EADDRINUSE:
                    break
        raise NoPortError(reason)


def _reason(error: OSError) -> str:
    text = error.strerror or str(error)
    if error.errno in (errno.EMFILE, errno.ENFILE):
        text += _NOFILE_ADVICE
    return text
