"""The SQLite store under crashes, disk errors, damage and migrations."""

import os
import resource
import shutil
import sqlite3
import stat
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rdzv_server.storage.base import Changes, StorageError
from rdzv_server.storage.sqlite import store as sqlite
from rdzv_server.storage.sqlite.integrity import AckedFile
from rdzv_server.storage.sqlite.schema import Schema
from rdzv_server.storage.sqlite.store import Database, SqliteStore
from tests.kit.processes import execute
from tests.unit.server.storage.kit import NAME, crashed, flip, held, opened


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SqliteStore]:
    store, records = opened(tmp_path / "data")
    assert records == {}
    yield store
    store.close()


def reopened(store: SqliteStore) -> dict[bytes, bytes]:
    store.close()
    return held(store._files.directory)


def fail_once(monkeypatch: pytest.MonkeyPatch, owner: type, name: str, *, after: bool) -> None:
    """Make a method raise a disk error once, before or after it does its work."""
    original = getattr(owner, name)

    def failing(*arguments: object) -> object:
        monkeypatch.setattr(owner, name, original)
        if after:
            original(*arguments)
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(owner, name, failing)


def test_s26_committed_records_survive_a_restart(store: SqliteStore) -> None:
    store.commit({b"a": b"1", b"b": b"", b"\0": b"\xff" * 5000})
    store.commit({b"a": b"2", b"b": None, b"nothing": None})
    assert reopened(store) == {b"a": b"2", b"\0": b"\xff" * 5000}


def test_no_file_is_mapped_so_a_failing_disk_raises_no_signal(store: SqliteStore) -> None:
    store.commit({b"a": b"1"})
    assert str(store._files.directory) not in Path("/proc/self/maps").read_text()


def test_another_program_cannot_open_the_live_database(store: SqliteStore) -> None:
    """It would keep its own index of the log, and could delete the log when it closes."""
    program = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('VACUUM')"
    store.commit({b"a": b"1"})
    assert store._database is not None
    assert store._database._snapshotter is not None
    store._database._snapshotter.take()  # To close any descriptor of the file would drop the lock.
    done = execute(sys.executable, "-c", program, store._files.database)
    assert "database is locked" in done.stderr


def test_large_values_and_many_changes_are_accepted(store: SqliteStore) -> None:
    wanted: dict[bytes, bytes | None] = {b"kv/%d" % number: b"x" * 50 for number in range(3000)}
    wanted[b"large"] = os.urandom(8 << 20)
    store.commit(wanted)
    store.commit({b"large": os.urandom(8 << 20)})
    store.commit({b"large": wanted[b"large"]})
    assert reopened(store) == wanted


Steps = st.lists(
    st.one_of(
        st.dictionaries(
            st.sampled_from([b"", b"a", b"run/a", b"run/b", b"kv\0c", b"\xff\xff"]),
            st.none() | st.binary(max_size=40) | st.integers(4000, 9000).map(bytes),
            max_size=5,
        ),
        st.sampled_from(["reopen", "crash", "tidy", "fault", "late fault"]),
    ),
    max_size=25,
)


@given(Steps)
@settings(max_examples=60)
def test_s26_a_store_behaves_like_a_persistent_dictionary(steps: list[Changes | str]) -> None:
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with TemporaryDirectory(dir=memory) as name, pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(sqlite, "TIDY_BYTES", 1)
        directory = Path(name) / "0"
        store, _ = opened(directory)
        model: dict[bytes, bytes] = {}
        for index, step in enumerate(steps, 1):
            if step == "tidy":
                store.tidy()
            elif step in ("fault", "late fault"):
                fail_once(monkeypatch, AckedFile, "write", after=step == "late fault")
                with pytest.raises(StorageError):
                    store.commit({b"a": b"%d" % index})
                store.commit({b"a": b"%d" % index})
                model[b"a"] = b"%d" % index
            elif isinstance(step, str):
                old = directory
                if step == "crash":
                    directory = crashed(directory, Path(name) / str(index))
                store.close()
                store, records = opened(directory)
                assert records == model
                if old != directory:
                    shutil.rmtree(old)
            else:
                store.commit(step)
                for key, value in step.items():
                    if value is None:
                        model.pop(key, None)
                    else:
                        model[key] = value
        store.close()
        assert held(directory) == model


