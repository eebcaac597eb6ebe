"""Takes connections of the HTTP side, within limits of its own.

Nobody proves anything here, so what anybody can make the server do is little: so many descriptors, which
the main port never gets, so many connections a second, and each of them for so long. What is more is closed
at once. The limits of the main port (`admission`) are no good for this: whoever is not let in there must
still find out that the server lives.

A connection counts against the rates only when its request is there. Until then it gives its place to a newer
one, so idle connections cannot make a probe fail.

Three pages, and what is refused. Nothing here changes anything, takes a body or needs a credential.

A connection serves one request: Prometheus asks every 15 s and a probe every 10, so a connection that is
kept would only hold a descriptor.

Starts and stops the HTTP side on the server's own loop: if it answers, the loop runs.

It speaks plain HTTP, with TLS and tokens at the main port too, and takes no credential: what it shows is
fit for everybody who can reach it. Probes and scrapers cannot make our proof, and a bearer token that
crosses the wire as it is would be weaker than what it stands for (SEMANTICS T18).
"""

import asyncio
import contextlib
import socket
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from aiohttp import web
from aiohttp.web_protocol import RequestHandler

from rdzv_proto.framing import MAGIC
from rdzv_server.health import Health
from rdzv_server.http.metrics import CONTENT_TYPE, Lag, Renderer
from rdzv_server.http.snapshot import Sources
from rdzv_server.net.accept import (
    ACCEPTS_PER_TURN,
    EXHAUSTED_PAUSE_S,
    PASSING,
    TURN_AWAY_PAUSE_S,
    Peek,
)
from rdzv_server.net.admission import CONNECTIONS_MAX
from rdzv_server.net.listen import host_of
from rdzv_server.net.pacing import TokenBucket

READ_S = 5.0
"""From the connection to a whole request: a peer that says nothing is gone as soon as at the main port."""

LIFE_S = 5.0
"""This long after its request a connection is cut, whatever it does. An answer has at most 60 KiB."""

IDLE_S_MIN = 0.015
"""A connection without a request keeps its place at least this long: 64 places serve 4,200 a second."""

RATE_PER_S, BURST = 20.0, 32
"""Connections of one address: every tool of a machine, some of them behind one address."""

RATE_ALL_PER_S, BURST_ALL = 100.0, 128
"""Of all addresses. One costs the loop about 0.4 ms, so a flood has 4 % of it."""

HOSTS_KEPT = 256
"""Addresses whose rate is known. Who was forgotten begins anew, and what all may have still holds."""

Gone = Callable[[], None]
"""To be called once, when the connection is closed."""

Report = Callable[[str, str, Mapping[str, object]], None]
"""Takes event, level and fields of a line for the log, and lets one a second of each event through."""


class _Cut(NamedTuple):
    """What ends a connection."""

    transport: asyncio.Transport
    timer: asyncio.TimerHandle


class _Idle(NamedTuple):
    """A connection whose request has not come yet."""

    host: str
    since: float
    peek: Peek


def _whole_request(data: bytes) -> bool:
    """An rdzv or TLS client at the wrong port gets an answer too, so that it can tell its user."""
    return b"\n\r\n" in data or b"\n\n" in data or data.startswith((MAGIC, b"\x16\x03\x01"))


