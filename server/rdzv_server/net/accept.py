"""Accepts connections as far as `Admission` allows. The rest wait in the listen backlog.

The loop's own `create_server` has no limit. When descriptors run out, asyncio logs thousands of
lines a second, and uvloop silently closes new connections. This module never spins: it watches a
listening socket only while it could take a connection.
"""

import asyncio
import contextlib
import errno
import math
import resource
import select
import socket
import ssl
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

from rdzv_server.net.abortable import Abortable
from rdzv_server.net.admission import EVICT_AFTER_S, Admission, Stage
from rdzv_server.net.listen import host_of, shown
from rdzv_server.net.pacing import Pace
from rdzv_server.net.peek import CLOSED, Peek, peek
from rdzv_server.net.tls_transport import TlsTransport, Verifiers
from rdzv_server.tls import TLS_HEADER_BYTES

ACCEPTS_PER_TURN = 16
"""This is about 2 ms of work. Then established connections get a turn.

In a flood, each accept evicts the oldest of at least 64 openings. A connection therefore survives
the four turns of the loop that it takes to read its hello, however long they are.
"""

STRANGERS_PER_ACCEPT = 16
"""Closing this many connections at once costs about as much as serving one."""

TLS_ACCEPTS_PER_TURN = 8
"""The first half of a handshake often follows at once, so this is up to 10 ms of work."""

TLS_HANDSHAKES_MAX = 64
"""Each handshake costs up to 1.35 ms of CPU, so this many keep a core busy even if clients are 100
ms away. While 1,200 clients connect, members wait up to 35 ms, or 730 ms without a limit.
"""

HANDSHAKE_S = 5.0
"""A TLS handshake may take as long as a hello, so a silent peer is dropped just as soon."""

RETRY_S = 0.1
"""Without room, check again after this long. An opening may then be old enough to evict."""

BEHIND_S = 2 * RETRY_S
"""The listen backlog counts as empty after this long without a sign of waiting connections."""

TURNED_AWAY_S = 12.0
"""A turned-away client counts as waiting for this long. It may first try two dead servers."""

FLOOD_RETRY_S = 0.005
"""This replaces `RETRY_S` during a flood, when openings can be evicted much sooner."""

TLS_HANDSHAKE = 0x16
"""This is the first byte of a handshake record."""

TURN_AWAY_PAUSE_S = 0.05
"""The pause after a turn of refusals keeps a flood from taking the whole core. 1,280 refusals a
second cost 4 % of a core and empty one full backlog in about 3 s.
"""

DRAIN_BYTES = 1 << 16
"""Input is read before a refusal. Closing a socket with unread input sends a reset, and the client
might miss the reason.
"""

EXHAUSTED_PAUSE_S = 0.5
"""Accepting pauses this long without descriptors or memory. It must recover within a second."""

_CONNECTION_ERRORS = frozenset(
    {
        errno.ECONNABORTED, errno.EPROTO, errno.EPERM, errno.ENETDOWN, errno.ENOPROTOOPT,
        errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.EOPNOTSUPP, errno.ENETUNREACH, errno.ETIMEDOUT,
    }
)  # fmt: skip
"""These errors concern one connection and not the listening socket. See accept(2)."""

_TCP_CLOSED = (7, 8)
"""Linux's TCP_CLOSE and TCP_CLOSE_WAIT, which follow the peer's RST and FIN."""

Reporter = Callable[[str, str, Mapping[str, object]], None]
"""Writes a rate-limited log line, given its event, level and fields."""


async def first_connection(sockets: Sequence[socket.socket]) -> None:
    """Wait until one of these listening sockets has a connection, and leave it in the backlog."""
    loop, arrived = asyncio.get_running_loop(), asyncio.Event()
    try:
        for sock in sockets:
            loop.add_reader(sock, arrived.set)
        await arrived.wait()
    finally:
        for sock in sockets:
            loop.remove_reader(sock)


@contextlib.contextmanager
def hanging_up(sockets: Sequence[socket.socket]) -> Iterator[None]:
    """Close each new connection at once, so that its client tries another server."""

    def hang_up(sock: socket.socket) -> None:
        with contextlib.suppress(OSError):
            sock.accept()[0].close()

    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as stack:
        for sock in sockets:
            loop.add_reader(sock, hang_up, sock)
            stack.callback(loop.remove_reader, sock)
        yield


