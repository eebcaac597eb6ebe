"""Writes to etcd are atomic, ordered, and fenced against deposed servers (S26, S30)."""

import asyncio
import contextlib
import hashlib
import itertools
import os
import random
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import msgspec
import pytest

from rdzv_server.core.state.records import key_bytes
from rdzv_server.storage.base import Changes, Lead, StorageError
from rdzv_server.storage.etcd.election import Claim, Election
from rdzv_server.storage.etcd.gateway import Gateway
from rdzv_server.storage.etcd.pages import PAGE_S
from rdzv_server.storage.etcd.place import Place
from rdzv_server.storage.etcd.store import OPERATIONS_MAX, EtcdStore
from rdzv_server.storage.sqlite.schema import CURRENT, Schema
from tests.lab import some
from tests.unit.server.storage.etcd.fake import FakeGateway, Row

PLACE = Place(("h:1",), "p")


class Cluster:
    """Servers that take turns at one fake etcd."""

    def __init__(self) -> None:
        self.etcd = FakeGateway()
        self.term: Claim | None = None
        self.lead: Lead | None = None

    async def next(self, cluster: str = "rdzv", layout: Schema = CURRENT) -> EtcdStore:
        """Elect a new leader and return its store, not yet loaded."""
        gateway = cast("Gateway", self.etcd)
        if self.term is not None:
            self.etcd.expire(self.term.lease)
        # These tests do not renew the lease, so it must outlast them on a slow machine.
        election = Election(gateway, PLACE, "me:1", 3600, set())
        self.term, self.lead = await election.win(lambda leaders: None, lambda text: None)
        return EtcdStore(gateway, PLACE, self.term, self.lead, cluster, layout)

    async def loaded(self, layout: Schema = CURRENT) -> tuple[EtcdStore, dict[bytes, bytes]]:
        store = await self.next(layout=layout)
        return store, await off(store.load)


async def off[T](call: Callable[..., T], *arguments: Any) -> T:
    """Commit from a thread, as the server does."""
    return await asyncio.to_thread(call, *arguments)


def changes(count: int, bytes_each: int = 1) -> dict[bytes, bytes | None]:
    return {b"k%d" % i: os.urandom(bytes_each) for i in range(count)}


async def test_the_next_leader_loads_committed_records() -> None:
    cluster = Cluster()
    store, found = await cluster.loaded()
    assert found == {}
    await off(store.commit, {b"a": b"1", b"b": b"2", b"c": b""})
    await off(store.commit, {b"a": None, b"b": b"3"})
    assert (await cluster.loaded())[1] == {b"b": b"3", b"c": b""}


async def test_s30_a_deposed_server_writes_nothing_and_steps_down() -> None:
    cluster = Cluster()
    old, _ = await cluster.loaded()
    lead = cluster.lead
    assert lead is not None
    new, _ = await cluster.loaded()
    with pytest.raises(StorageError) as caught:
        await off(old.commit, {b"a": b"old"})
    assert caught.value.cause == "deposed"
    await asyncio.wait_for(lead.over.wait(), 5)
    await off(new.commit, {b"b": b"new"})
    assert cluster.etcd.records() == {b"b": b"new"}


async def test_s30_no_write_is_sent_after_the_lease_expires() -> None:
    cluster = Cluster()
    store, _ = await cluster.loaded()
    assert cluster.lead is not None
    cluster.lead.until = 0.0
    before = cluster.etcd.transactions
    with pytest.raises(StorageError) as caught:
        await off(store.commit, {b"a": b"1"})
    assert caught.value.cause == "deposed"
    assert cluster.etcd.transactions == before


@pytest.mark.parametrize("fault", ["lost", "refused", "late"])
async def test_s26_a_write_whose_reply_was_lost_is_retried_and_applied_once(
    fault: str,
) -> None:
    cluster = Cluster()
    store, _ = await cluster.loaded()
    cluster.etcd.faults.append(fault)
    with pytest.raises(StorageError):
        await off(store.commit, {b"a": b"1", b"b": b"1"})
    await off(store.commit, {b"a": b"2", b"b": b"1"})
    assert not any(cluster.etcd.arrive()), "a delayed write must not follow a later one"
    assert cluster.etcd.records() == {b"a": b"2", b"b": b"1"}


