"""B35: real processes exchange NCCL unique ids, and fake ranks use them with real NCCL roots."""

from pathlib import Path
from typing import Any

import pytest

from tests import nccl_here
from tests.kit.cluster import Cluster
from tests.kit.nodes import Node
from tests.kit.processes import events, succeed
from tests.kit.roles.nccl_node import fingerprint, made_up
from tests.kit.wait import stays

needs_nccl = pytest.mark.skipif(not nccl_here.path(), reason=nccl_here.MISSING)

MADE_UP = {"seed": 1, "size": 128}


@pytest.fixture(autouse=True)
def the_library(monkeypatch: pytest.MonkeyPatch) -> None:
    """Choose the library and the interface for minting."""
    monkeypatch.setenv("RDZV_NCCL_LIB", nccl_here.path())
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "lo")
    monkeypatch.delenv("NCCL_COMM_ID", raising=False)


def world(cluster: Cluster, count: int, run: str) -> list[Node]:
    """Form a world, and return its nodes in rank order."""
    options: dict[str, Any] = {"min_nodes": count - 1 if count > 2 else count, "max_nodes": count}
    nodes = cluster.world(cluster.server(), run, count, role="nccl_node", **options)
    assert [node.rank for node in nodes] == list(range(count))
    return nodes


def comm(nodes: list[Node], **options: object) -> None:
    for node in nodes:
        node.start("comm", **{"group": "dp", "nranks": len(nodes), **options})


def same_ids(nodes: list[Node], count: int = 1) -> str:
    """Check that all nodes got the same ids the n-th time, and return their fingerprint."""
    lines = [node.wait_for("ids", count=count) for node in nodes]
    (shown,) = {line["fingerprint"] for line in lines}
    return str(shown)


def check_secret(cluster: Cluster, raw: bytes) -> None:
    """Check that no log contains the beginning of an id (S22)."""
    texts = [server.log for server in cluster.servers]
    texts += [node.log for node in cluster.processes]
    for text in texts:
        assert raw[:8].hex() not in text
        assert repr(raw[:8])[2:-1] not in text


@pytest.mark.alone
def test_b35a_a_late_id_reaches_all_ranks_at_once(cluster: Cluster, tmp_path: Path) -> None:
    nodes = world(cluster, 3, "b35a")
    go = tmp_path / "go"
    comm(nodes, timeout=60, mint=MADE_UP, mint_when=str(go), ring=False, ready=False)
    nodes[0].wait_for("minting")
    stays(
        lambda: not any(n.events("ids", "failed") for n in nodes),
        cluster.quiet_s(20, 2),
        "all ranks still wait",
    )
    go.touch()
    assert same_ids(nodes) == fingerprint([made_up(1, 128)])
    published = nodes[0].wait_for("minted")["at"]
    assert all(node.wait_for("ids")["at"] - published < 1 for node in nodes)
    check_secret(cluster, made_up(1, 128))


@pytest.mark.alone
def test_b35b_a_timeout_names_the_minter(cluster: Cluster, tmp_path: Path) -> None:
    nodes = world(cluster, 3, "b35b")
    go, patience_s = tmp_path / "go", 5 if cluster.full else 2
    comm(nodes[:1], nranks=3, mint=MADE_UP, mint_when=str(go), ring=False, ready=False)
    nodes[0].wait_for("minting")
    comm(nodes[1:], nranks=3, timeout=patience_s, ring=False, ready=False)
    for node in nodes[1:]:
        failed = node.wait_for("failed")
        assert failed["error"] == "IdTimeout"
        assert patience_s <= failed["took_s"] < patience_s + 1
        for part in (
            "run 'b35b' generation",
            "communicator 'dp'",
            "rank 0 (n0",
            "was told to mint",
            "it is alive, last heard",
        ):
            assert part in failed["message"]
    go.touch()
    nodes[0].wait_for("ids")
    comm(nodes[1:], nranks=3, ring=False, ready=False)
    same_ids(nodes)


@pytest.mark.slow
def test_b35b_a_waiter_learns_that_the_minter_never_asked(cluster: Cluster) -> None:
    nodes = world(cluster, 3, "b35b2")
    comm(nodes[1:], nranks=3, timeout=1, ring=False, ready=False)
    for node in nodes[1:]:
        failed = node.wait_for("failed")
        assert "rank 0 (n0" in failed["message"]
        assert "has not asked yet; it is alive" in failed["message"]


@pytest.mark.slow
def test_b35c_a_second_writer_is_refused(cluster: Cluster) -> None:
    nodes = world(cluster, 3, "b35c")
    comm(nodes, mint=MADE_UP, ring=False, ready=False)
    shown = same_ids(nodes)
    for rank in (0, 1):
        reply = nodes[1].ask("put", group="dp", rank=rank, seed=2, size=128)
        assert reply["error"] == "DuplicateId"
        assert "the first one counts" in reply["message"]
    comm(nodes[2:], nranks=3, ring=False, ready=False)
    assert nodes[2].wait_for("ids", count=2)["fingerprint"] == shown