class Door:
    """Owns the listening sockets.

    Args:
        sockets: bound, listening and not blocking.
        protocol: makes the end of a connection, and is told whom to tell when that is gone.
        report: writes to the log.
        most: connections at a time.
        life_s: after which one is cut.
    """

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        protocol: Callable[[Gone], asyncio.Protocol],
        report: Report,
        *,
        most: int = CONNECTIONS_MAX,
        life_s: float = LIFE_S,
    ) -> None:
        self._sockets = list(sockets)
        self._protocol = protocol
        self._report = report
        self._most = most
        self._life_s = life_s
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._open: dict[int, _Cut | None] = {}
        """By number; None until the loop has taken it over."""
        self._idle: dict[socket.socket, _Idle] = {}
        """Oldest first."""
        self._number = 0
        self._all = TokenBucket(RATE_ALL_PER_S, BURST_ALL, self._loop.time())
        self._hosts: dict[str, TokenBucket] = {}
        """The one that came last is last."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._empty = asyncio.Event()
        self._empty.set()

    @property
    def connections(self) -> int:
        """Open now."""
        return len(self._open) + len(self._idle)

    def start(self) -> None:
        """Take connections from now on.

        Raises:
            OSError: the loop cannot watch the sockets.
        """
        for sock in self._sockets:
            self._loop.add_reader(sock, self._readable, sock)

    async def close(self, patience_s: float) -> None:
        """Take none any more, and let those that are there end; they are cut after a while."""
        self._pause()
        for sock in self._sockets:
            sock.close()
        self._sockets.clear()
        for conn in list(self._idle):
            self._evict(conn)
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._empty.wait(), patience_s)
        for cut in list(self._open.values()):
            if cut is not None:
                cut.transport.abort()
        for task in self._tasks:
            task.cancel()

    def _pause(self, duration_s: float | None = None) -> None:
        for sock in self._sockets:
            self._loop.remove_reader(sock)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if duration_s is not None:
            self._timer = self._loop.call_later(duration_s, self._resume)

    def _resume(self) -> None:
        self._timer = None
        try:
            self.start()
        except OSError as error:
            self._exhausted(error)

    def _readable(self, sock: socket.socket) -> None:
        surplus = 0
        now = self._loop.time()
        for turn in range(ACCEPTS_PER_TURN):
            victim = self._victim()
            if victim is not None and now - self._idle[victim].since < IDLE_S_MIN:
                if not turn:
                    self._pause(IDLE_S_MIN / 3)
                return
            if victim is not None and self._idle[victim].peek.look():
                return  # its request was there, unread
            try:
                conn, address = sock.accept()
            except (BlockingIOError, InterruptedError):
                break
            except OSError as error:
                if error.errno in PASSING:
                    continue
                self._exhausted(error)
                return
            if victim is not None:
                self._evict(victim)
            if len(self._open) < self._most:
                peek = Peek(conn, _whole_request, READ_S, partial(self._asked, conn))
                self._idle[conn] = _Idle(host_of(address), now, peek)
            else:
                conn.close()
                surplus += 1
        if surplus:
            self._turned_away(surplus)

    def _victim(self) -> socket.socket | None:
        """If no place is free: the oldest idle connection, of the address that holds most places if one does."""
        if self.connections < self._most or not self._idle:
            return None
        ((host, count),) = Counter(idle.host for idle in self._idle.values()).most_common(1)
        greedy = 2 * count > len(self._idle)
        return next(conn for conn, idle in self._idle.items() if not greedy or idle.host == host)

    def _evict(self, conn: socket.socket) -> None:
        self._idle.pop(conn).peek.cancel()
        conn.close()

    def _asked(self, conn: socket.socket, failure: str | None) -> None:
        host = self._idle.pop(conn).host
        if failure is None and self._allowed(host):
            self._let_in(conn)
            return
        conn.close()
        if failure is None:
            self._turned_away(1)

    def _turned_away(self, count: int) -> None:
        self._report("http_full", "warning", {"closed": count, "connections": self.connections})
        self._pause(TURN_AWAY_PAUSE_S)  # or a flood of requests would have the whole core

    def _allowed(self, host: str) -> bool:
        now = self._loop.time()
        rate = self._hosts.pop(host, None) or TokenBucket(RATE_PER_S, BURST, now)
        self._hosts[host] = rate
        if len(self._hosts) > HOSTS_KEPT:
            del self._hosts[next(iter(self._hosts))]
        return rate.take(now) and self._all.take(now)

    def _let_in(self, sock: socket.socket) -> None:
        self._number += 1
        self._open[self._number] = None
        self._empty.clear()
        task = self._loop.create_task(self._arrive(self._number, sock))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _arrive(self, number: int, sock: socket.socket) -> None:
        gone = partial(self._gone, number)
        try:
            transport, _ = await self._loop.connect_accepted_socket(
                lambda: self._protocol(gone), sock
            )
        except OSError:  # it went away at once
            sock.close()
            gone()
        else:
            if number in self._open:
                timer = self._loop.call_later(self._life_s, transport.abort)
                self._open[number] = _Cut(transport, timer)

    def _gone(self, number: int) -> None:
        cut = self._open.pop(number, None)
        if cut is not None:
            cut.timer.cancel()
        if not self._open:
            self._empty.set()

    def _exhausted(self, error: OSError) -> None:
        self._pause(EXHAUSTED_PAUSE_S)
        text = f"cannot accept connections at the HTTP port: {error.strerror or error}"
        self._report("http_accept_failed", "error", {"text": text})


HEADERS = {
    "Server": "rdzv",
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'",
}
"""Of every answer. No page is for browsers; if one shows it, it shows text and loads nothing."""

TEXT = "text/plain; charset=utf-8"

LINE_BYTES_MAX = 1024
"""Of the request line. The longest that is answered has 13 characters."""

FIELD_BYTES_MAX = 4096
"""Of one header field: a browser's cookies for other ports of this host."""

