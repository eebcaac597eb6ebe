"""A worker can leave a new group that waits for a dead peer."""

import threading
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from rdzv.torch.inprocess.worker.subgroups import Subgroups
from tests.kit.wait import TIMEOUT_S

pytestmark = pytest.mark.torch


def create(backend: str, size: int = 2) -> Any:
    helper: Any = c10d._new_process_group_helper
    return helper(size, 0, [0, 1], backend, dist.HashStore(), "1")


def test_an_abort_ends_the_wait_and_the_group_is_never_registered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    subgroups, peer_came = Subgroups(), torch.futures.Future[None]()
    threads: list[threading.Thread] = []
    registered: list[str] = []

    def connect(*args: Any) -> None:
        threads.append(threading.current_thread())
        subgroups.abort()
        peer_came.wait()
        registered.append(args[-1])

    monkeypatch.setattr(c10d, "_new_process_group_helper", connect)
    with subgroups.serving(), pytest.raises(dist.DistError, match="the world has ended"):
        create("gloo")
    peer_came.set_result(None)
    threads[0].join(TIMEOUT_S)
    assert not registered
    assert c10d._new_process_group_helper is connect


@pytest.mark.parametrize(
    ("backend", "size", "moves"),
    [("gloo", 2, True), ("gloo", 1, False), ("nccl", 2, False), ("cpu:gloo,cuda:nccl", 2, False)],
)
def test_nccl_stays_in_the_thread_that_has_chosen_its_gpu(
    monkeypatch: pytest.MonkeyPatch, backend: str, size: int, moves: bool
) -> None:
    monkeypatch.setattr(c10d, "_new_process_group_helper", lambda *_: threading.get_ident())
    with Subgroups().serving():
        assert (create(backend, size) != threading.get_ident()) == moves


def test_an_error_reaches_the_script(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(c10d, "_new_process_group_helper", lambda **_: 1 / 0)
    with Subgroups().serving(), pytest.raises(ZeroDivisionError):
        vars(c10d)["_new_process_group_helper"](group_size=2, backend="gloo")
