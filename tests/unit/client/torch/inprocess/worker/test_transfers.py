"""The broadcast of DDP's constructor, with a group whose messages the test completes."""

import signal
import threading
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch.distributed import utils

from rdzv.torch.inprocess.worker.link import main_frame
from rdzv.torch.inprocess.worker.stay import Stay, WorldEnded
from rdzv.torch.inprocess.worker.transfers import Transfers
from tests.kit.wait import TIMEOUT_S, stays, until

pytestmark = pytest.mark.torch


def receive(stay: Stay, broadcast: Any, weights: list[torch.Tensor]) -> None:
    link: Any = SimpleNamespace(closed=False, stay=stay)
    group = Mock(rank=lambda: 1, size=lambda: 2, broadcast=broadcast)
    with Transfers(link, torch.device("cpu")).serving_ddp():
        utils._sync_params_and_buffers(group, weights, 1, 0)


def test_a_message_that_never_ends_leaves_the_weights_alone() -> None:
    stay, weights = Stay(1, ""), [torch.zeros(4)]

    def broadcast(tensors: list[torch.Tensor], _: object) -> Mock:
        tensors[0][:2], stay.over = 1, "the sender was lost"
        return Mock(is_completed=lambda: False)

    with pytest.raises(WorldEnded, match="the sender was lost"):
        receive(stay, broadcast, weights)
    assert not weights[0].any()


def test_a_signal_handler_runs_only_after_the_last_bucket() -> None:
    weights = [torch.zeros(4) for _ in range(3)]
    seen: list[bool] = []

    def broadcast(tensors: list[torch.Tensor], _: object) -> Mock:
        tensors[0].fill_(1)
        until(lambda: main_frame().f_globals is vars(torch.futures), TIMEOUT_S, "the caller waits")
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
        stays(lambda: not seen, 0.1, "the handler waits")
        return Mock(is_completed=lambda: True)

    before = signal.signal(signal.SIGUSR1, lambda *_: seen.append(bool(weights[-1].all())))
    try:
        receive(Stay(1, ""), broadcast, weights)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert set(seen) == {True}
