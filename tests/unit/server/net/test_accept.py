"""The acceptor on real sockets: waiting, eviction, refusal and TLS handshakes."""

import asyncio
import contextlib
import errno
import itertools
import os
import resource
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import Any, cast
from unittest.mock import patch

import pytest
import trustme

from rdzv_server.net import accept
from rdzv_server.net.abortable import Abortable
from rdzv_server.net.accept import Acceptor
from rdzv_server.net.admission import EVICT_AFTER_S, Admission
from rdzv_server.net.listen import listeners
from rdzv_server.net.peek import PEEK_BYTES, Peek
from rdzv_server.net.tcpstore import StoreListeners, StorePorts
from rdzv_server.net.tls_transport import TlsTransport
from tests.unit.server.net.conftest import Contexts
from tests.unit.server.net.peers import Dialer, Peer
from tests.unit.server.net.waiting import PATIENCE_S, pause, until

BUSY = b"busy"


class Guest(Abortable):
    """The server's end: a good hello is b"hello", and is answered with b"welcome"."""

    def __init__(self, admission: Admission) -> None:
        self._admission = admission
        self._transport: asyncio.Transport | None = None
        self.lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        assert self._transport is not None
        if data == b"hello":
            self._admission.greeted(self)
        self._transport.write(b"welcome")

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True
        self._admission.closed(self)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


async def greet(client: Peer) -> None:
    await client.exchange(b"hello", b"welcome")


def client_hello(context: ssl.SSLContext) -> bytes:
    hello = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="127.0.0.1").do_handshake()
    return hello.read()


class Counted(socket.socket):
    """A listening socket that counts its accepts and can be made to fail."""

    calls = 0
    failing: int | None = None

    def accept(self) -> tuple[socket.socket, object]:
        self.calls += 1
        if self.failing is not None:
            raise OSError(self.failing, os.strerror(self.failing))
        return super().accept()


class Port(Dialer):
    """An acceptor, with a record of its connections and log lines."""

    def __init__(self, admission: Admission, **options: Any) -> None:
        self.admission = admission
        (sock,) = listeners("127.0.0.1", 0)
        self.sock = Counted(fileno=sock.detach())
        self.sock.setblocking(False)
        super().__init__(self.sock.getsockname()[1])
        self.lines: list[tuple[str, str, Mapping[str, object]]] = []
        self.guests: list[Guest] = []
        self.behind: list[bool] = []
        options = {"behind": self.behind.append, "busy": BUSY, "handshake_s": 30, **options}
        self.acceptor = Acceptor(
            [self.sock], self.protocol, admission, lambda *line: self.lines.append(line), **options
        )
        self.acceptor.start()

    def protocol(self) -> Guest:
        self.guests.append(Guest(self.admission))
        return self.guests[-1]

    async def member(self) -> Peer:
        client = await self.connect()
        await greet(client)
        return client

    async def opening(self, host: str = "127.0.0.1") -> Peer:
        """Connect and wait to be accepted, but send nothing."""
        count = len(self.guests) + 1
        client = await self.connect(local_addr=(host, 0))
        await until(lambda: len(self.guests) == count)
        return client

    def lost(self) -> list[int]:
        return [i for i, guest in enumerate(self.guests) if guest.lost]

    async def close(self) -> None:
        await self.acceptor.close()
        await self.hang_up()
        for guest in self.guests:
            guest.abort()
        await until(lambda: not self.admission.connections)


Listen = Callable[..., Port]


@pytest.fixture
async def listen() -> AsyncIterator[Listen]:
    """Starts acceptors. After the test, no connection may still be counted."""
    made: list[Port] = []

    def make(admission: Admission, **options: Any) -> Port:
        made.append(Port(admission, **options))
        return made[-1]

    yield make
    for port in made:
        await port.close()


@pytest.fixture(autouse=True)
def short_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RETRY_S", "BEHIND_S", "TURN_AWAY_PAUSE_S"):
        monkeypatch.setattr(accept, name, getattr(accept, name) / 5)


@pytest.fixture
def flooded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Admission, "flooded", lambda *_: True)
    monkeypatch.setattr(accept, "EVICT_AFTER_S", 600)


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rdzv_server.net.admission.EVICT_AFTER_S", 0.05)


# --- openings ---------------------------------------------------------------------------------