def test_calls_may_come_from_another_thread(store: SqliteStore) -> None:
    thread = threading.Thread(target=lambda: store.commit({b"a": b"1"}))
    thread.start()
    thread.join()
    assert reopened(store) == {b"a": b"1"}


def test_a_second_server_is_refused(store: SqliteStore, tmp_path: Path) -> None:
    with pytest.raises(StorageError, match=f"in use by another server .process {os.getpid()}"):
        SqliteStore(tmp_path / "data" / NAME)
    store.commit({b"a": b"1"})


def test_a_removed_lock_returns_with_the_next_commit(store: SqliteStore, tmp_path: Path) -> None:
    (tmp_path / "data" / f"{NAME}-lock").unlink()
    store.commit({b"a": b"1"})
    with pytest.raises(StorageError, match="in use by another server"):
        SqliteStore(tmp_path / "data" / NAME)


def test_t20_all_files_are_closed_to_others_whatever_the_umask(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        store, _ = opened(tmp_path / "data")
        store.commit({b"a": b"1"})
        modes = {p.name: stat.S_IMODE(p.stat().st_mode) for p in (tmp_path / "data").iterdir()}
    finally:
        os.umask(before)
    store.close()
    assert modes == dict.fromkeys([NAME, *(f"{NAME}-{x}" for x in ("wal", "acked", "lock"))], 0o600)  # fmt: skip
    assert stat.S_IMODE((tmp_path / "data").stat().st_mode) == 0o700


@pytest.mark.parametrize("ending", ["", "-wal", "-acked", "-lock"])
def test_t20_links_are_refused(tmp_path: Path, ending: str) -> None:
    opened(tmp_path / "data")[0].close()
    path = tmp_path / "data" / f"{NAME}{ending}"
    path.unlink(missing_ok=True)
    path.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(StorageError, match="symbolic link") as caught:
        opened(tmp_path / "data")
    assert caught.value.cause == "access"
    assert not (tmp_path / "elsewhere").exists()


def test_an_old_sqlite_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 33, 0))
    with pytest.raises(StorageError, match=r"3\.34 or later") as caught:
        SqliteStore(tmp_path / NAME)
    assert caught.value.cause == "unsupported"


