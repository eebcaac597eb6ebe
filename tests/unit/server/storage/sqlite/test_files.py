"""Permissions, locks, durable writes, error texts and network file systems."""

import errno
import os
import sqlite3
import stat
from pathlib import Path
from unittest.mock import Mock

import pytest

from rdzv_server.storage.base import Cause, StorageError
from rdzv_server.storage.sqlite import files
from rdzv_server.storage.sqlite.files import Files, Lock


def mode(path: Path | str) -> int:
    return stat.S_IMODE(os.stat(path).st_mode)


def test_an_existing_directory_keeps_its_permissions(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a").chmod(0o750)
    files.prepare_directory(tmp_path / "a")
    assert mode(tmp_path / "a") == 0o750


def test_a_file_in_place_of_the_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"")
    with pytest.raises(StorageError, match="cannot create the data directory"):
        files.prepare_directory(tmp_path / "a")


def test_a_second_server_learns_the_pid_of_the_first(tmp_path: Path) -> None:
    lock = Lock(Files(tmp_path / "rdzv.db"))
    with pytest.raises(StorageError) as caught:
        Lock(Files(tmp_path / "rdzv.db"))
    assert caught.value.cause == "owned"
    assert f"{tmp_path}/rdzv.db is in use by another server (process {os.getpid()})" in str(
        caught.value
    )
    assert "\n" not in str(caught.value)
    lock.release()
    Lock(Files(tmp_path / "rdzv.db")).release()


def test_a_lock_file_without_a_pid_still_locks(tmp_path: Path) -> None:
    lock = Lock(Files(tmp_path / "rdzv.db"))
    (tmp_path / "rdzv.db-lock").write_bytes(b"?")
    with pytest.raises(StorageError, match="another server: stop"):
        Lock(Files(tmp_path / "rdzv.db"))
    lock.release()


def test_the_lock_is_released_even_if_a_child_has_a_copy(tmp_path: Path) -> None:
    lock = Lock(Files(tmp_path / "rdzv.db"))
    copy = os.dup(lock._fd)
    lock.release()
    Lock(Files(tmp_path / "rdzv.db")).release()
    os.close(copy)


