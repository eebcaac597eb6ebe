"""The socket between an agent and its workers: for their own user, and for any version."""

import errno
import os
import socket
import struct
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from unittest import mock

import msgspec
import pytest

from rdzv.torch.inprocess.agent.pool import STUCK_CHILDREN_MAX, Pool
from rdzv.torch.inprocess.channel import Attachment, Channel, Did, Do, Order, Update, new_socket
from rdzv.torch.inprocess.worker.link import Link
from tests.kit.wait import TIMEOUT_S


@pytest.fixture
def as_another_user(monkeypatch: pytest.MonkeyPatch) -> None:
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)


@pytest.mark.usefixtures("as_another_user")
def test_a_worker_takes_no_orders_from_another_user() -> None:
    with closing(Pool()) as pool, pytest.raises(PermissionError, match="another user"):
        Link(pool.address, "gloo")


@pytest.mark.usefixtures("as_another_user")
def test_an_agent_hangs_up_on_another_user() -> None:
    with closing(Pool()) as pool, new_socket() as sock:
        sock.settimeout(TIMEOUT_S)
        sock.connect(f"\0{pool.address}")
        pool.poll(TIMEOUT_S)
        assert sock.recv(1) == b""


@pytest.mark.usefixtures("as_another_user")
def test_an_agent_hangs_up_even_if_its_next_accept_fails() -> None:
    near, far = socket.socketpair()
    results = [(near, ""), OSError(errno.EMFILE, "Too many open files")]
    with closing(Pool()) as pool, new_socket() as sock, near, far:
        far.settimeout(TIMEOUT_S)
        sock.connect(f"\0{pool.address}")
        failing = mock.patch.object(socket.socket, "accept", side_effect=results)
        with failing, pytest.raises(OSError, match="Too many"):
            pool.poll(TIMEOUT_S)
        assert far.recv(1) == b""


def test_an_agent_hangs_up_on_another_container(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rdzv.torch.inprocess.agent.pool.own_peer", lambda _: 0)
    with closing(Pool()) as pool, new_socket() as sock:
        sock.settimeout(TIMEOUT_S)
        sock.connect(f"\0{pool.address}")
        pool.poll(TIMEOUT_S)
        assert sock.recv(1) == b""


@pytest.mark.usefixtures("as_another_user")
@pytest.mark.parametrize("polls", [True, False], ids=["it polls", "it closes"])
def test_a_lingering_socket_from_another_user_holds_no_agent_up(polls: bool) -> None:
    pool = Pool()
    with ThreadPoolExecutor(1) as thread, socket.create_server(("127.0.0.1", 0)) as deaf:
        with socket.create_connection(deaf.getsockname()) as stuck, new_socket() as sock:
            stuck.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 3600))
            with suppress(BlockingIOError):
                while True:
                    stuck.send(bytes(1 << 16), socket.MSG_DONTWAIT)
            sock.connect(f"\0{pool.address}")
            socket.send_fds(sock, [b"x"], [stuck.fileno()])
        if polls:
            thread.submit(pool.poll, TIMEOUT_S).result(TIMEOUT_S)
        thread.submit(pool.close).result(TIMEOUT_S)


@pytest.mark.usefixtures("as_another_user")
def test_an_agent_waits_for_no_child_that_drops_a_stranger_and_lets_few_pile_up(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    exits, wait = threading.Event(), subprocess.Popen.wait
    monkeypatch.setattr(
        subprocess.Popen, "wait", lambda child, **_: exits.wait() and wait(child, TIMEOUT_S)
    )
    with ThreadPoolExecutor(1) as thread, closing(Pool()) as pool:
        try:
            for _ in range(STUCK_CHILDREN_MAX):
                with new_socket() as sock:
                    sock.connect(f"\0{pool.address}")
                    thread.submit(pool.poll, TIMEOUT_S).result(TIMEOUT_S)
            with new_socket() as sock, pytest.raises(ConnectionRefusedError):
                sock.connect(f"\0{pool.address}")
            with new_socket() as sock, pytest.raises(OSError, match="in use"):
                sock.bind(f"\0{pool.address}")
            pool.poll(0)
        finally:
            exits.set()
    assert "takes no further workers" in caplog.text


LATER = msgspec.msgpack.encode({"what": "of a later version", "world": 0, "new": 1})


def test_an_agent_does_not_take_a_newer_worker_for_dead() -> None:
    with closing(Pool()) as pool, new_socket() as sock:
        sock.connect(f"\0{pool.address}")
        channel = Channel(sock, Order)
        channel.send(Update(Did.ATTACH, 0, attachment=Attachment(0, 1, "default")))
        sock.send(LATER)
        channel.send(Update(Did.PROGRESS, 0))
        while not (pool.has_stepped or any(worker.gone for worker in pool.workers)):
            pool.poll(TIMEOUT_S)
        assert pool.has_stepped


def test_a_worker_does_not_take_a_newer_agent_for_dead() -> None:
    near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with near, far:
        far.send(LATER)
        assert Channel(near, Order).receive() == Order(Do.UNKNOWN, 0)


def test_the_last_words_of_a_worker_arrive_even_if_it_leaves_an_order_unread() -> None:
    near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with near, far:
        agent = Channel(near, Update)
        agent.send(Order(Do.REPORT_STEP, 1))
        Channel(far, Order).send(Update(Did.EXIT, 1))
        far.close()
        assert [agent.receive(), agent.receive()] == [Update(Did.EXIT, 1), None]
