"""Between two worlds, no worker saves its shard as the whole model."""

import contextlib
import functools
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import DeviceMesh

from rdzv.torch.inprocess.worker.gap import Gap
from rdzv.torch.inprocess.worker.groups import is_collective_error
from tests.kit.wait import TIMEOUT_S, until
from tests.unit.client.torch.inprocess.alone import init_alone

pytestmark = [
    pytest.mark.torch,
]


@pytest.fixture
def gap(monkeypatch: pytest.MonkeyPatch) -> Iterator[Gap]:
    """A world of two has ended, and the group of the next one has only this rank."""
    made = Gap()
    init_alone()
    with monkeypatch.context() as patch:
        patch.setattr(dist, "get_world_size", lambda: 2)
        made.note_abort()
    made.begin()
    yield made
    made.end()
    dist.destroy_process_group()


@pytest.mark.parametrize("stops", [False, True])
def test_the_next_worlds_group_does_not_save_the_old_shards(
    gap: Gap, tmp_path: Path, stops: bool
) -> None:
    if stops:
        gap.end_for_good(init_alone)
    with pytest.raises(RuntimeError, match="would lack the other ranks"):
        dcp.save({"w": torch.ones(1)}, checkpoint_id=tmp_path)
    assert not list(tmp_path.iterdir())


def test_the_next_world_can_save(gap: Gap, tmp_path: Path) -> None:
    gap.end()
    dcp.save({"w": torch.ones(1)}, checkpoint_id=tmp_path)
    assert (tmp_path / ".metadata").exists()


@pytest.mark.filterwarnings("ignore:.*save in a single process")
def test_no_dist_counts_only_once_the_worker_has_a_group_for_good(gap: Gap, tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match="would lack the other ranks") as refusal:
        dcp.save({"step": 1}, checkpoint_id=tmp_path, no_dist=True)
    assert not is_collective_error(refusal.value)
    gap.end_for_good(init_alone)
    dcp.save({"step": 1}, checkpoint_id=tmp_path, no_dist=True)
    assert (tmp_path / ".metadata").exists()


@pytest.mark.parametrize("group", ["kept", "destroyed", "destroyed after its abort"])
def test_the_gap_begins_at_once_if_the_script_has_destroyed_its_group(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, group: str
) -> None:
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    gap = Gap()
    init_alone()
    if "abort" in group:
        with monkeypatch.context() as patch:
            patch.setattr(dist, "get_world_size", lambda: 2)
            gap.note_abort()
    try:
        if group != "kept":
            dist.destroy_process_group()
        gap.begin_if_destroyed()
        if group == "kept":
            dcp.save({"w": torch.ones(1)}, checkpoint_id=tmp_path)
        else:
            with pytest.raises(RuntimeError, match="would lack the other ranks"):
                dcp.save({"w": torch.ones(1)}, checkpoint_id=tmp_path)
    finally:
        gap.end()
        if dist.is_initialized():
            dist.destroy_process_group()


@pytest.mark.filterwarnings("ignore:.*save in a single process")
@pytest.mark.parametrize("ending", ["completion", "a loss", "Ctrl-C"])
def test_the_wait_for_the_end_without_a_group_allows_only_a_lone_save_in_the_background(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, ending: str
) -> None:
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    save = functools.partial(dcp.save, {"w": torch.ones(1)}, checkpoint_id=tmp_path)
    refused = functools.partial(pytest.raises, RuntimeError, match="would lack the other ranks")

    def wait() -> bool:
        with refused():
            save(no_dist=True)  # A signal handler would do this.
        with ThreadPoolExecutor(1) as background:
            with refused():
                background.submit(save).result()
            background.submit(save, no_dist=True).result()
        if ending == "Ctrl-C":
            raise KeyboardInterrupt
        return ending == "completion"

    gap = Gap()
    try:
        with contextlib.suppress(KeyboardInterrupt):
            gap.await_completion(wait)
        with contextlib.nullcontext() if ending == "completion" else refused():
            save(checkpoint_id=tmp_path / "after")
    finally:
        gap.end()


@pytest.mark.filterwarnings("ignore:.*save in a single process")
@pytest.mark.parametrize("no_dist", [False, True])
def test_a_shared_save_that_is_staged_only_after_the_end_of_its_group_fails(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, no_dist: bool
) -> None:
    executors = pytest.importorskip("torch.distributed.checkpoint._async_thread_executor")
    if not hasattr(executors, "save_wrapper"):
        pytest.skip("this torch does not stage in the background")
    monkeypatch.setenv("WORLD_SIZE", "2")
    staging: Any = Future()
    executor = executors._ThreadBasedAsyncCheckpointExecutor()
    saved = executor.execute_save(staging, checkpoint_id=tmp_path, no_dist=no_dist)
    until(lambda: staging._condition._waiters, TIMEOUT_S, "the save waits for its state")
    assert Gap().await_completion(lambda: True)
    staging.set_result({"w": torch.ones(1)})
    assert (saved.exception(TIMEOUT_S) is None) == no_dist
    assert (tmp_path / ".metadata").exists() == no_dist


def test_the_groups_and_meshes_of_the_last_world_can_be_asked_for_a_rank() -> None:
    gap = Gap()
    init_alone()
    groups = [dist.group.WORLD, dist.new_group([0])]
    meshes = [DeviceMesh.from_group(one, "cpu") for one in groups]
    gap.note_abort()
    dist.destroy_process_group()
    with gap.lending_a_group():
        assert [dist.get_rank(one) for one in groups] == [0, 0]
        assert [one.get_local_rank() for one in meshes] == [0, 0]
    init_alone()  # The next world's groups have the same names.
    try:
        assert dist.new_group([0]).group_name == groups[1].group_name
    finally:
        dist.destroy_process_group()
