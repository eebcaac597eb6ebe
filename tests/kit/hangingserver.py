"""A server whose disk hangs while a file exists: `python -m tests.kit.hangingserver FILE FLAG …`.

Commits of SQLite hang then, and so does reading the token file or the log level file. A really frozen file system
would leave a process that nothing can kill if a test died.
"""

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from rdzv_proto import files
from rdzv_server.cli import main
from rdzv_server.storage.sqlite.store import Database


def command(switch: Path) -> list[str]:
    """The command that starts it."""
    return [sys.executable, "-m", __name__, str(switch)]


def _hanging(call: Callable[..., Any], switch: str) -> Callable[..., Any]:
    def hanging(*arguments: Any) -> Any:
        while os.path.exists(switch):
            time.sleep(0.02)
        return call(*arguments)

    return hanging


if __name__ == "__main__":
    path = sys.argv.pop(1)
    for owner, name in ((Database, "end"), (files, "read")):
        setattr(owner, name, _hanging(getattr(owner, name), path))
    main()