async def test_a_delayed_write_does_not_overwrite_a_later_one() -> None:
    cluster = Cluster()
    store, _ = await cluster.loaded()
    cluster.etcd.faults += ["late", "late"]
    for value in (b"1", b"2"):
        with pytest.raises(StorageError):
            await off(store.commit, {b"a": value})
    assert cluster.etcd.arrive() == [True, False]
    await off(store.commit, {b"a": b"3"})
    assert cluster.etcd.records() == {b"a": b"3"}


async def test_a_foreign_write_ends_the_lead_and_the_next_leader_goes_on() -> None:
    cluster = Cluster()
    store, _ = await cluster.loaded()
    cluster.etcd.rows[b"/p/head"].value = b"somebody"
    with pytest.raises(StorageError, match="another program wrote 'somebody'") as caught:
        await off(store.commit, {b"a": b"1"})
    assert caught.value.cause == "deposed"
    assert cluster.lead is not None
    assert "etcd was restored" in cluster.lead.why
    store, _ = await cluster.loaded()
    await off(store.commit, {b"a": b"2"})
    assert cluster.etcd.records() == {b"a": b"2"}


# --- large commits ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "large", [changes(2500), changes(7, 1 << 20), changes(300, 20_000)], ids=len
)
async def test_a_commit_of_any_size_is_split_to_fit_etcds_limits(
    large: dict[bytes, bytes | None],
) -> None:
    cluster = Cluster()
    store, _ = await cluster.loaded()
    await off(store.commit, large)
    assert cluster.etcd.records() == large
    assert cluster.etcd.operations_most <= OPERATIONS_MAX + 1
    assert cluster.etcd.bytes_most < 1_500_000
    assert (await cluster.loaded())[1] == large
    assert not [key for key in cluster.etcd.rows if b"/parts/" in key or b"/large" in key]


async def test_s26_a_large_commit_is_atomic_wherever_it_is_interrupted() -> None:
    before, large = {b"k1": b"before", b"other": b"x"}, changes(250)
    outcomes = []
    for at in range(40):
        cluster = Cluster()
        store, _ = await cluster.loaded()
        await off(store.commit, before)
        cluster.etcd.faults += [""] * at + ["refused"]
        try:
            await off(store.commit, large)
        except StorageError:
            outcomes.append((await cluster.loaded())[1])
        else:
            break
    else:
        raise AssertionError("it never got through")
    assert outcomes[0] == before
    assert outcomes[-1] == before | large
    assert all(found in (before, before | large) for found in outcomes)
    assert len(outcomes) >= 5, "parts, marker, records, and the marker again"


async def test_an_interrupted_large_commit_does_not_undo_later_commits() -> None:
    for at in range(12):
        cluster = Cluster()
        store, _ = await cluster.loaded()
        cluster.etcd.faults += [""] * at + ["late"]
        large = changes(250)
        try:
            await off(store.commit, large)
        except StorageError:
            await off(store.commit, large | {b"k1": b"later", b"k249": None})
            cluster.etcd.arrive()
            expected = {**large, b"k1": b"later"}
            del expected[b"k249"]
            assert (await cluster.loaded())[1] == expected, at


async def test_s26_random_faults_lose_nothing_that_was_acknowledged() -> None:
    for seed in range(60):
        rng = random.Random(seed)
        cluster = Cluster()
        store, _ = await cluster.loaded()
        expected: dict[bytes, bytes] = {}
        pending: dict[bytes, bytes | None] = {}
        for _ in range(40):
            step: dict[bytes, bytes | None] = {
                b"k%d" % rng.randrange(400): rng.choice((None, rng.randbytes(5)))
                for _ in range(rng.choice((1, 3, 150)))
            }
            pending |= step
            if rng.random() < 0.4:
                cluster.etcd.faults.append(rng.choice(("lost", "refused", "late")))
            try:
                await off(store.commit, pending)
            except StorageError as error:
                if error.cause != "io":
                    raise
            else:
                for key, value in pending.items():
                    expected.pop(key, None)
                    if value is not None:
                        expected[key] = value
                pending = {}
            if rng.random() < 0.3:
                cluster.etcd.arrive()
            if not pending and rng.random() < 0.2:
                cluster.etcd.faults.clear()
                store, found = await cluster.loaded()
                assert found == expected, seed


# --- large records ------------------------------------------------------------------------------


