"""A run with too much unstored or unsent waits, keeps its nodes, and gets everything in the end."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from rdzv_proto import messages as msg
from rdzv_server import log
from rdzv_server.net import backlog, pacing
from rdzv_server.net.stream import Peer as End
from rdzv_server.storage import group_commit
from rdzv_server.storage.base import StorageError
from tests.unit.proto.tcpstore_bytes import HELLO, blob, get, set_
from tests.unit.server.net.peers import PATIENCE_S, Peer, Shell
from tests.unit.server.net.waiting import until
from tests.unit.server.test_startup import Kept, Starts

VALUE = b"x" * (1 << 20)
COPIES = 10
"""Of that value in one answer: more than sockets take."""


@pytest.fixture
def disk() -> Kept:
    return Kept()


@pytest.fixture
async def shell(disk: Kept, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shell]:
    monkeypatch.setattr(backlog, "UNSENT_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(backlog, "UNSTORED_BYTES_MAX", 20_000)
    monkeypatch.setattr(group_commit, "RETRY_S", 0.02)
    monkeypatch.setattr(pacing, "UNREAD_SWEEPS", 600)
    monkeypatch.setattr(log, "event", lambda *_, **__: None)
    monkeypatch.setattr(log, "write", lambda _: None)
    starts = Starts(disk)
    yield await starts.start()
    disk.error = None
    await starts.stop()


async def beat(peer: Peer) -> None:
    peer.send(msg.Heartbeat())
    await peer.until(msg.Alive)


def unsent(shell: Shell) -> int:
    server = shell.server
    ends: list[End] = [*server._connections.values(), *server.stores._connections.values()]
    return sum(end.unsent_bytes + end._out_bytes for end in ends)


async def test_writes_wait_for_a_failing_disk_in_order_and_heartbeats_pass(
    shell: Shell, disk: Kept
) -> None:
    node = await shell.node("a", 60)
    disk.error = StorageError("no room", "io")
    for _ in range(100):
        node.send(msg.KvAdd(key="n", delta=1))
    await beat(node)
    assert shell.server.tables.runs["r"].kv.revision < 10
    disk.error = None
    for number in range(1, 101):
        assert await node.until(msg.KvNumber) == msg.KvNumber(value=number, revision=number)


async def test_a_session_that_is_not_read_counts_as_alive(shell: Shell, disk: Kept) -> None:
    node = await shell.node("a", 60)
    (end,), (session,) = shell.server._connections.values(), shell.server.tables.sessions.values()
    disk.error = StorageError("no room", "io")
    for _ in range(6):
        node.send(msg.KvSet(key="k", value=VALUE))
    await until(lambda: end.postponed is not None and end.postponed.full)
    heard_at, read = session.heard_at, shell.server.requests
    await until(lambda: session.heard_at > heard_at + 0.1)
    assert shell.server.requests == read
    disk.error = None
    for number in range(1, 7):
        assert await node.until(msg.Done) == msg.Done(revision=number)


async def test_answers_that_one_write_releases_are_encoded_as_they_are_read(shell: Shell) -> None:
    writer, gone, *readers = [await shell.node(name, 60) for name in "abcdef"]
    for peer in (gone, *readers):
        peer.send(msg.KvMultiGet(keys=["k"] * COPIES, timeout_ms=60_000))
        await beat(peer)
    writer.send(msg.KvSet(key="k", value=VALUE))
    await writer.until(msg.Done)
    assert unsent(shell) < (COPIES + 2) * len(VALUE)
    gone.writer.transport.abort()
    for answer in await asyncio.gather(*(peer.until(msg.KvValues) for peer in readers)):
        assert answer == msg.KvValues(values=[VALUE] * COPIES)
    (books,) = shell.server._backlogs.values()
    await until(lambda: books.unsent.used == books.unstored.used == 0)


@pytest.mark.parametrize("overwritten", [False, True])
async def test_a_reader_is_cut_only_if_its_answers_keep_too_many_old_values_alive(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, overwritten: bool
) -> None:
    monkeypatch.setattr(backlog, "PINNED_BYTES_MAX", 3 * len(VALUE))
    writer, reader = [await shell.node(name, 60) for name in "ab"]
    (books,) = shell.server._backlogs.values()
    for key in "123456":
        reader.send(msg.KvMultiGet(keys=[key, *["k"] * COPIES], timeout_ms=60_000))
    await beat(reader)
    for key in "k1k2k3k4k5k6" if overwritten else "k123456":
        writer.send(msg.KvSet(key=key, value=VALUE if key == "k" else b""))
        await writer.until(msg.Done)
    if overwritten:
        await until(lambda: len(shell.server._connections) == 1)
    else:
        for _ in range(6):
            await reader.until(msg.KvValues)
    assert books.pinned.used == 0


async def test_reads_behind_a_commit_are_not_encoded_all_at_once(shell: Shell, disk: Kept) -> None:
    node = await shell.node("a", 60)
    node.send(msg.KvSet(key="k", value=VALUE))
    await node.until(msg.Done)
    disk.error = StorageError("no room", "io")
    node.send(msg.KvAdd(key="n", delta=1))
    for _ in range(4):
        node.send(msg.KvMultiGet(keys=["k"] * COPIES))
    await beat(node)
    disk.error = None
    for _ in range(4):
        await node.until(msg.KvValues)


async def test_store_clients_wait_for_those_who_do_not_read_and_their_hello_counts(
    shell: Shell,
) -> None:
    node = await shell.node("a", 60)
    node.send(msg.Join(policy=msg.Policy(min_nodes=1, max_nodes=1, worker_store="server")))
    joined = await node.until(msg.Joined)
    assert isinstance(joined, msg.Joined)
    clients = [await asyncio.open_connection("127.0.0.1", joined.store_port) for _ in range(5)]
    try:
        clients[0][1].write(HELLO + set_(b"k", VALUE) + get(b"k") * COPIES)
        (store,) = shell.server.tables.stores.values()
        await until(lambda: len(store.keys) == 1)
        for _, writer in clients[1:]:
            writer.write(HELLO + get(b"k") * COPIES)
        await until(lambda: sum(c.parser.greeted for c in store.clients.values()) == 5)
        assert unsent(shell) < (COPIES + 2) * len(VALUE)
        answer = blob(VALUE) * COPIES
        reads = asyncio.gather(*(reader.readexactly(len(answer)) for reader, _ in clients))
        assert all(found == answer for found in await asyncio.wait_for(reads, PATIENCE_S))
    finally:
        for _, writer in clients:
            writer.close()
