"""Which servers may stand in one endpoint list."""

import random
import socket

import pytest

from rdzv.credentials import Credentials
from rdzv.endpoint import Endpoint, parse
from rdzv.engine import epochs
from rdzv.engine.access import ClientAccess
from rdzv.engine.server_list import ServerList
from rdzv.session.reconnect import Reconnect
from rdzv_proto.auth import EVERYTHING


def test_only_different_epochs_are_a_conflict() -> None:
    a, b = parse("a,b")
    assert not epochs.conflict({})
    assert not epochs.conflict({a: 7, b: 7})
    assert "a:29500 (epoch 7) and b:29500 (epoch 8)" in epochs.conflict({a: 7, b: 8})


def test_a_silent_server_is_passed_over(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(epochs, "TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert not epochs.fetch(
            [Endpoint(*silent.getsockname())], ClientAccess(Credentials(), EVERYTHING)
        )


def test_a_server_is_familiar_if_it_let_us_in_or_that_one_redirects_to_it() -> None:
    servers, again = ServerList(parse("a,b")), Reconnect(0, random.Random(1), 1, 1)
    servers.next(again)
    servers.welcomed()
    seen = []
    for leader in ("", "", "c", "", "b"):
        again.leader = leader
        seen.append((servers.next(again).host, servers.same_cluster))
    assert seen == [("a", True), ("b", False), ("c", False), ("a", True), ("b", True)]
