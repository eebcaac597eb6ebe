"""The `rdzv://` scheme, as torch's process groups and RPC use it."""

import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from rdzv.errors import PolicyMismatch
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Error, Fence, Join, Leave
from tests.unit.client.fake_server import FENCE, FakeServer
from tests.unit.client.torch.agent import rank_0_server, with_master

pytestmark = pytest.mark.torch


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeServer]:
    with rank_0_server(monkeypatch) as running:
        yield running


@pytest.fixture
def module(server: FakeServer) -> Iterator[Any]:
    from rdzv.torch import init_method

    yield init_method
    for node in init_method._nodes.values():
        node.end("finished")
    init_method._nodes.clear()
    init_method._newest = None


def rendezvous(server: FakeServer, more: str = "min=2", **given: Any) -> tuple[Any, int, int]:
    import torch.distributed as dist

    url = f"rdzv://{server.address}/llama?{more}"
    result: tuple[Any, int, int] = next(iter(dist.rendezvous(url, **given)))
    return result


def second_generation(server: FakeServer) -> None:
    server.on(Join, lambda ask: with_master(ask, Fence(7, 2)))


def test_torch_knows_the_scheme_and_gets_store_rank_and_world(
    server: FakeServer, module: Any
) -> None:
    store, rank, world = rendezvous(server)
    assert (rank, world) == (0, 2)
    store.set("a", "1")
    assert store.get("a") == b"1"
    assert module.current_generation().number == 1


def test_rank_and_world_size_given_to_torch_are_asked_for(server: FakeServer, module: Any) -> None:
    rendezvous(server, "min=1&max=4", rank=0, world_size=2)
    ask = server.wait_for(Join)
    assert (ask.policy.min_nodes, ask.policy.max_nodes, ask.rank_hint) == (2, 2, 0)


def test_the_next_process_group_of_the_process_is_a_rejoin(server: FakeServer, module: Any) -> None:
    rendezvous(server)
    second_generation(server)
    rendezvous(server)
    assert module.current_generation().number == 2
    assert [ask.last for ask in server.all(Join)] == [None, FENCE]
    assert len(server.peers) == 1, "the same client"


def test_other_options_keep_the_node(server: FakeServer, module: Any) -> None:
    rendezvous(server)
    second_generation(server)
    rendezvous(server, "min=2&timeout=20&keep_alive_interval=9", rank=0)
    ask = server.all(Join)[-1]
    assert (ask.last, ask.policy.join_timeout_ms, ask.rank_hint) == (FENCE, 20_000, 0)
    assert server.all(Leave) == []


MISMATCH = Error(code=ErrorCode.POLICY_MISMATCH, message="the run has another size")


def test_a_size_that_the_peers_never_adopt_is_refused(server: FakeServer, module: Any) -> None:
    server.on(Join, lambda ask: MISMATCH)
    for query in ("min=2", "min=3&timeout=0.2"):
        with pytest.raises(PolicyMismatch):
            rendezvous(server, query)


@pytest.mark.parametrize("survives", [False, True])
def test_another_size_waits_for_the_peers_and_only_a_survivor_keeps_its_node(
    server: FakeServer, module: Any, monkeypatch: pytest.MonkeyPatch, survives: bool
) -> None:
    rendezvous(server)
    if survives:
        monkeypatch.setattr(module.Generation, "ended", True)
    refusals = [MISMATCH, Error(code=ErrorCode.RUN_FAILED, message="a peer was lost")]
    server.on(Join, lambda ask: refusals.pop() if refusals else with_master(ask, Fence(7, 2)))
    rendezvous(server, "min=1&max=2")
    assert [leave.kind for leave in server.all(Leave)] == ([] if survives else ["finished"])
    assert len(server.peers) == (1 if survives else 2)
    assert len(module._nodes) == 1


def test_rpc_beside_a_process_group_shares_its_generation(
    server: FakeServer, module: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, *_ = rendezvous(server)
    monkeypatch.setattr(module, "_in_use", lambda: True)
    second, rank, world = rendezvous(server, "min=1&max=4", rank=0, world_size=2)
    assert (rank, world) == (0, 2)
    first.set("a", "1")
    assert second.get("a") == b"1"
    assert len(server.all(Join)) == 1


def test_rpc_that_asks_for_another_world_is_refused_without_effect(
    server: FakeServer, module: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    rendezvous(server)
    monkeypatch.setattr(module, "_in_use", lambda: True)
    with pytest.raises(ValueError, match="is rank 0 of 2 in generation 1 of that run already"):
        rendezvous(server, "min=3")
    assert not module._nodes["llama"].ended


def test_current_generation_is_imported_lazily() -> None:
    pytest.importorskip("torch")
    code = (
        "import sys, rdzv.torch as t; assert 'torch' not in sys.modules;"
        "print(t.current_generation());"
        "import torch.distributed.rendezvous;"
        "print('rdzv' in sys.modules['torch.distributed.rendezvous']._rendezvous_handlers)"
    )
    environ = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    run = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=False, env=environ
    )
    assert run.stdout.split() == ["None", "True"], run.stderr
