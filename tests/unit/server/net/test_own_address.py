"""A leader's attempts to reach its own address."""

import asyncio
import errno
import socket
import threading
from unittest.mock import AsyncMock, Mock

import pytest

from rdzv_proto.framing import Opening, sniff
from rdzv_server.net import own_address


def plain() -> own_address.OwnAddress:
    return own_address.OwnAddress(tls=False)


async def test_a_lookup_that_hangs_is_not_repeated_and_keeps_no_loop_from_ending(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    threads, began, may_end = list[threading.Thread](), threading.Event(), threading.Event()

    def hangs(*given: object, **more: object) -> list[object]:
        threads.append(threading.current_thread())
        began.set()
        may_end.wait(30)
        return []

    monkeypatch.setattr(socket, "getaddrinfo", hangs)
    monkeypatch.setattr(own_address, "ANSWER_S", 0.01)
    own = plain()
    for _ in range(3):
        assert not await own.refuses("leader:29500")
    assert began.wait(30)
    may_end.set()
    (thread,) = threads
    assert thread.daemon
    thread.join()


async def test_a_proxy_that_has_always_hung_up_on_silent_connections_shows_nothing() -> None:
    async with await asyncio.start_server(lambda _, out: out.close(), "127.0.0.1", 0) as proxy:
        own, address = plain(), f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        await own.try_holding(address)
        assert not await own.refuses(address)
    assert await own.refuses(address)


async def test_a_failed_lookup_neither_counts_as_reaching_nor_hides_a_refusal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    own, down = plain(), socket.gaierror(socket.EAI_AGAIN, "Try again")
    async with await asyncio.start_server(lambda _, out: out.close(), "127.0.0.1", 0) as proxy:
        found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", proxy.sockets[0].getsockname())]
        monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=[down, found, down]))
        for reached in (False, True):
            await own.try_reaching("proxy:1")
            assert own.reached is reached
    assert await own.refuses("proxy:1")


@pytest.mark.parametrize("hosts", [1, 3])
@pytest.mark.parametrize("has_answered", [False, True])
@pytest.mark.parametrize("is_silent", [False, True], ids=["no route", "silent"])
async def test_an_address_that_vanishes_counts_only_if_it_has_answered_before(
    monkeypatch: pytest.MonkeyPatch, has_answered: bool, is_silent: bool, hosts: int
) -> None:
    async def vanished(*_: object) -> None:
        if is_silent:
            await asyncio.Event().wait()
        raise OSError(errno.EHOSTUNREACH, "No route to host")

    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (f"10.0.0.{n}", 1)) for n in range(hosts)]
    monkeypatch.setattr(socket, "getaddrinfo", Mock(return_value=found))
    only_the_first = AsyncMock(side_effect=[None, *[OSError(errno.ENETUNREACH, "")] * hosts])
    own, loop = plain(), Mock(sock_connect=only_the_first)
    names = {name: getattr(asyncio, name) for name in ("wait_for", "gather", "TimeoutError")}
    monkeypatch.setattr(own_address, "asyncio", Mock(get_running_loop=lambda: loop, **names))
    monkeypatch.setattr(own_address, "ANSWER_S", 30 if has_answered else 0.05)
    monkeypatch.setattr(own_address, "SILENT_S", 0.01)
    if has_answered:
        await own.try_reaching("proxy:1")
    loop.sock_connect = vanished
    assert await own.refuses("proxy:1") is has_answered


async def test_an_address_that_was_silent_at_first_is_tried_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(own_address, "RETRY_S", 0.0)
    own, is_dead = plain(), AsyncMock(side_effect=TimeoutError)
    monkeypatch.setattr(own, "_is_dead", is_dead)
    for _ in range(2):
        await own.try_holding("127.0.0.1:1")
    assert is_dead.call_count == 2


@pytest.mark.parametrize("tls", [False, True])
@pytest.mark.parametrize("forwards", [False, True])
async def test_an_answer_tells_a_flooded_server_from_a_proxy_that_hangs_up(
    tls: bool, forwards: bool
) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        opening = sniff(await reader.read(4096))
        if forwards and opening is (Opening.TLS if tls else Opening.HTTP):
            writer.write(b"an answer")
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        assert await own_address.OwnAddress(tls=tls).refuses_to_answer(address) is not forwards


async def test_a_hang_up_counts_if_a_flood_has_always_closed_the_silent_connections() -> None:
    answers = iter([False, True, True, False])

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if next(answers):
            writer.write(await reader.read(4096))
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        own, address = plain(), f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        await own.try_holding(address)
        assert [await own.refuses(address) for _ in range(2)] == [False, True]


async def test_a_proxy_that_routes_by_name_shows_whether_it_reaches_the_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(own_address, "RETRY_S", 0.0)
    reaches = iter([False, True, True, False])  # At first, it has yet to notice the new leader.

    async def is_dead(_family: int, _to: object, opening: bytes, **_: bool) -> bool:
        own._answered.add("proxy")
        return bool(opening) and not (b"localhost" in opening and next(reaches))

    own, found = own_address.OwnAddress(tls=True), [(socket.AF_INET, 0, 0, "", ("127.0.0.1", 1))]
    monkeypatch.setattr(socket, "getaddrinfo", Mock(return_value=found))
    monkeypatch.setattr(own, "_is_dead", is_dead)
    for _ in range(2):
        await own.try_holding("localhost:1")
    assert [await own.refuses("localhost:1") for _ in range(2)] == [False, True]
