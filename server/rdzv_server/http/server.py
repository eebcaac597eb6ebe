"""Serves the health checks and /metrics on the server's own loop, so a reply proves that it runs.

The pages use plain HTTP and show nothing secret. Probes cannot compute our token proof, and a
bearer token would expose the token on the wire.

The port has its own small share of the descriptors. It works when the main port is full, and cannot
starve that port. A connection serves one request, because probes come only every few seconds.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Sequence
from typing import Any

from aiohttp import web
from aiohttp.http import RawRequestMessage
from aiohttp.web_protocol import ERROR
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4

from rdzv_server.http.metrics import Metrics
from rdzv_server.net.accept import Reporter
from rdzv_server.net.listen import BACKLOG

LIFETIME_S = 5.0
"""Every connection is cut after this long, like a silent one at the main port."""

CLOSE_S = 0.5
"""At shutdown, responses in progress get this long. The main port is already closed."""

LINE_BYTES_MAX = 1024
"""The longest useful request line has about 20 characters."""

FIELD_BYTES_MAX = 4096
"""A header has room for a browser's cookies for other ports of this host."""

FIELDS_MAX = 64
"""Prometheus sends 5 headers, and a browser 15."""

HEAD_BYTES_MAX = 16 << 10
"""The request line and all headers must fit in this. Probes send less than 2 KiB."""

HEADERS = {
    "Server": "rdzv",
    "Allow": "GET, HEAD",
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'",
}
"""A browser shows plain text and loads nothing. An rdzv client recognizes the port by `Server`."""


class HttpServer(web.Server):
    """aiohttp's server with the three pages and at most `limit` connections."""

    def __init__(self, metrics: Metrics, report: Reporter, limit: int) -> None:
        super().__init__(self._handle)
        self.report = report
        self._metrics, self._limit = metrics, limit
        self._runner = web.ServerRunner(self, shutdown_timeout=CLOSE_S)
        self._open: dict[web.RequestHandler, tuple[asyncio.Transport, asyncio.TimerHandle]] = {}
        self._hosts: dict[web.RequestHandler, str] = {}
        """The peers of all connections, oldest first."""
        self._idle: set[web.RequestHandler] = set()
        """The connections without a complete request."""
        self._rendering: set[web.RequestHandler] = set()
        """These wait for the metrics. All others wait for their peers, which may never read."""

    async def start(self, sockets: Sequence[socket.socket]) -> None:
        self._metrics.start()
        await self._runner.setup()
        for sock in sockets:
            # asyncio accepts `backlog` connections at once, before the limit can close any. Only
            # the kernel's queue, which needs no descriptors, should be long.
            await web.SockSite(self._runner, sock, backlog=1).start()
            sock.listen(BACKLOG)

    async def close(self) -> None:
        for handler in list(self._idle):
            self._cut(handler)
        await self._runner.cleanup()
        self._metrics.close()

    def __call__(self) -> web.RequestHandler:
        return _QuietHandler(self)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        """At the limit, cut an old connection of the host that has the most of them."""
        super().connection_made(handler, transport)
        timer = asyncio.get_running_loop().call_later(LIFETIME_S, self._cut, handler)
        self._open[handler] = transport, timer
        self._hosts[handler] = (transport.get_extra_info("peername") or ("",))[0]
        self._idle.add(handler)
        if len(self._open) > self._limit:
            hosts, counts = self._hosts, Counter(self._hosts.values())
            self._cut(max(hosts, key=lambda one: (counts[hosts[one]], one not in self._rendering)))
            self.report("http_full", "warning", {"closed": 1, "connections": self._limit})

    def connection_lost(
        self, handler: web.RequestHandler, exc: BaseException | None = None
    ) -> None:
        super().connection_lost(handler, exc)
        self._forget(handler)

    def _cut(self, handler: web.RequestHandler) -> None:
        self._open[handler][0].abort()
        self._forget(handler)

    def _forget(self, handler: web.RequestHandler) -> None:
        self._idle.discard(handler)
        self._hosts.pop(handler, None)
        if handler in self._open:
            self._open.pop(handler)[1].cancel()

    def _make_request(self, message: RawRequestMessage, *args: Any, **kw: Any) -> web.BaseRequest:
        """Ignore the host in a URL, because aiohttp decodes it outside its error handling."""
        if getattr(message, "url", None) is None:  # Its parser accepts a CONNECT without a target.
            message = ERROR
        elif message.url.absolute:
            message = message._replace(url=message.url.relative())
        return super()._make_request(message, *args, **kw)

    async def _handle(self, request: web.BaseRequest) -> web.Response:
        self._idle.discard(request.protocol)
        if request.method not in ("GET", "HEAD"):
            return _response(405, "only GET and HEAD are allowed")
        match request.path:
            case "/healthz":
                return _response(200, "ok")
            case "/readyz":
                reason = self._metrics.health.reason
                return _response(503, reason) if reason else _response(200, "ok")
            case "/leaderz":  # A leader that cannot store still keeps its jobs alive.
                health = self._metrics.health
                leads = health.state in ("serving", "read_only")
                return _response(200, "ok") if leads else _response(503, health.reason)
            case "/metrics":
                self._rendering.add(request.protocol)
                try:
                    return _response(200, await self._metrics.page(), CONTENT_TYPE_PLAIN_0_0_4)
                finally:
                    self._rendering.discard(request.protocol)
            case _:
                return _response(404, "try /healthz, /readyz, /leaderz or /metrics")