@pytest.mark.parametrize("same_leader", [True, False])
async def test_a_record_of_any_size_is_stored_and_leaves_nothing_behind(same_leader: bool) -> None:
    cluster = Cluster()
    store, _ = await cluster.loaded()
    for size in (5, 4 << 20, 1_100_001, 1_100_000, 2_200_000, 0, 1_800_000):
        record = {b"k": os.urandom(size)}
        await off(store.commit, record)
        assert cluster.etcd.records() == record
        if not same_leader:
            store, found = await cluster.loaded()
            assert found == record
    await off(store.commit, {b"k": None})
    assert cluster.etcd.records() == {}


@pytest.mark.parametrize("same_leader", [True, False])
@pytest.mark.parametrize("sizes", [(2_300_000, 1_600_000), (5, 1_600_000)], ids=str)
@pytest.mark.parametrize("later_bytes", [5, 100_000])
async def test_a_large_record_is_old_or_new_wherever_its_commit_is_interrupted(
    sizes: tuple[int, int], same_leader: bool, later_bytes: int
) -> None:
    old, new = ({b"k": os.urandom(size)} for size in sizes)
    for at in itertools.count():
        cluster = Cluster()
        store, _ = await cluster.loaded()
        await off(store.commit, old)
        cluster.etcd.faults += [""] * at + ["lost"]
        try:
            await off(store.commit, new)
            break
        except StorageError as error:
            if str(error) != "no answer":
                raise
        if not same_leader:
            store, found = await cluster.loaded()
            assert found in (old, new), at
        later = {b"k": os.urandom(later_bytes)}
        await off(store.commit, later)
        assert cluster.etcd.records() == later, at


@pytest.mark.parametrize("earlier", [5, 5_000, 1 << 20])
@pytest.mark.parametrize("size", [5, 5_000, 100_000])
async def test_a_rewrite_costs_the_same_however_large_the_record_once_was(
    earlier: int, size: int
) -> None:
    operations = set()
    for first in (size, earlier):
        cluster = Cluster()
        store, _ = await cluster.loaded()
        for each in (first, size, size):
            cluster.etcd.operations_most = 0
            await off(store.commit, {b"k": bytes(each)})
        operations.add(cluster.etcd.operations_most)
    assert len(operations) == 1


async def test_an_unapplied_commit_of_an_older_server_is_finished() -> None:
    cluster = Cluster()
    await cluster.loaded()
    stuck = {b"barrier": b"1", b"decision": os.urandom(1_800_000)}
    data = msgspec.msgpack.encode(list(stuck.items()))
    for number in range(4):
        cluster.etcd.rows[b"/p/parts/%06d" % number] = Row(data[number * 600_000 :][:600_000], 1)
    marker = msgspec.msgpack.encode((4, hashlib.sha256(data).digest()))
    cluster.etcd.rows[b"/p/large"] = Row(marker, 1)
    for _ in range(2):
        assert (await cluster.loaded())[1] == stuck
    assert b"/p/large" not in cluster.etcd.rows


async def test_an_etcd_with_a_lower_limit_refuses_a_commit_before_it_is_valid() -> None:
    cluster = Cluster()
    cluster.etcd.request_bytes_max = 1_000_000
    store, _ = await cluster.loaded()
    with pytest.raises(StorageError, match="too large"):
        await off(store.commit, changes(2, 1 << 20))
    assert (await cluster.loaded())[1] == {}


async def test_records_that_are_too_large_to_arrive_together_are_read_in_smaller_pages() -> None:
    cluster = Cluster()
    store, _ = await cluster.loaded()
    many = changes(100, 1000)
    await off(store.commit, many)
    cluster.etcd.answer_bytes_max = 5000
    assert (await cluster.loaded())[1] == many


def slow_down(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, page_s: float) -> list[float]:
    """Let each answer take this long, and each failure a timeout. The list holds the time."""
    read, now = cluster.etcd._range, [0.0]

    def timed(body: Mapping[str, Any]) -> dict[str, Any]:
        now[0] += PAGE_S
        answer = read(body)
        now[0] -= PAGE_S - page_s
        return answer

    clock = SimpleNamespace(monotonic=lambda: now[0])
    monkeypatch.setattr("rdzv_server.storage.etcd.pages.time", clock)
    monkeypatch.setattr(cluster.etcd, "_range", timed)
    return now


