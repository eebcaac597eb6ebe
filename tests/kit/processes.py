"""Starts, watches and kills child processes.

Every process of a test has a marker in its environment, so even orphans can be found and killed.
"""

import contextlib
import ctypes
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.kit import roles
from tests.kit.wait import TIMEOUT_S, until

MARKER = "RDZV_TEST_MARKER"
ROOT = Path(__file__).parents[2]
SCRIPTS = Path(sys.executable).parent

Event = dict[str, Any]


def marked(value: str, variable: str = MARKER) -> list[int]:
    """Return the pids of all processes that have `variable=value` in their environment."""
    wanted = f"{variable}={value}".encode()
    found = []
    for entry in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError), open(f"/proc/{entry}/environ", "rb") as file:
            if wanted in file.read().split(b"\0"):
                found.append(int(entry))
    return found


def alive(pid: int) -> bool:
    """Return True if the process exists and is not a zombie."""
    return _state(Path(f"/proc/{pid}")) not in "ZX"


def _state(task: Path) -> str:
    """Return the kernel's letter for the state of a process or thread, or X if it is gone."""
    try:
        return (task / "stat").read_text().rsplit(")", 1)[1].split()[0]
    except OSError:
        return "X"


def send(pid: int, number: int) -> None:
    """Send a signal. Wait for SIGSTOP, since all threads serve until one has taken it."""

    def has_stopped() -> bool:
        return all(_state(one) in "TtZX" for one in Path(f"/proc/{pid}/task").glob("*"))

    os.kill(pid, number)
    if number == signal.SIGSTOP:
        until(has_stopped, TIMEOUT_S, f"process {pid} has stopped")


def kill(pid: int, number: int = signal.SIGKILL) -> None:
    with contextlib.suppress(ProcessLookupError):
        send(pid, number)


def kill_marked(value: str, variable: str = MARKER) -> None:
    while found := [pid for pid in marked(value, variable) if alive(pid) and pid != os.getpid()]:
        for pid in found:
            kill(pid)


def execute(
    *command: str, timeout_s: float = TIMEOUT_S, **environment: Any
) -> subprocess.CompletedProcess[str]:
    """Run a command to its end and capture its output."""
    env = os.environ | environment
    return subprocess.run(
        command, capture_output=True, text=True, timeout=timeout_s, check=False, env=env
    )


