"""Which sleeping threads count as stuck in gloo."""

import itertools
import math
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from torch.futures import wait_all

from rdzv.torch.inprocess.patches.wrapping import watch_waits
from rdzv.torch.inprocess.worker.sleep import PLACES, PROBABLY_STUCK_S, STUCK_S, Sleep, patience_s
from tests.kit.wait import TIMEOUT_S, until

pytestmark = pytest.mark.torch

Wait = Callable[[dist.Work], object]


@pytest.fixture
def pair() -> Iterator[list[dist.ProcessGroupGloo]]:
    store, timeout = dist.HashStore(), timedelta(seconds=TIMEOUT_S)
    with ThreadPoolExecutor(2) as threads:
        groups = list(threads.map(lambda at: dist.ProcessGroupGloo(store, at, 2, timeout), (0, 1)))
    yield groups
    groups.clear()


@pytest.fixture
def stuck_after(
    pair: list[dist.ProcessGroupGloo], monkeypatch: pytest.MonkeyPatch
) -> Callable[[Wait], float]:
    """Let a thread wait for a barrier, and return after how many seconds it counts as stuck."""
    for kind in (dist.Work, torch._C.Future):
        monkeypatch.setattr(kind, "wait", vars(kind)["wait"])
    watch_waits.__wrapped__()

    def measure(wait: Wait) -> float:
        thread = threading.Thread(target=wait, args=(pair[0].barrier(),))
        thread.start()
        try:
            sleep, clock = Sleep(thread.ident or 0), itertools.count(step=10**6)
            until(lambda: sleep.is_stuck(next(clock)), TIMEOUT_S, "it sleeps")
            return patience_s(sys._current_frames()[thread.ident or 0])
        finally:
            pair[1].barrier().wait()
            thread.join()

    return measure


def test_the_wait_for_a_collective_counts(stuck_after: Callable[[Wait], float]) -> None:
    assert stuck_after(lambda work: work.wait()) == STUCK_S


@pytest.mark.parametrize(
    "wait", [lambda work: work.get_future().wait(), lambda work: wait_all([work.get_future()])]
)
def test_a_future_gets_more_time_because_it_may_be_local_work(
    stuck_after: Callable[[Wait], float], wait: Wait
) -> None:
    assert stuck_after(wait) == PROBABLY_STUCK_S


def test_a_worker_with_a_gpu_gets_more_time(
    stuck_after: Callable[[Wait], float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    assert stuck_after(lambda work: work.wait()) == PROBABLY_STUCK_S


def test_a_thread_that_has_run_since_is_not_stuck(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rdzv.torch.inprocess.worker.sleep.patience_s", lambda _: STUCK_S)
    sleep = Sleep(threading.get_ident())
    assert not any(sleep.is_stuck(now) for now in (0, 1e6))


@pytest.mark.parametrize(
    ("looks", "waits"),
    [("www", False), ("wwww", True), ("ww-ww", False), ("ww...ww", False), ("-wwww", True)],
)
def test_a_thread_waits_only_if_every_look_of_a_second_finds_it_so(
    monkeypatch: pytest.MonkeyPatch, looks: str, waits: bool
) -> None:
    """Each sign is a look that finds it waiting (w) or working (-), or no look (.)."""
    sleep, found = Sleep(threading.get_ident()), Mock()
    monkeypatch.setattr("rdzv.torch.inprocess.worker.sleep._communicates", found)
    for number, look in enumerate(looks):
        if look != ".":
            found.return_value = look == "w"
            is_waiting = sleep.is_waiting(number * 0.4 * STUCK_S)
    assert is_waiting is waits


def test_only_an_operator_of_a_collective_counts() -> None:
    def inside(operator: object) -> Any:
        return Mock(f_code=Mock(co_filename=torch._ops.__file__), f_locals={"self": operator})

    assert patience_s(inside(torch.ops._c10d_functional.wait_tensor.default)) == STUCK_S
    assert patience_s(inside(torch.ops.aten.mm.default)) == math.inf


def test_each_place_exists() -> None:
    folder = Path(dist.__file__).parents[1]
    assert [one for one in PLACES if not (folder / one).exists()] == []
