"""Passes the agent's settings to its workers, so that `Client.from_env()` works in them."""

import contextlib
import fcntl
import fnmatch
import os
import socket
import stat
import tempfile
import threading
import zlib

from rdzv import children, endpoint, worker
from rdzv.blocking import Client, Generation
from rdzv.torch.inprocess import channel

_agent = threading.local()

_exporting: set[WorkerExport] = set()
_users_own: dict[str, str | None] = {}
"""The settings that the process had before its first agent. A later launch must get those."""


def _own_variables() -> dict[str, str]:
    """Agents in several threads share one environment. A child gets those of its own thread."""
    return dict(_agent.variables) if getattr(_agent, "pid", None) == os.getpid() else {}


class WorkerExport:
    """The environment variables and the token file for one agent's workers.

    All variables are created before the client connects, and later only their values change. Adding
    a variable can move the environment while another thread reads it (see `Engine.start`).

    The file is created once and rewritten for each generation. The agent holds a lock on it, so the
    user's next agent can remove the files of agents that were killed. If /tmp is cleaned, running
    workers read the file through the agent's descriptor (on Linux), and the next generation gets a
    new file.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self.variables: dict[str, str] = {}
        _agent.pid, _agent.variables = os.getpid(), self.variables
        folder = _folder()
        _sweep(folder)
        self._create_file(folder)
        self._removed = False
        children.pass_on("agent", _own_variables)
        for name in (endpoint.VARIABLE, *client.credentials.environment()):
            _users_own.setdefault(name, os.environ.get(name))
        _exporting.add(self)
        self.set(
            {
                endpoint.VARIABLE: endpoint.show(client._engine.endpoints),
                worker.RUN: client.options.run,
                worker.NODE_ID: client.options.node_id,
                worker.FENCE: "",  # not in a generation yet
                worker.LEASE: "",
                worker.RECONNECT: str(client.options.reconnect_s),
                channel.VARIABLE: "",
            }
        )
        # Workers use exactly the agent's credentials, even if the environment had others.
        for name, value in client.credentials.environment().items():
            if value:
                self.set({name: value})
            else:
                os.environ.pop(name, None)

    def set(self, variables: dict[str, str]) -> None:
        """Change these variables, and take the others back from any agent in another thread."""
        self.variables.update(variables)
        os.environ.update(self.variables)

    def publish(self, generation: Generation) -> None:
        """Let the workers of this generation attach to it."""
        if self._removed:
            return  # the agent is ending
        lease_ms = round(self._client._engine.lease_s * 1000)
        self.set({worker.FENCE: str(generation.fence), worker.LEASE: str(lease_ms)})
        if not os.path.exists(self._path):
            with contextlib.suppress(OSError):  # the old descriptor still works
                old = self._file
                self._create_file(_folder())
                os.close(old)
        text = worker.token_text(generation.fence, generation.worker_token)
        size = os.pwrite(self._file, text, 0)
        if os.fstat(self._file).st_size > size:
            os.ftruncate(self._file, size)

    def withdraw(self) -> None:
        """Tell a worker that has outlived its restart that its generation is over."""
        if not self._removed:  # The file keeps its block, because the disk may be full by now.
            with contextlib.suppress(OSError):  # On NFS, a removed file's descriptor is useless.
                os.pwrite(self._file, b" " * os.fstat(self._file).st_size, 0)

    def _create_file(self, folder: str) -> None:
        self._file, self._path = _locked_file(folder)
        link = f"/proc/{os.getpid()}/fd/{self._file}"
        self.set({worker.TOKEN_FILE: self._path, worker.TOKEN_LINK: link})

    def remove(self) -> None:
        if not self._removed:
            self._removed = True
            vars(_agent).clear()
            if os.environ.get(channel.VARIABLE) == self.variables[channel.VARIABLE]:
                os.environ[channel.VARIABLE] = ""  # This process may live on, and is no worker.
            _exporting.discard(self)
            if not _exporting:
                _restore_settings()
            with contextlib.suppress(OSError):
                os.unlink(self._path)
            with contextlib.suppress(OSError):
                os.close(self._file)


def _restore_settings() -> None:
    while _users_own:
        name, value = _users_own.popitem()
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def _folder() -> str:
    """Return this user's private folder, or a new one if another user has taken its name."""
    path = os.path.join(tempfile.gettempdir(), f"rdzv-{os.getuid()}")
    with contextlib.suppress(OSError):
        os.mkdir(path, 0o700)
    with contextlib.suppress(OSError):  # Nobody else may even look at a user's FUSE mount.
        found = os.lstat(path)
        private = stat.S_ISDIR(found.st_mode) and not stat.S_IMODE(found.st_mode) & 0o077
        if private and found.st_uid == os.getuid():
            return path
    return tempfile.mkdtemp(prefix="rdzv-")


def _prefix() -> str:
    """Hosts may share the folder without seeing each other's locks, so each sweeps only its own."""
    return f"worker-token-{zlib.crc32(os.fsencode(socket.gethostname())):08x}-"


def _locked_file(folder: str) -> tuple[int, str]:
    """Create and lock a private file. Retry if another agent removes it before the lock."""
    while True:
        file, path = tempfile.mkstemp(prefix=_prefix(), dir=folder)
        with contextlib.suppress(OSError):  # Without locks, as on some Lustre mounts, none sweeps.
            fcntl.flock(file, fcntl.LOCK_EX)
        if os.path.exists(path):
            _take_a_block(file, path)
            return file, path
        os.close(file)


def _take_a_block(file: int, path: str) -> None:
    """A spare first writes its token when the job needs it, and the disk may be full by then."""
    try:
        os.pwrite(file, b" ", 0)
    except OSError as error:
        os.close(file)
        with contextlib.suppress(OSError):
            os.unlink(path)
        text = f"{error.strerror}. rdzv needs one small file there, so make room or set TMPDIR"
        raise OSError(error.errno, text, os.path.dirname(path)) from None


def _sweep(folder: str) -> None:
    """Remove the files of agents that were killed. Those files are no longer locked."""
    for name in fnmatch.filter(os.listdir(folder), f"{_prefix()}*"):
        path = os.path.join(folder, name)
        with contextlib.suppress(OSError):
            file = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                os.unlink(path)
            finally:
                os.close(file)
