"""One open database, and the files that it leaves behind."""

from pathlib import Path

import pytest

from rdzv_server.storage.base import StorageError
from rdzv_server.storage.sqlite import files, integrity, schema
from rdzv_server.storage.sqlite.files import Files
from rdzv_server.storage.sqlite.integrity import Meta
from rdzv_server.storage.sqlite.store import Database


@pytest.fixture
def paths(tmp_path: Path) -> Files:
    found = Files(tmp_path / "rdzv.db")
    meta = schema.create(found, found.database, 1, ())
    files.replace(found.acked, integrity.acked_content(meta))
    return found


def opened(paths: Files) -> tuple[Database, Meta]:
    database = Database(paths)
    meta = database.read_meta()
    database.read_records(meta)
    database.start_writing(meta)
    return database, meta


def commit(database: Database, before: Meta, key: bytes, value: bytes) -> Meta:
    after = database.begin(before, {key: value}, 1)
    database.end(after)
    return after


def content(tmp_path: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in tmp_path.iterdir() if not path.match("*-shm")}


def test_s28_abandoned_files_stay_as_they_are(paths: Files, tmp_path: Path) -> None:
    database, meta = opened(paths)
    meta = commit(database, meta, b"a", b"1")
    before = content(tmp_path)
    assert before["rdzv.db-wal"]
    database.begin(meta, {b"b": b"2"}, 1)
    database.abandon()
    after = content(tmp_path)
    assert after == before
    database, meta = opened(paths)
    assert database.read_records(meta) == {b"a": b"1"}
    database.abandon()
    database.abandon()


def test_a_clean_close_leaves_no_log(paths: Files, tmp_path: Path) -> None:
    database, meta = opened(paths)
    commit(database, meta, b"a", b"1")
    database.close()
    assert sorted(content(tmp_path)) == ["rdzv.db", "rdzv.db-acked"]
    assert not Path(paths.shm).exists()


def test_the_log_restarts_after_a_checkpoint(paths: Files) -> None:
    database, meta = opened(paths)
    sizes = []
    for number in range(40):
        meta = commit(database, meta, b"a", b"%d" % number)
        database.checkpoint()
        sizes.append(Path(paths.wal).stat().st_size)
    assert max(sizes) == sizes[0]
    database.close()


def test_a_refusal_changes_nothing(paths: Files, tmp_path: Path) -> None:
    database, meta = opened(paths)
    for number in range(5):
        meta = commit(database, meta, b"a", b"%d" % number)
    database.abandon()
    data = bytearray(Path(paths.wal).read_bytes())
    data[14_000] ^= 1
    Path(paths.wal).write_bytes(data)
    before = content(tmp_path)
    database = Database(paths)
    with pytest.raises(StorageError, match=r"4 acknowledged commits, 2 to 5, are lost"):
        database.read_meta()
    database.abandon()
    assert content(tmp_path) == before


def test_a_missing_database_counts_as_lost(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="it is missing"):
        Database(Files(tmp_path / "rdzv.db"))


def test_a_file_of_another_format_is_refused(paths: Files) -> None:
    Path(paths.database).write_bytes(b"x" * 8192)
    with pytest.raises(StorageError, match="file is not a database") as caught:
        Database(paths)
    assert caught.value.cause == "corrupt"


def test_writing_begins_only_on_verified_state(paths: Files) -> None:
    database, meta = opened(paths)
    commit(database, meta, b"a", b"1")
    database.abandon()
    database = Database(paths)
    with pytest.raises(StorageError, match="while the server started"):
        database.start_writing(meta)
    database.abandon()
