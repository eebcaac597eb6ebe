"""Which sleeping threads count as stuck in gloo."""

import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
import torch.distributed as dist

from rdzv.torch.inprocess.worker.sleep import PLACES, Sleep, communicates
from tests.kit.wait import TIMEOUT_S, until

pytestmark = pytest.mark.torch


@pytest.fixture
def pair() -> Iterator[list[dist.ProcessGroupGloo]]:
    store, timeout = dist.HashStore(), timedelta(seconds=TIMEOUT_S)
    with ThreadPoolExecutor(2) as threads:
        groups = list(threads.map(lambda at: dist.ProcessGroupGloo(store, at, 2, timeout), (0, 1)))
    yield groups
    groups.clear()


@pytest.mark.parametrize("kind", ["handle", "future"])
def test_the_wait_for_a_collective_counts(pair: list[dist.ProcessGroupGloo], kind: str) -> None:
    work = pair[0].barrier()
    handle = work if kind == "handle" else work.get_future()

    def script() -> None:
        handle.wait()

    thread = threading.Thread(target=script)
    thread.start()
    try:
        sleep = Sleep(thread.ident or 0)
        until(lambda: sleep.in_collective_s() > 0.1, TIMEOUT_S, "the sleep is noticed")
    finally:
        pair[1].barrier().wait()
        thread.join()


def test_the_wait_for_an_event_does_not_count() -> None:
    event = threading.Event()
    thread = threading.Thread(target=lambda: event.wait(TIMEOUT_S))
    thread.start()
    try:
        until(lambda: event._cond._waiters, TIMEOUT_S, "it waits")  # type: ignore[attr-defined]
        assert not communicates(sys._current_frames()[thread.ident or 0])
    finally:
        event.set()
        thread.join()


def test_each_place_exists() -> None:
    folder = Path(dist.__file__).parents[1]
    assert [one for one in PLACES if not (folder / one).exists()] == []