async def test_a_load_over_a_slow_link_is_not_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, many = Cluster(), changes(60, 200_000)
    await off((await cluster.loaded())[0].commit, many)
    cluster.etcd.answer_bytes_max = 200_000
    slow_down(cluster, monkeypatch, 1.5)
    assert (await cluster.loaded())[1] == many


async def test_pages_stay_large_if_each_read_takes_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, many, now = Cluster(), changes(1500, 100), [0.0]
    await off((await cluster.loaded())[0].commit, many)
    call = cluster.etcd.call

    async def slow(path: str, body: Mapping[str, Any], deadline_s: float) -> dict[str, Any]:
        if path == "kv/range":
            now[0] += min(deadline_s, 1.25 * PAGE_S)
            if deadline_s < 1.25 * PAGE_S:
                raise StorageError("no answer", "io")
        return await call(path, body, deadline_s)

    clock = SimpleNamespace(monotonic=lambda: now[0])
    monkeypatch.setattr("rdzv_server.storage.etcd.pages.time", clock)
    monkeypatch.setattr(cluster.etcd, "call", slow)
    assert (await cluster.loaded())[1] == many
    assert now[0] < 90


@pytest.mark.parametrize(("page_s", "gives_up"), [(0.0, False), (0.5, True)])
async def test_a_load_that_keeps_timing_out_ends_soon_either_way(
    monkeypatch: pytest.MonkeyPatch, page_s: float, gives_up: bool
) -> None:
    cluster, many = Cluster(), changes(200, 1000)
    await off((await cluster.loaded())[0].commit, many)
    cluster.etcd.answer_bytes_max = 2500
    now = slow_down(cluster, monkeypatch, page_s)
    with pytest.raises(StorageError, match="MTU") if gives_up else contextlib.nullcontext():
        assert (await cluster.loaded())[1] == many
    assert now[0] <= (60 if gives_up else 4 * PAGE_S)


# --- ownership of the prefix --------------------------------------------------------------------


async def test_t23_a_prefix_of_another_cluster_is_refused() -> None:
    cluster = Cluster()
    await cluster.loaded()
    other = await cluster.next("west")
    with pytest.raises(StorageError, match="belongs to cluster 'rdzv'") as caught:
        await off(other.load)
    assert caught.value.cause == "owned"


async def test_t23_a_prefix_with_foreign_keys_is_refused() -> None:
    cluster = Cluster()
    await cluster.etcd.call(
        "kv/txn",
        {"compare": [], "success": [EtcdStore._put(b"/p/pods/a", b"x")], "failure": []},
        1.0,
    )
    store = await cluster.next()
    with pytest.raises(StorageError, match="keys of another program"):
        await off(store.load)


async def test_damaged_parts_are_not_applied() -> None:
    cluster = Cluster()
    store, _ = await cluster.loaded()
    cluster.etcd.faults += [""] * 3 + ["refused"]
    with pytest.raises(StorageError):
        await off(store.commit, changes(250))
    row = next(row for key, row in cluster.etcd.rows.items() if b"/parts/" in key)
    row.value = row.value[:-1] + bytes([row.value[-1] ^ 1])
    with pytest.raises(StorageError, match="do not match their checksum") as caught:
        await cluster.loaded()
    assert caught.value.cause == "corrupt"


# --- versions of the records --------------------------------------------------------------------


def doubled(records: dict[bytes, bytes]) -> Changes:
    return {key: value * 2 for key, value in records.items()} | {b"new": b"!"}


async def test_older_records_are_migrated_in_one_commit() -> None:
    for at in range(12):
        cluster = Cluster()
        store, _ = await cluster.loaded()
        before = {b"k%03d" % i: b"x" for i in range(250)}
        await off(store.commit, before)
        after = dict.fromkeys(before, b"xx") | {b"new": b"!"}
        newer = Schema(3, {2: doubled})
        cluster.etcd.faults += [""] * at + ["refused"]
        try:
            store, found = await cluster.loaded(newer)
        except StorageError:
            cluster.etcd.faults.clear()
            store, found = await cluster.loaded(newer)
        assert found == after, at
        cluster.etcd.faults.clear()
        store, found = await cluster.loaded(newer)
        assert (found, store.migrated) == (after, None)


