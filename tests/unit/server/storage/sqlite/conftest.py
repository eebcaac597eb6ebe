"""Keeps timed snapshots out of tests that inspect or damage the files."""

import pytest

from rdzv_server.storage.sqlite import snapshot


@pytest.fixture(autouse=True)
def only_requested_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "FIRST_S", 3600)