FIELDS_MAX = 64
"""Header fields. Prometheus sends 5, a browser 15."""


def answer(status: int, text: str | bytes, content_type: str = TEXT) -> web.Response:
    """A whole answer, after which the connection is closed."""
    body = text if isinstance(text, bytes) else f"{text}\n".encode()
    made = web.Response(status=status, body=body, headers={"Content-Type": content_type, **HEADERS})
    made.force_close()
    return made


class Pages:
    """Answers requests.

    Args:
        health: of the server.
        renderer: of the metrics; no other page costs more than a line.
    """

    def __init__(self, health: Health, renderer: Renderer) -> None:
        self._health = health
        self._renderer = renderer

    async def handle(self, request: web.BaseRequest) -> web.Response:
        """Answer one request."""
        if request.method not in ("GET", "HEAD"):
            refused = answer(405, "read-only: GET or HEAD")
            refused.headers["Allow"] = "GET, HEAD"
            return refused
        match request.path:
            case "/healthz":
                return answer(200, "ok")
            case "/readyz":
                reason = self._health.reason
                return answer(503, reason) if reason else answer(200, "ok")
            case "/metrics":
                return answer(200, await self._renderer.page(), CONTENT_TYPE)
            case _:
                return answer(404, "here are /healthz, /readyz and /metrics")


class Conversation(RequestHandler):
    """aiohttp's end of a connection, with answers to faults that tell little and log one line.

    Args:
        manager: of aiohttp.
        report: writes to the log.
        gone: called when the connection is.
    """

    __slots__ = ("_gone", "_report")

    def __init__(
        self, manager: web.Server, loop: asyncio.AbstractEventLoop, report: Report, gone: Gone
    ) -> None:
        super().__init__(
            manager,
            loop=loop,
            keepalive_timeout=READ_S,
            access_log=None,  # type: ignore[arg-type]
            max_line_size=LINE_BYTES_MAX,
            max_field_size=FIELD_BYTES_MAX,
            max_headers=FIELDS_MAX,
            lingering_time=0,
            auto_decompress=False,
        )
        self._report = report
        self._gone = gone

    def connection_lost(self, exc: BaseException | None) -> None:
        """The socket is closed."""
        super().connection_lost(exc)
        self._gone()

    def log_exception(self, *args: object, **kw: object) -> None:
        """A fault between requests. aiohttp would write a traceback for each."""
        self._report("http_fault", "error", {"reason": str(kw.get("exc_info", args))})

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """What was sent is no HTTP, or a page has a fault."""
        if status == 400:
            fields = {"peer": str(request.remote), "reason": "no HTTP request, or too large a one"}
            self._report("http_refused", "warning", fields)
            return answer(400, "not understood")
        self._report("http_fault", "error", {"page": request.path, "reason": repr(exc)})
        return answer(status, "a fault of the server; its log says more")


CLOSE_S = 0.5
"""Answers under way get this long at the end; the main port is closed by then."""


class Side:
    """The HTTP side of one server.

    Args:
        sockets: where it listens (`ports.open_sockets`); owned from now on.
        sources: of health and numbers.
        report: writes to the log.
        most: connections at a time (`door.connections_max`).
    """

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        sources: Sources,
        report: Report,
        *,
        most: int = CONNECTIONS_MAX,
    ) -> None:
        self._renderer = Renderer(sources.take)
        self._lag = Lag(sources.lag)
        self._report = report
        self._loop = asyncio.get_running_loop()
        self._server = web.Server(Pages(sources.health, self._renderer).handle)
        self._door = Door(sockets, self._protocol, report, most=most)

    def start(self) -> None:
        """Answer from now on.

        Raises:
            OSError: the loop cannot watch the sockets.
        """
        self._lag.start()
        self._door.start()

    async def close(self) -> None:
        """Answer no more."""
        self._lag.stop()
        await self._door.close(CLOSE_S)
        self._renderer.close()

    def _protocol(self, gone: Gone) -> Conversation:
        return Conversation(self._server, self._loop, self._report, gone)