def _has_connections(sockets: Sequence[socket.socket]) -> bool:
    poller = select.poll()
    for sock in sockets:
        poller.register(sock, select.POLLIN)
    return bool(poller.poll(0))


def _given_up(sock: socket.socket) -> bool:
    """True if the client closed this connection while it waited in the backlog.

    Its next attempt is further back. A slow server that answered the old ones would reach every
    client too late, again and again.
    """
    with contextlib.suppress(OSError, AttributeError):  # Other systems than Linux do not tell.
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] in _TCP_CLOSED
    return False


class SharedTurns:
    """Lets many ports accept in order, and together about as much as one in a turn of the loop."""

    def __init__(self) -> None:
        self._waiting: dict[Callable[[], int], None] = {}
        self._used = 0

    def ask(self, serve: Callable[[], int]) -> None:
        """`serve` returns how many it has accepted. A port that has to wait is still readable."""
        self._waiting[serve] = None
        if not self._used:
            asyncio.get_running_loop().call_soon(self._next_turn)
        while self._waiting and self._used < ACCEPTS_PER_TURN:
            first = next(iter(self._waiting))
            del self._waiting[first]
            self._used += max(1, first())

    def _next_turn(self) -> None:
        self._used = 0


class Acceptor:
    """Accepts connections from listening sockets, which it owns.

    Args:
        protocol: creates a connection, which must report its welcome and its end to `admission`.
        admission: is shared with the other acceptors.
        tls: returns the context for a new connection. None means plain TCP.
        pace: gives TLS its time. By default, TLS is the only work that is paced.
        behind: is called when connections begin to wait in the listen backlog, and when that ends.
        busy: is sent to plain connections that are turned away.
        turns: is shared with other ports, so that a flood of them all cannot crowd out this loop.
        shut_out: returns True for a host whose connection is closed at once, and takes no place.
        refused: is called with the host and the reason when a client's certificate is refused.
    """

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        protocol: Callable[[], Abortable],
        admission: Admission,
        report: Reporter,
        *,
        tls: Callable[[], ssl.SSLContext] | None = None,
        pace: Pace | None = None,
        behind: Callable[[bool], None] = lambda behind: None,
        busy: bytes = b"",
        handshake_s: float = HANDSHAKE_S,
        turns: SharedTurns | None = None,
        shut_out: Callable[[str], bool] | None = None,
        refused: Callable[[str, str], None] = lambda host, reason: None,
    ) -> None:
        self._sockets = deque(sockets)
        self._protocol = protocol
        self._admission = admission
        self._report = report
        self._tls, self._verifiers = tls, Verifiers(self._stuck)
        self._busy, self._shut_out, self._refused = busy, shut_out, refused
        self._on_behind = behind
        self._behind: asyncio.TimerHandle | None = None
        """This timer runs while connections wait in the listen backlog."""
        self._handshake_s = handshake_s
        self._per_turn = ACCEPTS_PER_TURN if tls is None else TLS_ACCEPTS_PER_TURN
        self._loop = loop = asyncio.get_running_loop()
        self._pace = pace or Pace(loop.call_soon, loop.call_later, lambda now: None, lambda: None)
        self._watching = False
        self._had_turn, self._accepted = False, 0
        self._on_readable = self._readable if turns is None else partial(turns.ask, self._take_turn)
        self._turned_away_until = -math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._waiting_for_room = False
        self._arriving: dict[Abortable, asyncio.Task[None]] = {}
        """These are accepted but not yet attached to their protocol, mostly because of TLS."""
        self._untouched: dict[Abortable, socket.socket] = {}
        """These arriving sockets have not been passed to the loop yet."""
        self._attaching: dict[Abortable, bool] = {}
        """The loop is taking these sockets over. True means that they are then aborted."""
        self._shaking: dict[Abortable, TlsTransport] = {}
        self._aside: set[object] = set()
        """These arriving connections wait for their peer, and do not count as handshakes."""
        self._parked: dict[Abortable, tuple[socket.socket, Peek]] = {}
        """These arrived during a flood and are silent. Most never need a task or transport."""

    def start(self) -> None:
        """Start accepting. Raises OSError if the loop cannot watch the sockets."""
        self._pause()
        for sock in self._sockets:
            self._loop.add_reader(sock, self._on_readable)
            self._watching = True

    def stop(self) -> None:
        """Stop accepting. Connections stay open, even during their handshake."""
        self._pause()
        for sock in self._sockets:
            sock.close()
        self._sockets.clear()
        for peer in list(self._parked):
            self._abort(peer)
        if self._behind is not None:
            self._behind.cancel()

    async def close(self) -> None:
        """Stop accepting, and abort the handshakes in progress."""
        self.stop()
        arriving = list(self._arriving.values())
        for peer in list(self._arriving):
            self._abort(peer)
        if arriving:
            await asyncio.wait(arriving)

    # --- when to accept -----------------------------------------------------------------------

    def _pause(self, duration_s: float | None = None) -> None:
        """Leave connections in the listen backlog for a while, or until `start`."""
        if self._watching:
            self._watching = False
            for sock in self._sockets:
                self._loop.remove_reader(sock)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._waiting_for_room = False
        self._admission.forget(self._on_room)
        if duration_s is not None and self._sockets:
            self._timer = self._loop.call_later(duration_s, self._resume)

    def _resume(self) -> None:
        if self._behind is not None:
            self._fall_behind()  # its timer must not fire before the sockets are polled again
        try:
            self.start()
        except OSError as error:
            self._exhausted(error)

    def _fall_behind(self) -> None:
        """Note that connections may be waiting. No event marks the end of that, so set a timer."""
        if self._behind is None:
            self._on_behind(True)
        else:
            self._behind.cancel()
        self._behind = self._loop.call_later(BEHIND_S, self._check_behind)

    def _stuck(self) -> None:
        if self._sockets:  # Otherwise it has stopped.
            self._fall_behind()

    def _check_behind(self) -> None:
        if self._watching and not self._others_wait():
            self._catch_up()  # the loop has seen no connection all this time
        else:
            self._fall_behind()

    def _others_wait(self) -> bool:
        """Return True if clients are held up somewhere else than in the listen backlog."""
        return bool(self._verifiers.stuck) or self._loop.time() < self._turned_away_until

    def _catch_up(self) -> None:
        if self._behind is not None and not self._others_wait():
            self._behind.cancel()
            self._behind = None
            self._on_behind(False)

    def _wait(self) -> None:
        """Pause until there may be room."""
        self._fall_behind()
        self._pause(FLOOD_RETRY_S if self._admission.flooded(self._loop.time()) else RETRY_S)
        self._waiting_for_room = True
        self._admission.when_room(self._on_room)

    def _on_room(self) -> None:
        """Resume in the next turn, because the caller is in the middle of something else."""
        if self._waiting_for_room:
            self._pause(0.0)

    def _next_turn(self) -> None:
        self._had_turn = False

    def _take_turn(self) -> int:
        self._accepted = 0
        self._readable()
        return self._accepted

    def _readable(self) -> None:
        if self._had_turn or not self._watching:  # one call serves all sockets
            return
        self._had_turn = True
        self._loop.call_soon(self._next_turn)
        now = self._loop.time()
        if self._tls is not None and self._no_room():
            queued = (peer for peer, tls in self._shaking.items() if tls.is_unanswered)
            self._aside |= self._arriving.keys() & self._admission.set_aside(now, queued)
        if not self._no_room():
            for _ in range(self._per_turn):
                if not self._accept(partial(self._admit, now)):
                    return
                if self._handshakes_full():  # There may be room again before the next look.
                    break
                if self._no_room():
                    return
            else:
                if not _has_connections(self._sockets):
                    self._catch_up()
                    return
            self._fall_behind()
        elif self._admission.pressed(now):
            self._make_room(now)
        else:
            self._wait()

    def _no_room(self) -> bool:
        return self._handshakes_full() or self._admission.full or self._admission.crowded

    def _handshakes_full(self) -> bool:
        """True if no handshake may begin. Under attack, silent connections do not count."""
        admission, now = self._admission, self._loop.time()
        idle = len(self._untouched) if admission.flooded(now) or admission.hogged(now) else 0
        active = len(self._arriving) - len(self._aside) - idle
        return self._tls is not None and active >= TLS_HANDSHAKES_MAX

    def _make_room(self, now: float) -> None:
        """Evict an opening. It frees its handshake or its descriptor only in the next turn."""
        if self._handshakes_full():
            self._admission.evict(now, self._arriving)
        elif self._admission.full:
            if not self._admission.evict(now):
                self._refuse()
                return
        elif self._admission.victim(now) is not None:
            self._replace(now)
            return
        self._wait()

    def _replace(self, now: float) -> None:
        """Accept connections in place of openings that have used up their time."""
        admission = self._admission

        def take(conn: socket.socket, address: object) -> None:
            admission.evict(now)  # only now is it certain that the place is needed
            self._admit(now, conn, address)

        flooded = admission.flooded(now)
        if flooded:
            text = "most new connections never complete a hello; they are now closed early"
            self._report(
                "connection_flood", "warning", {"text": text, "evicted": admission.evicted}
            )
        for _ in range(self._per_turn if flooded else 1):
            if not self._accept(take) or admission.full or admission.victim(now) is None:
                return
        self._fall_behind()

    def _accept(self, take: Callable[[socket.socket, object], None]) -> bool:
        """Pass one connection to `take`. Returns False if there is no point in trying again now."""
        empty = strangers = 0
        while empty < len(self._sockets):
            self._sockets.rotate()
            try:
                conn, address = self._sockets[0].accept()
            except BlockingIOError, InterruptedError:
                empty += 1
                continue
            except OSError as error:
                if error.errno in _CONNECTION_ERRORS:
                    return True
                self._exhausted(error)
                return False
            if self._shut_out is not None and self._shut_out(host_of(address)):
                conn.close()
                empty, strangers = 0, strangers + 1
                if strangers < STRANGERS_PER_ACCEPT:
                    continue
            elif self._behind is not None and _given_up(conn):
                conn.close()
            else:
                take(conn, address)
            self._accepted += 1
            return True
        self._catch_up()
        return False

    # --- accepted connections -----------------------------------------------------------------

    def _admit(self, now: float, sock: socket.socket, address: object) -> None:
        peer = self._protocol()
        self._admission.opened(peer, host_of(address), now, partial(self._abort, peer))
        if self._admission.flooded(now) and not _whole_record(peek(sock) or b""):
            done = partial(self._unpark, peer, address)
            self._parked[peer] = sock, Peek(sock, _whole_record, EVICT_AFTER_S, done)
        else:
            self._attach(peer, sock, address)

    def _unpark(self, peer: Abortable, address: object, failure: str | None) -> None:
        if failure is None:
            self._attach(peer, self._parked.pop(peer)[0], address)
        else:
            self._admission.evicted += failure != CLOSED  # Without the flood, it had more time.
            self._abort(peer)

    def _abort(self, peer: Abortable) -> None:
        if peer in self._parked:
            sock, waiting = self._parked.pop(peer)
            waiting.cancel()
            sock.close()
            self._admission.closed(peer)
        elif peer in self._attaching:  # After a cancellation, uvloop would never report the end.
            self._attaching[peer] = True
        elif peer in self._arriving:
            self._arriving[peer].cancel()
        peer.abort()

    def _attach(self, peer: Abortable, sock: socket.socket, address: object) -> None:
        task = self._loop.create_task(self._arrive(peer, sock, address))
        self._arriving[peer] = task
        self._untouched[peer] = sock
        task.add_done_callback(partial(self._arrived, peer))

    async def _arrive(self, peer: Abortable, sock: socket.socket, address: object) -> None:
        """Attach a socket to its protocol, after the TLS handshake if there is one."""
        try:
            if self._tls is None:
                await self._connect(peer, peer)
                return
            until = self._loop.time() + self._handshake_s
            await self._first_record(sock)
            self._admission.advanced(peer, Stage.HANDSHAKE)
            tls = self._shaking[peer] = TlsTransport(self._tls(), peer, self._pace, self._verifiers)
            await self._connect(peer, tls)
            failure = await tls.handshake(max(RETRY_S, round(until - self._loop.time(), 1)))
            if failure is None:
                return
            reason = _reason(failure)
            if _is_for_certificate(failure):
                self._refused(host_of(address), reason)
        except OSError as error:
            reason = _reason(error)
        self._admission.closed(peer)
        if self._tls is not None:
            self._report("handshake_failed", "warning", {"peer": shown(address), "reason": reason})

    async def _connect(self, peer: Abortable, protocol: asyncio.Protocol) -> None:
        sock, self._attaching[peer] = self._untouched.pop(peer), False
        try:
            transport, _ = await self._loop.connect_accepted_socket(lambda: protocol, sock)
        finally:
            is_aborted = self._attaching.pop(peer)
        if is_aborted:
            transport.abort()
            raise asyncio.CancelledError

    async def _first_record(self, sock: socket.socket) -> None:
        """Wait for the start of the handshake. Raises OSError if the peer leaves or is too slow."""
        outcome: asyncio.Queue[str | None] = asyncio.Queue()
        peek = Peek(sock, _whole_record, self._handshake_s, outcome.put_nowait)
        try:
            if (failure := await outcome.get()) is not None:
                raise OSError(failure)
        finally:
            peek.cancel()

    def _arrived(self, peer: Abortable, task: asyncio.Task[None]) -> None:
        del self._arriving[peer]
        self._aside.discard(peer)
        self._shaking.pop(peer, None)
        sock = self._untouched.pop(peer, None)
        if sock is not None:
            sock.close()
        if task.cancelled() or task.exception() is not None:
            self._admission.closed(peer)
        if self._tls is not None:
            self._on_room()  # for one more handshake
        if not task.cancelled():
            task.result()  # lets the loop report an unexpected error

    def _refuse(self) -> None:
        """Turn away as many waiting connections as one turn allows."""
        before = self._admission.turned_away
        for _ in range(self._per_turn):
            if not self._accept(self._turn_away):
                break
        if refused := self._admission.turned_away - before:
            self._fall_behind()
            self._report_full(refused)
        if self._watching:
            self._pause(TURN_AWAY_PAUSE_S)

    def _turn_away(self, sock: socket.socket, _address: object) -> None:
        self._admission.turned_away += 1
        self._turned_away_until = self._loop.time() + TURNED_AWAY_S
        with sock, contextlib.suppress(OSError):
            sock.setblocking(False)
            if self._busy and self._tls is None:
                sock.send(self._busy)
            sock.recv(DRAIN_BYTES)

    # --- logging ------------------------------------------------------------------------------

    def _report_full(self, refused: int) -> None:
        text = (
            f"turned away {refused} new connections: {self._admission.connections} are open, "
            f"of at most {self._admission.connections_max}; raise the limit of open files "
            "of rdzv-server (`ulimit -n`)"
        )
        self._report("connections_full", "error", {"text": text, **self._numbers()})

    def _exhausted(self, error: OSError) -> None:
        self._fall_behind()
        self._pause(EXHAUSTED_PAUSE_S)
        text = (
            f"cannot accept connections: {error.strerror or error}; {self._admission.connections} "
            f"are open, of at most {self._admission.connections_max}; if descriptors ran out, "
            "raise the limit of open files of rdzv-server (`ulimit -n`) or of the machine"
        )
        self._report("accept_failed", "error", {"text": text, **self._numbers()})

    def _numbers(self) -> dict[str, object]:
        return {
            "connections": self._admission.connections,
            "limit": self._admission.connections_max,
            "nofile": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        }


def _whole_record(data: bytes) -> bool:
    """True if the bytes hold a whole TLS record, or enough to identify another protocol."""
    if len(data) < TLS_HEADER_BYTES:
        return False
    length = int.from_bytes(data[3:TLS_HEADER_BYTES], "big")
    return data[0] != TLS_HANDSHAKE or len(data) >= TLS_HEADER_BYTES + length


def _reason(error: OSError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"certificate verify failed: {error.verify_message} (its own, or an issuer's)"
    if isinstance(error, ssl.SSLError):
        return (error.reason or str(error)).replace("_", " ").lower()
    return error.strerror or str(error)


def _is_for_certificate(error: OSError) -> bool:
    """True if the server has refused the client's certificate, or the client has refused ours."""
    reason = getattr(error, "reason", None) or ""
    return "CERTIFICATE" in reason or reason.endswith("UNKNOWN_CA")
