"""The real server, on a disk that can hang."""

import os
import sys
import time
from collections.abc import Callable
from typing import Any

from rdzv_proto import files
from rdzv_server import cli
from rdzv_server.storage.sqlite.store import Database


def main(*flags: str, switch: str) -> None:
    """Make SQLite commits and reads of small files hang while the file `switch` exists.

    Really freezing a file system would leave an unkillable process behind if the test died.
    """

    def hanging(call: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*arguments: Any) -> Any:
            while os.path.exists(switch):
                time.sleep(0.02)
            return call(*arguments)

        return wrapper

    for owner, name in ((Database, "end"), (files, "read")):
        setattr(owner, name, hanging(getattr(owner, name)))
    sys.argv[1:] = flags
    cli.main()