async def test_records_that_are_too_new_or_too_old_are_refused_with_both_versions() -> None:
    cluster = Cluster()
    await cluster.loaded(Schema(3))
    with pytest.raises(StorageError, match=r"schema version 3, .* versions up to 2: ") as caught:
        await cluster.loaded()
    assert caught.value.cause == "newer"
    with pytest.raises(
        StorageError, match=r"schema version 3, .* from version 4 or later"
    ) as caught:
        await cluster.loaded(Schema(5, {4: doubled}))
    assert caught.value.cause == "older"


async def test_a_server_of_schema_1_refuses_state_that_this_one_has_loaded() -> None:
    cluster = Cluster()
    store, _ = await cluster.loaded(Schema(1))
    await off(store.commit, {b"a": b"1"})
    assert (await cluster.loaded())[1] == {b"a": b"1"}
    with pytest.raises(StorageError, match="versions up to 1"):
        await cluster.loaded(Schema(1))


async def test_a_large_state_is_read_in_few_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    await cluster.loaded()
    cluster.etcd.rows |= {b"/p/records/k%d" % number: Row(b"v", 1) for number in range(60_000)}
    read = Mock(wraps=cluster.etcd._range)
    monkeypatch.setattr(cluster.etcd, "_range", read)
    assert len((await cluster.loaded())[1]) == 60_000
    assert sum(int(call.args[0].get("limit", 0)) > 1 for call in read.call_args_list) < 12


async def test_etcd_need_not_count_a_huge_state_for_each_page(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rdzv_server.storage.etcd.store.PAGE_MAX", 16)
    cluster = Cluster()
    await cluster.loaded()
    keys = {key_bytes(("reply", 1000 + number // 2, number % 2)) for number in range(6_400)}
    cluster.etcd.rows |= {b"/p/records/" + key: Row(b"v", 1) for key in keys}
    assert (await cluster.loaded())[1].keys() == keys
    assert cluster.etcd.counted < 30 * len(keys), "to the end each time, it is 200 times"


@pytest.mark.parametrize("seed", range(5))
async def test_no_guess_of_a_range_loses_a_key(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr("rdzv_server.storage.etcd.store.PAGE_MAX", 16)
    monkeypatch.setattr("rdzv_server.storage.etcd.pages.PAGES_AHEAD", seed + 1)
    cluster, rng = Cluster(), random.Random(seed)
    await cluster.loaded()
    keys = {bytes(rng.choices(b"\0\1a\xff", k=rng.randint(1, 7))) for _ in range(3_000)}
    cluster.etcd.rows |= {b"/p/records/" + key: Row(b"v", 1) for key in keys}
    assert (await cluster.loaded())[1].keys() == keys


async def test_no_order_of_small_and_large_records_makes_a_huge_page(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster()
    store, _ = await cluster.loaded()
    large = {b"z%d" % number: bytes(1 << 20) for number in range(40)}
    await off(store.commit, changes(3000) | large)
    sizes, read = [0], cluster.etcd._range

    def measured(body: dict[str, Any]) -> dict[str, Any]:
        answer = read(body)
        sizes.append(sum(len(row.get("value", "")) for row in answer.get("kvs", ())) * 3 // 4)
        return answer

    monkeypatch.setattr(cluster.etcd, "_range", measured)
    assert (await cluster.loaded())[1].items() >= large.items()
    assert max(sizes) <= 32 << 20


async def test_a_leader_without_rights_stays_and_says_how_to_replace_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rdzv_server.storage.etcd.store.FAILING_S_MAX", 0)
    cluster = Cluster()
    store, _ = await cluster.loaded()
    cluster.etcd.faults.append("denied")
    with pytest.raises(StorageError, match="permission denied; or stop this server"):
        await off(store.commit, {b"a": b"1"})
    assert not some(cluster.lead).over.is_set()


async def test_a_leader_steps_down_if_its_writes_keep_failing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster()
    store, _ = await cluster.loaded()
    lead = some(cluster.lead)
    cluster.etcd.faults.extend(["refused", "", "refused", "refused"])
    for works in (False, True, False):
        with contextlib.suppress(StorageError):
            await off(store.commit, {b"a": b"1"})
        assert (store._failing_since is None) == works
    assert not lead.over.is_set()
    monkeypatch.setattr("rdzv_server.storage.etcd.store.FAILING_S_MAX", 0)
    with pytest.raises(StorageError, match="no write has succeeded"):
        await off(store.commit, {b"a": b"1"})
    assert lead.over.is_set()
    assert lead.stepped_down, "it must not win the next election again"
