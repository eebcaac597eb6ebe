"""Shared fixtures. `client` and `new_client` run a test with each kind of client."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import uvloop

from rdzv import AsyncClient, Client
from rdzv.engine.engine import Engine
from tests.unit.client.certificates import Authority
from tests.unit.client.driver import Driver
from tests.unit.client.fake_server import PATIENCE_S, FakeServer
from tests.unit.client.kit import NewClient, Synchronous, engine_to


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as running:
        yield running


@pytest.fixture(params=[None, asyncio, uvloop], ids=["blocking", "asyncio", "uvloop"])
def new_client(server: FakeServer, request: pytest.FixtureRequest) -> Iterator[NewClient]:
    def new(**options: Any) -> Any:
        client: Any = (AsyncClient if loop else Client)(server.address, run="llama", **options)
        return stack.enter_context(closing(Synchronous(client, loop) if loop else client))

    with ExitStack() as stack:
        if loop := request.param and request.param.new_event_loop():
            stack.callback(loop.close)
            stack.callback(loop.run_until_complete, loop.shutdown_default_executor())
        yield new


@pytest.fixture
def client(new_client: NewClient) -> Client:
    return new_client(min_nodes=2, node_id="node-1", name="node-1")


@pytest.fixture
def engine(server: FakeServer) -> Iterator[Engine]:
    with engine_to(server.address) as started:
        assert started.wait_connected(PATIENCE_S)
        yield started


@pytest.fixture
def driver() -> Driver:
    return Driver()


@pytest.fixture
def online(driver: Driver) -> Driver:
    driver.welcome()
    driver.events()
    return driver


@pytest.fixture
def member(driver: Driver) -> Driver:
    driver.in_generation()
    return driver


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path)
