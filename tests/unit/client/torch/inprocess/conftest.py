"""Fixtures for the tests of `elastic`'s parts."""

import pytest


@pytest.fixture
def watched_models(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wrap torch's methods as a worker does, for one test."""
    wrapping = pytest.importorskip("rdzv.torch.inprocess.patches.wrapping")
    for kind, name in (
        (wrapping.DistributedDataParallel, "__init__"),
        (wrapping.Module, "load_state_dict"),
        *wrapping.COMMUNICATING,
    ):
        monkeypatch.setattr(kind, name, vars(kind)[name])
    wrapping.watch_models.__wrapped__()
