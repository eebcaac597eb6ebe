"""The web server of `rdzv ui`, and its options."""

import asyncio
import contextlib
import gzip
import signal
import socket
import zlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.parse import quote

import pytest
from aiohttp import test_utils

from rdzv.cli.common import Target
from rdzv.cli.ui import web
from rdzv.credentials import Credentials
from rdzv_proto import messages as msg
from tests.kit.processes import execute
from tests.kit.server import RDZV
from tests.ports import free_port
from tests.unit.client.fake_server import FakeServer

PASSWORD = "sixteen letters, ä"
RIGHT = {"Authorization": f"Bearer {quote(PASSWORD)}"}


@pytest.fixture
async def page(server: FakeServer) -> AsyncIterator[Any]:
    site = web.Site(Target(server.address, 60, Credentials()), PASSWORD)
    async with test_utils.TestClient(test_utils.TestServer(site.application())) as client:
        yield client


async def test_the_server_is_not_even_asked_without_the_password(
    page: Any, server: FakeServer
) -> None:
    for header in ("", "Bearer", "Bearer wrong", "Bearer ä"):
        assert (await page.get("/status.json", headers={"Authorization": header})).status == 401
    assert server.peers == []


async def test_only_the_files_of_the_page_are_served_and_all_under_the_policy(page: Any) -> None:
    for path, code in (("/", 200), ("/app.js", 200), ("/..%2fweb.py", 404), ("/status.json", 401)):
        answer = await page.get(path)
        assert answer.status == code
        assert answer.headers["Content-Security-Policy"].startswith("default-src 'none';")


async def test_viewers_share_a_bounded_number_of_answers(
    page: Any, server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web, "FRESH_S", 3600)
    monkeypatch.setattr(web, "ANSWERS_MAX", 2)
    answers = await asyncio.gather(*(page.get("/status.json", headers=RIGHT) for _ in range(5)))
    assert [(await answer.json())["runs"] for answer in answers] == [[]] * 5
    assert len(server.all(msg.Status)) == 1
    assert (await page.get("/status.json?run=%0a", headers=RIGHT)).status == 400
    assert (await page.get("/status.json?run=more", headers=RIGHT)).status == 503


def test_a_mistake_at_the_start_is_one_line_with_its_exit_code(
    server: FakeServer, tmp_path: Path
) -> None:
    (tmp_path / "short").write_text("1234\n")
    (tmp_path / "public").write_text(PASSWORD)
    (tmp_path / "public").chmod(0o644)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for words, code, text in (
            (("ui", "--port", str(taken.getsockname()[1])), 1, "choose another --host or --port"),
            (("ui", "--password-file", f"{tmp_path}/short"), 2, "16 to 256 characters"),
            (("ui", "--password-file", f"{tmp_path}/public"), 2, "chmod"),
            (("--server", f"127.0.0.1:{free_port()}", "--timeout", "0.1", "ui"), 4, "cannot reach"),
        ):
            done = execute(*RDZV, "--server", server.address, "--timeout", "60", *words)
            (line,) = done.stderr.splitlines()
            assert done.returncode == code
            assert text in line


def test_a_second_signal_finds_no_closed_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    async def serve() -> int:
        await web.serve(Mock(), "127.0.0.1", 0, PASSWORD, in_link=False)
        return signal.set_wakeup_fd(-1)

    monkeypatch.setattr(web, "_announce", lambda *_: signal.raise_signal(signal.SIGTERM))
    with contextlib.closing(asyncio.SelectorEventLoop()) as loop:
        assert loop.run_until_complete(serve()) == -1


async def test_the_body_of_a_request_is_not_unpacked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ports, unpack = asyncio.Queue[int](), Mock(wraps=zlib.decompressobj)
    monkeypatch.setattr(zlib, "decompressobj", unpack)
    monkeypatch.setattr(web, "_announce", lambda _, port, __: ports.put_nowait(port))
    serving = asyncio.create_task(web.serve(Mock(), "127.0.0.1", 0, PASSWORD, in_link=False))
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", await ports.get())
        with contextlib.closing(writer):
            head = b"GET / HTTP/1.1\r\nHost: a\r\nContent-Encoding: gzip\r\nContent-Length: 9999"
            writer.write(head + b"\r\n\r\n" + gzip.compress(bytes(2**20)))
            assert (await reader.readline()).startswith(b"HTTP/1.1 200")
    finally:
        serving.cancel()
        await asyncio.wait([serving])
    unpack.assert_not_called()
