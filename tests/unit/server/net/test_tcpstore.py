"""Store ports and TCPStore connections, on real sockets."""

import asyncio
import dataclasses
import errno
import os
import socket
import struct
from collections.abc import AsyncIterator, Callable
from typing import Any
from unittest.mock import Mock, patch

import pytest

from rdzv_proto.messages import Leave
from rdzv_server.core.rules.tcpstore import LINGER_S, REQUESTS_PER_STEP
from rdzv_server.net import tcpstore
from rdzv_server.net.abortable import Abortable
from rdzv_server.net.accept import Acceptor
from rdzv_server.net.admission import Admission
from rdzv_server.net.stream import CLOSED_MS
from rdzv_server.net.tcpstore import (
    SLICE_BYTES,
    NoPortError,
    StoreConnection,
    StoreListeners,
    StorePorts,
)
from tests.lab import some
from tests.ports import free_ports
from tests.unit.proto.tcpstore_bytes import (
    HELLO,
    YES,
    blob,
    get,
    multi_get,
    number,
    ping,
    set_,
    wait,
)
from tests.unit.server.net.conftest import Logged, Serve
from tests.unit.server.net.peers import Peer, Rig
from tests.unit.server.net.waiting import PATIENCE_S, pause, until


class Accepted(Abortable):
    """Stands for a store's connection; its transport is closed at once."""

    def __init__(self, listener: int, seen: list[int]) -> None:
        self.listener, self._seen = listener, seen

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._seen.append(self.listener)
        transport.close()


@pytest.fixture
def seen() -> list[int]:
    """The listeners that have accepted a connection."""
    return []


def listeners(
    seen: list[int], low: int = 0, high: int = 0, host: str = "127.0.0.1", **options: Any
) -> StoreListeners:
    options = {"admission": Admission(1000), "report": Mock(), **options}
    return StoreListeners(StorePorts(host, low, high), lambda n: Accepted(n, seen), **options)


@pytest.fixture
async def any_port(seen: list[int]) -> AsyncIterator[StoreListeners]:
    made = listeners(seen)
    yield made
    made.close_all()


def refused(port: int) -> bool:
    with socket.socket() as sock:
        return sock.connect_ex(("127.0.0.1", port)) == errno.ECONNREFUSED


async def test_many_generations_use_a_bounded_set_of_ports(
    any_port: StoreListeners, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tcpstore, "USED_PORTS_MAX", 4)
    ports = []
    for listener in range(100):
        ports.append(any_port.open(listener))
        any_port.close(listener)
    assert 1 < len(set(ports)) < 20, "five, and a few that other programs took meanwhile"
    assert any_port.open(100, avoid=ports) not in ports


async def test_the_port_of_an_ended_store_is_not_taken_again_soon(any_port: StoreListeners) -> None:
    ports = []
    for listener in range(tcpstore.USED_PORTS_MAX):
        ports.append(any_port.open(listener))
        any_port.close(listener)
    assert len(set(ports)) == len(ports)


async def test_a_port_can_be_connected_to_before_the_loop_accepts(
    any_port: StoreListeners, seen: list[int]
) -> None:
    port = any_port.open(7)
    with socket.create_connection(("127.0.0.1", port), 5):
        assert not seen, "the loop has not run yet"
        await until(lambda: seen)
    assert seen == [7]


async def test_every_listener_has_a_port_of_its_own(any_port: StoreListeners) -> None:
    assert len({any_port.open(n) for n in range(5)}) == 5


@pytest.mark.parametrize("accepting", [False, True])
async def test_a_closed_port_refuses_connections(any_port: StoreListeners, accepting: bool) -> None:
    port, other = any_port.open(1), any_port.open(2)
    if accepting:
        await pause(0.05)
    any_port.close(1)
    any_port.close(1)
    any_port.close(99)
    await until(lambda: refused(port))
    assert not refused(other)


