"""A log shipper that can hang or die. It copies a named pipe to a file."""

import fcntl
import os
import signal
import subprocess
from pathlib import Path

from tests.kit.processes import MARKER

PIPE_BYTES = 4096
"""This is the smallest size that a pipe can have. Twenty lines fill it."""


class Shipper:
    """Start a server with `prefix`, and its stderr goes through this process to the file `log`."""

    def __init__(self, log: Path, marker: str) -> None:
        self._log, self._marker = log, marker
        self._pipe = log.with_suffix(".pipe")
        os.mkfifo(self._pipe)
        self.prefix = ("sh", "-c", 'exec "$@" 2>"$0"', str(self._pipe))
        self.start()

    def start(self) -> None:
        # The shipper also holds the write end, so it outlives a restart of the server.
        with open(self._pipe, "r+b", buffering=0) as pipe, open(self._log, "ab") as log:
            fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
            environment = os.environ | {MARKER: self._marker}
            self._process = subprocess.Popen(["cat"], stdin=pipe, stdout=log, env=environment)

    def pause(self) -> None:
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait(10)

    def close(self) -> None:
        self.kill()
        self._pipe.unlink()
