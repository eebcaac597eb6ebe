"""Helpers for tests that use a real engine."""

import asyncio
import inspect
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import pytest

from rdzv import AsyncClient, AsyncGeneration, AsyncKv, Client
from rdzv.credentials import Credentials
from rdzv.endpoint import parse
from rdzv.engine.access import ClientAccess
from rdzv.engine.calls import BlockedCall
from rdzv.engine.engine import Engine
from rdzv.nccl import AsyncNcclComm, AsyncUniqueIds
from rdzv_proto.auth import Grant, Scope
from rdzv_proto.messages import AnyReply, AnyRequest, Join, View
from tests.unit.client.driver import HELLO
from tests.unit.client.fake_server import PATIENCE_S, FakeServer

NewClient = Callable[..., Client]


@dataclass
class Synchronous:
    """Gives an asyncio client the interface of the blocking one."""

    target: Any
    loop: asyncio.AbstractEventLoop

    def __getattr__(self, name: str) -> Any:
        value = getattr(self.target, name)
        return self._wrap(value() if name == "members" else value)

    def __bytes__(self) -> bytes:
        return bytes(self.target)

    def __enter__(self) -> Any:
        return self.__aenter__()

    def __exit__(self, *error: object) -> None:
        assert not self.__aexit__(*error)

    def _wrap(self, value: Any) -> Any:
        if inspect.ismethod(value):
            return lambda *args, **kwargs: self._wrap(value(*args, **kwargs))
        if inspect.iscoroutine(value):
            value = self.loop.run_until_complete(value)
        if isinstance(
            value, AsyncClient | AsyncGeneration | AsyncKv | AsyncNcclComm | AsyncUniqueIds
        ):
            return Synchronous(value, self.loop)
        return value


def new_engine(
    *endpoints: str,
    connect_timeout_s: float = PATIENCE_S,
    reconnect_timeout_s: float = PATIENCE_S,
    on_view: Callable[[View], None] = lambda view: None,
    credentials: Credentials = Credentials(),  # noqa: B008 (frozen)
) -> Engine:
    return Engine(
        HELLO,
        parse(",".join(endpoints)),
        ClientAccess(credentials, Grant(Scope.JOIN, HELLO.run)),
        connect_timeout_s=connect_timeout_s,
        reconnect_timeout_s=reconnect_timeout_s,
        on_view=on_view,
    )


@contextmanager
def engine_to(*endpoints: str, **more: Any) -> Iterator[Engine]:
    made = new_engine(*endpoints, **more)
    made.start()
    try:
        yield made
    finally:
        made.stop()


class Inbox:
    """A callback that collects the replies to one request."""

    def __init__(self) -> None:
        self.replies: list[AnyReply] = []
        self._there = threading.Event()

    def __call__(self, reply: AnyReply) -> None:
        self.replies.append(reply)
        self._there.set()

    def wait(self) -> AnyReply:
        assert self._there.wait(PATIENCE_S), "no reply"
        return self.replies[0]


def submit(engine: Engine, message: AnyRequest) -> Inbox:
    engine.submit(message, inbox := Inbox())
    return inbox


def resolve_to(monkeypatch: pytest.MonkeyPatch, *ports: int) -> None:
    """Resolve every name to these loopback ports."""
    rows = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port)) for port in ports]
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, port, **more: rows)


@contextmanager
def other_service(response: bytes = b"") -> Iterator[str]:
    """Yield the address of a server that reads once, responds and hangs up."""

    def serve() -> None:
        with suppress(OSError):
            while True:
                with listener.accept()[0] as sock:
                    sock.recv(10_000)
                    sock.sendall(response)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join(PATIENCE_S)


def signal_in_join(monkeypatch: pytest.MonkeyPatch, server: FakeServer, number: int) -> None:
    """Raise a signal while a join is waiting at the server.

    The waiting thread raises it. A signal that came just before it blocks would not wake it.
    """
    wait, signals = BlockedCall.wait, [number]

    def interrupted(waiter: BlockedCall, timeout_s: float | None) -> bool:
        if signals:
            server.wait_for(Join)
            signal.raise_signal(signals.pop())
        return wait(waiter, timeout_s)

    server.on(Join, None)
    monkeypatch.setattr(BlockedCall, "wait", interrupted)
