"""The HTTP pages and the limit on their connections."""

import asyncio
import contextlib
import gc
import os
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
from aiohttp import web

from rdzv_server.http import server
from rdzv_server.http.server import FIELD_BYTES_MAX, FIELDS_MAX, LINE_BYTES_MAX, HttpServer
from rdzv_server.net.listen import bind
from tests.kit.garbage import no_garbage
from tests.unit.server.http.kit import metrics_of
from tests.unit.server.net.waiting import PATIENCE_S, until

LIMIT = 32


@dataclass
class Response:
    status: int
    headers: dict[str, str]
    body: bytes


def get(path: str, method: str = "GET", *lines: str) -> bytes:
    return "\r\n".join((f"{method} {path} HTTP/1.1", "Host: x", *lines, "", "")).encode()


async def read_all(sock: socket.socket) -> bytes:
    data, loop = b"", asyncio.get_running_loop()
    with contextlib.suppress(ConnectionError):
        while chunk := await asyncio.wait_for(loop.sock_recv(sock, 65536), PATIENCE_S):
            data += chunk
    return data


class Running(contextlib.ExitStack):
    def __init__(self, port: int) -> None:
        super().__init__()
        self.port, self.metrics = port, metrics_of()
        self.health = self.metrics.health
        self.events: list[str] = []
        self.server = HttpServer(self.metrics, lambda name, *_: self.events.append(name), LIMIT)

    def connect(self, data: bytes, source: str = "127.0.0.1") -> socket.socket:
        sock = socket.create_connection(("127.0.0.1", self.port), PATIENCE_S, (source, 0))
        sock.sendall(data)
        sock.setblocking(False)
        return self.enter_context(sock)

    async def ask(self, request: bytes) -> Response:
        head, _, body = (await read_all(self.connect(request))).partition(b"\r\n\r\n")
        first, *lines = head.decode().split("\r\n")
        return Response(int(first.split()[1]), dict(line.split(": ", 1) for line in lines), body)

    async def get(self, path: str, method: str = "GET", *lines: str) -> Response:
        return await self.ask(get(path, method, *lines))


@pytest.fixture
async def running(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Running]:
    monkeypatch.setattr(server, "LIFETIME_S", 100)
    monkeypatch.setattr("rdzv_server.http.metrics.CACHE_S", 100)
    sockets = bind("127.0.0.1", 0)
    with Running(sockets[0].getsockname()[1]) as running:
        await running.server.start(sockets)
        yield running
        await running.server.close()


@pytest.mark.parametrize("path", ["/healthz", "/readyz", "/healthz?x=1", "http://xn--a/healthz"])
async def test_a_healthy_server_answers_ok(running: Running, path: str) -> None:
    found = await running.get(path)
    assert (found.status, found.body) == (200, b"ok\n")


@pytest.mark.parametrize("start", [b"GET http://[]@/", b"CONNECT \r\na:1"])
async def test_a_url_that_breaks_the_parser_is_not_an_internal_error(
    running: Running, caplog: pytest.LogCaptureFixture, start: bytes
) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", running.port)
    writer.write(start + b" HTTP/1.1\r\nHost: a\r\n\r\n")
    await reader.read()
    writer.close()
    await writer.wait_closed()
    await until(lambda: not running.server.connections)
    gc.collect()  # A task's exception is logged only then.
    assert not caplog.records


async def test_health_is_good_as_long_as_the_loop_answers(running: Running) -> None:
    for running.health.started in (False, True):
        for running.health.stopping in (False, True):
            assert (await running.get("/healthz")).status == 200


@pytest.mark.parametrize(
    ("what", "value", "words"),
    [
        ("started", False, b"starting"),
        ("stopping", True, b"shutting down"),
        ("read_only", "no space left on device", b"read-only: no space left on device"),
        ("standby", "10.0.0.7:29500", b"standby: 10.0.0.7:29500 leads"),
    ],
)
async def test_a_server_that_is_not_ready_gives_a_one_line_reason(
    running: Running, what: str, value: object, words: bytes
) -> None:
    before = getattr(running.health, what)
    setattr(running.health, what, value)
    found = await running.get("/readyz")
    assert found.status == 503
    assert words in found.body
    assert found.body.count(b"\n") == 1
    assert (await running.get("/leaderz")).status == (200 if what == "read_only" else 503)
    setattr(running.health, what, before)
    assert (await running.get("/leaderz")).status == 200
    assert (await running.get("/readyz")).status == 200


async def test_metrics_are_text_that_prometheus_reads(running: Running) -> None:
    found = await running.get("/metrics")
    assert found.status == 200
    assert found.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"
    assert found.body.startswith(b"# HELP ")
    assert found.body.endswith(b"\n")