async def test_the_least_recently_used_port_of_the_range_is_next(
    seen: list[int],
) -> None:
    low, high = free_ports(3)
    made = listeners(seen, low, high)
    assert [made.open(n) for n in range(3)] == [low, low + 1, high]
    made.close(0)
    made.close(2)
    assert made.open(3) == low
    assert made.open(4) == high
    made.close(3)
    made.close(4)
    assert made.open(5) == low
    made.close_all()


def test_shards_never_share_a_port() -> None:
    first, second = (StorePorts("h", 10, 14, shard, 2) for shard in range(2))
    assert list(first.in_order(10)) == [10, 12, 14]
    assert list(second.in_order(12)) == [13, 11]
    assert list(second.in_order(15)) == [11, 13]


async def test_a_port_in_use_is_skipped(seen: list[int]) -> None:
    low, high = free_ports(2)
    made = listeners(seen, low, high)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", low))
        taken.listen()
        assert made.open(1) == high
        with pytest.raises(NoPortError, match=rf"all 2 ports of --store-ports {low}-{high} are in"):
            made.open(2)
    assert made.open(3) == low
    made.close_all()


async def test_too_many_open_files_comes_with_advice(
    any_port: StoreListeners, monkeypatch: pytest.MonkeyPatch
) -> None:
    error = OSError(errno.EMFILE, "Too many open files")
    monkeypatch.setattr(tcpstore, "bind", Mock(side_effect=error))
    with pytest.raises(NoPortError, match=r"Too many open files \(raise the limit of open files"):
        any_port.open(1)


async def test_all_addresses_of_a_name_have_the_same_port(seen: list[int]) -> None:
    made = listeners(seen, host="localhost")
    port = made.open(1)
    found = {a[4][0] for a in socket.getaddrinfo("localhost", port, type=socket.SOCK_STREAM)}
    for host in found:
        socket.create_connection((str(host), port), 5).close()
    made.close_all()


async def test_open_ports_count_among_the_descriptors_and_are_given_back(seen: list[int]) -> None:
    admission = Admission(2)
    made = listeners(seen, admission=admission)
    made.open(1)
    made.open(2)
    assert admission.full
    with pytest.raises(NoPortError, match="has 2 connections and store ports, which is its limit"):
        made.open(3)
    made.close(1)
    made.open(3)
    made.close_all()
    assert admission.connections == 0


async def test_above_the_limit_clients_are_closed_silently(seen: list[int]) -> None:
    admission, lines = Admission(2), []
    made = listeners(
        seen, admission=admission, report=lambda event, level, fields: lines.append((event, level))
    )
    port = made.open(1)
    member = object()
    admission.hold(member)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    assert await asyncio.wait_for(reader.read(), PATIENCE_S) == b""
    assert (seen, lines) == ([], [("connections_full", "error")])
    admission.closed(member)
    with socket.create_connection(("127.0.0.1", port), 5):
        await until(lambda: seen)
    writer.close()
    made.close_all()


