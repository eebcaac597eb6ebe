"""The engine with name lookups, broken connections and foreign servers."""

import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import pytest

from rdzv import Client
from rdzv.endpoint import Endpoint
from rdzv.session import reconnect
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Done, Error, Goodbye, Heartbeat, HelloNode, Join
from tests.kit.wait import until
from tests.ports import free_port
from tests.unit.client.certificates import NAMES, Authority, server_context
from tests.unit.client.driver import JOIN
from tests.unit.client.fake_server import PATIENCE_S, FakeServer
from tests.unit.client.kit import Inbox, engine_to, resolve_to, submit


def test_pending_requests_are_resent_after_a_reconnect(
    server: FakeServer, caplog: pytest.LogCaptureFixture
) -> None:
    server.on(Join, None)
    with engine_to(server.address) as engine:
        inbox = Inbox()
        call = engine.submit(JOIN, inbox)
        server.wait_for(Join)
        request_id = call.request_id
        server.peers[-1].cut()
        server.wait_for(Join, 2)
        hello = server.wait_for(HelloNode, 2)
        assert server.ids(Join) == [request_id, request_id]
        assert (hello.attempt, hello.resume is not None) == (2, True)
        server.peers[-1].send(request_id, Done())
        assert inbox.wait() == Done()
    lines = caplog.messages
    where = server.address
    assert f"rdzv[llama] connection to {where} lost: the server closed the connection" in lines
    assert any(line.startswith(f"rdzv[llama] connection to {where} restored") for line in lines)


def test_a_reset_connection_is_replaced_too(
    server: FakeServer, caplog: pytest.LogCaptureFixture
) -> None:
    with engine_to(server.address) as engine:
        engine.wait_connected(PATIENCE_S)
        server.peers[-1].reset()
        server.wait_for(HelloNode, 2)
    line = f"rdzv[llama] connection to {server.address} lost: Connection reset by peer"
    assert line in caplog.messages


@pytest.mark.parametrize("ending", ["welcome", "close"])
def test_a_silent_server_sees_no_close_until_the_client_is_back_or_has_ended(ending: str) -> None:
    with FakeServer(lease_ms=300) as server:
        with engine_to(server.address) as engine:
            assert engine.wait_connected(PATIENCE_S)
            server.on(HelloNode, None)
            server.on(Heartbeat, None)
            known = len(server.all(HelloNode))
            hello = server.wait_for(HelloNode, known + 1)
            old, new = server.peers[-2:]
            assert old.is_open
            if ending == "welcome":
                new.send(server.ids(HelloNode)[-1], server.welcome(hello))
                assert old.gone.wait(PATIENCE_S)
        assert old.gone.wait(PATIENCE_S)


def test_a_full_server_that_is_back_gets_the_place_of_the_old_connection() -> None:
    with FakeServer(lease_ms=300) as server, engine_to(server.address) as engine:
        assert engine.wait_connected(PATIENCE_S)
        bye = Goodbye(code=ErrorCode.SERVER_BUSY, message="it is full")
        server.on(HelloNode, lambda _: server.peers[-1].send(0, bye))
        old, known = server.peers[-1], len(server.all(HelloNode))
        server.on(Heartbeat, None)
        server.wait_for(HelloNode, known + 3)
        assert old.is_open  # The refusals may come from another server.
        old.send(server.ids(Heartbeat)[-1], Done())
        assert old.gone.wait(PATIENCE_S)


