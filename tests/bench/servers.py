"""Starts the servers to compare: ours, torch's TCPStore and a C reference."""

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

REFERENCE = Path(__file__).with_name("reference.c")

_TCPSTORE = """
import os, sys
import torch.distributed as dist
store = dist.TCPStore("127.0.0.1", 0, None, True, wait_for_workers=False)
print(store.port, flush=True)
sys.stdin.read()
"""


@dataclass(frozen=True)
class Server:
    """A running server. Only ours has an epoch."""

    name: str
    pid: int
    port: int
    epoch: int = 0

    def cpu_paths(self) -> list[str]:
        """Return the files that show the CPU time of each thread."""
        return [str(task / "schedstat") for task in Path(f"/proc/{self.pid}/task").iterdir()]

    def cpu_s(self) -> float:
        return sum(int(Path(path).read_text().split()[0]) for path in self.cpu_paths()) * 1e-9

    def memory_bytes(self) -> int:
        """Return its proportional set size."""
        text = Path(f"/proc/{self.pid}/smaps_rollup").read_text()
        return next(int(x.split()[1]) for x in text.splitlines() if x.startswith("Pss:")) * 1024

    def settle(self, patience_s: float = 10.0) -> None:
        """Wait until it has finished cleaning up after earlier connections."""
        deadline = time.monotonic() + patience_s
        used = self.cpu_s()
        while time.monotonic() < deadline:
            time.sleep(0.05)
            before, used = used, self.cpu_s()
            if used - before < 0.001:
                return


@contextlib.contextmanager
def rdzv(cpu: int | None = None) -> Iterator[Server]:
    """Start our server as users do."""
    command = [sys.executable, "-m", "rdzv_server", "--port", "0", "--log-level", "error"]
    with _process(command, cpu) as (pid, line):
        ready = dict(part.split("=") for part in line.split()[1:])
        yield Server("rdzv", pid, int(ready["port"]), int(ready["epoch"]))


@contextlib.contextmanager
def tcpstore(cpu: int | None = None) -> Iterator[Server]:
    """Start torch's TCPStore with its default backend in a process of its own.

    It looks up the names of clients on its event loop, so a slow name server can block it for five
    seconds. To leave that out, it uses only the hosts file if we can create a mount namespace.
    """
    command = [sys.executable, "-c", _TCPSTORE]
    with tempfile.NamedTemporaryFile("w", suffix=".conf") as names:
        names.write("hosts: files\n")
        names.flush()
        shell = f"mount --bind {names.name} /etc/nsswitch.conf && exec "
        private = ["unshare", "--mount", *([] if os.geteuid() == 0 else ["--map-root-user"])]
        tried = subprocess.run(
            [*private, "sh", "-c", f"{shell} true"], check=False, capture_output=True
        )
        if tried.returncode == 0:
            command = [*private, "sh", "-c", f'{shell} "$@"', "sh", *command]
        with _process(command, cpu) as (pid, line):
            yield Server("TCPStore", pid, int(line))


@contextlib.contextmanager
def reference(program: Path, cpu: int | None = None) -> Iterator[Server]:
    with _process([str(program)], cpu) as (pid, line):
        yield Server("C", pid, int(line))


def pinned(command: list[str], cpu: int | None) -> list[str]:
    return command if cpu is None else ["taskset", "-c", str(cpu), *command]


@contextlib.contextmanager
def _process(command: list[str], cpu: int | None) -> Iterator[tuple[int, str]]:
    """Run a pinned process during the block. Yield its pid and its first line of output."""
    process = subprocess.Popen(
        pinned(command, cpu),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"TORCH_CPP_LOG_LEVEL": "ERROR"},
    )
    assert process.stdout is not None
    assert process.stdin is not None
    try:
        line = process.stdout.readline()
        if not line:
            raise SystemExit(f"{command[0]} ended before it printed its port")
        yield process.pid, line
    finally:
        process.kill()
        process.wait()
        process.stdin.close()
        process.stdout.close()
