"""Repairs, and the snapshots that they fall back on."""

import errno
import itertools
import os
import random
import sqlite3
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from rdzv_server.storage.base import StorageError
from rdzv_server.storage.sqlite import files, integrity, repair, schema, snapshot
from rdzv_server.storage.sqlite import store as sqlite
from rdzv_server.storage.sqlite.repair import RepairReport
from rdzv_server.storage.sqlite.schema import Schema
from tests.disk import images
from tests.kit.wait import until
from tests.unit.server.storage.kit import NAME, crashed, flip, held, opened, take_snapshot

RECORDS = {b"run/a": b"Q" * 100, b"run/b": b"R" * 100, b"kv\0a/x": b"S" * 100, b"epoch": b"7"}


@pytest.fixture
def data(tmp_path: Path) -> Path:
    store, _ = opened(tmp_path / "data")
    store.commit(RECORDS)
    store.close()
    return tmp_path / "data"


def repaired(directory: Path) -> RepairReport:
    return repair.repair(directory / NAME)


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


def fail_to_read(monkeypatch: pytest.MonkeyPatch, at: int) -> Iterator[int]:
    """Make SQLite report a lack of memory for one row. Return the count of all rows read."""
    count, connect = itertools.count(), schema.connect

    def read(_: sqlite3.Cursor, row: tuple[object, ...]) -> tuple[object, ...]:
        if next(count) == at:
            raise MemoryError
        return row

    def connect_failing(path: str, *, writing: bool, options: str = "") -> sqlite3.Connection:
        connection = connect(path, writing=writing, options=options)
        connection.row_factory = None if writing else read
        return connection

    monkeypatch.setattr(schema, "connect", connect_failing)
    return count


def test_s27_a_repair_that_lacks_memory_at_any_row_changes_nothing(data: Path) -> None:
    store, _ = opened(data)
    take_snapshot(store)
    store.close()
    flip(data / NAME, (data / NAME).read_bytes().index(b"R" * 100) + 20)
    before = {name: (data / name).read_bytes() for name in names(data) if "lock" not in name}
    for at in itertools.count():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(schema, "ENOUGH_BYTES", 1 << 62)
            count = fail_to_read(patch, at)
            with suppress(MemoryError):
                assert repaired(data).lossless
                break
        assert before == {name: (data / name).read_bytes() for name in before}
    assert next(count) == at > 2 * len(RECORDS), "it finished only once no row failed"