@pytest.mark.parametrize("path", ["/healthz", "/readyz", "/metrics"])
async def test_head_has_the_headers_and_no_body(running: Running, path: str) -> None:
    full, head = await running.get(path), await running.get(path, "HEAD")
    assert head.status == full.status == 200
    assert head.body == b""
    assert head.headers["Content-Length"] == full.headers["Content-Length"]


@pytest.mark.parametrize(
    "method", ["POST", "PUT", "DELETE", "OPTIONS", "PATCH", "TRACE", "CONNECT"]
)
async def test_other_methods_are_refused(running: Running, method: str) -> None:
    found = await running.get("/metrics", method)
    assert found.status == 405
    assert found.headers["Allow"] == "GET, HEAD"


@pytest.mark.parametrize("path", ["/", "/metrics/", "/../metrics", "/api/v1", "//metrics", "/%00"])
async def test_other_paths_are_not_found(running: Running, path: str) -> None:
    assert (await running.get(path)).status == 404


@pytest.mark.parametrize("path", ["/healthz", "/readyz", "/metrics", "/nothing"])
async def test_every_response_has_the_security_headers(running: Running, path: str) -> None:
    found = await running.get(path, "GET", "Origin: http://evil.test")
    assert found.headers["Cache-Control"] == "no-store"
    assert found.headers["X-Content-Type-Options"] == "nosniff"
    assert found.headers["Content-Security-Policy"] == "default-src 'none'"
    assert found.headers["Server"] == "rdzv"
    assert found.headers["Connection"] == "close"
    assert not [name for name in found.headers if name.lower().startswith("access-control")]


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\r\n\r\n",
        b"RDZV\x01\x00\x00\x00\r\n\r\n",
        get("/" + "a" * LINE_BYTES_MAX),
        get("/healthz", "GET", "Cookie: " + "a" * (FIELD_BYTES_MAX + 1)),
        get("/healthz", "GET", *(f"X-{n}: 1" for n in range(FIELDS_MAX + 1))),
        get("/healthz", "GET", "Content-Length: nonsense"),
        get("/<script>alert(1)</script> x"),
    ],
    ids=["tls", "rdzv", "line", "field", "fields", "length", "script"],
)
async def test_a_malformed_request_is_logged_and_not_echoed(
    running: Running, request_bytes: bytes
) -> None:
    found = await running.ask(request_bytes)
    assert (found.status, found.body) == (400, b"bad request\n")
    assert found.headers["Content-Security-Policy"] == "default-src 'none'"
    assert running.events == ["http_refused"]


@pytest.mark.parametrize(
    "request_bytes",
    [
        get("/healthz"),
        get("/\0"),
        get("/" + "a" * LINE_BYTES_MAX),
        get("http://[]@/"),
        get("/healthz", "POST", "Content-Length: 9"),
        get("/healthz", "POST", "Transfer-Encoding: chunked"),
        get("/healthz", "GET", "Connection: upgrade", "Upgrade: websocket"),
        get("a:1", "CONNECT"),
        b"GET /" + b"a" * 20_000,
        b"\r\n\r\n",
    ],
    ids=range(10),
)
async def test_no_request_leaves_garbage_for_the_collector(
    running: Running, request_bytes: bytes
) -> None:
    with no_garbage(web.RequestHandler, web.BaseRequest):
        await read_all(running.connect(request_bytes))
        await until(lambda: not running.server.connections)


async def test_a_body_is_not_waited_for(running: Running) -> None:
    found = await running.get("/healthz", "GET", "Content-Length: 1000000000")
    assert found.status == 200


async def test_only_the_first_of_several_requests_is_answered(running: Running) -> None:
    found = await running.ask(get("/healthz") * 50)
    assert found.body == b"ok\n"


@pytest.mark.parametrize(
    ("head", "rest"),
    [
        (b"\r\n\r\n", b"\r\n"),
        (b"\n" * (16 << 10), b"\n"),
        (get("/healthz"), get("/healthz")),
        (get("/healthz", "GET", "Transfer-Encoding: chunked"), b"1\r\na\r\n"),
    ],
    ids=["blank", "endless", "pipelined", "chunks"],
)
async def test_reading_stops_after_the_headers(
    running: Running, monkeypatch: pytest.MonkeyPatch, head: bytes, rest: bytes
) -> None:
    parsed = bytearray()

    def parse(handler: web.RequestHandler, data: bytes) -> None:
        parsed.extend(data)
        handler._request_count = 1

    monkeypatch.setattr(web.RequestHandler, "data_received", parse)
    sock = running.connect(head[:-1])
    await until(lambda: parsed == head[:-1])
    sock.sendall(head[-1:] + rest * 100)
    await until(lambda: len(parsed) >= len(head))
    assert parsed == head
    [(transport, _)] = running.server._open.values()
    assert not transport.is_reading()


