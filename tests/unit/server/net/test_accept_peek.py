"""Waiting for a first message, on real sockets."""

import socket
from collections.abc import Iterator

import pytest

from rdzv_server.net.accept import PEEK_BYTES, Peek
from tests.unit.server.net.waiting import until

Pair = tuple[socket.socket, socket.socket]


@pytest.fixture
def pair() -> Iterator[Pair]:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as accepted,
    ):
        yield client, accepted


@pytest.mark.parametrize("rest", [b".", b"x" * PEEK_BYTES, b""], ids=["end", "too long", "close"])
async def test_half_a_message_waits_for_the_rest_and_stays_unread(pair: Pair, rest: bytes) -> None:
    client, accepted = pair
    seen: list[bytes] = []
    ends: list[str | None] = []

    def complete(data: bytes) -> bool:
        seen.append(data)
        return data.endswith(b".")

    Peek(accepted, complete, 60, ends.append)
    client.sendall(b"half")
    await until(lambda: bool(seen))
    assert not ends
    client.sendall(rest)
    client.close()
    await until(lambda: bool(ends))
    assert ends == [None if rest else "closed before its first message"]
    assert accepted.recv(4) == b"half"


async def test_silence_has_a_deadline(pair: Pair) -> None:
    ends: list[str | None] = []
    assert not Peek(pair[1], bool, 0.01, ends.append).look()
    await until(lambda: ends == ["its first message took longer than 0.01 seconds"])
