"""Listening sockets and address formats."""

import socket
from contextlib import ExitStack

import pytest

from rdzv_proto.limits import MEMBERS_PER_RUN_MAX
from rdzv_server.net import listen
from rdzv_server.net.listen import ListenError, bind, host_of, is_loopback, listeners, shown
from tests.ports import free_port, has_ipv6

needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")


def test_b06a_a_port_in_use_is_one_sentence_with_address_and_port() -> None:
    (first,) = listeners("127.0.0.1", 0)
    port = first.getsockname()[1]
    with first, pytest.raises(ListenError, match=rf"127.0.0.1:{port}: Address already in use"):
        listeners("127.0.0.1", port)


def test_a_foreign_address_is_refused() -> None:
    with pytest.raises(ListenError, match="Cannot assign requested address"):
        listeners("192.0.2.1", 0)


def test_a_name_that_does_not_resolve_is_refused() -> None:
    for call in (lambda: listeners("no.such.host.invalid", 0), lambda: is_loopback("no.invalid")):
        with pytest.raises(ListenError, match="invalid"):
            call()


@needs_ipv6
def test_b06e_the_ipv6_wildcard_listens_on_ipv4_too() -> None:
    (sock,) = listeners("::", 0)
    port = sock.getsockname()[1]
    with sock:
        for host in ("127.0.0.1", "::1"):
            socket.create_connection((host, port), timeout=5).close()


def test_a_name_with_several_addresses_gets_one_port_on_all(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def both(host: str, port: int, **kw: object) -> list[object]:
        return [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", (h, port))
            for h in ("127.0.0.1", "127.0.0.2", "127.0.0.1")
        ]

    monkeypatch.setattr(socket, "getaddrinfo", both)
    sockets = listeners("both", 0)
    assert len(sockets) == 2
    assert len({s.getsockname()[1] for s in sockets}) == 1
    for sock in sockets:
        sock.close()


@pytest.mark.parametrize(
    ("host", "loopback"),
    [("127.0.0.1", True), ("127.9.9.9", True), ("0.0.0.0", False), ("10.0.0.1", False)],
)
def test_loopback_is_what_only_this_machine_reaches(host: str, loopback: bool) -> None:
    assert is_loopback(host) is loopback


def test_an_address_of_the_name_that_this_machine_lacks_is_left_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    found = [
        (socket.AF_INET6, socket.SOCK_STREAM, 0, "", ("2001:db8::1", 0, 0, 0)),
        (socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", 0)),
    ]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *arguments, **options: found)
    (only,) = listeners("both.test", 0)
    with only:
        assert only.getsockname()[0] == "127.0.0.1"


def test_further_ports_are_opened_without_a_name_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    sockets = listeners("localhost", 0)
    monkeypatch.delattr(socket, "getaddrinfo")
    for sock in sockets + bind("localhost", 0) + listeners("localhost", 0):
        sock.close()


@pytest.mark.parametrize(
    ("address", "host", "text"),
    [
        (("10.0.0.1", 29500), "10.0.0.1", "10.0.0.1:29500"),
        (("::ffff:10.0.0.1", 29500, 0, 0), "10.0.0.1", "10.0.0.1:29500"),
        (("fe80::1", 29500, 0, 2), "fe80::1", "[fe80::1]:29500"),
        (None, "", ":0"),
        ((), "", ":0"),
        ("", "", ":0"),
    ],
)
def test_addresses(address: object, host: str, text: str) -> None:
    assert host_of(address) == host
    assert shown(address) == text


def test_more_queues_hold_more_clients_and_keep_a_second_server_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert listen.QUEUES * listen.BACKLOG > 1.1 * MEMBERS_PER_RUN_MAX
    monkeypatch.setattr(listen, "BACKLOG", 128)
    with ExitStack() as stack:
        sockets = list(map(stack.enter_context, listen.with_more_queues(listeners("127.0.0.1", 0))))
        for _ in range(200):  # Nothing is accepted, so a client beyond the backlogs would time out.
            stack.enter_context(socket.create_connection(sockets[0].getsockname(), timeout=10))
        with pytest.raises(ListenError, match="another rdzv-server"):
            listeners(*sockets[0].getsockname())


@pytest.mark.parametrize(
    ("host", "address", "misleading"),
    [
        ("head1", "127.0.1.1", True),
        ("head1", "10.0.0.1", False),
        ("localhost", "127.0.0.1", False),
        ("127.0.0.1", "127.0.0.1", False),
    ],
)
def test_a_machines_name_for_loopback_is_noticed(
    monkeypatch: pytest.MonkeyPatch, host: str, address: str, misleading: bool
) -> None:
    monkeypatch.setattr(listen, "_resolve", lambda _: [(socket.AF_INET, (address, 0))])
    assert listen.is_misleading(host) == misleading


@needs_ipv6
@pytest.mark.parametrize("option", [socket.SO_REUSEADDR, socket.SO_REUSEPORT])
@pytest.mark.parametrize("wanted", ["::", "::1"])
@pytest.mark.parametrize("host", ["0.0.0.0", "127.0.0.1"])
def test_nobody_else_can_take_the_ipv6_side_of_an_ipv4_port(
    host: str, wanted: str, option: int
) -> None:
    with ExitStack() as stack:
        sockets = listen.with_more_queues(listeners(host, free_port()))
        for sock in sockets + listen.hold_ipv6_side(sockets):
            stack.enter_context(sock)
        port = sockets[0].getsockname()[1]
        impostor = stack.enter_context(socket.socket(socket.AF_INET6))
        impostor.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        impostor.setsockopt(socket.SOL_SOCKET, option, 1)
        with pytest.raises(OSError, match="already in use"):  # noqa: PT012 (either may refuse)
            impostor.bind((wanted, port))
            impostor.listen()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("::1", port), timeout=5)


@needs_ipv6
def test_the_closed_connections_of_an_earlier_server_do_not_keep_the_ipv6_side() -> None:
    port = free_port()
    with listeners("::", port)[0] as earlier, socket.create_connection(("::1", port), 5) as client:
        earlier.settimeout(5)
        earlier.accept()[0].close()
        assert client.recv(1) == b""
    with listeners("127.0.0.1", port)[0] as sock:
        (held,) = listen.hold_ipv6_side([sock])
        held.close()
