import asyncio
import ssl
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trustme

from rdzv_server import log
from rdzv_server.core.settings import Settings
from rdzv_server.net.auth import Delays, Gate, TokenBook
from rdzv_server.net.server import Server, load_core
from tests.lab import identity
from tests.unit.server.net.peers import MASTER, Rig
from tests.unit.server.net.turns import Loop

Logged = dict[str, list[dict[str, Any]]]
Serve = Callable[..., Awaitable[Rig]]
Contexts = tuple[ssl.SSLContext, ssl.SSLContext]


@pytest.fixture
def logged(monkeypatch: pytest.MonkeyPatch) -> Logged:
    """The fields of each log line, by event."""
    lines: Logged = defaultdict(list)
    monkeypatch.setattr(log, "event", lambda name, level="", **fields: lines[name].append(fields))
    monkeypatch.setattr(log, "write", lambda report: lines[report.event].append(report.fields))
    return lines


@pytest.fixture
async def serve(logged: Logged, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Serve]:
    """Starts servers with the given options, and stops them after the test."""
    monkeypatch.setattr(Delays, "next_s", lambda *_: 0.01)
    started: list[Rig] = []

    async def start(hello_timeout_s: float = 5, leader: str = "", **options: Any) -> Rig:
        guarded = "gate" in options
        settings = Settings(hello_timeout_s=hello_timeout_s, guarded=guarded, leader=leader)
        server = Server(load_core(settings, identity(), options.get("stored")), **options)
        accepting = await asyncio.get_running_loop().create_server(server.protocol, "127.0.0.1", 0)
        started.append(Rig(server, accepting.sockets[0].getsockname()[1], accepting))
        return started[-1]

    yield start
    for rig in started:
        await rig.hang_up()  # or the server would wait for silent clients
        await rig.close()


@pytest.fixture
def gate(tmp_path: Path) -> Gate:
    path = tmp_path / "master"
    path.write_text(MASTER.text())
    path.chmod(0o600)
    return Gate(TokenBook(path))


@pytest.fixture(scope="session")
def certificates() -> Contexts:
    """TLS contexts for a server on 127.0.0.1 and for its clients."""
    authority = trustme.CA()
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(server)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(client)
    return server, client


@pytest.fixture
def loop() -> Loop:
    return Loop()
