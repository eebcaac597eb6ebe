"""Scripts whose save could harm that of the nodes that go on."""

import os
import signal
import threading
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp

from rdzv.torch import elastic
from tests.kit.roles import EVENTS, report
from tests.kit.wait import TIMEOUT_S, until


def writes_shards(**_: object) -> None:
    """A node with SLOW_DISK writes its part of the checkpoint until it is released.

    With ALONE, each rank saves without the others.
    FULL_DISK and EVALUATES name the local rank that fails in the save, or that does not reach it.
    """
    events = Path(os.environ[EVENTS])

    class Disk(dcp.FileSystemWriter):
        def write_data(self, *args: Any) -> Any:
            if "SLOW_DISK" in os.environ:
                report("writing")
                try:
                    until(Path(f"{events}.released").exists, 3 * TIMEOUT_S, "the disk is released")
                finally:
                    report("stopped")
            if os.environ.get("FULL_DISK") == os.environ["LOCAL_RANK"]:
                raise OSError("the disk is full")
            return super().write_data(*args)

    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    try:
        for world in elastic(model, optimizer):
            with world:
                optimizer.step()
                if os.environ.get("EVALUATES") == os.environ["LOCAL_RANK"]:
                    report("evaluates")
                    threading.Event().wait()
                disk, is_alone = Disk(events.parent / "checkpoint"), "ALONE" in os.environ
                dcp.save(model.state_dict(), storage_writer=disk, no_dist=is_alone)
                report("saved", size=world.size, source=world.restored_from)
    finally:
        if "FULL_DISK" in os.environ:
            torch.distributed.barrier()
        report("cleanup")


def evaluates(**_: object) -> None:
    """A node with BUSY stays in an evaluation, which may have other weights or a handler."""
    how = os.environ.get("BUSY", "")
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    if "handler" in how:
        signal.signal(signal.SIGTERM, lambda *_: report("saved"))
    try:
        for world in elastic(model, optimizer):
            with world:
                while True:
                    optimizer.step()
                    model.eval()
                    if "swapped" in how:
                        torch.nn.init.ones_(model.weight)
                    report("evaluates", size=world.size)
                    while how:
                        threading.Event().wait(0.05)
                        if "handler" in how and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
                            report("muted")
                    model.train()
                    torch.distributed.barrier()
                    threading.Event().wait(0.05)
    finally:
        report("saved")