async def test_t11_excess_connections_wait_in_the_backlog_and_are_served_later(
    listen: Listen,
) -> None:
    port = listen(Admission(100, 4))
    clients = [await port.connect() for _ in range(20)]
    await until(lambda: port.admission.crowded)
    calls = port.sock.calls
    await pause(3 * accept.RETRY_S)
    assert len(port.guests) == 4
    assert port.sock.calls == calls, "it does not accept without room"
    for client in clients:
        await greet(client)
    assert (len(port.guests), port.admission.openings, port.admission.evicted) == (20, 0, 0)
    assert not port.lines


async def test_l10_the_start_and_the_end_of_a_listen_backlog_are_reported(listen: Listen) -> None:
    port = listen(Admission(100, 4))
    for _ in range(4):
        await port.opening()
    assert not port.behind, "all are accepted"
    waiting = [await port.connect() for _ in range(3)]
    await until(lambda: port.behind == [True])
    await pause(2.5 * accept.BEHIND_S)
    assert port.behind == [True]
    for guest in port.guests[:3]:
        guest.abort()
    for client in waiting:
        await greet(client)
    await until(lambda: port.behind == [True, False])


async def test_a_burst_that_one_turn_accepts_is_no_backlog(
    listen: Listen, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accept, "ACCEPTS_PER_TURN", 1)
    port = listen(Admission(100, 4))
    await port.opening()
    assert not port.behind


async def test_l10_the_backlog_ends_when_its_clients_give_up(listen: Listen) -> None:
    port = listen(Admission(100, 1))
    first = await port.opening()
    gone = await port.connect()
    await until(lambda: port.behind == [True])
    gone.writer.transport.abort()
    first.writer.transport.abort()
    await until(lambda: port.behind == [True, False])


async def test_b24_all_valid_hellos_of_a_burst_are_admitted(listen: Listen) -> None:
    port = listen(Admission(1000, 8))
    await asyncio.gather(*[port.member() for _ in range(200)])
    assert port.admission.connections == 200
    assert not port.lines


@pytest.mark.usefixtures("impatient")
async def test_t11_silent_connections_are_evicted_oldest_first_and_only_as_needed(
    listen: Listen,
) -> None:
    port = listen(Admission(100, 2))
    first, second = await port.opening(), await port.opening()
    await pause(0.1)
    assert port.lost() == [], "none is evicted while there is room"
    await port.member()
    assert port.lost() == [0]
    assert await first.rest() == b""
    await greet(second)


