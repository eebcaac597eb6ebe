"""Reading a small file that somebody named: never more of it than it may hold, and never held up by it.

Reading a token file: the one place, for both sides.
"""

import os
import stat

from rdzv_proto import auth
from rdzv_proto.auth import Token


def read(path: str | os.PathLike[str], bytes_max: int) -> tuple[bytes, int]:
    """What a file holds, and its mode as `fstat` tells it. What is no ordinary file is not read.

    Args:
        path: of the file.
        bytes_max: that are read at most.

    Raises:
        OSError: it cannot be read.
    """
    # Without O_NONBLOCK a FIFO of that name would hold this process for ever.
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        mode = os.fstat(fd).st_mode
        return os.read(fd, bytes_max) if stat.S_ISREG(mode) else b"", mode
    finally:
        os.close(fd)


def load(path: str) -> list[Token]:
    """The tokens of a file.

    Raises:
        OSError: it cannot be read.
        ValueError: as `auth.read`.
    """
    content, mode = read(path, auth.FILE_BYTES_MAX + 1)
    return auth.read(content, mode, path)
