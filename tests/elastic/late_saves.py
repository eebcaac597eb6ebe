"""Scripts whose save could harm that of the nodes that go on."""

import os
import signal
import sys
import threading
import time
from pathlib import Path
from traceback import walk_stack
from typing import Any

import torch
import torch.distributed.checkpoint as dcp

from rdzv.torch import elastic
from rdzv.torch.inprocess.patches.checkpoints import is_checkpoint_under_way
from rdzv.torch.inprocess.worker.link import main_frame
from tests.elastic.trainer import PACE_S
from tests.kit.roles import EVENTS, report
from tests.kit.wait import TIMEOUT_S, until


def _report_wait() -> None:
    def waits() -> bool:
        return any(one.f_code.co_name == "gather_object" for one, _ in walk_stack(main_frame()))

    until(waits, TIMEOUT_S, "the save waits for the other ranks")
    report("waits", is_under_way=is_checkpoint_under_way(main_frame()))


def writes_shards(**_: object) -> None:
    """A node with SLOW_DISK writes its part of the checkpoint until it is released.

    With ALONE, each rank saves without the others. With GOES_ON, the job ends only on release.
    FULL_DISK and EVALUATES name the local rank that fails in the save, or that does not reach it.
    OWN_GROUP gives the save a group of all ranks. VIRTUAL acts like `--virtual-local-rank`.
    """
    if "VIRTUAL" in os.environ:
        os.environ["LOCAL_RANK"] = "0"
    events = Path(os.environ[EVENTS])
    is_released = Path(f"{events}.released").exists

    class Disk(dcp.FileSystemWriter):
        def write_data(self, *args: Any) -> Any:
            if "SLOW_DISK" in os.environ:
                report("writing")
                try:
                    until(is_released, 3 * TIMEOUT_S, "the disk is released")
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
                if "EVALUATES" in os.environ:
                    threading.Thread(target=_report_wait, daemon=True).start()
                disk, is_alone = Disk(events.parent / "checkpoint"), "ALONE" in os.environ
                group = torch.distributed.new_group() if "OWN_GROUP" in os.environ else None
                state = model.state_dict()
                dcp.save(state, storage_writer=disk, process_group=group, no_dist=is_alone)
                report("saved", size=world.size, source=world.restored_from)
                if "GOES_ON" in os.environ:
                    until(is_released, 3 * TIMEOUT_S, "the job may end")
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


def reads(**_: object) -> None:
    """After a step, wait for a batch. With RAISES, the read fails there on release.

    With EXITS, the script then ends with 0, as at a time limit.
    """
    model = torch.nn.Linear(1, 1)
    optimizer, place = torch.optim.SGD(model.parameters()), os.environ.get("RAISES", "")

    def read() -> None:
        report("reads")
        until(Path(f"{os.environ[EVENTS]}.released").exists, 9 * TIMEOUT_S, "its release")
        if "EXITS" in os.environ:
            sys.exit(0)
        raise ConnectionError("the data server has hung up")

    try:
        for world in elastic(model, optimizer):
            if place == "before the block":
                read()
            with world:
                optimizer.step()
                if place:
                    read()
                while True:
                    world.check()
                    time.sleep(PACE_S)
    finally:
        report("saved")
