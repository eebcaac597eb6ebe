"""The files of a database: names, permissions, the lock, syncing, and errors for operators."""

import contextlib
import errno
import fcntl
import os
import re
import sqlite3
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

from rdzv_server.storage.base import Cause, StorageError

FILE_MODE = 0o600
DIRECTORY_MODE = 0o700

_CHUNK = 1 << 20
_PID_BYTES_MAX = 20

_ROOM_BYTES = 256 << 10
"""A disk without this much room is full. An empty log needs far less."""

REPAIR = "restore a backup into an empty folder, or run `rdzv-server --repair`"

_ERRNOS: dict[int, Cause] = {
    errno.ENOSPC: "full",
    errno.EDQUOT: "full",
    errno.EACCES: "access",
    errno.EPERM: "access",
    errno.EROFS: "access",
    errno.ELOOP: "access",
    errno.EEXIST: "access",
    errno.ENOTDIR: "access",
}

_CODES: dict[int, Cause] = {
    sqlite3.SQLITE_PERM: "access",
    sqlite3.SQLITE_BUSY: "busy",
    sqlite3.SQLITE_LOCKED: "busy",
    sqlite3.SQLITE_READONLY: "access",
    sqlite3.SQLITE_IOERR: "io",
    sqlite3.SQLITE_CORRUPT: "corrupt",
    sqlite3.SQLITE_FULL: "full",
    sqlite3.SQLITE_CANTOPEN: "access",
    sqlite3.SQLITE_NOTADB: "corrupt",
}


_ADVICE: dict[Cause, str] = {
    "full": "make room and try again; a running server does that by itself",
    "io": "check the disk quota, and the kernel log for disk errors; a running server retries. "
    "If a sector is bad, run `rdzv-server --repair`",
    "corrupt": REPAIR,
    "busy": "stop the other program that has the file open (`fuser` names it)",
    "access": "the server's user must own the files and be able to write to their directory",
}

_READ_ONLY = (
    "mount it for writing, also in the server's unit or container. "
    "If it was writable before, check the kernel log for disk errors"
)


def translate(error: sqlite3.Error | OSError, path: str, doing: str) -> StorageError:
    """Return an error with advice for the operator. `doing` completes "cannot ..."."""
    if isinstance(error, OSError):
        cause = _ERRNOS.get(error.errno or 0, "io")
        why = "is a symbolic link" if error.errno == errno.ELOOP else error.strerror or str(error)
    else:
        cause = _of_sqlite(error)
        why = str(error)
    if (cause == "io" or "unable to open" in why) and no_room(path):
        cause = "full"
    is_read_only = isinstance(error, OSError) and error.errno == errno.EROFS
    advice = _READ_ONLY if is_read_only else _ADVICE[cause]
    return StorageError(f"{path}: cannot {doing}: {why}: {advice}", cause)


def corrupt(path: str, what: str) -> StorageError:
    return StorageError(f"{path}: {what}: {REPAIR}", "corrupt")


def lost(path: str, what: str) -> StorageError:
    return StorageError(f"{path}: {what}: {REPAIR}", "lost")


def _of_sqlite(error: sqlite3.Error) -> Cause:
    # Other codes mean that a statement does not fit the tables, so the tables are damaged. The same
    # goes for an error without a code, which Python raises for a text that it cannot decode.
    return _CODES.get(getattr(error, "sqlite_errorcode", 0) & 0xFF, "corrupt")


def no_room(path: str) -> bool:
    """SQLite reports a lack of blocks or inodes as an I/O error, or as a file it cannot open.

    Only a try shows it for certain. A full XFS still counts free blocks, and so does a quota.
    """
    directory = os.path.dirname(path) or "."
    try:
        disk = os.statvfs(directory)
        if disk.f_bavail == 0 or disk.f_favail == 0 < disk.f_files:
            return True
        with tempfile.TemporaryFile(dir=directory, buffering=0) as trial:
            write_at(trial.fileno(), bytes(_ROOM_BYTES), 0)
    except OSError as error:
        return _ERRNOS.get(error.errno or 0) == "full"
    return False


_NETWORK = frozenset(
    [
        "9p",
        "afs",
        "beegfs",
        "ceph",
        "cifs",
        "coda",
        "gfs2",
        "glusterfs",
        "gpfs",
        "lustre",
        "ncpfs",
        "nfs",
        "nfs4",
        "ocfs2",
        "orangefs",
        "panfs",
        "smb3",
        "smbfs",
        "virtiofs",
        "wekafs",
    ]
)
"""These are shared with another kernel, where our locks and shared memory may not apply."""

