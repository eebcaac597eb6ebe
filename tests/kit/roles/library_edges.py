"""Checks of the library that need a process of their own for signals, forks, logs or the GIL.

A check fails with an assertion, or by hanging until the fault handler ends it.
"""

import asyncio
import contextlib
import ctypes
import faulthandler
import gc
import itertools
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any

from rdzv import AsyncClient, Client
from rdzv.engine.latch import acquire
from rdzv.errors import ConnectionLost
from tests.kit.roles import report
from tests.kit.wait import until

PATIENCE_S = 50


def signal_at(line: int, call: Callable[[], object]) -> bool:
    """Raise SIGUSR1 before the n-th library line of a call. Return False if it runs fewer lines."""
    faulthandler.dump_traceback_later(PATIENCE_S, exit=True)  # This restarts the timer.
    lines = itertools.count()

    def trace(frame: FrameType, event: str, arg: object) -> Any:
        if not frame.f_globals.get("__name__", "").startswith("rdzv."):
            return None
        if event == "line" and next(lines) == line:
            signal.raise_signal(signal.SIGUSR1)
        return trace

    sys.settrace(trace)
    try:
        call()
    except KeyboardInterrupt:
        pass
    finally:
        sys.settrace(None)
    return next(lines) > line


def handler_uses_the_client(server: str) -> None:
    for connected in (False, True):
        for line in itertools.count():
            client = Client(server, run="r")
            add = partial(client.kv.add, f"{connected} {line}")
            signal.signal(signal.SIGUSR1, lambda *_, add=add: add())
            if connected:
                client.connect()
            more = signal_at(line, add)
            assert add(0) == 1 + more
            client.close()
            if not more:
                assert line > 20
                break


def handler_raises(server: str) -> None:
    signal.signal(signal.SIGUSR1, signal.default_int_handler)
    for line in itertools.count():
        client = Client(server, run="r")
        add = partial(client.kv.add, str(line))
        more = signal_at(line, add)
        assert add(0) in (0, 1)
        assert client._engine.session._attempts == 1, "the connection survived"
        signal_at(line, client.close)
        client.close()
        if not more:
            break
    until(lambda: threading.active_count() == 1, PATIENCE_S, "all threads end")


def signal_that_interrupts_no_wait(server: str) -> None:
    """A signal to another thread stands for one that comes just before the wait begins."""

    def is_waiting() -> bool:
        top = sys._current_frames()[threading.main_thread().ident or 0]
        return top.f_code is acquire.__code__

    def send() -> None:
        until(is_waiting, PATIENCE_S, "the main thread waits")
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)

    signal.signal(signal.SIGUSR1, signal.default_int_handler)
    with Client(server, run="r") as client:
        g = client.join()
        for wait in (partial(g.kv.wait, ["never"], 10 * PATIENCE_S), g.ended.wait):
            sender = threading.Thread(target=send)
            with contextlib.suppress(KeyboardInterrupt):
                sender.start()
                wait()
                raise AssertionError("the wait has ended without the signal")
            sender.join()


def finalizer_on_the_clients_thread(server: str) -> None:
    client = Client(server, run="r")
    client.connect()
    errors: list[Exception] = []

    def like_del(phase: str, info: object) -> None:
        if threading.current_thread().name == "rdzv" and not errors:
            try:
                client.kv.set("k", "v")
            except RuntimeError as error:
                errors.append(error)

    gc.callbacks.append(like_del)
    gc.set_threshold(1)
    while not errors:
        client.kv.add("n")
    assert "__del__" in str(errors[0])
    client.kv.add("n")


def gil(server: str) -> None:
    client = Client(server, run="r", lease_s=2)
    g = client.join()
    report("joined")
    ctypes.PyDLL(None).getchar()  # Holds the GIL until the test closes stdin.
    assert g.ended.wait(PATIENCE_S)
    assert "held the GIL" in g.ended.reason, g.ended.reason
    assert "set lease_s=" in g.ended.reason
    assert client.join().number > g.number
    client.close()


def blocked_log(server: str) -> None:
    blocked = threading.Event()

    def block(record: logging.LogRecord) -> bool:
        blocked.set()
        return threading.Event().wait()

    logging.getLogger("rdzv").addFilter(block)
    client = Client(server, run="r")
    client.join()
    other = Client(server, run="r", join_timeout_s=7)  # The server warns that this is not used.
    threading.Thread(target=other.join, daemon=True).start()
    assert blocked.wait(PATIENCE_S)
    assert other.kv.add("n") == 1


def dropped_clients(server: str) -> None:
    def in_use() -> tuple[int, int]:
        return threading.active_count(), len(os.listdir("/dev/fd"))

    gc.disable()
    kv = Client(server, run="r").kv
    kv.add("n")
    Client(server, run="r").join()
    before = in_use()
    assert before[0] == 3, "keys and a place in a generation keep their clients open"
    for _ in range(10):
        Client(server, run="r")
        Client(server, run="r").kv.add("n")
        asyncio.run(AsyncClient(server, run="r").kv.add("n"))
    until(lambda: in_use() == before, PATIENCE_S / 2, "threads and descriptors are given back")
    assert kv.add("n") == 22


def fork_while_connecting(server: str) -> None:
    """Fork at each line of every `set` that the client's thread runs, even in `threading`."""
    client = Client(server, run="r")
    paused, resume = threading.Semaphore(0), threading.Semaphore(0)

    def trace(frame: FrameType, event: str, arg: object) -> Any:
        if threading.current_thread().name != "rdzv" or frame.f_code.co_name != "set":
            return None
        paused.release()
        resume.acquire()
        return trace

    threading.settrace(trace)
    first = threading.Thread(target=client.kv.add, args=("n",))
    first.start()
    while first.is_alive():
        if paused.acquire(timeout=0.01):
            in_a_child(partial(refuses, client))
            resume.release()


def fork_in_a_generation(server: str) -> None:
    client = Client(server, run="r")
    g = client.join()
    g.ended.when_set(partial(os._exit, 3))

    def child() -> bool:
        noticed = g.ended.wait(0) and "forked" in g.ended.reason
        return noticed and refuses(client) and Client(server, run="r").kv.add("n") == 1

    in_a_child(child)
    assert client.kv.add("n") == 2
    assert not g.ended


def refuses(client: Client) -> bool:
    with contextlib.closing(client):
        try:
            client.kv.add("n")
        except ConnectionLost as error:
            return "forked" in str(error)
    return False


def in_a_child(check: Callable[[], bool]) -> None:
    if (pid := os.fork()) == 0:
        os._exit(0 if check() else 1)
    assert os.waitpid(pid, 0)[1] == 0


def main(name: str, server: str) -> None:
    logging.basicConfig()
    faulthandler.dump_traceback_later(PATIENCE_S, exit=True)
    globals()[name](server)
