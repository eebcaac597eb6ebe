"""Which RDMA ports count for a node's workers."""

import os
from pathlib import Path

import pytest

from rdzv.torch.inprocess.agent.network import rdma
from tests.unit.client.torch.inprocess.agent.network.adapters import Adapter

pytestmark = pytest.mark.torch


@pytest.fixture(autouse=True)
def _made_up(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(rdma, "SYS_CLASS", tmp_path)


def test_only_the_active_ports_of_open_devices_are_in_use(tmp_path: Path) -> None:
    assert rdma.ports_in_use([os.getpid()]) == []
    used, unplugged, _for_storage = (Adapter(tmp_path, number) for number in range(3))
    unplugged.set_state("1: DOWN")
    with used.file.open(), unplugged.file.open():
        assert rdma.ports_in_use([0, os.getpid()]) == [("mlx5_0", "1")]


@pytest.mark.parametrize("state", ["1: DOWN", "2: INIT", None])
def test_a_port_that_is_no_longer_active_is_named(tmp_path: Path, state: str | None) -> None:
    ports, _, last = [("mlx5_0", "1"), ("mlx5_1", "1")], Adapter(tmp_path, 0), Adapter(tmp_path, 1)
    assert rdma.fault_of(ports) == ""
    if state is None:
        last.state.unlink()
    else:
        last.set_state(state)
    assert rdma.fault_of(ports) == "the RDMA port mlx5_1:1 is down"
