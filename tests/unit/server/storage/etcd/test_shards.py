"""Each shard has its own leader and records, and all servers agree on their number (S30)."""

import asyncio
from collections.abc import Mapping
from typing import Any, cast
from unittest.mock import Mock

import pytest

from rdzv_server.storage.base import StorageError
from rdzv_server.storage.etcd import cluster
from rdzv_server.storage.etcd.election import Election
from rdzv_server.storage.etcd.gateway import Gateway
from rdzv_server.storage.etcd.owner import register
from rdzv_server.storage.etcd.place import EtcdCredentials, Place
from rdzv_server.storage.etcd.store import SCHEMA, EtcdStore
from tests.kit.wait import TIMEOUT_S
from tests.unit.server.net.waiting import until
from tests.unit.server.storage.etcd.fake import FakeGateway, Row
from tests.unit.server.storage.etcd.test_election import win


def place(shards: int) -> Place:
    return Place(("h:1",), "p", shards)


def candidate(etcd: FakeGateway, shards: int, address: str = "a:1") -> Election:
    return Election(cast("Gateway", etcd), place(shards), address, 3600, set())


async def start(etcd: FakeGateway, shards: int) -> EtcdStore:
    gateway = cast("Gateway", etcd)
    await register(gateway, place(shards), "rdzv")
    store = EtcdStore(gateway, place(shards), *await win(candidate(etcd, shards)), "rdzv")
    await asyncio.to_thread(store.load)
    return store


async def test_each_server_takes_one_shard_and_a_spare_takes_the_one_that_falls_vacant() -> None:
    etcd, seen = FakeGateway(), list[tuple[str, bool]]()
    claims = [(await win(candidate(etcd, 16, f"s{n}:1")))[0] for n in range(16)]
    assert sorted(claim.shard for claim in claims) == list(range(16))
    spare = asyncio.create_task(win(candidate(etcd, 16), seen))
    await until(lambda: seen)
    assert [seen[claim.shard] for claim in claims] == [(f"s{n}:1", True) for n in range(16)]
    etcd.expire(claims[5].lease)
    assert (await spare)[0].shard == claims[5].shard


async def test_a_silent_leader_is_noticed_and_its_successor_is_not_suspected() -> None:
    etcd = FakeGateway()
    claim, *_ = [(await win(candidate(etcd, 3, f"s{n}:1")))[0] for n in range(3)]
    etcd.leases[claim.lease] = 1.0
    watcher = candidate(etcd, 3)
    *_, leaders = [await watcher.leaders() for _ in range(3)]
    assert [leader for leader, alive in leaders if not alive] == ["s0:1"]
    etcd.expire(claim.lease)
    await win(candidate(etcd, 3, "next:1"))
    assert (await watcher.leaders())[claim.shard] == ("next:1", True)


async def test_a_deposed_leader_cannot_write_and_the_other_shard_can() -> None:
    etcd = FakeGateway()
    stores = sorted([await start(etcd, 2), await start(etcd, 2)], key=lambda s: s._claim.shard)
    await asyncio.to_thread(stores[0].commit, {b"k": b"0"})
    etcd.expire(etcd.rows[b"/p/leader/0"].lease)
    await start(etcd, 2)
    with pytest.raises(StorageError, match="another server is now the leader"):
        await asyncio.to_thread(stores[0].commit, {b"k": b"late"})
    await asyncio.to_thread(stores[1].commit, {b"k": b"1"})
    assert etcd.records(b"/p/shard/0/records/") == {b"k": b"0"}
    assert etcd.records(b"/p/shard/1/records/") == {b"k": b"1"}


@pytest.mark.parametrize(("first", "second"), [(1, 2), (2, 1), (2, 3)])
async def test_another_number_of_shards_is_refused(first: int, second: int) -> None:
    etcd = FakeGateway()
    await start(etcd, first)
    with pytest.raises(StorageError, match=f"--shards {first}, but .* --shards {second}:"):
        await start(etcd, second)