@pytest.mark.parametrize("name", ["begin", "end"])
def test_s28_a_failed_commit_has_no_effect_and_the_next_one_works(
    store: SqliteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    store.commit({b"a": b"1"})

    def failing(*_: object) -> None:
        raise StorageError("no", "io")

    with monkeypatch.context() as patched:
        patched.setattr(Database, name, failing)
        for _ in range(3):
            with pytest.raises(StorageError):
                store.commit({b"a": b"2"})
        assert held(crashed(tmp_path / "data", tmp_path / "copy")) == {b"a": b"1"}
    store.commit({b"b": b"2"})
    assert reopened(store) == {b"a": b"1", b"b": b"2"}


@pytest.mark.parametrize("after", [False, True])
def test_s28_a_failed_commit_that_got_through_counts_once(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch, after: bool
) -> None:
    store.commit({b"a": b"1"})
    fail_once(monkeypatch, AckedFile, "write", after=after)
    with pytest.raises(StorageError, match=r"rdzv\.db-acked: cannot write it") as caught:
        store.commit({b"b": b"2"})
    assert caught.value.cause == "io"
    store.commit({b"b": b"2"})
    assert store._meta is not None
    assert store._meta.number == 2
    store.commit({b"b": b"2"})
    assert store._meta.number == 3
    assert reopened(store) == {b"a": b"1", b"b": b"2"}


def test_s28_a_failed_commit_that_got_through_survives_later_changes(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_once(monkeypatch, AckedFile, "write", after=False)
    with pytest.raises(StorageError):
        store.commit({b"a": b"1"})
    store.commit({b"a": b"2", b"b": b"2"})
    assert store._meta is not None
    assert store._meta.number == 2
    assert reopened(store) == {b"a": b"2", b"b": b"2"}


def test_s28_files_that_differ_from_the_acknowledged_state_are_not_written(
    store: SqliteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.commit({b"a": b"1"})
    old = crashed(tmp_path / "data", tmp_path / "old")
    store.commit({b"a": b"2"})
    with monkeypatch.context() as patched:
        fail_once(patched, Database, "begin", after=False)
        with pytest.raises(OSError, match="Input"):
            store.commit({b"a": b"3"})
    for path in old.iterdir():
        shutil.copyfile(path, tmp_path / "data" / path.name)
    with pytest.raises(StorageError, match="it holds commit 1, and 2 was the last") as caught:
        store.commit({b"a": b"3"})
    assert caught.value.cause == "lost"


def test_s28_a_short_write_fails_the_commit(store: SqliteStore) -> None:
    """The kernel writes up to the limit and returns a short count."""
    store.commit({b"a": b"1"})
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (20_001, before[1]))
    try:
        for _ in range(2):
            with pytest.raises(StorageError) as caught:
                store.commit({b"a": bytes(30_000)})
            assert caught.value.cause == "io"
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    store.commit({b"b": b"2"})
    assert reopened(store) == {b"a": b"1", b"b": b"2"}


def test_s28_a_foreign_lock_fails_commits_until_it_is_released(
    store: SqliteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert store._database is not None
    assert store._database._writer is not None
    store._database._writer.execute("PRAGMA busy_timeout = 1")
    other = sqlite3.connect(tmp_path / "data" / NAME, isolation_level=None)
    other.execute("BEGIN IMMEDIATE")
    with pytest.raises(StorageError, match="stop the other program") as caught:
        store.commit({b"a": b"1"})
    assert caught.value.cause == "busy"
    other.close()
    store.commit({b"a": b"1"})


def test_a_change_by_another_program_is_noticed(store: SqliteStore, tmp_path: Path) -> None:
    other = sqlite3.connect(tmp_path / "data" / NAME, isolation_level=None)
    other.execute("UPDATE meta SET number = 5, seal = zeroblob(16)")
    other.close()
    with pytest.raises(StorageError, match="another program changed it"):
        store.commit({b"a": b"1"})


def test_a_mistake_of_the_caller_leaves_no_trace(store: SqliteStore) -> None:
    store.commit({b"a": b"1"})
    with pytest.raises(TypeError):
        store.commit({b"b": b"2", b"c": "text"})  # type: ignore[dict-item]
    store.commit({b"d": b"4"})
    assert reopened(store) == {b"a": b"1", b"d": b"4"}


def test_s27_a_log_that_is_shorter_than_acknowledged_is_refused(
    store: SqliteStore, tmp_path: Path
) -> None:
    for number in range(4):
        store.commit({b"a": b"%d" % number})
    copy = crashed(tmp_path / "data", tmp_path / "copy")
    flip(copy / f"{NAME}-wal", 10_000)
    with pytest.raises(StorageError) as caught:
        opened(copy)
    for words in ("acknowledged commits", "--repair"):
        assert words in str(caught.value)
    assert caught.value.cause == "lost"


def test_s27_a_flipped_bit_in_a_value_is_refused(store: SqliteStore, tmp_path: Path) -> None:
    store.commit({b"run/a": b"Q" * 100})
    store.close()
    path = tmp_path / "data" / NAME
    flip(path, path.read_bytes().index(b"Q" * 100) + 50)
    with pytest.raises(StorageError, match=r"record 1 of 1 \(a 'run'\) does not match") as caught:
        opened(tmp_path / "data")
    assert str(path) in str(caught.value)
    assert caught.value.cause == "corrupt"


@pytest.mark.parametrize("name", [NAME, f"{NAME}-acked"])
def test_s27_a_missing_file_is_not_taken_for_a_new_database(
    store: SqliteStore, tmp_path: Path, name: str
) -> None:
    store.commit({b"a": b"1"})
    store.close()
    (tmp_path / "data" / name).unlink()
    with pytest.raises(StorageError, match="missing"):
        opened(tmp_path / "data")


def test_s27_a_log_without_its_database_is_refused(store: SqliteStore, tmp_path: Path) -> None:
    store.commit({b"a": b"1"})
    copy = crashed(tmp_path / "data", tmp_path / "copy")
    (copy / NAME).unlink()
    (copy / f"{NAME}-acked").unlink()
    with pytest.raises(StorageError, match="its write-ahead log is there"):
        opened(copy)


def test_s27_an_older_copy_of_the_database_is_refused(store: SqliteStore, tmp_path: Path) -> None:
    store.commit({b"a": b"1"})
    old = crashed(tmp_path / "data", tmp_path / "old")
    store.commit({b"a": b"2"})
    now = crashed(tmp_path / "data", tmp_path / "now")
    shutil.copyfile(now / f"{NAME}-acked", old / f"{NAME}-acked")
    with pytest.raises(StorageError, match="acknowledged commit 2 is lost"):
        opened(old)


def test_a_crash_during_creation_is_harmless(tmp_path: Path) -> None:
    opened(tmp_path / "data")[0].close()
    (tmp_path / "data" / NAME).unlink()
    assert held(tmp_path / "data") == {}


def test_a_later_version_is_refused_with_both_numbers(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / NAME, layout=Schema(3))
    store.load()
    store.close()
    before = files_of(tmp_path)
    with pytest.raises(
        StorageError,
        match=r"version 3, and this server knows versions up to 2: start the later version .*, or restore",
    ) as c:
        opened(tmp_path)
    assert c.value.cause == "newer"
    assert files_of(tmp_path) == before, "nothing was changed"
    later = SqliteStore(tmp_path / NAME, layout=Schema(3))
    assert later.load() == {}, "the later server starts on it as before"
    later.close()


@pytest.mark.parametrize("version", [0, 1, 2])
def test_a_version_too_old_to_migrate_is_refused_with_advice(tmp_path: Path, version: int) -> None:
    store = SqliteStore(tmp_path / NAME, layout=Schema(version))
    store.load()
    store.close()
    layout = Schema(5, {3: lambda records: {}, 4: lambda records: {}})
    store = SqliteStore(tmp_path / NAME, layout=layout)
    text = (
        f"schema version {version}, and this server can only migrate "
        "from version 3 or later to 5: start"
    )
    with pytest.raises(StorageError, match=text) as c:
        store.load()
    store.close()
    assert c.value.cause == "older"


def files_of(directory: Path) -> list[bytes]:
    """Skip the empty log and its index, which even a reader creates."""
    return [(directory / name).read_bytes() for name in (NAME, f"{NAME}-acked")]


def test_older_versions_are_migrated_in_one_commit(tmp_path: Path) -> None:
    store, _ = opened(tmp_path)
    store.commit({b"old/a": b"1", b"old/b": b"2"})
    store.close()

    def rename(records: dict[bytes, bytes]) -> Changes:
        gone = dict.fromkeys(records)
        return {**gone, **{key.replace(b"old", b"new"): value for key, value in records.items()}}

    layout = Schema(4, {2: rename, 3: lambda records: {b"count": b"%d" % len(records)}})
    for migrated in ((2, 4), None):
        store = SqliteStore(tmp_path / NAME, layout=layout)
        assert store.load() == {b"new/a": b"1", b"new/b": b"2", b"count": b"2"}
        assert store.migrated == migrated
        assert store._meta is not None
        assert (store._meta.schema, store._meta.number) == (4, 2), (
            "the migration is a single commit"
        )
        store.close()


def test_a_migration_may_delete_records_of_the_previous_one(tmp_path: Path) -> None:
    store, _ = opened(tmp_path)
    store.commit({b"a": b"1"})
    store.close()
    layout = Schema(
        5, {2: lambda r: {b"b": b"2", b"c": b"3"}, 3: lambda r: {b"b": None}, 4: lambda r: {b"c": b"4"}}
    )  # fmt: skip
    for _ in range(2):
        store = SqliteStore(tmp_path / NAME, layout=layout)
        assert store.load() == {b"a": b"1", b"c": b"4"}
        store.close()


def test_the_log_stays_bounded_without_tidying(
    store: SqliteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite, "_LOG_BYTES_MAX", 200_000)
    for number in range(200):
        store.commit({b"a": bytes([number]) * 5000})
    assert os.path.getsize(tmp_path / "data" / f"{NAME}-wal") < 400_000


def test_a_failed_checkpoint_does_not_fail_a_commit(
    store: SqliteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite, "_LOG_BYTES_MAX", 1)

    def failing(*_: object, **__: object) -> None:
        raise StorageError("no", "full")

    monkeypatch.setattr(Database, "checkpoint", failing)
    store.commit({b"a": b"1"})
    store.commit({b"b": b"2"})
    store.close()
    assert held(crashed(tmp_path / "data", tmp_path / "copy")) == {b"a": b"1", b"b": b"2"}


def test_state_that_is_moved_after_a_fault_is_locked_again(
    store: SqliteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_once(monkeypatch, AckedFile, "write", after=False)
    with pytest.raises(StorageError):
        store.commit({b"a": b"1"})
    shutil.copytree((tmp_path / "data").rename(tmp_path / "old"), tmp_path / "data")
    store.commit({b"a": b"1"})
    with pytest.raises(StorageError, match="in use by another server"):
        opened(tmp_path / "data")


def test_close_is_idempotent(store: SqliteStore) -> None:
    assert store.name == "sqlite"
    store.close()
    store.close()


def test_a_server_of_schema_1_refuses_state_that_this_one_has_loaded(tmp_path: Path) -> None:
    with closing(SqliteStore(tmp_path / NAME, layout=Schema(1))) as old:
        old.load()
        old.commit({b"a": b"1"})
    assert held(tmp_path) == {b"a": b"1"}
    old = SqliteStore(tmp_path / NAME, layout=Schema(1))
    with closing(old), pytest.raises(StorageError, match="versions up to 1"):
        old.load()


@pytest.mark.parametrize("step", ["start_writing", "end"])
def test_a_migration_without_room_goes_into_the_first_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def full(*_: object) -> None:
        raise StorageError("no space left", "full")

    with closing(SqliteStore(tmp_path / NAME, layout=Schema(1))) as old:
        old.load()
    layout = Schema(2, {1: lambda records: {b"a": b"1", b"b": b"1"}})
    with closing(SqliteStore(tmp_path / NAME, layout=layout)) as store:
        with monkeypatch.context() as patch:
            patch.setattr(Database, step, full)
            assert store.load() == {b"a": b"1", b"b": b"1"}
        assert store.full
        store.commit({b"b": b"2"})
        store.commit({b"c": b"3"})
    with closing(SqliteStore(tmp_path / NAME, layout=Schema(2))) as store:
        assert store.load() == {b"a": b"1", b"b": b"2", b"c": b"3"}


@pytest.mark.parametrize("name", ["", NAME, f"{NAME}-wal", f"{NAME}-acked"])
def test_nothing_is_committed_while_a_file_is_missing(
    store: SqliteStore, tmp_path: Path, name: str
) -> None:
    away = (tmp_path / "data" / name).rename(tmp_path / "away")
    with pytest.raises(StorageError, match="was removed or replaced"):
        store.commit({b"a": b"1"})
    away.rename(tmp_path / "data" / name)
    store.commit({b"a": b"2"})
    assert reopened(store) == {b"a": b"2"}


def test_a_store_whose_directory_was_removed_leaves_its_successor_alone(
    store: SqliteStore, tmp_path: Path
) -> None:
    shutil.rmtree(tmp_path / "data")
    with closing(opened(tmp_path / "data")[0]) as successor:
        for _ in range(2):
            with pytest.raises(StorageError, match="was removed or replaced"):
                store.commit({b"a": b"1"})
        store.close()
        successor.commit({b"b": b"2"})
    assert held(tmp_path / "data") == {b"b": b"2"}
