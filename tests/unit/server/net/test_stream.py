"""What a connection knows about its unsent bytes is true, with TLS and without."""

import asyncio
import os
import socket
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass
from unittest.mock import Mock

import pytest
import trustme

from rdzv_server.net.pacing import UNREAD_SWEEPS, SlowPeers
from rdzv_server.net.stream import Peer

ANSWER_BYTES = 8 << 20
BUFFERS_BYTES = 2 << 20
"""More than the sockets and the client's stream hold together."""


class Sender(Peer):
    write_bytes_max = 2 * ANSWER_BYTES


@dataclass
class Link:
    server: Mock
    peer: Peer
    reader: asyncio.StreamReader

    def write(self, data: bytes) -> None:
        self.peer.send(data)
        self.peer.flush()

    def cut_after_a_while(self) -> bool:
        for _ in range(UNREAD_SWEEPS + 1):
            self.server.laggards._sweep()
        return bool(self.server.refused.called)


@pytest.fixture(params=["plain", "tls"])
async def link(request: pytest.FixtureRequest) -> AsyncIterator[Link]:
    ours = theirs = None
    if request.param == "tls":
        ca = trustme.CA()
        ours, theirs = (
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
        )
        ca.issue_cert("server").configure_cert(ours)
        ca.configure_trust(theirs)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        far = socket.create_connection(listener.getsockname())
        near, _ = listener.accept()
    near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 128 << 10)
    far.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 << 10)
    server = Mock(laggards=SlowPeers(lambda delay_s, action: None))
    peer = Sender(server, 1)
    _, (reader, writer) = await asyncio.gather(
        asyncio.get_running_loop().connect_accepted_socket(lambda: peer, near, ssl=ours),
        asyncio.open_connection(sock=far, ssl=theirs, server_hostname="server" if theirs else None),
    )
    yield Link(server, peer, reader)
    peer.abort()
    writer.transport.abort()
    await asyncio.gather(writer.wait_closed(), return_exceptions=True)


async def test_a_client_that_has_read_everything_is_not_cut(link: Link) -> None:
    for data in (b"a", b"b", os.urandom(ANSWER_BYTES), b"c"):
        link.write(data)
        assert await link.reader.readexactly(len(data)) == data
        assert not link.cut_after_a_while()


async def test_lazy_bytes_are_made_at_the_flush_and_keep_their_place(link: Link) -> None:
    first = Mock(return_value=b"a")
    link.peer.send_lazily(first)
    link.peer.send_lazily(lambda: b"b")
    assert not first.called
    link.write(b"c")
    assert await link.reader.readexactly(3) == b"abc"
    assert link.peer.sent_bytes == 3


@pytest.mark.parametrize("read", [0, BUFFERS_BYTES])
async def test_a_client_that_stops_reading_is_counted_and_cut(link: Link, read: int) -> None:
    link.write(bytes(ANSWER_BYTES))
    await link.reader.readexactly(read)
    assert link.peer.unsent_bytes > ANSWER_BYTES - read - BUFFERS_BYTES
    assert link.cut_after_a_while()
