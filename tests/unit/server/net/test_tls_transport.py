"""TLS work is spread over turns, however costly a peer makes it (L10)."""

import asyncio
import contextlib
import itertools
import math
import os
import ssl
import threading
import weakref
from collections import Counter
from collections.abc import AsyncIterator
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import trustme

from rdzv_proto import codec
from rdzv_proto import messages as msg
from rdzv_proto.framing import PREAMBLE
from rdzv_server.net.accept import Acceptor
from rdzv_server.net.connection import Connection
from rdzv_server.net.listen import listeners
from rdzv_server.net.pacing import ALONE_S
from rdzv_server.net.stream import FrameStream, Stream
from rdzv_server.net.tls_transport import VERIFIERS, TlsTransport, Verifiers
from rdzv_server.tls import RECORD_BYTES_MAX, TlsContext
from tests.lab import some
from tests.unit.server.net.conftest import Contexts, Serve
from tests.unit.server.net.peers import Peer, Rig, hello_of
from tests.unit.server.net.waiting import PATIENCE_S, until

STEP_S = 0.004
STEPS_PER_TURN_MAX = ALONE_S / STEP_S + 1


class Steps(Counter[int]):
    """The server's calls of OpenSSL in each turn. Each takes `STEP_S` on the clock of its pace."""

    turn = 0

    def tick(self) -> None:
        self.turn += 1
        self.handle = asyncio.get_running_loop().call_soon(self.tick)

    def watch(self, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
        real = getattr(ssl.SSLObject, name)

        def counted(end: ssl.SSLObject, *args: Any) -> Any:
            self[self.turn] += end.server_side
            return real(end, *args)

        monkeypatch.setattr(ssl.SSLObject, name, counted)


@pytest.fixture
async def steps() -> AsyncIterator[Steps]:
    made = Steps()
    made.tick()
    yield made
    made.handle.cancel()


@pytest.fixture
async def rig(serve: Serve, certificates: Contexts, steps: Steps) -> AsyncIterator[Rig]:
    made, sockets = await serve(600), listeners("127.0.0.1", 0)
    made.port, server = sockets[0].getsockname()[1], made.server
    server.pace.now = lambda: STEP_S * steps.total()
    server.pace._set_time = lambda now: None
    acceptor = Acceptor(
        sockets, server.protocol, server.admission, Mock(), tls=lambda: certificates[0],
        pace=server.pace, handshake_s=600,
    )  # fmt: skip
    acceptor.start()
    yield made
    await acceptor.close()


class Holder:
    """A TLS client that holds its output back, beginning with the end of its handshake."""

    def __init__(self, peer: Peer, context: ssl.SSLContext) -> None:
        self.peer, self._incoming, self._outgoing = peer, ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname="127.0.0.1")

    async def shake(self) -> Holder:
        while True:
            with contextlib.suppress(ssl.SSLWantReadError):
                self.tls.do_handshake()
                return self
            self.release()
            self._incoming.write(await asyncio.wait_for(self.peer.reader.read(1 << 16), PATIENCE_S))

    def release(self) -> None:
        self.peer.writer.write(self._outgoing.read())


async def holders(rig: Rig, certificates: Contexts, count: int) -> list[Holder]:
    return [await Holder(await rig.connect(), certificates[1]).shake() for _ in range(count)]


async def members(rig: Rig, certificates: Contexts, count: int) -> list[Holder]:
    clients = await holders(rig, certificates, count)
    for number, client in enumerate(clients):
        hello = hello_of(f"n{number}", lease_ms=60_000)
        client.tls.write(PREAMBLE + codec.CURRENT.encode(1, hello))
        client.release()
    await until(lambda: len(rig.server.tables.sessions) == count)
    return clients


