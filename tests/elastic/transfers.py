"""A script whose weights are far larger than the buffers of a connection."""

import atexit
import contextlib
import itertools
import os
import signal
import socket
import struct
import sys
import threading
import time

import torch
from torch.nn.parallel import DistributedDataParallel

from rdzv.torch import elastic
from tests.elastic.trainer import PACE_S
from tests.kit.roles import report

WEIGHTS_BYTES = 60 << 20
BYTES_RECEIVED = struct.Struct("128xQ")
"""That field of Linux's `tcp_info`."""


def _received() -> int:
    total = 0
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
            sock = socket.socket(socket.AF_INET, kind, 0, descriptor)
            try:
                info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_RECEIVED.size)
                total += BYTES_RECEIVED.unpack(info)[0]
            finally:
                sock.detach()
    return total


def _die_after(size: int) -> None:
    while _received() < size:
        time.sleep(0.001)
    os.kill(os.getpid(), signal.SIGKILL)


def large(**_: object) -> None:
    """A newcomer gets the weights twice: with the state, and from DDP. `DIES_IN` says when."""
    report("start")
    model = torch.nn.Linear(2, 1)
    model.table = torch.nn.Parameter(torch.randn(WEIGHTS_BYTES // 4), requires_grad=False)
    optimizer, progress = torch.optim.SGD(model.parameters(), 0.1), {"step": 0}
    if dies_in := os.environ.get("DIES_IN"):
        size = WEIGHTS_BYTES // 16 + WEIGHTS_BYTES * ("state", "ddp").index(dies_in)
        threading.Thread(target=_die_after, args=(size,), daemon=True).start()
    signals: list[int] = []
    if os.environ.get("STOPS_ON_FLAG"):
        signal.signal(signal.SIGUSR1, lambda number, _: signals.append(number))
    for world in elastic(model, optimizer, progress):
        with world:
            report("world", source=world.restored_from)
            ddp = DistributedDataParallel(model)
            if os.environ.get("DATA") == "empty":
                atexit.register(report, "cleanup")
                sys.exit()
            for number in itertools.count():
                if signals:
                    sys.exit(0)
                if number == 3 and (path := os.environ.get("DATA")):
                    os.stat(path)
                optimizer.zero_grad()
                ddp(torch.ones(2)).sum().backward()
                optimizer.step()
                progress["step"] += 1
                report("step", size=world.size, fence=os.environ["RDZV_FENCE"], **progress)
                time.sleep(PACE_S)
