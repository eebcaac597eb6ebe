"""A standby redirects or holds its clients, on real sockets."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from rdzv.session.auth import Prover
from rdzv_proto import codec
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import PREAMBLE
from rdzv_proto.messages import Goodbye, HelloAdmin, Welcome
from rdzv_server.net import standby
from rdzv_server.net.admission import UNLIMITED, Admission, Stage
from rdzv_server.net.auth import Gate
from rdzv_server.net.standby import Redirector
from tests.unit.server.net.peers import MASTER, Dialer, Peer
from tests.unit.server.net.waiting import pause, until

HELLO = PREAMBLE + codec.encode(1, HelloAdmin(client="test"))
LEADER = "10.0.0.7:29500"


@pytest.fixture
async def redirector() -> Redirector:
    return Redirector("me:1", Admission(UNLIMITED, UNLIMITED))


@pytest.fixture
async def port(redirector: Redirector) -> AsyncIterator[Dialer]:
    loop = asyncio.get_running_loop()
    async with await loop.create_server(redirector.protocol, "127.0.0.1", 0) as server:
        dialer = Dialer(server.sockets[0].getsockname()[1])
        yield dialer
        await dialer.hang_up()
        redirector.close()
    await until(lambda: not redirector._connections)


async def goodbye(client: Peer) -> Goodbye:
    request_id, message = await client.next_frame() or (None, None)
    assert isinstance(message, Goodbye)
    assert (request_id, message.code) == (0, ErrorCode.NOT_LEADER)
    assert await client.next() is None
    return message


async def test_while_the_leader_lives_clients_are_sent_to_it_at_once(
    redirector: Redirector, port: Dialer
) -> None:
    redirector.set_leaders([(LEADER, True)])
    bye = await goodbye(await port.connect(HELLO))
    assert bye.leader == LEADER
    assert bye.retry_after_ms == 0
    assert LEADER in bye.message
    await until(lambda: redirector.admission.connections == 0)


async def test_a_client_waits_for_a_new_leader_and_hears_of_it_at_once(
    redirector: Redirector, port: Dialer
) -> None:
    redirector.set_leaders([("old:1", False)])
    client = await port.connect(HELLO)
    await until(lambda: redirector._shards[0].waiting)
    redirector.set_leaders([("", False)])
    await pause(0.05)
    assert redirector._shards[0].waiting
    redirector.set_leaders([("new:1", True)])
    assert (await goodbye(client)).leader == "new:1"


async def test_no_client_is_held_before_etcd_has_answered(
    redirector: Redirector, port: Dialer
) -> None:
    """A leader that has lost etcd is in this state, and its clients must move on quickly."""
    assert (await goodbye(await port.connect(HELLO))).leader == ""
    redirector.set_leaders([("", False)])
    await port.connect(HELLO)
    await until(lambda: redirector._shards[0].waiting)


async def test_without_etcd_all_clients_are_sent_away(redirector: Redirector, port: Dialer) -> None:
    redirector.set_leaders([("", False)])
    client = await port.connect(HELLO)
    await until(lambda: redirector._shards[0].waiting)
    redirector.forget_leaders()
    for each in (client, await port.connect(HELLO)):
        bye = await goodbye(each)
        assert bye.leader == ""
        assert bye.retry_after_ms == standby.RETRY_AFTER_MS
    redirector.set_leaders([(LEADER, True)])
    assert (await goodbye(await port.connect(HELLO))).leader == LEADER


async def test_a_new_leader_redirects_waiting_clients_to_itself(
    redirector: Redirector, port: Dialer
) -> None:
    redirector.set_leaders([("", False)])
    client = await port.connect(HELLO)
    await until(lambda: redirector._shards[0].waiting)
    redirector.lead(0)
    assert (await goodbye(client)).leader == "me:1"


async def test_clients_are_held_for_a_limited_time(
    redirector: Redirector, port: Dialer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(standby, "HOLD_S", (0.05, 0.05))
    redirector.set_leaders([("", False)])
    bye = await goodbye(await port.connect(HELLO))
    assert bye.leader == ""
    assert bye.retry_after_ms == standby.RETRY_AFTER_MS
    redirector.set_leaders([("silent:1", False)])
    assert (await goodbye(await port.connect(HELLO))).leader == "silent:1"


async def test_the_lease_of_an_earlier_process_at_this_address_is_ignored(
    redirector: Redirector, port: Dialer
) -> None:
    redirector.set_leaders([("me:1", True)])
    await port.connect(HELLO)
    await until(lambda: redirector._shards[0].waiting)
    assert redirector._shards[0].leader == ""
    assert "its own --advertise" in redirector._goodbye(0).message


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        PREAMBLE + b"\xff\xff\xff\xff",
        PREAMBLE + b"\x00\x00\x00\x02\xc1\xc1",
    ],
    ids=["http", "huge", "rubbish"],
)
async def test_invalid_input_is_dropped_silently(
    redirector: Redirector, port: Dialer, data: bytes
) -> None:
    redirector.set_leaders([(LEADER, True)])
    await (await port.connect(data)).dropped()


async def test_an_incomplete_hello_times_out(
    redirector: Redirector, port: Dialer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(standby, "HELLO_S", 0.05)
    for data in (b"", PREAMBLE[:2], HELLO[:-1]):
        await (await port.connect(data)).dropped()
    await until(lambda: redirector.admission.connections == 0)


async def test_another_version_is_sent_to_the_leader_too(
    redirector: Redirector, port: Dialer
) -> None:
    redirector.set_leaders([(LEADER, True)])
    other = PREAMBLE[:4] + b"\x63" + PREAMBLE[5:]
    assert (await goodbye(await port.connect(other))).leader == LEADER


async def test_t11_one_ticket_protects_only_half_of_the_places(
    redirector: Redirector, port: Dialer, gate: Gate
) -> None:
    redirector.gate, redirector.admission = gate, Admission(100, 4)
    clients = [await port.connect(PREAMBLE) for _ in range(4)]
    await until(lambda: len(redirector._connections) == 4)
    for connection in redirector._connections:
        redirector.admission.opened(connection, "host", 0.0, connection.abort)
    for client in clients:
        await client.ask(HelloAdmin(ticket=Prover(MASTER).ticket()), Welcome)
    assert +redirector.admission._by_stage == {Stage.CREDIBLE: 2, Stage.SPOKE: 2}


async def test_a_hello_that_repeats_a_field_is_dropped(port: Dialer) -> None:
    body = b"\x94\x01\x01\xabhello_admin\xde\x01\x00" + b"\xa3run\xa1r" * 256
    await (await port.connect(PREAMBLE + len(body).to_bytes(4, "big") + body)).dropped()


@pytest.mark.parametrize("start", [b"junk", PREAMBLE, PREAMBLE[:-1], HELLO], ids=range(4))
async def test_a_connection_keeps_no_input_that_it_ignores(
    redirector: Redirector, start: bytes
) -> None:
    connection = redirector.protocol()
    connection.data_received(start + b"\xff" * 200_000)
    assert (connection._opening, connection._frames) == (b"", None)


async def test_l10_input_behind_the_hello_is_read_only_while_it_is_little(
    redirector: Redirector,
) -> None:
    redirector.set_leaders([("", False)])
    connection, transport = redirector.protocol(), Mock()
    connection._transport = transport
    for data in (HELLO, HELLO):
        connection.data_received(data)
    assert not transport.pause_reading.called
    connection.data_received(bytes(200_000))
    assert transport.pause_reading.called