@pytest.mark.slow
def test_b35d_client_and_server_refuse_an_id_of_127_bytes(cluster: Cluster, tmp_path: Path) -> None:
    nodes = world(cluster, 3, "b35d")
    go = tmp_path / "go"
    comm(nodes, mint={"seed": 1, "size": 127}, mint_when=str(go), ring=False, ready=False)
    nodes[0].wait_for("minting")
    reply = nodes[0].ask("put", group="dp", rank=0, seed=1, size=127)
    assert "128 bytes, this one has 127" in reply["message"]
    go.touch()
    assert "mint returned 127 bytes" in nodes[0].wait_for("failed")["message"]
    for node in nodes[1:]:
        failed = node.wait_for("failed")
        assert failed["error"] == "MintFailed"
        assert "127 bytes; a unique id has 128" in failed["message"]


@pytest.mark.slow
def test_b35e_an_id_arrives_unchanged(cluster: Cluster) -> None:
    nodes = world(cluster, 3, "b35e")
    comm(nodes, mint={"seed": 35, "size": 128}, ring=False)
    assert same_ids(nodes) == fingerprint([made_up(35, 128)])
    check_secret(cluster, made_up(35, 128))


@pytest.mark.slow
@needs_nccl
@pytest.mark.parametrize(("count", "n_ids"), [(2, 1), (4, 1), (4, 2), (4, 4), (5, 3)])
def test_ids_lead_all_ranks_to_one_ring(cluster: Cluster, count: int, n_ids: int) -> None:
    nodes = world(cluster, count, "ring")
    comm(nodes, n_ids=n_ids)
    for node in nodes:
        assert node.wait_for("ring")["met"] == count
        node.wait_for("ready")
    same_ids(nodes)
    cluster.servers[0].logged("nccl_ready")


@needs_nccl
@pytest.mark.torch
def test_training_processes_get_their_ids_under_their_agents_generation(cluster: Cluster) -> None:
    server = cluster.server()
    agents = cluster.agents(2, server, "workers", "2", "ring", nproc=2)
    succeed(agents)
    rows = events(agents, "ring")
    assert sorted(row["rank"] for row in rows) == [0, 1, 2, 3]
    assert {row["met"] for row in rows} == {4}
    assert len({row["fingerprint"] for row in rows}) == 1


@needs_nccl
def test_s18_each_id_is_used_only_once(cluster: Cluster) -> None:
    nodes = world(cluster, 2, "again")
    shown = []
    for number in (1, 2, 3):
        comm(nodes)
        shown.append(same_ids(nodes, number))
        for node in nodes:
            assert node.wait_for("ready", count=number)["attempt"] == number - 1
    assert len(set(shown)) == 3
    comm(nodes[:1], nranks=2, attempt=1)
    failed = nodes[0].wait_for("failed")
    assert failed["error"] == "AlreadyUsed"


@needs_nccl
def test_s21_an_id_is_replaced_if_a_rank_dies_before_all_are_ready(cluster: Cluster) -> None:
    nodes = world(cluster, 3, "reform")
    comm(nodes, ring=False, ready=False)
    old = same_ids(nodes)
    nodes[1].kill()
    rest = [nodes[0], nodes[2]]
    for node in rest:
        why = node.wait_for("revoked")["why"]
        assert "rank 1 (n1" in why
        assert "was lost before all ranks were ready" in why
        node.joined(2, above=1)
    for rank, node in enumerate(rest):
        node.start("comm", group="dp", nranks=2, rank=rank)
    assert same_ids(rest, 2) != old
    for node in rest:
        assert node.wait_for("ring")["met"] == 2
        assert node.last("ids")["number"] > 1


@pytest.mark.slow
def test_s21_a_minter_that_is_killed_frees_all_waiters(cluster: Cluster, tmp_path: Path) -> None:
    nodes = world(cluster, 3, "killed")
    comm(nodes, mint=MADE_UP, mint_when=str(tmp_path / "never"), ring=False)
    nodes[0].wait_for("minting")
    nodes[0].kill()
    for node in nodes[1:]:
        failed = node.wait_for("failed")
        assert failed["error"] == "MinterLost"
        assert failed["took_s"] < 10
        assert "rank 0 (n0" in failed["message"]


@pytest.mark.slow
def test_a_rank_that_never_gets_ready_is_named_to_all(cluster: Cluster) -> None:
    nodes = world(cluster, 3, "init")
    limit_s = 20 if cluster.full else 2
    comm(nodes[:2], nranks=3, mint=MADE_UP, ring=False, ready=False, init_timeout=limit_s)
    for node in nodes[:2]:
        why = node.wait_for("revoked")["why"]
        assert "never asked: rank 2" in why
        assert "fetched: rank 0 (n0" in why
