"""Connecting, reading and writing."""

import errno
import os
import selectors
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest

from rdzv.credentials import Credentials
from rdzv.endpoint import Endpoint
from rdzv.engine import transport
from rdzv.engine.tls import ClientTls
from rdzv.engine.transport import READ_BYTES, Transport
from tests.ports import free_port
from tests.unit.client.certificates import NAMES, Authority, server_context
from tests.unit.client.fake_server import PATIENCE_S


def test_a_socket_is_non_blocking_and_has_no_delay() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as listener:
        to = Endpoint("127.0.0.1", listener.getsockname()[1])
        with closing(transport.connect(to, PATIENCE_S)) as sock:
            assert sock.getpeername() == listener.getsockname()
            assert not sock.getblocking()
            assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


def test_the_error_of_the_last_address_is_raised() -> None:
    with pytest.raises(ConnectionRefusedError):
        transport.connect(Endpoint("127.0.0.1", free_port()), PATIENCE_S)


def test_a_socket_that_reaches_itself_leaves_the_port_to_the_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Unlucky(socket.socket):
        def connect(self, address: Any) -> None:
            self.bind(address)
            super().connect(address)

    port = free_port()
    monkeypatch.setattr(socket, "socket", Unlucky)
    with pytest.raises(ConnectionRefusedError):
        transport.connect(Endpoint("127.0.0.1", port), PATIENCE_S).close()
    socket.create_server(("127.0.0.1", port)).close()


def test_a_name_without_addresses_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, port, **more: [])
    with pytest.raises(TimeoutError, match="no answer"):
        transport.connect(Endpoint("rdzv.example", 1), PATIENCE_S)


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused"), "Connection refused"),
        (socket.gaierror(socket.EAI_AGAIN, "Try again"), "name lookup failed: Try again"),
        (TimeoutError("timed out"), "timed out"),
        (OSError(), "OSError"),
        (OSError(errno.ENETDOWN, os.strerror(errno.ENETDOWN)), "Network is down"),
    ],
)
def test_a_reason_is_never_empty(error: OSError, words: str) -> None:
    assert transport.reason(error) == words


def test_both_ends_are_named_and_a_broken_connection_has_none() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        sock = transport.connect(Endpoint("127.0.0.1", server.getsockname()[1], True), 5)
        assert transport.hosts(sock) == ("127.0.0.1", "127.0.0.1")
        sock.close()
    assert transport.hosts(sock) == ("", "")


# --- an open connection -----------------------------------------------------------------------


Pair = tuple[Transport, socket.socket]
READ, BOTH = selectors.EVENT_READ, selectors.EVENT_READ | selectors.EVENT_WRITE


@pytest.fixture
def pair() -> Iterator[Pair]:
    near, far = socket.socketpair()
    near.setblocking(False)
    with closing(near), closing(far):
        yield Transport(near), far


def wait_readable(connection: Transport) -> None:
    with selectors.DefaultSelector() as selector:
        selector.register(connection.sock, READ)
        assert selector.select(PATIENCE_S), "nothing came"


def test_sent_bytes_arrive_and_leave_the_buffer(pair: Pair) -> None:
    connection, far = pair
    connection.send(b"hello")
    assert far.recv(100) == b"hello"
    assert (connection.unsent, connection.interest) == (b"", READ)


def test_unsent_bytes_are_kept_in_order(pair: Pair) -> None:
    connection, far = pair
    data = bytes(range(256)) * 20_000
    connection.send(data)
    assert connection.unsent
    assert connection.interest == BOTH
    connection.send(b"end")
    got = b""
    while not got.endswith(b"end"):
        got += far.recv(1 << 20)
        connection.send(b"")
    assert got == data + b"end"


def test_an_empty_read_is_not_the_end(pair: Pair) -> None:
    connection, far = pair
    assert connection.receive() == b""
    far.sendall(b"hello")
    assert connection.receive() == b"hello"
    far.close()
    with pytest.raises(ConnectionResetError, match="the server closed the connection"):
        connection.receive()


