"""The servers of an endpoint list must share their state."""

import socket

import pytest

from rdzv.credentials import Credentials
from rdzv.endpoint import Endpoint, parse
from rdzv.engine import epochs
from rdzv.engine.access import ClientAccess
from rdzv_proto.auth import EVERYTHING


def test_only_different_epochs_are_a_conflict() -> None:
    a, b = parse("a,b")
    assert not epochs.conflict({})
    assert not epochs.conflict({a: 7, b: 7})
    assert "a:29500 (epoch 7) and b:29500 (epoch 8)" in epochs.conflict({a: 7, b: 8})


def test_a_silent_server_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(epochs, "TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert not epochs.fetch(
            [Endpoint(*silent.getsockname())], ClientAccess(Credentials(), EVERYTHING), "job"
        )