async def test_a_port_that_the_loop_cannot_watch_is_given_up(
    seen: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    error = OSError(errno.ENOSPC, "No space left on device")
    monkeypatch.setattr(Acceptor, "start", Mock(side_effect=error))
    admission = Admission(2)
    with pytest.raises(NoPortError, match="No space left on device"):
        listeners(seen, admission=admission).open(1)
    assert admission.connections == 0


# --- connections --------------------------------------------------------------------------------


@pytest.fixture
async def rig(serve: Serve) -> Rig:
    return await serve(tcpstore=True)


@pytest.fixture
async def node(rig: Rig) -> Peer:
    return await rig.node("a", 60)


@pytest.fixture
async def port(node: Peer) -> int:
    """The port of the node's store."""
    return (await node.join_alone(worker_store="server")).store_port


@pytest.fixture
async def client(rig: Rig, port: int) -> Peer:
    return await rig.connect(HELLO, port)


def pong(number: int) -> bytes:
    return struct.pack("<I", number)


async def test_a_store_of_a_run_answers_at_its_own_port(rig: Rig, port: int) -> None:
    assert port not in (0, rig.port)
    a, b = await rig.connect(HELLO, port), await rig.connect(HELLO, port)
    await a.exchange(ping(7), pong(7))
    a.writer.write(wait(b"/k"))
    await b.exchange(set_(b"/k", b"v") + get(b"/k"), blob(b"v"))
    await a.exchange(b"", YES)


@pytest.mark.parametrize("main_port", [False, True])
async def test_bytes_may_come_one_at_a_time(rig: Rig, port: int, main_port: bool) -> None:
    client = await rig.connect(port=rig.port if main_port else port)
    await client.trickle(HELLO + ping(7) + set_(b"/k", b"v") + get(b"/k"))
    await client.exchange(b"", pong(7) + blob(b"v"))


async def test_a_large_value_comes_back_whole(client: Peer) -> None:
    value = bytes(range(256)) * (8 << 12)
    await client.exchange(set_(b"/k", value) + get(b"/k"), blob(value))


async def test_a_bad_request_is_closed_after_the_answers_before_it(client: Peer) -> None:
    client.writer.write(ping(7) + b"\x4d")
    assert await client.rest() == pong(7)


async def test_answers_before_a_half_close_are_sent(client: Peer) -> None:
    client.writer.write(ping(7))
    client.writer.write_eof()
    assert await client.rest() == pong(7)


async def test_the_port_closes_with_its_generation_and_its_clients_later(
    rig: Rig, node: Peer, port: int, client: Peer
) -> None:
    await client.exchange(set_(b"/k", b"v") + get(b"/k"), blob(b"v"))
    tables = rig.server.tables
    began = tables.t
    node.send(Leave(kind="drained"))
    await until(lambda: refused(port))
    await client.exchange(get(b"/k"), blob(b"v"))
    rig.skip(LINGER_S - 0.3)
    await client.dropped()
    assert tables.t - began > LINGER_S - 0.01


async def test_the_main_port_serves_tcpstore_clients_in_one_store(rig: Rig, port: int) -> None:
    a, b = await rig.connect(HELLO), await rig.connect(HELLO)
    await a.exchange(ping(1) + set_(b"/k", b"v"), pong(1))
    await b.exchange(get(b"/k"), blob(b"v"))
    await (await rig.connect(HELLO, port)).exchange(get(b"/k"), blob(b""))


async def test_the_preamble_timeout_spares_a_store_client_on_the_main_port(serve: Serve) -> None:
    rig = await serve(hello_timeout_s=1, tcpstore=True)
    client = await rig.connect(HELLO)
    await client.exchange(ping(7), pong(7))
    await (await rig.connect()).dropped()
    await client.exchange(ping(8), pong(8))


async def test_a_client_without_a_hello_is_closed(rig: Rig, port: int, logged: Logged) -> None:
    client = await rig.connect(port=port)
    await until(lambda: rig.server.tables.store_clients)
    rig.skip(5)
    await client.dropped()
    assert "no hello" in str(logged)


@pytest.mark.parametrize("end", [StoreConnection.finish, StoreConnection.abort])
async def test_the_kernel_gets_a_deadline_for_a_closed_connection(
    rig: Rig, port: int, end: Callable[[StoreConnection], None]
) -> None:
    await rig.connect(port=port)
    await until(lambda: rig.server.tables.store_clients)
    stream = rig.server._streams[next(iter(rig.server.tables.store_clients))]
    assert isinstance(stream, StoreConnection)
    assert stream._transport is not None
    with socket.socket(fileno=os.dup(stream._transport.get_extra_info("socket").fileno())) as sock:
        option = socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT
        assert sock.getsockopt(*option) == 0, "a paused worker must keep its connection"
        end(stream)
        await until(lambda: sock.getsockopt(*option) == CLOSED_MS)


async def test_an_answer_counts_in_full_until_its_last_byte_is_sent(rig: Rig, port: int) -> None:
    peer = await rig.connect(HELLO + set_(b"/k", bytes(1 << 20)), port=port)
    peer.writer.write(multi_get(*[b"/k"] * 60))
    await peer.reader.readexactly(20 << 20)
    peer.writer.transport.pause_reading()  # type: ignore[attr-defined]
    (stream,) = (one for one in rig.server._streams.values() if one.unsent_bytes)
    written = stream._written_bytes
    peer.writer.write(ping(1))
    await until(lambda: stream._written_bytes > written)
    assert stream.unsent_bytes < 41 << 20
    assert some(stream.backlog).unsent.used >= 60 << 20


async def test_a_reader_that_falls_behind_is_cut(
    client: Peer, monkeypatch: pytest.MonkeyPatch, logged: Logged
) -> None:
    monkeypatch.setattr(StoreConnection, "write_bytes_max", 1 << 20)
    value = b"v" * (1 << 20)
    await client.exchange(set_(b"/k", value) + ping(1), pong(1))
    client.writer.transport.pause_reading()  # type: ignore[attr-defined]
    client.writer.write(multi_get(*[b"/k"] * 40))  # far more than the kernel's buffers of both ends
    await until(lambda: logged["slow_reader"])


async def test_a_stopping_server_closes_its_stores(rig: Rig, client: Peer) -> None:
    shared = await rig.connect(HELLO)
    await client.exchange(ping(1), pong(1))
    await shared.exchange(ping(1), pong(1))
    began = asyncio.get_running_loop().time()
    await rig.server.shut_down()
    await client.dropped()
    await shared.dropped()
    assert asyncio.get_running_loop().time() - began < 1.5


async def test_l10_a_flood_of_requests_is_handled_in_slices_and_in_order(
    rig: Rig, client: Peer
) -> None:
    numbers = range(20_000)
    with patch.object(rig.server, "handle", wraps=rig.server.handle) as handle:
        await client.exchange(b"".join(map(ping, numbers)), b"".join(map(pong, numbers)))
    sizes = [len(getattr(call.args[0], "data", b"")) for call in handle.call_args_list]
    assert 0 < max(sizes) <= SLICE_BYTES


async def test_l10_each_listing_of_the_keys_is_a_step_of_its_own(
    rig: Rig, client: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    listing, answer = b"\x11", number(1) + blob(b"/k")
    await client.exchange(set_(b"/k", b"v") + listing, answer)
    handle = Mock(wraps=rig.server.handle)
    monkeypatch.setattr(rig.server, "handle", handle)
    await client.exchange(50 * listing + ping(1), 50 * answer + pong(1))
    assert handle.call_count > 50
    await client.exchange(ping(2), pong(2))


async def test_l10_all_stores_of_a_run_have_one_share(rig: Rig, node: Peer, client: Peer) -> None:
    await client.exchange(ping(1), pong(1))
    node.send(Leave(kind="drained"))
    port = (await node.join_alone(worker_store="server")).store_port
    await (await rig.connect(HELLO, port)).exchange(ping(1), pong(1))
    old, new = (one for one in rig.server._streams.values() if isinstance(one, StoreConnection))
    assert old.share is new.share


async def test_t2_a_stranger_at_a_store_is_closed_and_logged_before_it_takes_a_place(
    rig: Rig, port: int, logged: Logged, monkeypatch: pytest.MonkeyPatch
) -> None:
    tables = rig.server.tables
    tables.settings = dataclasses.replace(tables.settings, guarded=True)
    monkeypatch.setattr(rig.server.admission, "opened", opened := Mock())
    with socket.create_connection(("127.0.0.1", port), source_address=("127.0.0.2", 0)):
        await until(lambda: logged["store_client_closed"])
    assert (tables.denied, opened.called) == (1, False)


async def test_l10_tiny_requests_are_spread_over_steps(
    rig: Rig, client: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    handle = Mock(wraps=rig.server.handle)
    monkeypatch.setattr(rig.server, "handle", handle)
    await client.exchange(10_000 * b"\x07", 10_000 * number(0))
    assert handle.call_count >= 10_000 // REQUESTS_PER_STEP


async def test_the_port_of_a_store_that_was_lost_is_skipped(seen: list[int]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        lost = free.getsockname()[1]
    with pytest.raises(NoPortError):
        listeners(seen, lost, lost).open(1, {lost})