def test_a_repair_reads_on_behind_a_false_length(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_to_read(monkeypatch, 2)
    assert repaired(data).lossless


def test_s27_a_repair_keeps_intact_records_and_reports_the_rest(data: Path) -> None:
    flip(data / NAME, (data / NAME).read_bytes().index(b"R" * 100) + 20)
    damaged = (data / NAME).read_bytes()
    with pytest.raises(StorageError, match="--repair"):
        opened(data)
    report = repaired(data)
    assert (report.kept, report.dropped) == ({"epoch": 1, "kv": 1, "run": 1}, {"run": 1})
    assert (report.missing, report.lost_commits) == (0, 0)
    assert held(data) == {key: value for key, value in RECORDS.items() if key != b"run/b"}
    saved = data / f"{NAME}.damaged-1"
    assert str(saved) in report.saved_as
    assert saved.read_bytes() == damaged
    assert str(report).splitlines()[:2] == [
        f"{data / NAME}: kept 3 records (epoch 1, kv 1, run 1)",
        "damaged and dropped: 1 record (run 1)",
    ]


def test_s27_a_repair_cuts_the_log_where_it_is_damaged(data: Path, tmp_path: Path) -> None:
    store, _ = opened(data)
    for number in range(8):
        store.commit({b"epoch": b"%d" % number, b"other/%d" % number: b""})
    copy = crashed(data, tmp_path / "copy")
    store.close()
    flip(copy / f"{NAME}-wal", 32 + 3 * 5 * 4120 + 100)
    report = repaired(copy)
    assert report.lost_commits == 3
    assert (report.exact, report.missing) == (True, None)
    assert held(copy)[b"epoch"] == b"4"
    assert f"{NAME}-wal.damaged-1" in names(copy)
    assert "acknowledged commits that are lost: 3" in str(report)


@pytest.mark.parametrize("what", ["missing", "damaged", "foreign"])
def test_a_repair_recreates_the_acked_file(data: Path, tmp_path: Path, what: str) -> None:
    path = data / f"{NAME}-acked"
    if what == "missing":
        path.unlink()
    elif what == "damaged":
        path.write_bytes(b"rubbish")
    else:
        opened(tmp_path / "other")[0].close()
        path.write_bytes((tmp_path / "other" / path.name).read_bytes())
    with pytest.raises(StorageError):
        opened(data)
    report = repaired(data)
    assert report.kept == {"epoch": 1, "kv": 1, "run": 2}
    assert held(data) == RECORDS


def test_a_second_repair_keeps_the_files_of_the_first(data: Path) -> None:
    repaired(data)
    repaired(data)
    assert {f"{NAME}.damaged-1", f"{NAME}.damaged-2"} <= set(names(data))
    assert held(data) == RECORDS
    assert all((data / name).stat().st_mode & 0o777 == 0o600 for name in names(data))


def test_a_repaired_database_accepts_commits(data: Path) -> None:
    repaired(data)
    store, _ = opened(data)
    store.commit({b"epoch": b"8"})
    store.close()
    assert held(data) == {**RECORDS, b"epoch": b"8"}


@pytest.mark.parametrize("step", range(9))
def test_an_interrupted_repair_is_refused_by_the_server_and_resumed(
    data: Path, step: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Killed at the n-th rename or sync of the directory."""
    calls = 0

    class KilledError(Exception):
        pass

    with monkeypatch.context() as patched:
        for owner, name in ((os, "rename"), (files, "sync_directory")):

            def counted(*arguments: object, original: object = getattr(owner, name)) -> None:
                nonlocal calls
                calls += 1
                if calls > step:
                    raise KilledError
                original(*arguments)  # type: ignore[operator]

            patched.setattr(owner, name, counted)
        try:
            repaired(data)
        except KilledError:
            pass
        else:
            assert calls == step
    if (data / f"{NAME}-repaired").exists():
        with pytest.raises(StorageError, match="a repair was interrupted"):
            opened(data)
        report = repaired(data)
        assert report.resumed
        assert report.kept == {"epoch": 1, "kv": 1, "run": 2}
        assert "interrupted" in str(report)
    assert held(data) == RECORDS


def test_a_running_server_keeps_its_database(data: Path) -> None:
    store, _ = opened(data)
    with pytest.raises(StorageError, match="in use by another server"):
        repaired(data)
    store.close()


def test_a_repair_without_a_database_is_refused(tmp_path: Path) -> None:
    for directory in (tmp_path / "none", tmp_path):
        with pytest.raises(StorageError, match="there is no database"):
            repaired(directory)


def test_a_repair_that_may_not_enter_the_folder_does_not_call_the_database_missing(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def denied(path: str) -> None:
        raise PermissionError(errno.EACCES, "Permission denied", path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "lstat", denied)  # Root may enter any folder.
        with pytest.raises(StorageError, match="Permission denied"):
            repaired(data)


def test_a_later_version_is_left_alone(tmp_path: Path) -> None:
    store = sqlite.SqliteStore(tmp_path / NAME, layout=Schema(3))
    store.load()
    store.close()
    with pytest.raises(StorageError, match="schema version 3") as caught:
        repaired(tmp_path)
    assert caught.value.cause == "newer"
    assert f"{NAME}.damaged-1" not in names(tmp_path)


def test_a_full_disk_leaves_the_old_files(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(files, "sync", full)
        with pytest.raises(StorageError) as caught:
            repaired(data)
    assert caught.value.cause == "full"
    assert not list(data.glob("*-new*"))
    assert held(data) == RECORDS


PAGE = 4096
MANY = {b"kv\0run-%d/key-%05d" % (n % 7, n): bytes([n % 251]) * 200 for n in range(1000)}
SNAPSHOT = f"{NAME}-snapshot"


@pytest.fixture
def store(tmp_path: Path) -> Iterator[sqlite.SqliteStore]:
    """An open store with about 80 pages and a snapshot of them."""
    with closing(opened(tmp_path)[0]) as store:
        store.commit(MANY)
        take_snapshot(store)
        yield store


TABLE_LEAF, INDEX_LEAF = 13, 10


def spoil_leaves(path: Path, chosen: slice, kind: int = TABLE_LEAF) -> int:
    """Destroy some leaf pages and return how many rows they held."""
    content, rows = bytearray(path.read_bytes()), 0
    behind_meta = range(2 * PAGE, len(content), PAGE)
    for at in [at for at in behind_meta if content[at] == kind][chosen]:
        rows += int.from_bytes(content[at + 3 : at + 5], "big")
        content[at : at + 100] = b"\xee" * 100
    path.write_bytes(content)
    return rows


@pytest.mark.parametrize("chosen", [slice(1), slice(3, 4), slice(3, None, 7), slice(3, None, 3)])
def test_a_bad_page_costs_only_its_own_rows(
    store: sqlite.SqliteStore, tmp_path: Path, chosen: slice
) -> None:
    store.close()
    (tmp_path / SNAPSHOT).unlink()
    lost = spoil_leaves(tmp_path / NAME, chosen)
    assert repaired(tmp_path).missing == lost
    assert held(tmp_path).items() < MANY.items()


@pytest.mark.parametrize("chosen", [slice(1), slice(3, 4), slice(None)])
def test_a_bad_index_costs_nothing(
    store: sqlite.SqliteStore, tmp_path: Path, chosen: slice
) -> None:
    store.close()
    (tmp_path / SNAPSHOT).unlink()
    lost = spoil_leaves(tmp_path / NAME, chosen, INDEX_LEAF)
    assert lost
    with pytest.raises(StorageError, match="--repair"):
        opened(tmp_path)
    assert repaired(tmp_path).lossless
    assert held(tmp_path) == MANY


def test_without_an_index_a_bad_page_still_costs_only_its_own_rows(
    store: sqlite.SqliteStore, tmp_path: Path
) -> None:
    store.close()
    (tmp_path / SNAPSHOT).unlink()
    spoil_leaves(tmp_path / NAME, slice(None), INDEX_LEAF)
    lost = spoil_leaves(tmp_path / NAME, slice(3, 4))
    assert repaired(tmp_path).missing == lost


def test_an_older_database_without_row_ids_is_written_and_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(schema, "_CREATE_RECORDS", schema._CREATE_RECORDS + ", WITHOUT ROWID")
        opened(tmp_path)[0].close()
    with closing(opened(tmp_path)[0]) as store:
        store.commit(MANY)
    lost = spoil_leaves(tmp_path / NAME, slice(3, None, 7), INDEX_LEAF)
    assert repaired(tmp_path).missing == lost > 0


def test_large_values_are_not_read_to_find_other_keys(tmp_path: Path) -> None:
    def bytes_read() -> int:
        return int(Path("/proc/thread-self/io").read_text().split()[1])

    with closing(opened(tmp_path)[0]) as store:
        store.commit({b"kv/%d" % n: bytes(1 << 20) for n in range(20)})
        before = bytes_read()
        store.commit({b"kv/%d-small" % n: b"" for n in range(20)})
        assert bytes_read() - before < 1 << 20


def test_the_snapshot_fills_gaps_but_undoes_no_readable_change(
    store: sqlite.SqliteStore, tmp_path: Path
) -> None:
    store.commit({min(MANY): None, max(MANY): b"new", b"z": bytes(100_000)})
    store.close()
    expected = held(tmp_path)
    lost = spoil_leaves(tmp_path / NAME, slice(10, 30, 5))
    taken = (tmp_path / SNAPSHOT).stat().st_mtime - 7200
    os.utime(tmp_path / SNAPSHOT, (taken, taken))
    assert f"(kv {lost}) from commit 1, taken 2:0" in str(repaired(tmp_path))
    assert held(tmp_path) == expected


@pytest.mark.parametrize("content", [None, b"", b"rubbish"])
@pytest.mark.parametrize("name", [NAME, f"{NAME}-wal"])
def test_the_snapshot_replaces_a_destroyed_file(
    store: sqlite.SqliteStore, tmp_path: Path, name: str, content: bytes | None
) -> None:
    store.commit({b"later": b""})
    if name == NAME:
        store.close()
    copy = crashed(tmp_path, tmp_path / "copy")
    (copy / name).unlink()
    if content is not None:
        (copy / name).write_bytes(content)
    assert repaired(copy).lost_commits == 1
    assert held(copy) == MANY


def test_the_snapshot_restores_rows_that_vanish_without_an_error(
    store: sqlite.SqliteStore, tmp_path: Path
) -> None:
    store.close()
    with closing(sqlite3.connect(tmp_path / NAME, isolation_level=None)) as other:
        other.execute("DELETE FROM records WHERE key > ?", (min(MANY),))
    assert repaired(tmp_path).missing == 0
    assert held(tmp_path) == MANY


def test_the_log_of_an_emptied_database_is_saved(store: sqlite.SqliteStore, tmp_path: Path) -> None:
    copy = crashed(tmp_path, tmp_path / "copy")
    (copy / NAME).write_bytes(b"")
    with pytest.raises(StorageError, match=r"into an empty folder.*--repair"):
        opened(copy)
    repaired(copy)
    assert f"{NAME}-wal.damaged-1" in names(copy)


@pytest.mark.parametrize("case", ["foreign", "missing", "damaged"])
def test_a_repair_that_can_keep_nothing_changes_nothing(
    store: sqlite.SqliteStore, tmp_path: Path, data: Path, case: str
) -> None:
    store.close()
    (tmp_path / NAME).write_bytes(b"rubbish")
    if case == "foreign":
        (data / NAME).rename(tmp_path / SNAPSHOT)
    elif case == "missing":
        (tmp_path / SNAPSHOT).unlink()
    else:
        spoil_leaves(tmp_path / SNAPSHOT, slice(3, 4))
    before = names(tmp_path)
    with pytest.raises(StorageError, match=r"nothing was changed.*Restore a backup"):
        repaired(tmp_path)
    assert names(tmp_path) == before
    assert (tmp_path / NAME).read_bytes() == b"rubbish"


def test_a_snapshot_is_not_mixed_with_records_of_unknown_origin(
    store: sqlite.SqliteStore, tmp_path: Path, data: Path
) -> None:
    (tmp_path / SNAPSHOT).rename(data / SNAPSHOT)
    (data / f"{NAME}-acked").unlink()
    flip(data / NAME, 2 * PAGE - 1)  # the meta row
    assert repaired(data).snapshot.startswith("not used")
    assert held(data) == RECORDS


def test_a_lone_snapshot_stops_the_server_and_can_be_restored(
    store: sqlite.SqliteStore, tmp_path: Path
) -> None:
    store.close()
    (tmp_path / NAME).unlink()
    (tmp_path / f"{NAME}-acked").unlink()
    with pytest.raises(StorageError, match=r"snapshot is there.*--repair"):
        opened(tmp_path)
    assert not repaired(tmp_path).lossless
    assert held(tmp_path) == MANY


def test_a_loss_elsewhere_restores_a_misnamed_record_but_no_deleted_one(
    store: sqlite.SqliteStore, tmp_path: Path
) -> None:
    store.commit({min(MANY): None} | {b"z%d" % n: bytes(200) for n in range(100)})
    store.close()
    lost = spoil_leaves(tmp_path / NAME, slice(-1, None))
    while (at := (tmp_path / NAME).read_bytes().find(b"key-00500")) > 0:  # in table and index
        flip(tmp_path / NAME, at)
    report = repaired(tmp_path)
    assert "deleted or lost since then, and not restored: 1 record" in report.snapshot
    assert (report.missing, report.dropped) == (lost, {})
    assert MANY.keys() - held(tmp_path).keys() == {min(MANY)}


@pytest.mark.parametrize("seeds", [30, pytest.param(300, marks=pytest.mark.slow)])
def test_the_report_is_true_after_random_damage(seeds: int) -> None:
    keys, outcomes = [b"k/%03d" % n for n in range(80)], set[bool]()
    with images.memory_directory() as directory:
        older = []
        for turn in range(3):
            with closing(opened(directory)[0]) as store:
                store.commit(dict.fromkeys(keys[turn :: 1 + 4 * turn], b"%d" % turn * 200))
                store.commit({keys[9 * turn]: None, b"gone": b""})
                if turn == 1:
                    take_snapshot(store)
            older.append((directory / NAME).read_bytes())
        original, image = held(directory), images.copy(directory)
        extras: tuple[images.Image, ...] = ({}, {SNAPSHOT: (directory / SNAPSHOT).read_bytes()})
        recovered: list[repair.Records] = []

        def rewrite(records: repair.Records) -> repair.Records:
            recovered.append(records)
            return {key: value for key, value in records.items() if key != b"gone"}

        for seed in range(seeds):
            rng, content = random.Random(seed), bytearray(image[NAME])
            for at in rng.sample(range(0, len(content), PAGE), rng.randint(1, 2)):
                if rng.random() < 0.5:
                    content[at + rng.randrange(rng.choice([40, PAGE]))] ^= 1 << rng.randrange(8)
                else:
                    page = rng.choice([*older[:2], b""])[at : at + PAGE]
                    content[at : at + PAGE] = page.ljust(PAGE, b"\0")
            images.put(directory, image | {NAME: bytes(content)} | rng.choice(extras))
            try:
                report = repair.repair(directory / NAME, rewrite)
            except StorageError:
                assert (directory / NAME).read_bytes() == content, seed
                assert SNAPSHOT not in names(directory), seed
                continue
            assert report.kept == Counter(map(integrity.kind, held(directory))), seed
            assert (report.missing or 0) <= len(original.keys() - recovered[-1].keys()), seed
            if report.lost_commits == 0:
                assert report.lossless == (recovered[-1] == original), seed
            outcomes.add(report.lossless)
    assert outcomes == {False, True}


def test_the_first_snapshot_does_not_wait_for_the_interval(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "FIRST_S", 0.01)
    with closing(opened(data)[0]):
        until((data / SNAPSHOT).exists, 30, "there is a snapshot")


@pytest.mark.parametrize("case", ["unchanged", "full", "failing", "damaged", "moved"])
def test_only_a_newer_and_intact_copy_replaces_the_snapshot(
    store: sqlite.SqliteStore,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    case: str,
) -> None:
    before = (tmp_path / SNAPSHOT).stat()
    if case != "unchanged":
        store.commit({b"a": b"1"})
    if case == "full":
        monkeypatch.setattr(snapshot, "SPARE_BYTES", 1 << 62)
    elif case == "failing":
        monkeypatch.setattr(os, "fsync", lambda _: os.close(-1))
    elif case == "damaged":
        with closing(sqlite3.connect(tmp_path / NAME, isolation_level=None)) as other:
            other.execute("UPDATE records SET number = 0")
    elif case == "moved":
        (tmp_path / f"{NAME}-acked").unlink()
    take_snapshot(store)
    (path,) = tmp_path.glob(f"{SNAPSHOT}*")
    assert os.path.samestat(path.stat(), before)
    assert before.st_mode & 0o777 == 0o600
    logged = capsys.readouterr().err
    assert ("snapshot_failed" in logged) == (case not in ("unchanged", "damaged"))
    assert ("storage_damaged" in logged) == store.damaged.is_set() == (case == "damaged")
    if case != "moved":
        store.commit({b"a": b"2"})


def test_a_commit_reports_a_bad_page(store: sqlite.SqliteStore, tmp_path: Path) -> None:
    store.close()
    with closing(opened(tmp_path)[0]) as again:
        spoil_leaves(tmp_path / NAME, slice(3, 4))
        with pytest.raises(StorageError):
            again.commit(MANY)
        assert again.damaged.is_set()


def test_an_idle_server_takes_back_the_alarm_of_a_passing_read_error(
    store: sqlite.SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(schema, "read_meta", Mock(side_effect=schema.DamageError("a bad read")))
        take_snapshot(store)
    assert store.damaged.is_set()
    take_snapshot(store)
    assert not store.damaged.is_set()


def test_a_snapshot_reports_a_bad_free_list(store: sqlite.SqliteStore, tmp_path: Path) -> None:
    store.commit(dict.fromkeys(MANY))
    store.close()
    with closing(opened(tmp_path)[0]) as again, open(tmp_path / NAME, "r+b") as file:
        trunk = int.from_bytes(file.read(36)[32:], "big")
        os.pwrite(file.fileno(), bytes(PAGE), (trunk - 1) * PAGE)
        again.commit({b"a": b"1"})
        take_snapshot(again)
        assert again.damaged.is_set()


def test_commits_continue_while_a_snapshot_hangs(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hanging, released = threading.Event(), threading.Event()

    def fsync(_: int) -> None:
        if threading.current_thread().name == "rdzv-snapshot":
            hanging.set()
            released.wait(60)

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(snapshot.Snapshotter, "_run", snapshot.Snapshotter.take)
    monkeypatch.setattr(snapshot, "STEP_PAGES", 1)
    monkeypatch.setattr(sqlite, "_LOG_BYTES_MAX", 1)
    (data / f"{SNAPSHOT}.tmp").write_bytes(b"left by a crash")
    with closing(opened(data)[0]) as store:
        assert hanging.wait(30)
        store.commit(MANY)
        assert not (data / SNAPSHOT).exists()
        released.set()
        until((data / SNAPSHOT).exists, 30, "the snapshot is complete")
    (data / NAME).unlink()
    repaired(data)
    assert held(data) == RECORDS


@pytest.mark.parametrize("offset", [1, 1000])
def test_a_log_without_a_valid_commit_is_saved(data: Path, tmp_path: Path, offset: int) -> None:
    store, _ = opened(data)
    store.commit({b"later": b""})
    copy = crashed(data, tmp_path / "copy")
    store.close()
    flip(copy / f"{NAME}-wal", offset)
    damaged = (copy / f"{NAME}-wal").read_bytes()
    repaired(copy)
    assert (copy / f"{NAME}-wal.damaged-1").read_bytes() == damaged


@pytest.mark.parametrize("is_short", [False, True])
def test_a_page_that_sqlite_cannot_get_is_damage_only_if_there_is_memory(
    monkeypatch: pytest.MonkeyPatch, is_short: bool
) -> None:
    connection = Mock()
    connection.execute().fetchall.return_value = [(b"On tree page 9 cell 0: failed to get page 7",)]
    monkeypatch.setattr(schema, "ENOUGH_BYTES", 1 << 62 if is_short else 1)
    with pytest.raises(MemoryError if is_short else schema.DamageError):
        schema.check_structure(connection)


def test_the_search_ends_although_a_known_key_cannot_be_found_in_the_index(data: Path) -> None:
    with closing(repair._Salvage(files.Files(data / NAME))) as found:
        found.read()
        errors = [sqlite3.DatabaseError] * 10_000
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(found, "_fetch", Mock(side_effect=errors))  # After those, it stops us.
            found.search([b"epoch"])
        assert found.records == RECORDS


def test_the_scan_ends_although_all_row_ids_lead_to_one_earlier_row(data: Path) -> None:
    with closing(repair._Salvage(files.Files(data / NAME))) as found:
        found.read()
        first = found._fetch(repair._TABLE, 0)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(found, "_fetch", Mock(side_effect=[first] * 1_000))
            found._scan_table()
        assert found.records == RECORDS


@pytest.mark.parametrize("tail", ["-wal", "-acked"])
def test_an_unreadable_sector_beside_the_database_costs_no_record(
    data: Path, monkeypatch: pytest.MonkeyPatch, tail: str
) -> None:
    def open_failing(path: str, mode: str) -> object:
        return open("/proc/self/mem" if path.endswith(tail) else path, mode)  # It gives EIO.

    before = names(data)
    monkeypatch.setattr(files, "open", open_failing, raising=False)
    with pytest.raises(StorageError, match=r"nothing was changed.*ddrescue"):
        repaired(data)
    assert names(data) == before
