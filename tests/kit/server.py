"""A real rdzv-server process."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from rdzv.cli.admin import Admin
from rdzv.credentials import Credentials
from rdzv.errors import UnknownRun
from rdzv_proto.addresses import host_port
from rdzv_proto.messages import Fence, GenerationStatus, MemberStatus, RunStatus
from tests.kit.processes import MARKER, execute, send
from tests.kit.wait import TIMEOUT_S, until

SERVER = (sys.executable, "-m", "rdzv_server")
RDZV = (sys.executable, "-m", "rdzv")

LOG_S = 5.0
"""The time that the log thread may need to catch up on a busy machine."""


def _log_written(pid: int) -> None:
    """Wait until the server's log thread is idle, because a reply can overtake its log line.

    It is the first thread that the server starts. When it is idle it waits on a semaphore without a
    timeout, whereas a wait for the GIL has one. The thread must also be asleep, because Linux shows
    the old system call until a woken thread has a core. Asking the server instead would change its
    counters and its log.
    """
    idle = ["0x189", "0x0", "0x0"]  # The operation, value and timeout of futex(2).
    deadline = time.monotonic() + LOG_S
    with contextlib.suppress(OSError, IndexError):  # The process has ended.
        thread = Path(f"/proc/{pid}/task", os.listdir(f"/proc/{pid}/task")[1])
        while time.monotonic() < deadline:
            state = (thread / "stat").read_text().rpartition(")")[2].split()[0]
            waits = (thread / "syscall").read_text().split()[2:5] == idle
            if state == "T" or (state == "S" and waits):
                return
            time.sleep(0.001)


def refusal(*flags: str, prefix: Sequence[str] = (), **environment: Any) -> str:
    """Run a server that must refuse to start with exit code 2, and return its stderr.

    Apart from log events, that must be a single line.
    """
    done = execute(*prefix, *SERVER, "--port", "0", *flags, **environment)
    assert (done.returncode, done.stdout) == (2, ""), done
    lines = [line for line in done.stderr.splitlines() if not line.startswith("timestamp=")]
    assert [line.partition(" ")[0] for line in lines] == ["rdzv-server:"], done.stderr
    return done.stderr


class Server:
    """A server at a fixed address. Its process can be killed and started again.

    It keeps its state in memory unless the flags choose a storage. `prefix` wraps the command, for
    example in `ip netns exec`. The test uses `credentials` to query the server.
    """

    def __init__(
        self,
        folder: Path,
        marker: str,
        *arguments: str,
        host: str = "127.0.0.1",
        port: int = 0,
        name: str = "server",
        command: Sequence[str] = SERVER,
        prefix: Sequence[str] = (),
        environment: dict[str, str] | None = None,
        credentials: Credentials = Credentials(),  # noqa: B008 (frozen)
    ) -> None:
        self.host, self.port = host, port
        self.log_path = folder / f"{name}.log"
        self._marker = marker
        kept = {"--data-dir", "--state"} & set(arguments)
        self._arguments = arguments if kept else (*arguments, "--state", "memory")
        self.command = [*prefix, *command]
        self._environment = environment or {}
        self.credentials = credentials
        self.ready: dict[str, str] = {}
        self.process: subprocess.Popen[str] | None = None
        self.start()

    def start(self) -> None:
        """Start the process and wait for its READY line."""
        with open(self.log_path, "a") as log:
            self.process = subprocess.Popen(
                [*self.command, "--host", self.host, "--port", str(self.port), *self._arguments],
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                env=os.environ | {MARKER: self._marker} | self._environment,
            )
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        if not line.startswith("READY "):
            self.kill()
            raise AssertionError(f"no READY line but {line!r}; log:\n{self.log}")
        self.ready = dict(part.split("=", 1) for part in line.split()[1:])
        self.port = int(self.ready["port"])

    @property
    def endpoint(self) -> str:
        return host_port(self.host, self.port)

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    @property
    def log(self) -> str:
        if (process := self.process) is not None:
            _log_written(process.pid)
        return self.log_path.read_text() if self.log_path.exists() else ""

    def log_lines(self, event: str) -> list[str]:
        return [line for line in self.log.splitlines() if f"event={event} " in line]

    def signal(self, number: signal.Signals) -> None:
        send(self.pid, number)

    def logged(self, event: str, timeout_s: float = TIMEOUT_S, count: int = 1) -> str:
        """Wait for line number `count` of an event, and return it."""
        what = f"the server logs {event}"
        return until(lambda: self.log_lines(event)[count - 1 :], timeout_s, what)[0]

    def reload(self, event: str = "reloaded") -> str:
        """Send SIGHUP, and return the next log line of this event."""
        before = len(self.log_lines(event))
        self.signal(signal.SIGHUP)
        return self.logged(event, count=before + 1)

    def restart(self) -> None:
        self.kill()
        self.start()

    def kill(self) -> None:
        if self.process is not None:
            _log_written(self.process.pid)
            self.process.kill()
            self._reap()

    def stop(self, timeout_s: float = 10.0) -> int:
        """Send SIGTERM, and return the exit code."""
        assert self.process is not None
        self.process.terminate()
        code = self.process.wait(timeout_s)
        self._reap()
        return code

    def _reap(self) -> None:
        if self.process is not None:
            self.process.wait(10)
            if self.process.stdout is not None:
                self.process.stdout.close()
            self.process = None

    def rdzv(self, *arguments: str, **credentials: Any) -> subprocess.CompletedProcess[str]:
        """Run the `rdzv` command against it, with the given credentials or else the test's."""
        used = Credentials(**credentials) if credentials else self.credentials
        environment: dict[str, Any] = used.environment()
        return execute(*RDZV, "--server", self.endpoint, *arguments, **environment)

    def admin(self, run: str = "") -> contextlib.closing[Admin]:
        endpoint = self.endpoint.replace("[::]", "[::1]").replace("0.0.0.0", "127.0.0.1")
        return contextlib.closing(
            Admin(endpoint, timeout_s=20, run=run, credentials=self.credentials)
        )

    def runs(self) -> dict[str, RunStatus]:
        with self.admin() as admin:
            return {run.run: run for run in admin.runs()}

    def run(self, run: str) -> RunStatus | None:
        with contextlib.suppress(UnknownRun), self.admin(run) as admin:
            return admin.runs(run)[0]
        return None

    def status(self, run: str) -> RunStatus:
        """Return the status of a run that must exist."""
        status = self.run(run)
        assert status is not None
        return status

    def fence(self, run: str) -> Fence:
        fence = self.status(run).fence
        assert fence is not None
        return fence

    def members(self, run: str) -> list[MemberStatus]:
        """Return the participants in rank order, followed by the other members."""
        with contextlib.suppress(UnknownRun), self.admin(run) as admin:
            return admin.members(run)
        return []

    def wait_for_members(self, run: str, count: int, timeout_s: float = TIMEOUT_S) -> None:
        until(lambda: len(self.members(run)) == count, timeout_s, f"{run} has {count} members")

    def details(self, run: str) -> GenerationStatus:
        """Return the barriers, keys and communicators of a run."""
        with self.admin(run) as admin:
            details = admin.generation(run)
        assert details is not None
        return details

    def wait_for_arrivals(self, run: str, barrier: str, count: int) -> None:
        what = f"{count} clients wait at the barrier {barrier}"
        until(lambda: self.run(run) and self.arrived(run, barrier) == count, TIMEOUT_S, what)

    def arrived(self, run: str, barrier: str) -> int:
        """Count the clients that wait in the open round of a barrier."""
        return next((b.arrived for b in self.details(run).barriers if b.name == barrier), 0)

    def rss_bytes(self) -> int:
        with open(f"/proc/{self.pid}/statm") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def generation(self, run: str) -> int:
        """Return the number of the live generation, or 0 if there is none."""
        status = self.run(run)
        if status is None or status.phase != "live" or status.fence is None:
            return 0
        return status.fence.generation

    def live(
        self, run: str, nodes: int, timeout_s: float = TIMEOUT_S, *, above: int = 0
    ) -> RunStatus:
        """Wait until the run is live with this many nodes, in a generation later than `above`."""

        def formed() -> RunStatus | None:
            status = self.run(run)
            if status is None or status.phase != "live" or status.fence is None:
                return None
            good = status.participants == nodes and status.fence.generation > above
            return status if good else None

        return until(
            formed, timeout_s, lambda: f"{run} is live with {nodes} nodes: {self.run(run)}"
        )