@pytest.mark.usefixtures("impatient")
async def test_t11_an_address_with_many_silent_connections_is_evicted_first(
    listen: Listen, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv_server.net.admission.OPENINGS_PER_HOST", 1)
    port = listen(Admission(100, 3))
    slow = await port.opening("127.0.0.1")
    for _ in range(2):
        await port.opening("127.0.0.2")
    await pause(0.06)  # now all are old enough
    await port.member()
    assert port.lost() == [1]
    await greet(slow)


@pytest.mark.usefixtures("impatient")
async def test_s32_a_stall_evicts_no_client_whose_hello_is_unread(
    listen: Listen, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accept, "RETRY_S", 0.35)  # the retry falls into the stall
    port = listen(Admission(100, 2))
    clients = [await port.opening(), await port.opening()]
    late = await port.connect()
    await pause(0.01)
    hellos = [asyncio.ensure_future(greet(client)) for client in (*clients, late)]
    await asyncio.wait(hellos, timeout=0)
    time.sleep(0.4)
    await asyncio.gather(*hellos)
    assert port.admission.evicted == 0


async def test_during_a_flood_a_late_hello_is_served_and_silent_ones_leave_nothing_behind(
    listen: Listen, flooded: None
) -> None:
    port = listen(Admission(100, 3))
    evicted, late, leaving, silent = [await port.opening() for _ in range(4)]
    assert await evicted.rest() == b""
    await greet(late)
    leaving.writer.close()
    await until(lambda: port.admission.connections == 2)
    port.acceptor.stop()
    assert await silent.rest() == b""
    assert port.admission.connections == 1
    assert port.admission.evicted == 1


async def test_a_silent_connection_that_a_flood_cuts_short_counts_as_evicted(
    listen: Listen, flooded: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader that tries its own address would otherwise take the hang-up for a dead proxy."""
    monkeypatch.setattr(accept, "EVICT_AFTER_S", 0.01)
    port = listen(Admission(100, 3))
    assert await (await port.connect()).rest() == b""
    assert port.admission.evicted == 1


# --- no descriptor left -----------------------------------------------------------------------


async def test_t12_above_the_limit_new_clients_get_a_reason_and_members_stay(
    listen: Listen,
) -> None:
    port = listen(Admission(3, 3))
    members = [await port.member() for _ in range(3)]
    for _ in range(5):
        client = await port.connect(b"hello")
        assert await client.rest() == BUSY, "the unread hello causes no reset"
    for member in members:
        await greet(member)
    assert port.lost() == []
    assert port.admission.turned_away == 5
    assert {line[:2] for line in port.lines} == {("connections_full", "error")}
    fields = port.lines[0][2]
    assert (fields["connections"], fields["limit"]) == (3, 3)
    assert "turned away 1 new connections: 3 are open, of at most 3" in str(fields["text"])
    assert "`ulimit -n`" in str(fields["text"])
    members[0].writer.close()
    await until(lambda: not port.admission.full)
    await port.member()


async def test_a_client_that_was_turned_away_counts_as_waiting_until_its_next_try(
    listen: Listen, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv_server.net.accept.TURNED_AWAY_S", 600)
    port = listen(Admission(1, 1))
    await port.member()
    assert await (await port.connect(b"hello")).rest() == BUSY
    await until(lambda: port.acceptor._watching)
    port.acceptor._catch_up()
    assert port.behind == [True]
    port.acceptor._turned_away_until = 0.0
    await until(lambda: port.behind == [True, False])


async def test_a_flood_above_the_limit_is_refused_in_batches(
    listen: Listen, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accept, "ACCEPTS_PER_TURN", 4)
    port = listen(Admission(1, 1))
    await port.member()
    clients = await asyncio.gather(*[port.connect() for _ in range(30)])
    assert {await client.rest() for client in clients} == {BUSY}
    assert len(port.lines) >= 30 / 4


@pytest.mark.usefixtures("impatient")
async def test_a_silent_opening_is_evicted_before_a_client_is_refused(listen: Listen) -> None:
    port = listen(Admission(2, 2))
    member = await port.member()
    await port.opening()
    await pause(0.1)
    await port.member()
    await greet(member)
    assert port.lost() == [1]
    assert port.admission.turned_away == 0


async def test_t12_accepting_pauses_until_descriptors_are_free(
    listen: Listen, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accept, "EXHAUSTED_PAUSE_S", 0.05)
    port = listen(Admission(100))
    member = await port.member()
    before = port.sock.calls
    raw = socket.socket()
    raw.setblocking(False)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = os.dup(0)
    os.close(free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (free, hard))
    try:
        raw.connect_ex(("127.0.0.1", port.port))
        began = time.monotonic()
        await until(lambda: port.sock.calls - before >= 3)
        assert time.monotonic() - began > 0.09, "it pauses between attempts"
        await greet(member)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    with raw:
        await until(lambda: len(port.guests) == 2)
    assert {line[:2] for line in port.lines} == {("accept_failed", "error")}
    assert port.lines[0][2]["nofile"] == free
    assert "Too many open files; 1 are open, of at most 100" in str(port.lines[0][2]["text"])


@pytest.mark.parametrize("number", [errno.ECONNABORTED, errno.EPROTO])
async def test_an_error_of_one_connection_does_not_pause_accepting(
    listen: Listen, number: int
) -> None:
    port = listen(Admission(100))
    port.sock.failing = number
    client = await port.connect()
    await until(lambda: port.sock.calls > 0)
    port.sock.failing = None
    await greet(client)
    assert not port.lines


async def test_an_unexpected_error_does_not_spin(listen: Listen) -> None:
    port = listen(Admission(100))
    port.sock.failing = errno.EINVAL
    client = await port.connect()
    await until(lambda: port.lines)
    await pause(0.1)
    assert port.sock.calls == 1
    assert "Invalid argument" in str(port.lines[0][2]["text"])
    port.sock.failing = None
    await greet(client)


async def test_accepts_per_turn_are_limited(
    listen: Listen, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accept, "ACCEPTS_PER_TURN", 16)
    port = listen(Admission(1000, 1000))
    clients = [socket.create_connection(("127.0.0.1", port.port), 5) for _ in range(100)]
    accepted: list[int] = []

    def turn() -> None:
        accepted.append(len(port.guests))
        if accepted[-1] < 100:
            asyncio.get_running_loop().call_soon(turn)

    turn()
    await until(lambda: accepted[-1] == 100)
    for client in clients:
        client.close()
    assert max(after - before for before, after in itertools.pairwise(accepted)) == 16


# --- TLS --------------------------------------------------------------------------------------


async def test_a_connection_under_tls_is_one_opening_from_its_handshake_to_its_hello(
    listen: Listen, certificates: Contexts
) -> None:
    server, client = certificates
    port = listen(Admission(100), tls=lambda: server)
    guest = await port.connect(ssl=client)
    assert (port.admission.connections, port.admission.openings) == (1, 1)
    await greet(guest)
    assert (port.admission.connections, port.admission.openings) == (1, 0)
    guest.writer.transport.abort()
    await until(lambda: port.admission.connections == 0)
    assert not port.lines


@pytest.mark.parametrize(
    ("sent", "words"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "http request"),
        (b"\x00\xce\xf7\x85\x3c\x0d\x01\x00\x00\x00", ""),
        pytest.param(b"\x16\3\1\0\1\1", "not a whole ClientHello", id="one byte of a hello"),
        pytest.param(b"\x16\3\1\0\0", "not a whole ClientHello", id="an empty record"),
        pytest.param(b"\x17\3\3\0\x20", "", id="the header of another record"),
        pytest.param(b"\x16\3\1\x20\0".ljust(PEEK_BYTES, b"\1"), "", id="most of a long record"),
    ],
)
async def test_a_peer_without_tls_is_closed_and_reported_once(
    listen: Listen, certificates: Contexts, sent: bytes, words: str
) -> None:
    port = listen(Admission(100), tls=lambda: certificates[0])
    client = await port.connect(sent)
    with contextlib.suppress(ConnectionError):
        await client.rest()
    await until(lambda: port.lines)
    ((event, level, fields),) = port.lines
    assert (event, level) == ("handshake_failed", "warning")
    assert fields["peer"] == "{}:{}".format(*client.writer.get_extra_info("sockname"))
    assert words in str(fields["reason"])
    assert port.admission.connections == 0


async def test_t10_a_silent_tls_peer_times_out(listen: Listen, certificates: Contexts) -> None:
    port = listen(Admission(100), tls=lambda: certificates[0], handshake_s=0.2)
    client = await port.connect()
    await client.dropped()
    await until(lambda: port.admission.connections == 0)
    assert [line[0] for line in port.lines] == ["handshake_failed"]
    assert "longer than 0.2 seconds" in str(port.lines[0][2]["reason"])


@pytest.mark.parametrize("how", ["close", "abort"])
async def test_a_peer_that_leaves_during_its_handshake_leaves_nothing_behind(
    listen: Listen, certificates: Contexts, how: str
) -> None:
    port = listen(Admission(100), tls=lambda: certificates[0])
    client = await port.opening()
    client.writer.write(b"\x16\x03\x01\x02\x00")
    if how == "close":
        client.writer.close()
    else:
        linger = (1).to_bytes(4, "little") + bytes(4)
        client.writer.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, linger
        )
        client.writer.transport.abort()
    await until(lambda: port.admission.connections == 0)
    assert [line[0] for line in port.lines] == ["handshake_failed"]


@pytest.mark.usefixtures("impatient")
async def test_handshakes_are_limited_and_the_oldest_silent_one_makes_way(
    listen: Listen, certificates: Contexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accept, "TLS_HANDSHAKES_MAX", 2)
    server, tls = certificates
    port = listen(Admission(100), tls=lambda: server)
    first, _ = await port.opening(), await port.opening()
    client = await port.connect(ssl=tls)
    await greet(client)
    assert await first.rest() == b""
    assert (len(port.guests), port.admission.openings, port.admission.evicted) == (3, 1, 1)
    assert not port.lines, "an eviction is not logged as a failure"


async def test_l10_connections_may_be_waiting_when_the_last_handshake_begins(
    listen: Listen, certificates: Contexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accept, "TLS_HANDSHAKES_MAX", 1)
    port = listen(Admission(100), tls=lambda: certificates[0])
    await port.opening()
    assert port.behind[:1] == [True]


async def test_a_flood_does_not_shorten_the_time_of_a_real_handshake(
    listen: Listen, certificates: Contexts, flooded: None
) -> None:
    port = listen(Admission(100), tls=lambda: certificates[0])
    began = asyncio.get_running_loop().time()
    await port.connect(ssl=certificates[1])
    assert port.admission.victim(began + EVICT_AFTER_S - 0.1) is None


async def test_abandoned_handshakes_make_way_without_being_evicted(
    listen: Listen, certificates: Contexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accept, "TLS_HANDSHAKES_MAX", 2)
    monkeypatch.setattr("rdzv_server.net.admission.EVICT_AFTER_S", 600)
    monkeypatch.setattr("rdzv_server.net.admission.ABANDONED_MIN", 0)
    server, tls = certificates
    port = listen(Admission(100, 2), tls=lambda: server)
    for _ in range(4):
        await port.connect(client_hello(tls))
    await greet(await port.connect(ssl=tls, ssl_handshake_timeout=PATIENCE_S))
    assert (port.admission.openings, port.admission.evicted) == (4, 0)
    await port.hang_up()
    await until(lambda: not (port.admission.openings or port.acceptor._aside))


async def test_a_handshake_that_ends_lets_the_next_one_in(
    listen: Listen, certificates: Contexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accept, "TLS_HANDSHAKES_MAX", 1)
    monkeypatch.setattr(accept, "RETRY_S", 60.0)
    server, tls = certificates
    port = listen(Admission(100), tls=lambda: server)
    for client in await asyncio.gather(*[port.connect(ssl=tls) for _ in range(10)]):
        await greet(client)


async def test_new_connections_get_the_current_certificate(
    listen: Listen, certificates: Contexts
) -> None:
    server, tls = certificates
    other = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("localhost").configure_cert(other)
    contexts = [server]
    port = listen(Admission(100), tls=lambda: contexts[0])
    await greet(await port.connect(ssl=tls))
    contexts[0] = other
    with pytest.raises(ssl.SSLCertVerificationError):
        await port.connect(ssl=tls)
    await until(lambda: port.lines)
    assert port.lines[0][2]["reason"] == "closed during the handshake"


# --- the end ----------------------------------------------------------------------------------


async def test_closing_cuts_handshakes_and_keeps_connections(
    listen: Listen, certificates: Contexts
) -> None:
    server, tls = certificates
    port = listen(Admission(100), tls=lambda: server)
    member = await port.connect(ssl=tls)
    await greet(member)
    shaking = await port.opening()
    await port.acceptor.close()
    await port.acceptor.close()
    assert port.admission.connections == 1
    assert await shaking.rest() == b""
    await greet(member)
    with pytest.raises(ConnectionRefusedError):
        await port.connect()


async def test_stopping_refuses_new_connections_and_keeps_open_ones(listen: Listen) -> None:
    port = listen(Admission(100, 2))
    member, opening = await port.member(), await port.opening()
    port.acceptor.stop()
    port.acceptor.stop()
    with pytest.raises(ConnectionRefusedError):
        await port.connect()
    await greet(member)
    await greet(opening)


async def test_stopping_while_there_is_no_room_stays_stopped(listen: Listen) -> None:
    port = listen(Admission(100, 1))
    opening = await port.opening()
    waiting = await port.connect()
    await pause(0.05)
    port.acceptor.stop()
    await greet(opening)
    await waiting.dropped()
    assert len(port.guests) == 1


async def test_a_connection_accepted_while_closing_is_closed(listen: Listen) -> None:
    port = listen(Admission(100))
    ends: list[asyncio.Task[None]] = []
    plain = port.protocol

    def protocol() -> Guest:
        ends.append(asyncio.ensure_future(port.acceptor.close()))
        return plain()

    port.acceptor._protocol = protocol
    client = await port.connect()
    assert await client.rest() == b""
    await asyncio.gather(*ends)
    assert port.admission.connections == 0


# --- waiting for the first message --------------------------------------------------------------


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
    await until(lambda: seen)
    assert not ends
    client.sendall(rest)
    client.close()
    await until(lambda: ends)
    assert ends == [None if rest else "closed before its first message"]
    assert accepted.recv(4) == b"half"


async def test_a_silent_connection_times_out(pair: Pair) -> None:
    ends: list[str | None] = []
    Peek(pair[1], bool, 0.01, ends.append)
    await until(lambda: ends == ["its first message took longer than 0.01 seconds"])


async def test_many_store_ports_take_turns_and_together_accept_as_much_as_one() -> None:
    """Otherwise a flood of them all evicts a node's connection before its hello is read."""
    loop, admission, each = asyncio.get_running_loop(), Admission(1000), 2 * accept.ACCEPTS_PER_TURN
    order: list[int] = []
    guests: list[Guest] = []
    in_first_turn: list[int] = []

    def protocol(listener: int) -> Guest:
        if not order:
            loop.call_soon(lambda: in_first_turn.extend(order))
        order.append(listener)
        guests.append(Guest(admission))
        return guests[-1]

    ports = StoreListeners(StorePorts(host="127.0.0.1"), protocol, admission, lambda *line: None)
    with contextlib.ExitStack() as stack:
        stack.callback(ports.close_all)
        for port in [ports.open(listener) for listener in range(4)] * each:
            stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        await until(lambda: len(order) == 4 * each and all(one._transport for one in guests))
        for guest in guests:
            guest.abort()
    assert len(in_first_turn) == accept.ACCEPTS_PER_TURN
    assert set(order[: len(order) // 2]) == set(range(4))


async def test_a_client_behind_many_strangers_is_accepted_in_the_first_turn(listen: Listen) -> None:
    loop, count = asyncio.get_running_loop(), 4 * accept.ACCEPTS_PER_TURN
    in_first_turn: list[int] = []

    def shut_out(host: str) -> bool:
        loop.call_soon(lambda: in_first_turn.append(len(port.guests)))
        return host != "127.0.0.1"

    port = listen(Admission(100, 3), shut_out=shut_out)
    with contextlib.ExitStack() as stack:
        for host in [*count * ["127.0.0.2"], "127.0.0.1"]:
            address = port.sock.getsockname()
            stack.enter_context(socket.create_connection(address, source_address=(host, 0)))
        await until(lambda: len(in_first_turn) > count)
        assert (in_first_turn[0], port.admission.connections) == (1, 1)


async def test_a_long_queue_does_not_starve_the_others() -> None:
    sockets, admission = listeners("127.0.0.1", 0) + listeners("127.0.0.1", 0), Admission(100, 2)
    guests = [Guest(admission), Guest(admission)]
    acceptor = Acceptor(sockets, iter(guests).__next__, admission, lambda *line: None)
    addresses = [sock.getsockname() for sock in sockets]
    with contextlib.ExitStack() as stack:
        for address in addresses * 3:
            stack.enter_context(socket.create_connection(address))
        acceptor.start()
        await until(lambda: all(guest._transport for guest in guests))
        await acceptor.close()
        served = {g._transport.get_extra_info("sockname") for g in guests if g._transport}
    await until(lambda: not admission.connections)
    assert served == set(addresses)


async def test_l9_connections_that_were_given_up_in_the_backlog_are_skipped(listen: Listen) -> None:
    port = listen(Admission(100, 1))
    first = await port.opening()
    for _ in range(10):
        with socket.create_connection(port.sock.getsockname()) as impatient_client:
            impatient_client.sendall(b"hello")
    await until(lambda: port.behind == [True])
    last = await port.connect()
    await greet(first)
    await greet(last)
    assert len(port.guests) == 2


@pytest.mark.parametrize("turns", range(10))
@pytest.mark.parametrize("secure", [False, True], ids=["plain", "tls"])
async def test_a_protocol_learns_of_its_end_in_whichever_turn_its_arrival_is_aborted(
    listen: Listen,
    certificates: Contexts,
    monkeypatch: pytest.MonkeyPatch,
    secure: bool,
    turns: int,
) -> None:
    def abort_after(left: int, peer: Abortable) -> None:
        if left:
            asyncio.get_running_loop().call_soon(abort_after, left - 1, peer)
        else:
            port.acceptor._abort(peer)

    def attach(peer: Abortable, *more: Any) -> None:
        Acceptor._attach(port.acceptor, peer, *more)
        abort_after(turns, peer)

    port = listen(Admission(100, 4), tls=(lambda: certificates[0]) if secure else None)
    monkeypatch.setattr(port.acceptor, "_attach", attach)
    kind = TlsTransport if secure else Guest
    with (
        patch.object(
            kind, "connection_made", autospec=True, side_effect=kind.connection_made
        ) as made,
        patch.object(
            kind, "connection_lost", autospec=True, side_effect=kind.connection_lost
        ) as lost,
        socket.create_connection(port.sock.getsockname()) as client,
    ):
        client.sendall(client_hello(certificates[1]))
        await until(lambda: port.guests and not port.admission.connections)
        await until(lambda: not port.acceptor._arriving and made.call_count == lost.call_count)
    assert not port.lines


async def test_a_port_that_is_only_kept_hangs_up_and_can_serve_again() -> None:
    (sock,) = listeners("127.0.0.1", 0)
    with sock:
        with accept.hanging_up([sock]):
            reader, writer = await asyncio.open_connection(*sock.getsockname())
            assert await asyncio.wait_for(reader.read(), PATIENCE_S) == b""
            writer.close()
            await writer.wait_closed()
        with socket.create_connection(sock.getsockname(), PATIENCE_S):
            await asyncio.wait_for(accept.first_connection([sock]), PATIENCE_S)
            sock.accept()[0].close()