async def test_l10_handshakes_that_end_together_take_several_turns(
    rig: Rig, certificates: Contexts, steps: Steps, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients = await holders(rig, certificates, 40)
    steps.watch(monkeypatch, "do_handshake")
    for client in clients:
        client.release()
    await until(lambda: len(rig.server._streams) == len(clients))
    assert max(steps.values()) <= STEPS_PER_TURN_MAX


@pytest.mark.parametrize("end", ["stays", "close_notify", "eof"])
async def test_l10_tiny_records_use_the_time_of_their_run_and_none_is_lost(
    rig: Rig, certificates: Contexts, steps: Steps, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    clients = await members(rig, certificates, 20)
    steps.watch(monkeypatch, "read")
    request = codec.CURRENT.encode(2, msg.KvAdd(key="n", delta=1))
    for client, byte in itertools.product(clients, request):
        client.tls.write(bytes([byte]))
    for client in clients:
        if end == "close_notify":
            with contextlib.suppress(ssl.SSLWantReadError):
                client.tls.unwrap()
        client.release()
        if end == "eof":
            client.peer.writer.write_eof()
    runs = rig.server.tables.runs
    await until(lambda: "r" in runs and runs["r"].kv.revision == len(clients))
    assert max(steps.values()) <= STEPS_PER_TURN_MAX
    await until(lambda: len(rig.server._streams) == (len(clients) if end == "stays" else 0))


async def test_l7_records_that_have_waited_do_not_count_as_fresh_input(
    rig: Rig, certificates: Contexts, steps: Steps, monkeypatch: pytest.MonkeyPatch
) -> None:
    (client,) = await members(rig, certificates, 1)
    (session,) = rig.server.tables.sessions.values()
    steps.watch(monkeypatch, "read")
    monkeypatch.setattr(Stream, "sample_silence_s", lambda stream: 20.0)
    for byte in codec.CURRENT.encode(2, msg.KvSet(key="k", value=bytes(1000))):
        client.tls.write(bytes([byte]))
    with monkeypatch.context() as patch:  # Only TLS holds input back.
        patch.setattr(Connection, "resume", FrameStream.resume)
        client.release()
        await until(lambda: session.old_input is not None)
    assert session.arrived_at <= rig.server.tables.t - 20


async def test_b32_records_behind_a_hello_that_has_waited_count_as_a_queue(
    rig: Rig, certificates: Contexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    (client,) = await holders(rig, certificates, 1)
    client.release()
    await until(lambda: rig.server._streams)
    (end,) = rig.server._streams.values()
    transport, pace = end._transport, rig.server.pace
    assert isinstance(transport, TlsTransport)
    hellos = transport._payer()
    hellos.rests_until = pace.share("r").rests_until = math.inf
    client.tls.write(PREAMBLE + codec.CURRENT.encode(1, hello_of("a")))
    client.tls.write(codec.CURRENT.encode(2, msg.Heartbeat()))
    client.release()
    await until(lambda: transport._deferred)
    monkeypatch.setattr("rdzv_server.net.tls_transport.PER_CONNECTION_S", 0.0)  # One record a turn.
    hellos.rests_until = -math.inf
    await until(lambda: rig.server.tables.sessions)
    (session,) = rig.server.tables.sessions.values()
    assert session.is_queued


async def test_requests_that_wait_for_a_turn_are_done_before_a_close(
    rig: Rig, certificates: Contexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    (client,) = await members(rig, certificates, 1)
    monkeypatch.setattr("rdzv_server.net.stream.PER_CONNECTION_S", 0)
    for number in range(2, 22):
        client.tls.write(codec.CURRENT.encode(number, msg.KvAdd(key="n", delta=1)))
    with contextlib.suppress(ssl.SSLWantReadError):
        client.tls.unwrap()
    client.release()
    await client.peer.rest()
    assert rig.server.tables.runs["r"].kv.revision == 20


async def test_t15_a_closed_connection_does_not_wait_to_be_decrypted(
    rig: Rig, certificates: Contexts
) -> None:
    (client,) = await members(rig, certificates, 1)
    (connection,) = rig.server._connections.values()
    share, transport = connection.share, weakref.ref(some(connection._transport))
    share.rests_until = math.inf
    client.tls.write(codec.CURRENT.encode(2, msg.Heartbeat()))
    client.release()
    await until(lambda: share.waiting)
    connection.abort()
    await until(lambda: transport() is None)


@pytest.mark.parametrize("end", ["is served", "is cut"])
async def test_t15_input_that_waits_to_be_decrypted_counts_for_its_run(
    rig: Rig, certificates: Contexts, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    (client,) = await members(rig, certificates, 1)
    (connection,) = rig.server._connections.values()
    run = some(connection.backlog)
    connection.share.rests_until = math.inf
    if end == "is cut":
        monkeypatch.setattr("rdzv_server.net.stream.INPUT_BYTES_MAX", 20_000)
    client.tls.write(codec.CURRENT.encode(2, msg.KvSet(key="k", value=bytes(50_000))))
    client.release()
    if end == "is cut":
        await until(lambda: not rig.server._streams)
    else:
        await until(lambda: run.input_bytes > 20_000)
        connection.share.rests_until = -math.inf
        await until(
            lambda: "r" in rig.server.tables.runs and rig.server.tables.runs["r"].kv.revision
        )
    assert run.input_bytes == 0


async def test_a_forged_record_closes_only_its_connection(rig: Rig, certificates: Contexts) -> None:
    bad, _ = await members(rig, certificates, 2)
    bad.peer.writer.write(b"\x17\3\3\0\x20" + bytes(32))
    await until(lambda: len(rig.server._streams) == 1)


async def test_large_messages_do_not_grow_the_buffers_that_a_connection_keeps(
    rig: Rig, certificates: Contexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = await rig.connect(ssl=certificates[1])
    await peer.hello()
    (stream,) = rig.server._streams.values()
    transport, held = stream._transport, []
    assert isinstance(transport, TlsTransport)

    def watched(real: Any) -> Any:
        def call(*args: Any) -> Any:
            result = real(*args)
            held.append(max(transport._incoming.pending, transport._outgoing.pending))
            return result

        return call

    for name in ("read", "write"):
        monkeypatch.setattr(ssl.SSLObject, name, watched(getattr(ssl.SSLObject, name)))
    value = os.urandom(500_000)
    await peer.ask(msg.KvSet(key="k", value=value), msg.Done)
    assert (await peer.ask(msg.KvGet(key="k"), msg.KvValue)).value == value
    assert max(held) < 2 * RECORD_BYTES_MAX
    assert transport._rest.obj == b""


@pytest.fixture
def mutual() -> Contexts:
    """TLS contexts for a server that asks for certificates, and for its clients."""
    authority = trustme.CA()
    ours = TlsContext(ssl.PROTOCOL_TLS_SERVER)
    ours.digest = b""
    contexts = ours, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context in contexts:
        authority.issue_cert("127.0.0.1").configure_cert(context)
        authority.configure_trust(context)
        context.verify_mode = ssl.CERT_REQUIRED
    return contexts


async def test_l10_a_certificate_that_takes_long_delays_only_new_clients_of_its_address(
    serve: Serve, mutual: Contexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig, sockets = await serve(600), listeners("127.0.0.1", 0)
    rig.port, server = sockets[0].getsockname()[1], rig.server
    acceptor = Acceptor(
        sockets, server.protocol, server.admission, Mock(), tls=lambda: mutual[0],
        behind=server.behind,
    )  # fmt: skip
    acceptor.start()
    began, may_end, real = threading.Event(), threading.Event(), ssl.SSLObject.do_handshake

    def stuck_once(end: ssl.SSLObject) -> None:
        if end.server_side and not began.is_set():
            began.set()
            assert may_end.wait(PATIENCE_S)
        real(end)

    try:
        slow, behind = await holders(rig, mutual, 2)
        monkeypatch.setattr(ssl.SSLObject, "do_handshake", stuck_once)
        slow.tls.write(PREAMBLE + codec.CURRENT.encode(1, hello_of("127.0.0.1", lease_ms=60_000)))
        slow.release()
        await until(began.is_set)
        behind.release()
        other = await rig.connect(local_addr=("127.0.0.2", 0))
        (await Holder(other, mutual[1]).shake()).release()
        await until(lambda: server._streams)
        assert [one.peer_host for one in server._streams.values()] == ["127.0.0.2"]
        await until(lambda: server.tables.accepting.behind)  # Nodes may wait, and keep their lease.
        may_end.set()
        await until(lambda: len(server._streams) == 3 and server.tables.sessions)
        await until(lambda: not server.tables.accepting.behind)
    finally:
        may_end.set()
        await acceptor.close()


async def test_certificates_are_checked_even_if_no_thread_can_be_started(
    serve: Serve, mutual: Contexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig, sockets = await serve(600), listeners("127.0.0.1", 0)
    rig.port, server = sockets[0].getsockname()[1], rig.server
    acceptor = Acceptor(sockets, server.protocol, server.admission, Mock(), tls=lambda: mutual[0])
    acceptor.start()
    (client,) = await holders(rig, mutual, 1)
    with monkeypatch.context() as limit:
        limit.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("no new thread")))
        client.release()
        await until(lambda: server._streams)
    await acceptor.close()


async def test_a_costly_chain_costs_an_address_its_reserved_threads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rdzv_server.net.tls_transport.STUCK_S", 0)
    verifiers, started = Verifiers(), dict[str, asyncio.Future[None]]()

    def add(host: str) -> None:
        work = asyncio.get_running_loop().create_future()
        verifiers.add(host, lambda: started.setdefault(host, work))

    for host, cpu_s in (("honest", 0), ("tenant", 0), ("tenant", 10), ("tenant", 0)):
        add(host)
        await until(lambda: verifiers.stuck)  # The server is slow for all of them.
        verifiers.charge(host, cpu_s)
        started.pop(host).set_result(None)
        await until(lambda: not verifiers.stuck)
    for host in (*map(str, range(VERIFIERS)), "tenant", "honest"):
        add(host)
    assert list(started)[VERIFIERS:] == ["honest"]


async def test_known_addresses_that_are_always_busy_keep_no_stranger_out() -> None:
    verifiers, running = Verifiers(), dict[str, asyncio.Future[None]]()

    def add(host: str) -> None:
        work = asyncio.get_running_loop().create_future()
        verifiers.add(host, lambda: running.setdefault(host, work))

    async def finish(host: str) -> None:
        running.pop(host).set_result(None)
        await until(lambda: host not in verifiers._busy)

    known = [str(number) for number in range(2 * VERIFIERS)]
    for host in known:
        add(host)
        await finish(host)
    for host in (*known, *known, "stranger"):
        add(host)
    assert list(running) == known
    await finish("0")
    assert list(running) == [*known[1:], "stranger"]


async def test_a_costly_chain_does_not_make_a_stranger_known(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rdzv_server.net.tls_transport.DISTRUST_S", 0)
    verifiers, started = Verifiers(), list[asyncio.Future[None]]()

    def verify() -> asyncio.Future[None]:
        started.append(asyncio.get_running_loop().create_future())
        return started[-1]

    verifiers.charge("stranger", 10)
    for host in (*map(str, range(VERIFIERS)), "stranger"):
        verifiers.add(host, verify)
    assert len(started) == VERIFIERS


async def test_addresses_take_turns_at_the_threads_and_closed_connections_leave_the_line() -> None:
    verifiers, started = Verifiers(), dict[str, asyncio.Future[None]]()

    def verify(name: str) -> asyncio.Future[None]:
        return started.setdefault(name, asyncio.get_running_loop().create_future())

    names = [f"{host}/{number}" for host in range(VERIFIERS + 2) for number in range(2)]
    steps = {name: partial(verify, name) for name in names}
    for name, step in steps.items():
        verifiers.add(name.partition("/")[0], step)
    assert list(started) == [f"{host}/0" for host in range(VERIFIERS)]
    for number in range(2):
        verifiers.discard(str(VERIFIERS), steps[f"{VERIFIERS}/{number}"])
    started["0/0"].set_result(None)
    await until(lambda: len(started) > VERIFIERS)
    # An address that has got in needs none of the strangers' threads.
    assert list(started)[VERIFIERS:] == [f"{VERIFIERS + 1}/0", "0/1"]