class Process:
    """A child process whose log and events are files in `folder`.

    With a `fork_server`, the command must be that of a role, and the process takes no commands.
    """

    def __init__(
        self,
        folder: Path,
        marker: str,
        name: str,
        command: Sequence[str],
        environment: Mapping[str, str] | None = None,
        fork_server: ForkServer | None = None,
    ) -> None:
        self.name = name
        self.log_path = folder / f"{name}-{os.urandom(3).hex()}.log"
        self.events_path = self.log_path.with_suffix(".jsonl")
        self.events_path.touch()
        self._events: list[Event] = []
        self._bytes_read = 0
        self._lock = threading.Lock()
        self._popen: subprocess.Popen[bytes] | None = None
        env = {
            MARKER: marker,
            roles.EVENTS: str(self.events_path),
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), os.getenv("PYTHONPATH")])),
            **(environment or {}),
        }
        with open(self.log_path, "a") as log:
            if fork_server is None:
                self._popen = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=log, stderr=log, env=os.environ | env
                )
            else:
                fork_server.fork(command, os.environ | env, self.log_path)
        self.pid: int = self._popen.pid if self._popen else self.wait_for("forked")["pid"]

    @property
    def log(self) -> str:
        return self.log_path.read_text()

    @property
    def code(self) -> int | None:
        """The exit code, or None while the process runs. It is negative after a signal."""
        if self._popen is not None:
            return self._popen.poll()
        return next((event["code"] for event in self.events("reaped")), None)

    def events(self, *kinds: str) -> list[Event]:
        """Return the events reported so far, or only those of the given kinds."""
        with self._lock, open(self.events_path, "rb") as file:
            file.seek(self._bytes_read)
            for line in file.read().split(b"\n")[:-1]:
                self._bytes_read += len(line) + 1
                self._events.append(json.loads(line))
        return [event for event in self._events if not kinds or event["event"] in kinds]

    def last(self, kind: str) -> Event:
        """Return the newest event of a kind. It is empty if there is none."""
        return next(reversed(self.events(kind)), {})

    def wait_for(self, kind: str, timeout_s: float = TIMEOUT_S, count: int = 1) -> Event:
        """Wait for event number `count` of a kind, and return it."""

        def reported() -> list[Event]:
            running, events = self.code is None, self.events(kind)[count - 1 :]
            assert events or running, self.describe(f"exited before it reported {kind}")
            return events

        return until(reported, timeout_s, lambda: self.describe(f"reports {kind}"))[0]

    def wait(self, timeout_s: float = TIMEOUT_S) -> int:
        until(lambda: self.code is not None, timeout_s, lambda: self.describe("exits"))
        assert self.code is not None
        return self.code

    def error(self, timeout_s: float = TIMEOUT_S) -> str:
        """Wait for exit code 1, and return the last line of the log."""
        assert self.wait(timeout_s) == 1, self.log
        return self.log.rstrip().splitlines()[-1]

    def logs(self, text: str, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until the log contains a text."""
        until(lambda: text in self.log, timeout_s, lambda: self.describe(f"logs {text!r}"))

    def describe(self, what: str) -> str:
        return f"{self.name} {what}: {str(self.events()[-3:])[-2000:]}\n{self.log[-2000:]}"

    def do(self, action: str, **arguments: Any) -> None:
        """Send a command without waiting for it."""
        assert self._popen is not None
        assert self._popen.stdin is not None
        self._popen.stdin.write(json.dumps([action, arguments]).encode() + b"\n")
        self._popen.stdin.flush()

    def ask(self, action: str, timeout_s: float = TIMEOUT_S, **arguments: Any) -> Event:
        """Send a command, and wait for the next event of the same name."""
        count = len(self.events(action))
        self.do(action, **arguments)
        return self.wait_for(action, timeout_s, count + 1)

    def signal(self, number: int) -> None:
        if self.code is None:
            kill(self.pid, number)

    def wake_with(self, number: int) -> None:
        """Signal the main thread itself.

        A thread that starts just then can take a signal to the process. Python would run the
        handler only after the main thread's sleep.
        """
        assert ctypes.CDLL(None).tgkill(self.pid, self.pid, number) == 0, self.describe("runs")

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        if self._popen is not None:
            self._popen.wait()
            self._close_stdin()
        self.wait()

    def _close_stdin(self) -> None:
        if self._popen is not None and self._popen.stdin is not None:
            with contextlib.suppress(BrokenPipeError):
                self._popen.stdin.close()

    def finish(self) -> None:
        """Close stdin, and wait for the process to succeed."""
        self._close_stdin()
        assert self.wait() == 0, self.log


class ForkServer(Process):
    """A process that imports a role once and forks it on demand. Importing torch takes seconds."""

    def __init__(self, folder: Path, role: str) -> None:
        super().__init__(folder, "fork-server", "fork-server", roles.command("fork_server", role))
        self.wait_for("ready", 120)

    def fork(self, command: Sequence[str], env: dict[str, str], log: Path) -> None:
        network = f"/proc/{os.readlink('/proc/thread-self')}/ns/net"
        arguments = command[command.index("tests.kit") + 1 :]
        self.do("fork", arguments=arguments, env=env, log=str(log), network=network)


def events(processes: Sequence[Process], kind: str) -> list[Event]:
    """Collect the events of one kind from several processes."""
    return [event for process in processes for event in process.events(kind)]


def succeed(processes: Sequence[Process]) -> None:
    """Wait for all processes to exit with 0."""
    for process in processes:
        assert process.wait(2 * TIMEOUT_S) == 0, process.log