def test_a_failed_write_is_left_to_the_read_side(pair: Pair) -> None:
    connection, far = pair
    far.close()
    connection.send(b"x")
    connection.send(b"x")
    assert connection.unsent == b""


class ScriptedSocket(ssl.SSLSocket):
    """Returns or raises a scripted sequence of results."""

    results: list[Any]

    def _next(self) -> Any:
        result = self.results.pop(0)
        if isinstance(result, Exception):
            raise result
        return result

    def recv(self, buflen: int = 1024, flags: int = 0) -> bytes:
        return bytes(self._next())

    def send(self, data: Any, flags: int = 0) -> int:
        return int(self._next())

    def pending(self) -> int:
        return len(self.results)


def scripted(*results: Any) -> Transport:
    made: Any = ScriptedSocket.__new__(ScriptedSocket)
    made.results = list(results)
    return Transport(made)


def test_tls_that_must_write_before_it_can_read_is_woken_up_when_it_can() -> None:
    connection = scripted(ssl.SSLWantWriteError(), b"hello")
    assert connection.receive() == b""
    assert connection.interest == BOTH
    assert connection.readable(selectors.EVENT_WRITE)
    assert connection.receive() == b"hello"
    assert connection.interest == READ
    assert not connection.readable(selectors.EVENT_WRITE)


def test_tls_that_must_read_before_it_can_write_does_not_spin() -> None:
    connection = scripted(ssl.SSLWantReadError(), ssl.SSLWantWriteError(), b"data", 5)
    connection.send(b"hello")
    assert (connection.unsent, connection.interest) == (b"hello", READ)
    connection.send(b"")
    assert (connection.unsent, connection.interest) == (b"hello", BOTH)


def test_bytes_already_decrypted_by_tls_are_read_too() -> None:
    connection = scripted(b"one", b"two", b"three")
    assert connection.receive() == b"onetwothree"


def test_an_empty_tls_read_is_not_the_end() -> None:
    assert scripted(ssl.SSLWantReadError()).receive() == b""


def test_a_tls_error_is_raised() -> None:
    error = ssl.SSLError(1, "odd")
    with pytest.raises(ssl.SSLError):
        scripted(error).receive()


def test_over_real_tls_records_larger_than_a_read_arrive_whole(ca: Authority) -> None:
    context = server_context(ca.issue(*NAMES))
    near, far = socket.socketpair()
    near.settimeout(PATIENCE_S)
    far.settimeout(PATIENCE_S)
    data = bytes(range(256)) * (READ_BYTES // 64)

    def serve() -> None:
        with context.wrap_socket(far, server_side=True) as spoken:
            spoken.sendall(data)
            assert spoken.recv(10) == b""

    thread = threading.Thread(target=serve)
    thread.start()
    tls = ClientTls(Credentials(tls_ca=ca.file))
    sock = tls.handshake(near, "localhost")
    sock.setblocking(False)
    connection = Transport(sock, tls)
    got = b""
    while len(got) < len(data):
        wait_readable(connection)
        got += connection.receive()
    connection.close()
    thread.join(PATIENCE_S)
    assert got == data
    assert not thread.is_alive()


def test_a_slow_lookup_does_not_use_up_the_time_to_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, real = SimpleNamespace(now=0.0), socket.getaddrinfo

    def slow(host: str, port: int, **more: Any) -> Any:
        clock.now += 2 * PATIENCE_S
        return real("127.0.0.1", port, **more)

    with closing(socket.create_server(("127.0.0.1", 0))) as listener:
        monkeypatch.setattr(transport, "time", SimpleNamespace(monotonic=lambda: clock.now))
        monkeypatch.setattr(socket, "getaddrinfo", slow)
        transport.connect(Endpoint("rdzv.example", listener.getsockname()[1]), PATIENCE_S).close()