@pytest.mark.parametrize(
    "head",
    [
        b"\r\n\r\n" + get("/healthz"),
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        get("/healthz", "GET", *(f"X-{n}: {'a' * 3500}" for n in range(5))),
    ],
    ids=["blank", "http2", "large"],
)
async def test_a_head_without_a_request_is_closed_at_once(running: Running, head: bytes) -> None:
    assert b"200 OK" not in await read_all(running.connect(head))


async def test_an_internal_error_is_logged_and_not_revealed(running: Running) -> None:
    running.metrics.close()
    found = await running.get("/metrics")
    assert found.status == 500
    assert b"server's log" in found.body
    assert b"executor" not in found.body
    assert running.events == ["http_fault"]
    assert (await running.get("/healthz")).status == 200


@pytest.mark.parametrize("data", [b"", b"G", get("/healthz")[:-2]])
async def test_idle_connections_take_few_descriptors_and_evict_no_probe(
    running: Running, data: bytes
) -> None:
    slow = running.connect(b"", "127.0.0.2")
    for _ in range(200):
        running.connect(data)
    counts = [len(os.listdir("/proc/self/fd"))]
    running.server.report = lambda *_: counts.append(len(os.listdir("/proc/self/fd")))
    assert (await running.get("/healthz")).status == 200
    assert LIMIT <= max(counts) - min(counts) <= LIMIT + 12
    slow.send(get("/healthz"))
    assert b"200 OK" in await read_all(slow)


async def test_requests_in_progress_keep_their_places(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    pages: asyncio.Queue[bytes] = asyncio.Queue()
    monkeypatch.setattr(running.metrics, "page", pages.get)
    busy = [running.connect(get("/metrics")) for _ in range(LIMIT)]
    await until(lambda: len(running.server.connections) == LIMIT and not running.server._idle)
    assert await read_all(running.connect(get("/healthz"))) == b""
    assert running.events == ["http_full"]
    for _ in busy:
        pages.put_nowait(b"page")
    for sock in busy:
        assert (await read_all(sock)).endswith(b"page")
    assert (await running.get("/healthz")).status == 200


@pytest.mark.parametrize(
    ("waits_for", "source"),
    [("its reader", "127.0.0.1"), ("its reader", "127.0.0.2"), ("the page", "127.0.0.2")],
)
async def test_answers_that_never_end_keep_no_probe_out(
    running: Running, monkeypatch: pytest.MonkeyPatch, waits_for: str, source: str
) -> None:
    pages: asyncio.Queue[bytes] = asyncio.Queue()
    monkeypatch.setattr(running.metrics, "page", pages.get)
    monkeypatch.setattr(running.server, "_limit", 2)
    for _ in range(2):
        running.connect(get("/metrics"), source)
        if waits_for == "its reader":
            pages.put_nowait(bytes(32 << 20))
    await until(lambda: len(running.server.connections) == 2 and not running.server._idle)
    assert (await running.get("/healthz")).status == 200


@pytest.mark.parametrize("data", [b"", b"GET /", get("/metrics")])
@pytest.mark.parametrize("closing", [False, True])
async def test_the_timeout_and_a_shutdown_cut_any_connection(
    running: Running, monkeypatch: pytest.MonkeyPatch, data: bytes, closing: bool
) -> None:
    monkeypatch.setattr(running.metrics, "page", asyncio.Event().wait)
    monkeypatch.setattr(running.server._runner, "_shutdown_timeout", 0.01)
    sock = running.connect(data)
    if closing:
        await until(lambda: bool(running.server.connections))
        await running.server.close()
        with pytest.raises(ConnectionError):
            running.connect(b"")
    else:
        monkeypatch.setattr(server, "LIFETIME_S", 0.05)
    assert await read_all(sock) == b""


async def test_a_client_that_disconnects_early_is_not_an_error(running: Running) -> None:
    for _ in range(20):
        running.connect(get("/metrics")).close()
    assert (await running.get("/metrics")).status == 200
    await until(lambda: not running.server._open)
    assert not running.events


async def test_a_connection_that_is_lost_before_its_task_runs_is_no_error(running: Running) -> None:
    handler = running.server()
    handler.connection_lost(None)
    await asyncio.wait_for(handler.start(), PATIENCE_S)
    assert not running.events
