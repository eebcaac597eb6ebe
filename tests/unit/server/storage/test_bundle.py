"""A large commit becomes many small ones, and a crash between them loses nothing (S26)."""

from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv_server.core.durable import restoring
from rdzv_server.storage import bundle
from rdzv_server.storage.base import Changes, StorageError
from rdzv_server.storage.bundle import Bundles
from rdzv_server.storage.sqlite.repair import repair
from rdzv_server.storage.sqlite.schema import Schema
from tests.unit.server.storage.etcd.test_store import Cluster, off
from tests.unit.server.storage.kit import NAME, held, opened

MANY = {b"k%d" % number: b"old" for number in range(bundle.RECORDS_MIN)}
AFTERWARDS = MANY | {b"k0": b"new"}

KEYS = st.sampled_from(list(MANY)[:20])
VALUES = st.sampled_from([None, b"", b"1", b"2", bytes(bundle.RECORD_BYTES_MAX)])


def applied(records: dict[bytes, bytes], changes: Changes) -> dict[bytes, bytes]:
    return restoring.changed(records, dict(changes))


def interrupted() -> list[Changes]:
    """Return the commits of a server that died with most of a bundle left."""
    pending = Bundles(10)
    return [pending.next_commit(MANY), pending.next_commit({b"k0": b"new"})]


@given(st.lists(st.dictionaries(KEYS, VALUES)))
def test_s26_a_start_after_any_commit_finds_the_latest_values(commits: list[Changes]) -> None:
    play(commits)


@given(st.lists(st.dictionaries(KEYS, VALUES)))
def test_s26_any_commit_may_come_from_a_new_leader(commits: list[Changes]) -> None:
    with patch.object(bundle, "FURTHER", 1):
        play(commits, fails_over=True)


def play(commits: list[Changes], *, fails_over: bool = False) -> None:
    stored: dict[bytes, bytes] = {}
    expected: dict[bytes, bytes] = {}
    pending = Bundles(1)
    with patch.object(bundle, "RECORDS_MIN", 3):
        while commits or pending:
            changes = commits.pop() if commits else {}
            expected = applied(expected, changes)
            stored = applied(stored, pending.next_commit(changes))
            assert applied(stored, bundle.unpack(stored)) == expected
            if fails_over:
                pending = Bundles(1)
                pending.resume(bundle.stored_in(stored))
    assert stored == expected


@pytest.mark.parametrize("repaired", [False, True])
def test_sqlite_completes_a_bundle_once(tmp_path: Path, repaired: bool) -> None:
    with closing(opened(tmp_path)[0]) as store:
        for commit in interrupted():
            store.commit(commit)
    if repaired:
        assert sum(repair(tmp_path / NAME).kept.values()) == len(MANY)
    store, records = opened(tmp_path)
    with closing(store):
        assert (records, store.migrated) == (AFTERWARDS, None)
        store.commit({b"k1": b"later"})
    assert held(tmp_path) == AFTERWARDS | {b"k1": b"later"}


async def test_the_next_leader_serves_before_it_completes_a_bundle() -> None:
    cluster = Cluster()
    store, _ = await cluster.loaded()
    for commit in interrupted():
        await off(store.commit, commit)
    before, pending = cluster.etcd.records(), Bundles(80)
    store, records = await cluster.loaded()
    assert (records, cluster.etcd.records()) == (AFTERWARDS, before)
    pending.resume(store.bundled)
    while pending:
        await off(store.commit, pending.next_commit({}))
    assert cluster.etcd.records() == AFTERWARDS


def test_a_migration_sees_the_records_in_a_bundle() -> None:
    records = applied({}, interrupted()[0])
    Schema(2, {1: lambda old: dict.fromkeys(old, b"migrated")}).forward(1, records)
    assert records == dict.fromkeys(MANY, b"migrated")


def test_a_server_that_knows_no_bundles_refuses_the_state() -> None:
    with pytest.raises(restoring.UnknownKindError):
        restoring.set_aside(applied({}, interrupted()[0]), 1)


def test_a_damaged_bundle_is_reported() -> None:
    with pytest.raises(StorageError, match="damaged"):
        bundle.unpack({bundle.keys(0)[0]: b"\xc1"})


@given(st.lists(st.dictionaries(KEYS, VALUES)))
def test_s26_further_bundles_lose_nothing(commits: list[Changes]) -> None:
    with patch.object(bundle, "FURTHER", 1):
        play(commits)


def test_a_huge_commit_is_spread_even_while_a_bundle_is_left() -> None:
    pending = Bundles(10)
    pending.next_commit(MANY)
    deletions = dict.fromkeys(b"gone%d" % number for number in range(10_000))
    assert pending.next_commit(deletions).keys() == set(bundle.keys(1))


def test_short_keys_do_not_have_a_bundle_of_long_ones_written_again() -> None:
    pending = Bundles(10)
    pending.next_commit(dict.fromkeys(b"%2000d" % number for number in range(5_000)))
    short = dict.fromkeys(b"%d" % number for number in range(10_000))
    assert pending.next_commit(short).keys() == set(bundle.keys(1))


def test_the_first_bundle_has_the_keys_of_earlier_servers() -> None:
    assert bundle.keys(0) == (b"bundle\0\x91\x00", b"bundle\0\x91\x01")


def test_a_run_that_writes_keys_and_loses_them_piles_up_no_bundles() -> None:
    pending, stored = Bundles(80), dict[bytes, bytes]()
    for node in range(8):
        keys = [b"%d.%d" % (node, number) for number in range(20_000)]
        for at in range(0, len(keys), 4_000):
            stored = applied(stored, pending.next_commit(dict.fromkeys(keys[at : at + 4_000], b"")))
        stored = applied(stored, pending.next_commit(dict.fromkeys(keys)))
        assert len(bundle.unpack(stored)) < 3 * len(keys)


def test_overwriting_one_key_of_each_bundle_does_not_multiply_the_writes_of_their_bits() -> None:
    pending, size, slice_records = Bundles(80), 16_000, 80
    for node in range(3):
        pending.next_commit(dict.fromkeys(b"%d.%d" % (node, number) for number in range(size)))
    bits, written, number = {bundle.keys(node)[1] for node in range(3)}, 0, 0
    while pending:
        commit = pending.next_commit({b"%d.%d" % (node, number): b"" for node in range(3)})
        written, number = written + len(bits & commit.keys()), number + 1
    assert written <= 3 * size / slice_records