def test_t20_files_are_closed_to_others_whatever_the_umask(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        lock = Lock(Files(tmp_path / "rdzv.db"))
        os.close(files.create(str(tmp_path / "new")))
    finally:
        os.umask(before)
    lock.release()
    assert mode(tmp_path / "rdzv.db-lock") == 0o600
    assert mode(tmp_path / "new") == 0o600
    (tmp_path / "open").write_bytes(b"")
    (tmp_path / "open").chmod(0o644)
    assert files.check(str(tmp_path / "open"))
    assert mode(tmp_path / "open") == 0o600


def test_t20_only_regular_files_are_accepted(tmp_path: Path) -> None:
    (tmp_path / "target").write_bytes(b"")
    (tmp_path / "link").symlink_to("target")
    (tmp_path / "rdzv.db-lock").symlink_to("target")
    with pytest.raises(StorageError, match="is a symbolic link"):
        files.check(str(tmp_path / "link"))
    with pytest.raises(StorageError, match="is a symbolic link"):
        Lock(Files(tmp_path / "rdzv.db"))
    with pytest.raises(StorageError, match="not a regular file"):
        files.check(str(tmp_path))
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(StorageError, match="not a regular file"):
        files.check(str(tmp_path / "pipe"))
    assert not files.check(str(tmp_path / "nothing"))


def test_t20_files_of_other_users_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a").write_bytes(b"")
    monkeypatch.setattr("os.geteuid", lambda: os.getuid() + 1)
    with pytest.raises(StorageError, match="belongs to user") as caught:
        files.check(str(tmp_path / "a"))
    assert caught.value.cause == "access"


def test_s28_settling_writes_every_byte_again_and_syncs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = os.urandom((2 << 20) + 5)
    path = tmp_path / "a"
    path.write_bytes(data)
    written: list[tuple[int, int]] = []
    synced: list[int] = []
    pwrite, fsync = os.pwrite, os.fsync

    def seen_write(fd: int, data: bytes, at: int) -> int:
        written.append((at, len(data)))
        return pwrite(fd, data, at)

    def seen_sync(fd: int) -> None:
        synced.append(fd)
        fsync(fd)

    monkeypatch.setattr("os.pwrite", seen_write)
    monkeypatch.setattr("os.fsync", seen_sync)
    files.settle(str(path))
    assert written == [(0, 1 << 20), (1 << 20, 1 << 20), (2 << 20, 5)]
    assert len(synced) == 1
    assert path.read_bytes() == data
    files.settle(str(tmp_path / "nothing"))


def test_s28_a_short_write_is_finished_or_raised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fd = files.create(str(tmp_path / "a"))
    pwrite = os.pwrite
    monkeypatch.setattr("os.pwrite", lambda fd, b, at: pwrite(fd, b[: (len(b) + 1) // 2], at))
    files.write_at(fd, b"a", 0)
    with pytest.raises(OSError, match="short write"):
        files.write_at(fd, b"abcdefgh", 0)
    os.close(fd)


def test_a_file_is_replaced_atomically(tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(b"old")
    (tmp_path / "a.tmp").write_bytes(b"left over")
    files.replace(str(path), b"new")
    assert path.read_bytes() == b"new"
    assert [entry.name for entry in tmp_path.iterdir()] == ["a"]


@pytest.mark.parametrize(
    ("number", "cause"),
    [
        (errno.ENOSPC, "full"),
        (errno.EDQUOT, "full"),
        (errno.EIO, "io"),
        (errno.EROFS, "access"),
        (errno.EACCES, "access"),
        (errno.EMFILE, "io"),
    ],
)
def test_os_errors_are_classified(number: int, cause: Cause, tmp_path: Path) -> None:
    error = files.translate(OSError(number, "so it is"), str(tmp_path / "a.db"), "write it")
    assert error.cause == cause
    assert str(error).startswith(f"{tmp_path}/a.db: cannot write it: so it is: ")
    assert ("mount it for writing" in str(error)) == (number == errno.EROFS)


def failure(code: int) -> sqlite3.Error:
    error = sqlite3.OperationalError("some text")
    error.sqlite_errorcode = code
    return error


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (failure(sqlite3.SQLITE_FULL), "full"),
        (failure(sqlite3.SQLITE_IOERR), "io"),
        (failure(sqlite3.SQLITE_IOERR_FSYNC), "io"),
        (failure(sqlite3.SQLITE_CORRUPT), "corrupt"),
        (failure(sqlite3.SQLITE_NOTADB), "corrupt"),
        (failure(sqlite3.SQLITE_BUSY), "busy"),
        (failure(sqlite3.SQLITE_READONLY), "access"),
        (failure(sqlite3.SQLITE_CANTOPEN), "access"),
        (failure(sqlite3.SQLITE_ERROR), "corrupt"),
        (sqlite3.OperationalError("Could not decode to UTF-8"), "corrupt"),
    ],
)
def test_sqlite_errors_are_classified_by_their_code(
    error: sqlite3.Error, cause: Cause, tmp_path: Path
) -> None:
    assert files.translate(error, str(tmp_path / "a.db"), "read it").cause == cause


def test_an_io_error_on_a_full_disk_counts_as_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Nothing:
        f_bavail = 0

    monkeypatch.setattr("os.statvfs", lambda _: Nothing())
    error = files.translate(failure(sqlite3.SQLITE_IOERR), str(tmp_path / "a"), "open")
    assert error.cause == "full"


@pytest.mark.parametrize(
    ("number", "cause"), [(errno.ENOSPC, "full"), (errno.EDQUOT, "full"), (errno.EIO, "io")]
)
def test_a_disk_that_still_counts_free_blocks_may_be_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, cause: Cause
) -> None:
    for call in ("os.pwrite", "os.ftruncate"):
        monkeypatch.setattr(call, Mock(side_effect=OSError(number, os.strerror(number))))
    error = files.translate(failure(sqlite3.SQLITE_IOERR), str(tmp_path / "a"), "open")
    assert error.cause == cause
    assert not list(tmp_path.iterdir())
    Lock(Files(tmp_path / "a")).release()


def test_damage_is_reported_with_advice() -> None:
    assert "rdzv-server --repair" in str(files.corrupt("a.db", "it is damaged"))
    assert files.lost("a.db", "2 acknowledged commits are lost").cause == "lost"


MOUNTS = """\
22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw
30 22 0:40 / /data rw shared:2 - nfs4 server:/export rw,vers=4.2
31 30 254:1 / /data/local rw - xfs /dev/vdb rw
32 22 0:41 / /with\\040blank rw - cifs //server/share rw
33 22 0:42 / /twice rw - ext4 /dev/vdc rw
34 22 0:43 / /twice rw master:3 - fuse.sshfs user@host: rw
not a line of a mount
"""


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/var/lib/rdzv", "ext4"),
        ("/data", "nfs4"),
        ("/data/a/b", "nfs4"),
        ("/data/local/a", "xfs"),
        ("/database", "ext4"),
        ("/with blank/a", "cifs"),
        ("/twice/a", "fuse.sshfs"),
    ],
)
def test_the_nearest_and_latest_mount_wins(path: str, kind: str) -> None:
    assert files.file_system(Path(path), MOUNTS) == kind


@pytest.mark.parametrize(
    "kind", ["nfs", "nfs4", "cifs", "smb3", "lustre", "gpfs", "ceph", "9p", "fuse.sshfs", "fuse"]
)
def test_network_file_systems_are_known(kind: str) -> None:
    assert files.is_network(kind)


@pytest.mark.parametrize("kind", ["ext4", "xfs", "btrfs", "tmpfs", "overlay", "zfs", "fuseblk"])
def test_local_file_systems_are_accepted(kind: str) -> None:
    assert not files.is_network(kind)


def test_the_refusal_gives_the_reason_and_the_override(tmp_path: Path) -> None:
    table = tmp_path / "mountinfo"
    table.write_text(f"30 22 0:40 / {tmp_path.resolve()} rw - nfs4 server:/export rw\n")
    with pytest.raises(StorageError) as caught:
        files.refuse_network(tmp_path, table)
    assert caught.value.cause == "network"
    for word in (str(tmp_path), "nfs4", "shared memory", "--force-network-fs", "--state memory"):
        assert word in str(caught.value)


def test_an_unknown_file_system_is_accepted(tmp_path: Path) -> None:
    files.refuse_network(tmp_path, tmp_path / "none")
    files.refuse_network(tmp_path)
