"""Reads small files that the user names, such as token files, for both server and client."""

import os
import stat

from rdzv_proto import auth
from rdzv_proto.auth import Token


def read(path: str | os.PathLike[str], bytes_max: int) -> tuple[bytes, int]:
    """Return up to `bytes_max` bytes of a file, and its mode. Only regular files are read."""
    # Without O_NONBLOCK, opening a FIFO would block forever.
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        mode = os.fstat(fd).st_mode
        return os.read(fd, bytes_max) if stat.S_ISREG(mode) else b"", mode
    finally:
        os.close(fd)


def read_tokens(path: str) -> list[Token]:
    """Read a token file. Raises OSError if it is unreadable, and ValueError if it is invalid."""
    content, mode = read(path, auth.FILE_BYTES_MAX + 1)
    return auth.read(content, mode, path)