class _QuietHandler(web.RequestHandler):
    """Replaces aiohttp's error handling, which echoes bad input and logs a traceback each time."""

    def __init__(self, server: HttpServer) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]
            max_line_size=LINE_BYTES_MAX,
            max_field_size=FIELD_BYTES_MAX,
            max_headers=FIELDS_MAX,
            lingering_time=0,
            auto_decompress=False,
        )
        self._report = server.report
        self._head = bytearray()
        self._head_bytes_max = HEAD_BYTES_MAX

    async def start(self) -> None:
        """In a flood, a connection may be cut before this task runs. aiohttp asserts otherwise."""
        if self._manager is not None:
            await super().start()

    def data_received(self, data: bytes) -> None:
        """Read only up to the first blank line. aiohttp would parse whatever follows, unpaced."""
        head, start = self._head, len(self._head)
        head += data[: self._head_bytes_max - start]
        if (end := head.find(b"\r\n\r\n", max(0, start - 3))) >= 0:
            self._head_bytes_max = end + 4
            del head[self._head_bytes_max :]
        try:
            super().data_received(bytes(head[start:]))
        except LookupError, ValueError:  # aiohttp does not catch all errors of its URL parser.
            self.force_close()
        for message, _ in self._messages:
            # A parser's error and its frames form a cycle with all of `data`, which would stay.
            if error := getattr(message, "exc", None):
                error.__traceback__ = error.__context__ = error.__cause__ = None
        if len(head) == self._head_bytes_max and self.transport is not None:
            self.transport.pause_reading()
            if not self._request_count:  # The parser waits for bytes that it will never get.
                self.force_close()

    def log_exception(self, *args: object, **kw: object) -> None:
        self._report("http_fault", "error", {"reason": str(kw.get("exc_info", args))})

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        if status == 400:
            fields = {
                "peer": str(request.remote),
                "reason": "the request is malformed or too large, or is HTTP/1.1 without a Host",
                "text": "this is the HTTP port; an rdzv client may be using the wrong port",
            }
            self._report("http_refused", "warning", fields)
            return _response(400, "bad request")
        self._report("http_fault", "error", {"page": request.path, "reason": repr(exc)})
        return _response(status, "internal error; see the server's log")


def _response(
    status: int, text: str | bytes, kind: str = "text/plain; charset=utf-8"
) -> web.Response:
    body = text if isinstance(text, bytes) else f"{text}\n".encode()
    response = web.Response(status=status, body=body, headers={"Content-Type": kind, **HEADERS})
    response.force_close()
    return response
