"""What ends with a world: some errors, and the checkpoints that are being written."""

import contextlib
import socket
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from rdzv import errors
from rdzv.torch.inprocess.patches.checkpoints import pin_checkpoints
from rdzv.torch.inprocess.worker.gap import Gap
from rdzv.torch.inprocess.worker.groups import (
    Groups,
    cut_nccl_init,
    describe,
    is_collective_error,
    open_files,
    open_store,
)
from rdzv.torch.inprocess.worker.stay import Stay
from rdzv.torch.port import bind_free_port
from tests.kit.wait import TIMEOUT_S, until
from tests.unit.client.torch.inprocess.alone import init_alone

pytestmark = pytest.mark.torch


def test_the_loss_of_a_peer_is_told_from_a_mistake_of_the_script() -> None:
    assert is_collective_error(RuntimeError("Ranks 1 failed to pass monitoredBarrier in 9 ms"))
    broken = errors.BarrierBroken("rank 1 is gone")
    assert is_collective_error(broken)
    assert is_collective_error(ExceptionGroup("tasks", [broken]))
    mixed = ExceptionGroup("tasks", [broken, KeyError()])
    assert not is_collective_error(mixed)
    mixed.__context__ = broken
    assert is_collective_error(mixed)
    kept = ValueError("raised after the except block")
    kept.__cause__ = kept
    assert not is_collective_error(kept)
    kept.__cause__ = broken
    assert is_collective_error(kept)
    unwrapped = KeyError()
    unwrapped.__cause__ = ExceptionGroup("tasks", [unwrapped])
    assert not is_collective_error(unwrapped)
    unwrapped.__context__ = broken
    assert is_collective_error(unwrapped.__cause__)
    assert not is_collective_error(errors.BarrierMismatch("the members differ"))
    assert not is_collective_error(RuntimeError("out of memory"))


def test_a_checkpoint_that_is_still_being_staged_is_not_written_in_the_next_world(
    tmp_path: Path,
) -> None:
    executors = pytest.importorskip("torch.distributed.checkpoint._async_thread_executor")
    if not hasattr(executors, "save_wrapper"):
        pytest.skip("this torch does not stage in the background")
    staging: Any = Future()
    init_alone()
    try:
        executor = executors._ThreadBasedAsyncCheckpointExecutor()
        saved = executor.execute_save(staging, checkpoint_id=tmp_path)
        until(lambda: staging._condition._waiters, TIMEOUT_S, "the save waits for its state")
        pin_checkpoints(dist.group.WORLD)
        dist.destroy_process_group()
        init_alone()
        staging.set_result({"w": torch.ones(1)})
        assert is_collective_error(saved.exception(TIMEOUT_S))
        assert staging.result(), "a stager keeps this future for the next world"
    finally:
        dist.destroy_process_group()
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("destroyed_by", ["the loop", "the script"])
def test_a_checkpoint_of_an_ended_world_is_not_completed_in_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, destroyed_by: str
) -> None:
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "1")
    writing, go_on = threading.Event(), threading.Event()

    class SlowDisk(dcp.FileSystemWriter):
        def write_data(self, *arguments: Any) -> Any:
            writing.set()
            assert go_on.wait(60)
            return super().write_data(*arguments)

    init_alone()
    try:
        with ThreadPoolExecutor(1) as thread:
            saved = thread.submit(dcp.save, {"w": torch.ones(1)}, storage_writer=SlowDisk(tmp_path))
            assert writing.wait(60)
            if destroyed_by == "the loop":
                pin_checkpoints(dist.group.WORLD)
            dist.destroy_process_group()
            if destroyed_by == "the script":
                Gap().begin_if_destroyed()
            init_alone()
            go_on.set()
        assert saved.exception() is not None
    finally:
        dist.destroy_process_group()
    assert not (tmp_path / ".metadata").exists()


@pytest.mark.parametrize(
    ("text", "is_gloos"),
    [
        ("[/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:534] Connection closed", True),
        ("[enforce fail at ../third_party/gloo/gloo/transport/tcp/device.cc:83] ifa", True),
        ("Gloo connectFullMesh failed with [/src/gloo/transport/tcp/pair.h:311] timeout", True),
        ("Parent directory runs/gloo/exp1 does not exist.", False),
        ("[enforce fail at inline_container.cc:743] . open file failed: /gloo/fit.pt", False),
    ],
)
def test_a_folder_named_gloo_does_not_make_an_error_that_of_a_collective(
    text: str, is_gloos: bool
) -> None:
    error = RuntimeError(text)
    assert is_collective_error(error) is is_gloos
    assert describe(error) == (text.partition("] ")[2] if is_gloos else f"RuntimeError: {text}")


def test_an_error_in_a_task_group_keeps_its_reason() -> None:
    group = ExceptionGroup("unhandled errors in a TaskGroup", [ValueError("bad batch")])
    assert describe(ExceptionGroup("outer", [group])) == "ValueError: bad batch"


def test_the_node_of_rank_0_reaches_its_store_without_its_own_name_or_address() -> None:
    with bind_free_port() as free:
        port = str(free.getsockname()[1])
    place = {"MASTER_ADDR": "a..b", "MASTER_PORT": port, "GROUP_RANK": "0"}
    first, second = (
        open_store(Stay(1, "", place | {"RANK": rank}), timedelta(seconds=1)) for rank in "01"
    )
    first.set("key", "value")
    assert second.get("key") == b"value"


def test_an_ended_world_does_not_use_a_store_that_has_got_its_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as later:
        place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(later.getsockname()[1])}
        stay = Stay(1, "", place | {"RANK": "1"}, over="the server restarted")
        with pytest.raises(dist.DistNetworkError, match="the server restarted"):
            open_store(stay, timedelta(seconds=1))


def test_a_group_that_is_reconfigured_keeps_its_collectives_after_a_world_of_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Nothing would give them back, because only `elastic()` closes its groups."""
    monkeypatch.setenv("WORLD_SIZE", "1")
    monkeypatch.setenv("MASTER_PORT", "1")
    link = Mock(closed=False, paused=False, counts_steps=False, changed=threading.Condition())
    link.stay = Stay(0, "", {})
    aborts: list[int] = []
    monkeypatch.setattr(Groups, "_abort", lambda _, port: aborts.append(port))
    before = dict(vars(dist.ProcessGroup))
    groups = Groups(link, "gloo", torch.device("cpu"), timedelta(seconds=1))
    try:
        until(lambda: len(aborts) > 1, TIMEOUT_S, "the watcher has seen the world's end")
        assert dict(vars(dist.ProcessGroup)) == before
    finally:
        link.closed = True
        groups.join()


def test_only_the_sockets_of_an_nccl_init_are_cut() -> None:
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

        def connect(*, like_nccl: bool) -> socket.socket:
            sock = stack.enter_context(socket.create_connection(listener.getsockname(), TIMEOUT_S))
            sock.set_inheritable(like_nccl)
            return sock

        older, before = connect(like_nccl=True), open_files()
        of_script, of_init = connect(like_nccl=False), connect(like_nccl=True)
        cut_nccl_init(before)
        assert of_init.recv(1) == b""
        assert older.send(b"a") == of_script.send(b"b") == 1