class Raced(FakeGateway):
    """Lets a rival with `shards` start just before request number `at`."""

    def __init__(self, at: int, shards: int) -> None:
        super().__init__()
        self._left, self._shards = at, shards

    async def call(self, path: str, body: Mapping[str, Any], deadline_s: float) -> dict[str, Any]:
        self._left -= 1
        if self._left == 0:
            await start(self, self._shards)
        return await super().call(path, body, deadline_s)


@pytest.mark.parametrize("at", [2, 3])
async def test_of_servers_that_start_together_only_those_that_agree_succeed(at: int) -> None:
    await start(Raced(at, 2), 2)
    for rival, mine in ((1, 2), (2, 1), (3, 2)):
        with pytest.raises(StorageError, match=f"set up with --shards {rival}"):
            await start(Raced(at, rival), mine)


async def test_a_leader_without_shards_counts_before_it_has_written_anything() -> None:
    etcd = FakeGateway()
    await win(candidate(etcd, 1))
    with pytest.raises(StorageError, match="set up with --shards 1"):
        await start(etcd, 2)


async def test_no_cluster_id_lets_in_a_version_that_knows_no_shards() -> None:
    etcd = FakeGateway()
    await start(etcd, 2)
    assert not etcd.rows[b"/p/cluster"].value.decode().isprintable()


async def test_foreign_keys_are_noticed_behind_the_leader_keys() -> None:
    etcd = FakeGateway()
    etcd.rows = {key: Row(b"", 1) for key in (*place(16).leader_keys, b"/p/other")}
    with pytest.raises(StorageError, match="another program"):
        await start(etcd, 16)


@pytest.mark.parametrize("shard", [0, 7, 15])
async def test_a_deposed_server_takes_its_own_shard_again(shard: int) -> None:
    election = candidate(FakeGateway(), 16)
    election.preferred = shard
    assert (await win(election))[0].shard == shard


async def test_a_server_that_cannot_read_one_shard_leads_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    etcd, troubles = FakeGateway(), list[str]()
    claim = (await start(etcd, 2))._claim
    etcd.expire(claim.lease)
    etcd.rows[b"/p/shard/%d/records/" % claim.shard + SCHEMA] = Row(b"99", 1)
    monkeypatch.setattr(cluster, "Gateway", lambda *_: etcd)
    monkeypatch.setattr(cluster, "UNLOADABLE_S", 0)
    server = cluster.Cluster(
        place(2), EtcdCredentials(), address="a:1", lease_s=3600, name="rdzv", owed=set()
    )
    server.recall(claim.shard, gave_up_at=float("-inf"))
    await server.win(lambda _: None, troubles.append)
    await server.resign()
    assert server.shard != claim.shard
    assert "99" in "".join(troubles)


@pytest.mark.parametrize("crawled", [True, False], ids=["it crawled", "it failed at once"])
async def test_a_server_lets_another_win_only_if_its_failed_load_took_long(
    monkeypatch: pytest.MonkeyPatch, crawled: bool
) -> None:
    etcd, troubles = FakeGateway(), list[str]()
    load = Mock(side_effect=[StorageError("no answer", "io"), {}])
    monkeypatch.setattr(EtcdStore, "load", load)
    monkeypatch.setattr(cluster, "Gateway", lambda *_: etcd)
    monkeypatch.setattr(cluster, "UNLOADABLE_S", 3600)
    monkeypatch.setattr(cluster, "POLL_S", 0)
    monkeypatch.setattr(cluster, "LOST_S_MAX", -1 if crawled else 3600)
    server = cluster.Cluster(
        place(1), EtcdCredentials(), address="a:1", lease_s=3600, name="rdzv", owed=set()
    )
    election = asyncio.create_task(server.win(lambda _: None, troubles.append))
    await until(lambda: "no answer" in troubles)
    if crawled:
        await win(candidate(etcd, 1, "b:1"))
        election.cancel()
    await asyncio.wait([election], timeout=TIMEOUT_S)
    assert etcd.rows[place(1).leader_keys[0]].value == (b"b:1" if crawled else b"a:1")
    await server.resign()