_LOCAL_FUSE = frozenset({"fuseblk", "fuse.fuse-overlayfs", "fuse.ntfs-3g", "fuse.lxcfs"})
"""The FUSE file systems that use a local disk. Most others do not (sshfs, s3fs)."""


def file_system(path: Path, mounts: str) -> str:
    """Return the file system type of a resolved path, given the text of mountinfo."""
    best, found = -1, "unknown"
    for line in mounts.splitlines():
        before, _, after = line.partition(" - ")
        fields = before.split(" ")
        if len(fields) < 5 or not after:
            continue
        point = Path(_unescape(fields[4]))
        # A later mount at the same point hides an earlier one.
        if len(point.parts) >= best and (path == point or point in path.parents):
            best, found = len(point.parts), after.split(" ", 1)[0]
    return found


def is_network(kind: str) -> bool:
    return kind in _NETWORK or (kind.startswith("fuse") and kind not in _LOCAL_FUSE)


def refuse_network(directory: Path, mountinfo: Path = Path("/proc/self/mountinfo")) -> None:
    """Raise `StorageError` if the directory is known to be on a network file system."""
    try:
        mounts = mountinfo.read_text(errors="surrogateescape")
    except OSError:
        return
    kind = file_system(Path(os.path.realpath(directory)), mounts)
    if is_network(kind):
        raise StorageError(
            f"{directory} is on a network file system ({kind}): SQLite's write-ahead log needs "
            "shared memory and locks that may not work there, which can lose data. Use a "
            "directory on a local disk (`--data-dir`), `--state memory`, or risk it with "
            "`--force-network-fs`",
            "network",
        )


