"""What a ping tells about the way to another node."""

import select
import socket
import threading
import time
from contextlib import closing
from typing import Any

import pytest

from rdzv.torch.inprocess.agent.network import ping as pings
from rdzv.torch.inprocess.agent.network.partition import REFUSED, PingTarget
from rdzv.torch.inprocess.agent.network.ping import BACKLOG, TcpPing, drop_pings, listen
from tests.kit import netns
from tests.kit.cluster import Cluster
from tests.kit.wait import TIMEOUT_S, stays, until

pytestmark = pytest.mark.torch


def address_of(listener: socket.socket, host: str = "127.0.0.1") -> tuple[str, int]:
    return host, listener.getsockname()[1]


def error_of(host: str, port: int) -> str:
    with closing(TcpPing(host, port)) as ping:
        until(ping.is_over, TIMEOUT_S, "the ping ends")
        return ping.error


def test_a_port_answers_although_nobody_accepts_and_refuses_once_it_is_closed() -> None:
    with listen() as listener:
        address = address_of(listener)
        assert error_of(*address) == ""
    assert error_of(*address) == REFUSED


def test_old_pings_leave_room_for_new_ones() -> None:
    with listen() as listener:
        for _ in range(BACKLOG + 10):
            assert error_of(*address_of(listener)) == ""
            drop_pings(listener)


def test_a_ping_that_is_dropped_before_it_has_sent_succeeds_too() -> None:
    with listen() as listener, closing(TcpPing(*address_of(listener))) as ping:
        assert select.select([listener], [], [], TIMEOUT_S)[0]
        drop_pings(listener)
        until(ping.is_over, TIMEOUT_S, "the ping ends")
        assert ping.error == ""


def test_one_attempt_never_looks_up_a_name() -> None:
    assert "name lookup failed" in error_of("localhost", 1)


def error_of_name(name: str, port: int) -> str:
    return pings.ping_all({7: PingTarget("n", True, name, port)}, "", time.sleep).get(7, "")


def test_a_name_is_reached_if_any_of_its_addresses_is(monkeypatch: pytest.MonkeyPatch) -> None:
    real = socket.getaddrinfo

    def look_up(host: str, port: int, **how: Any) -> list[Any]:
        hosts = ["127.0.0.2", "127.0.0.1"] if host == "n0" and "flags" not in how else [host]
        return [row for one in hosts for row in real(one, port, **how)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        assert error_of_name("n0", port) == ""
    assert error_of_name("n0", port) == REFUSED
    assert "name lookup failed" in error_of_name("a..b", port)


def test_a_name_server_that_hangs_holds_up_no_test(monkeypatch: pytest.MonkeyPatch) -> None:
    is_over = threading.Event()

    def look_up(*_: object, flags: int = 0, **_how: object) -> None:
        if not flags:
            is_over.wait(TIMEOUT_S)
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(pings, "LOOKUP_S", 0.05)
    assert error_of_name("n0", 1) == "name lookup timed out"
    is_over.set()


@pytest.mark.root
def test_a_switch_port_with_a_small_mtu_is_noticed(cluster: Cluster) -> None:
    net = cluster.net()
    near, far = net.host(1), net.host(2)
    net.set_port(far, "mtu 1000")
    with netns.inside(far):
        listener = cluster.enter_context(listen())
    with netns.inside(near), closing(TcpPing(*address_of(listener, far.address))) as ping:
        until(lambda: ping.is_over() or "MTU" in ping.error, TIMEOUT_S, "it connects")
        drop_pings(listener)
        stays(lambda: not ping.is_over(), 0.3, "the packet is lost")
    net.set_port(far, "mtu 1500")
    with netns.inside(near):
        assert error_of(*address_of(listener, far.address)) == ""
