"""A worker is elastic only with a backend that it can abort."""

from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("backend", ["nccl", "cpu:gloo,cuda:nccl"])
def test_nccl2_is_refused_under_the_name_of_nccl_too(
    backend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect = pytest.importorskip("rdzv.torch.inprocess.worker.connect")
    plugin = SimpleNamespace(creator_fn=SimpleNamespace(__name__="_create_nccl2_process_group"))
    registry = SimpleNamespace(_plugins={}, _ensure_backend_registered=lambda _: None)
    monkeypatch.setattr(connect, "dist", SimpleNamespace(Backend=registry))
    assert not connect._obstacle(backend)
    registry._plugins["NCCL"] = plugin
    assert "`nccl` means nccl2" in connect._obstacle(backend)
    assert not connect._obstacle("gloo")


def test_greenlets_cannot_stand_in_for_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    connect = pytest.importorskip("rdzv.torch.inprocess.worker.connect")
    monkeypatch.setattr(connect, "threading", SimpleNamespace(get_ident=lambda: 1))
    assert "needs real threads" in connect._obstacle("gloo")
