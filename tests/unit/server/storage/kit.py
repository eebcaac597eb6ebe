"""Helpers that open, copy and damage a SQLite store."""

import shutil
from pathlib import Path

from rdzv_server.storage.sqlite.store import SqliteStore

NAME = "rdzv.db"


def opened(directory: Path) -> tuple[SqliteStore, dict[bytes, bytes]]:
    """Return a loaded store and its records."""
    store = SqliteStore(directory / NAME)
    try:
        return store, store.load()
    except BaseException:
        store.close()
        raise


def held(directory: Path) -> dict[bytes, bytes]:
    """Return the records that a server would load."""
    store, records = opened(directory)
    store.close()
    return records


def crashed(source: Path, target: Path) -> Path:
    """Copy the files as a crash would leave them."""
    target.mkdir()
    for path in source.iterdir():
        if path.name in (NAME, f"{NAME}-wal", f"{NAME}-acked", f"{NAME}-snapshot"):
            shutil.copyfile(path, target / path.name)
    return target


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 4
    path.write_bytes(data)


def take_snapshot(store: SqliteStore) -> None:
    assert store._database is not None
    assert store._database._snapshotter is not None
    store._database._snapshotter.take()