def test_an_unanswered_hello_is_closed_so_that_a_slow_server_can_skip_it(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with engine_to(server.address) as engine:
        assert engine.wait_connected(PATIENCE_S)
        monkeypatch.setattr(reconnect, "HELLO_S", 0.3)
        seen: list[int] = []
        server.on(HelloNode, lambda _: seen.append(sum(peer.is_open for peer in server.peers)))
        server.peers[0].cut()
        until(lambda: len(seen) >= 2, PATIENCE_S, "two hellos")
        assert max(seen) <= 1


def test_servers_are_tried_in_turn(server: FakeServer) -> None:
    with engine_to(f"127.0.0.1:{free_port()}", server.address) as engine:
        assert engine.wait_connected(PATIENCE_S)
        assert engine.connected
        assert engine.session.where.endswith(server.address)


def test_a_standby_redirects_to_the_leader(server: FakeServer) -> None:
    with FakeServer() as second:
        bye = Goodbye(code=ErrorCode.NOT_LEADER, message="it stands by", leader=server.address)
        second.on(HelloNode, lambda hello: second.push(bye))
        with engine_to(second.address) as engine:
            assert engine.wait_connected(PATIENCE_S)
            assert engine.connected
            assert len(second.all(HelloNode)) == 1
            server.peers[-1].cut()
            server.wait_for(HelloNode, 2)
            assert len(second.all(HelloNode)) == 1, "the leader is asked first when contact breaks"


def test_a_frozen_leader_does_not_keep_clients_from_its_successor(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconnect, "HELLO_S", 10 * PATIENCE_S)
    server.lease_ms = 300
    with FakeServer() as second:
        bye = Goodbye(code=ErrorCode.NOT_LEADER, message="it stands by", leader=server.address)
        second.on(HelloNode, lambda hello: second.push(bye))
        with engine_to(server.address, second.address) as engine:
            assert engine.wait_connected(PATIENCE_S)
            for kind in (
                HelloNode,
                Heartbeat,
            ):  # The leader freezes, and the standby has not noticed.
                server.on(kind, None)
            second.wait_for(HelloNode)
            server.wait_for(HelloNode, 2)
            second.wait_for(HelloNode, 2)


def test_an_unreachable_server_is_named_with_the_reason(server: FakeServer) -> None:
    where = f"127.0.0.1:{free_port()}"
    with engine_to(where, connect_timeout_s=0.2) as engine:
        reply = submit(engine, JOIN).wait()
        assert isinstance(reply, Error)
        assert f"cannot reach rdzv-server at {where} for 0." in reply.message
        assert reply.message.endswith(f"last error: {where}: Connection refused")
        assert engine.wait_connected(0), "the wait has ended"


def test_a_name_that_does_not_resolve_is_tried_again_until_it_does(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(reconnect, "WARN_S", 0.02)
    resolve, lookups = socket.getaddrinfo, []

    def getaddrinfo(host: str, port: int, **more: int) -> object:
        lookups.append(host)
        if not caplog.records:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return resolve("127.0.0.1", port, **more)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with engine_to(f"rdzv.example:{server.port}") as engine:
        engine.wait_connected(PATIENCE_S)
        assert engine.connected
    assert len(lookups) >= 2
    assert set(lookups) == {"rdzv.example"}
    line = caplog.records[0].getMessage()
    assert f"server rdzv.example:{server.port} not reachable for" in line
    assert "giving up after 10 s" in line
    assert "name lookup failed: Temporary failure in name resolution" in line


@contextmanager
def black_hole() -> Iterator[int]:
    """A port whose kernel answers no more SYNs: its queue is full."""
    with closing(socket.socket()) as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        fillers = [socket.socket() for _ in range(4)]
        for filler in fillers:
            filler.setblocking(False)
            with suppress(BlockingIOError):
                filler.connect(listener.getsockname())
        try:
            yield listener.getsockname()[1]
        finally:
            for filler in fillers:
                filler.close()


def test_an_address_that_swallows_packets_does_not_hide_one_that_answers(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconnect, "CONNECT_S", 0.2)
    with black_hole() as hole:
        resolve_to(monkeypatch, hole, server.port)
        with engine_to("rdzv.example", connect_timeout_s=1.0) as engine:
            engine.wait_connected(PATIENCE_S)
            assert engine.connected


def test_an_address_that_refuses_does_not_hide_one_that_answers(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    dead = free_port()
    resolve_to(monkeypatch, dead, server.port)
    with engine_to("rdzv.example") as engine:
        engine.wait_connected(PATIENCE_S)
        assert engine.connected
        assert len(server.all(HelloNode)) == 1


def test_an_endpoint_with_a_zone_or_brackets_is_connected_to_as_a_host() -> None:
    assert str(Endpoint("::1", 5)) == "[::1]:5"
    with (
        socket.create_server(("::1", 0), family=socket.AF_INET6) as listener,
        engine_to(f"[::1]:{listener.getsockname()[1]}"),
    ):
        listener.settimeout(PATIENCE_S)
        sock, _ = listener.accept()
        sock.close()


@pytest.mark.parametrize("endpoint", ["rdzv.example", "127.0.0.2,127.0.0.1"])
def test_a_frozen_tls_leader_does_not_keep_clients_from_the_standby(
    endpoint: str, ca: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconnect, "HANDSHAKE_S", 10 * PATIENCE_S)
    monkeypatch.setattr(reconnect, "SUSPECT_HELLO_S", 0.2)
    context = server_context(ca.issue(*NAMES))
    with (
        FakeServer(lease_ms=300, tls=context) as leader,
        FakeServer(tls=context) as standby,
        socket.create_server(("127.0.0.1", 0)) as frozen,
    ):
        ports = {"127.0.0.2": leader.port, "127.0.0.1": standby.port}
        resolve, connect = socket.getaddrinfo, socket.socket.connect

        def getaddrinfo(host: str, port: int, **more: int) -> object:
            return [resolve(one, port, **more)[0] for one in ports if host in (one, "rdzv.example")]

        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
        monkeypatch.setattr(
            socket.socket, "connect", lambda sock, to: connect(sock, ("127.0.0.1", ports[to[0]]))
        )
        bye = Goodbye(code=ErrorCode.NOT_LEADER, message="it stands by", leader="127.0.0.2")
        standby.on(HelloNode, lambda hello: standby.push(bye))
        client = Client(endpoint, run="r", tls_ca=ca.file, tls_server_name=NAMES[0])
        with closing(client), frozen:  # Closing the listener ends a handshake that still waits.
            client.connect(PATIENCE_S)
            ports["127.0.0.2"] = frozen.getsockname()[1]
            leader.on(Heartbeat, None)
            standby.wait_for(HelloNode, len(standby.all(HelloNode)) + 2)
