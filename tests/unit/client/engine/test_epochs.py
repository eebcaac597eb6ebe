"""The servers of an endpoint list must share their state."""

import socket

import pytest
from msgspec.structs import replace

from rdzv.credentials import Credentials
from rdzv.endpoint import Endpoint, parse
from rdzv.engine import epochs
from rdzv.engine.access import ClientAccess
from rdzv.engine.resolver import Resolver
from rdzv.session import heartbeat
from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING
from tests.kit.wait import until
from tests.unit.client.fake_server import PATIENCE_S, FakeServer
from tests.unit.client.kit import engine_to


def welcome(epoch: int, instance: str) -> msg.Welcome:
    return msg.Welcome(server="rdzv-server", instance=instance, epoch=epoch)


def test_only_different_leaders_are_a_conflict() -> None:
    a, b = parse("a,b")
    assert not epochs.conflict({})
    assert not epochs.conflict({a: welcome(7, "x"), b: welcome(7, "x")})
    unrelated = epochs.conflict({a: welcome(7, "x"), b: welcome(8, "y")})
    assert "a:29500 (epoch 7) and b:29500 (epoch 8) share no state" in unrelated
    copies = epochs.conflict({a: welcome(7, "x"), b: welcome(7, "y")})
    assert "a:29500 (instance x) and b:29500 (instance y) lead on separate copies" in copies


def test_each_shard_has_a_leader_of_its_own() -> None:
    a, b, c = parse("a,b,c")
    zero, one = (replace(welcome(7 + n, f"x{n}"), shard=n, shards=2) for n in range(2))
    assert not epochs.conflict({a: zero, b: one})
    copies = epochs.conflict({a: zero, b: one, c: replace(one, instance="left")})
    assert "lead on separate copies of one state" in copies
    unsharded = c._replace(address="10.0.0.3")
    assert "c:29500 at 10.0.0.3 (epoch 1)" in epochs.conflict({b: one, unsharded: welcome(1, "y")})


@pytest.mark.parametrize(("later", "splits"), [("old", True), ("new", False)])
def test_a_failover_between_two_greetings_is_no_conflict(
    monkeypatch: pytest.MonkeyPatch, later: str, splits: bool
) -> None:
    monkeypatch.setattr(epochs, "TIMEOUT_S", PATIENCE_S)
    instances = iter(["old", later])
    with FakeServer() as a, FakeServer() as b:
        a.on(msg.HelloAdmin, lambda hello: replace(a.welcome(hello), instance=next(instances)))
        b.on(msg.HelloAdmin, lambda hello: replace(b.welcome(hello), instance="new"))
        access = ClientAccess(Credentials(), EVERYTHING)
        found, conflict = epochs.fetch(parse(f"{a.address},{b.address}"), access, "job")
    assert len(found) == 2
    assert bool(conflict) is splits


def test_a_silent_server_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(epochs, "TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        access = ClientAccess(Credentials(), EVERYTHING)
        assert epochs.fetch([Endpoint(*silent.getsockname())], access, "job") == ({}, "")


def test_a_silent_server_does_not_hide_the_leader_behind_the_same_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with FakeServer() as server, socket.create_server(("127.0.0.2", server.port)):
        hosts = ("127.0.0.2", "127.0.0.1")
        rows = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (one, server.port)) for one in hosts]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: rows)
        access = ClientAccess(Credentials(), EVERYTHING)
        assert epochs.leader([Endpoint("rdzv.example", server.port)], access, "job", Resolver())


def test_a_client_with_a_long_lease_moves_once_its_silent_server_has_a_successor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(heartbeat, "INTERVAL_S_MAX", 0.05)
    monkeypatch.setattr(heartbeat, "DOUBT_S", 0.05)
    with (
        FakeServer(lease_ms=3_600_000) as old,
        FakeServer(lease_ms=3_600_000) as new,
        engine_to(old.address, new.address) as engine,
    ):
        engine.wait_connected(PATIENCE_S)
        old.on(msg.Heartbeat, None)
        old.wait_for(msg.HelloAdmin, 4)
        assert len(old.all(msg.HelloNode) + new.all(msg.HelloNode)) == 1
        new.on(msg.HelloAdmin, lambda hello: replace(new.welcome(hello), instance="successor"))
        old.stop_listening()
        assert new.wait_for(msg.HelloNode).resume is not None
        until(lambda: engine.connected, PATIENCE_S, "the welcome")
