"""Which sleeping threads count as stuck in gloo."""

import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from types import FrameType
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from rdzv.torch.inprocess.patches.wrapping import watch_waits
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


def test_the_wait_for_a_collective_counts(
    pair: list[dist.ProcessGroupGloo], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dist.Work, "wait", vars(dist.Work)["wait"])
    watch_waits.__wrapped__()
    thread = threading.Thread(target=pair[0].barrier().wait)
    thread.start()
    try:
        sleep = Sleep(thread.ident or 0)
        until(lambda: sleep.in_collective_s() > 0.1, TIMEOUT_S, "the sleep is noticed")
    finally:
        pair[1].barrier().wait()
        thread.join()


def test_the_wait_for_a_future_does_not_count_because_it_may_be_local_work() -> None:
    future: torch.futures.Future[None] = torch.futures.Future()
    thread = threading.Thread(target=future.wait)
    thread.start()

    def top() -> FrameType:
        return sys._current_frames()[thread.ident or 0]

    try:
        until(lambda: "torch/futures" in top().f_code.co_filename, TIMEOUT_S, "it waits")
        assert not communicates(top())
    finally:
        future.set_result(None)
        thread.join()


def test_only_an_operator_of_a_collective_counts() -> None:
    def inside(operator: object) -> Any:
        return Mock(f_code=Mock(co_filename=torch._ops.__file__), f_locals={"self": operator})

    assert communicates(inside(torch.ops._c10d_functional.wait_tensor.default))
    assert not communicates(inside(torch.ops.aten.mm.default))


def test_each_place_exists() -> None:
    folder = Path(dist.__file__).parents[1]
    assert [one for one in PLACES if not (folder / one).exists()] == []