def _unescape(text: str) -> str:
    """mountinfo writes blanks, tabs, newlines and backslashes as octal numbers."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), text)


class Files:
    """The names of all files that belong to one database."""

    def __init__(self, path: Path) -> None:
        self.database = str(path)
        self.directory = path.parent
        self.wal = f"{path}-wal"
        self.shm = f"{path}-shm"
        self.acked = f"{path}-acked"
        self.lock = f"{path}-lock"
        self.new = f"{path}-new"
        self.repaired = f"{path}-repaired"
        self.snapshot = f"{path}-snapshot"

    @property
    def leftovers(self) -> list[str]:
        """The files that an interrupted creation can leave behind."""
        tails = ("", "-journal", "-wal", "-shm")
        return [*(self.new + tail for tail in tails), temporary(self.acked)]

    @property
    def kept(self) -> list[str]:
        """The files that hold state. SQLite rebuilds the shared memory file."""
        return [self.wal, self.acked, self.snapshot, self.database]


class Lock:
    """The exclusive right to use a database. The kernel releases it when the process ends."""

    def __init__(self, files: Files) -> None:
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
        if os.path.isdir(files.database):
            check(files.database)  # refuse it before a lock file appears next to it
        try:
            self._fd = os.open(files.lock, flags, FILE_MODE)
        except OSError as error:
            raise translate(error, files.lock, "open the lock file") from None
        try:
            _own(self._fd, files.lock)
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # The pid only improves an error message, so a full disk must not stop the start.
            with contextlib.suppress(OSError):
                os.ftruncate(self._fd, 0)
                os.pwrite(self._fd, b"%d\n" % os.getpid(), 0)
        except StorageError:
            os.close(self._fd)
            raise
        except OSError as error:
            refusal = self._refusal(files, error)
            os.close(self._fd)
            raise refusal from None

    def guards(self, files: Files) -> bool:
        """Return whether another server would still try to lock this very file."""
        try:
            return os.path.samestat(os.fstat(self._fd), os.stat(files.lock))
        except OSError:
            return False

    def release(self) -> None:
        """Unlock, but keep the file: otherwise two servers could lock two files of one name."""
        # Closing is not enough: a child that is being started has a copy of the descriptor.
        with contextlib.suppress(OSError):
            fcntl.flock(self._fd, fcntl.LOCK_UN)
        os.close(self._fd)

    def _refusal(self, files: Files, error: OSError) -> StorageError:
        if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
            return translate(error, files.lock, "lock the database")
        owner = ""
        with contextlib.suppress(OSError, ValueError):
            owner = f" (process {int(os.pread(self._fd, _PID_BYTES_MAX, 0))})"
        return StorageError(
            f"{files.database} is in use by another server{owner}: stop that one, or use another "
            "directory",
            "owned",
        )


def prepare_directory(directory: Path) -> None:
    """Create the directory if needed. An existing one keeps its permissions."""
    try:
        if not directory.is_dir():
            directory.parent.mkdir(parents=True, exist_ok=True)
            directory.mkdir(DIRECTORY_MODE)
            os.chmod(directory, DIRECTORY_MODE)
            sync_directory(directory.parent)
    except OSError as error:
        raise translate(error, str(directory), "create the data directory") from None


def check(path: str) -> bool:
    """Return whether the file exists, and make it private.

    Raises `StorageError` unless it is a regular file of this user. Never call it while SQLite has
    the file open: closing any descriptor of a file drops all the process's locks on it.
    """
    try:
        # Without O_NONBLOCK, a named pipe would block the server forever.
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError:
        return False
    except OSError as error:
        raise translate(error, path, "open it") from None
    try:
        _own(fd, path)
    finally:
        os.close(fd)
    return True


def check_readable(path: str) -> None:
    """Raise `StorageError` if a sector of this file, if it exists, cannot be read."""
    try:
        with open(path, "rb") as file:
            while file.read(_CHUNK):
                pass
    except FileNotFoundError:
        return
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise StorageError(
            f"{path}: the disk cannot read all of it, so nothing was changed. Copy each file of "
            "the folder with `dd conv=noerror,sync bs=512` or `ddrescue`, and repair that copy",
            "io",
        ) from None


def looks_empty(path: str) -> bool:
    """Return whether SQLite sees no content in a file. It deletes the log of such a database."""
    return not os.path.exists(path) or os.path.getsize(path) <= 1  # It counts one byte as none.


@contextlib.contextmanager
def keeping(wal: str) -> Iterator[None]:
    """Put the log back if SQLite deletes it. A hard link holds it, because that needs no room."""
    link = temporary(wal)
    if os.path.exists(wal):
        with contextlib.suppress(OSError):  # A file system without hard links must still work.
            remove([link])  # After a crash it may hold an older log.
            os.link(wal, link)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):  # The link then stays, so nothing is lost.
            if not os.path.exists(wal):
                os.rename(link, wal)
            remove([link])


def settle(path: str) -> None:
    """Make a file durable by writing the same bytes again.

    After a failed fsync, the kernel marks pages as clean although the disk never got them. They
    read back correctly, but no later fsync writes them. This can also have happened just before a
    crash.
    """
    try:
        fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
    except FileNotFoundError:
        return
    except OSError as error:
        raise translate(error, path, "open it") from None
    try:
        at = 0
        while chunk := os.pread(fd, _CHUNK, at):
            write_at(fd, chunk, at)
            at += len(chunk)
        os.fsync(fd)
    except OSError as error:
        raise translate(error, path, "write it") from None
    finally:
        os.close(fd)


def write_at(fd: int, data: bytes, at: int) -> None:
    written = os.pwrite(fd, data, at)
    if written != len(data):
        # The kernel reports the reason only when it writes nothing at all.
        written += os.pwrite(fd, data[written:], at + written)
    if written != len(data):
        raise OSError(errno.EIO, "short write")


def replace(path: str, data: bytes) -> None:
    """Replace a file atomically. The caller syncs the directory."""
    new = temporary(path)
    with contextlib.suppress(FileNotFoundError):
        os.unlink(new)
    fd = create(new)
    try:
        write_at(fd, data, 0)
        os.fsync(fd)
    finally:
        os.close(fd)
    os.rename(new, path)


def create(path: str) -> int:
    """Create a new private file, whatever the umask is."""
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    fd = os.open(path, flags, FILE_MODE)
    os.fchmod(fd, FILE_MODE)
    return fd


def sync(path: str) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def sync_directory(directory: Path) -> None:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def remove(paths: list[str]) -> None:
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)


def temporary(path: str) -> str:
    return f"{path}.tmp"


def _own(fd: int, path: str) -> None:
    status = os.fstat(fd)
    if stat.S_ISDIR(status.st_mode):
        text = "is a directory, not a regular file: name a directory with `--data-dir`"
        raise StorageError(f"{path} {text}", "access")
    if not stat.S_ISREG(status.st_mode):
        raise StorageError(f"{path} is not a regular file: remove it", "access")
    if status.st_uid != os.geteuid():
        raise StorageError(
            f"{path} belongs to user {status.st_uid}, and the server runs as {os.geteuid()}: run "
            "it as that user, or change the owner of the files",
            "access",
        )
    if stat.S_IMODE(status.st_mode) != FILE_MODE:
        os.fchmod(fd, FILE_MODE)
