"""Runs real etcd processes on loopback."""

import contextlib
import os
import shutil
import signal
import subprocess
import urllib.request
from collections.abc import Iterable
from pathlib import Path

from tests.kit.processes import MARKER, execute, send
from tests.kit.wait import until
from tests.ports import free_ports

READY_S = 30.0


def installed() -> bool:
    return shutil.which("etcd") is not None


class Member:
    """One process of a cluster."""

    def __init__(
        self, folder: Path, marker: str, number: int, ports: tuple[int, int], flags: Iterable[str]
    ) -> None:
        self.name = f"etcd{number}"
        self.client_port, self.peer_port = ports
        self._folder, self._marker = folder, marker
        self._flags = list(flags)
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def peer(self) -> str:
        return f"{self.name}=http://127.0.0.1:{self.peer_port}"

    def start(self, cluster: str, scheme: str = "http") -> None:
        client, peer = f"{scheme}://127.0.0.1:{self.client_port}", self.peer.split("=")[1]
        with open(self._folder / f"{self.name}.log", "ab") as log:
            self.process = subprocess.Popen(
                [
                    "etcd", "--name", self.name, "--data-dir", str(self._folder / self.name),
                    "--listen-client-urls", client, "--advertise-client-urls", client,
                    "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
                    "--initial-cluster", cluster, "--unsafe-no-fsync", *self._flags,
                ],
                stdout=log, stderr=log, env=os.environ | {MARKER: self._marker},
            )  # fmt: skip

    def signal(self, number: signal.Signals) -> None:
        assert self.process is not None
        send(self.process.pid, number)

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait(10)
            self.process = None

    @property
    def is_leader(self) -> bool:
        with contextlib.suppress(OSError):
            url = f"http://127.0.0.1:{self.client_port}/metrics"
            with urllib.request.urlopen(url, timeout=1) as answer:
                return b"\netcd_server_is_leader 1\n" in answer.read()
        return False


class Etcd:
    """An etcd cluster. The flags apply to every member, and the scheme to its client port."""

    def __init__(
        self, folder: Path, marker: str, members: int = 1, *flags: str, scheme: str = "http"
    ) -> None:
        if members == 1:  # It would otherwise wait for up to a second before it elects itself.
            flags = ("--heartbeat-interval=10", "--election-timeout=100", *flags)
        low, _ = free_ports(2 * members)
        self.members = [
            Member(folder, marker, n, (low + 2 * n, low + 2 * n + 1), flags) for n in range(members)
        ]
        self._folder, self._scheme = folder, scheme
        for member in self.members:
            self.start(member)
        if scheme == "http":
            until(lambda: self.leader is not None, READY_S, "etcd has a leader")

    def start(self, member: Member) -> None:
        member.start(",".join(each.peer for each in self.members), self._scheme)

    @property
    def leader(self) -> Member | None:
        return next((member for member in self.members if member.is_leader), None)

    def state(self, prefix: str = "rdzv/test") -> str:
        """Return the value for `--state`."""
        hosts = ",".join(f"127.0.0.1:{member.client_port}" for member in self.members)
        return f"etcd://{hosts}/{prefix}"

    def ctl(self, *words: str) -> str:
        """Run etcdctl, and return its output."""
        endpoint = f"127.0.0.1:{self.members[0].client_port}"
        done = execute("etcdctl", "--endpoints", endpoint, *words, ETCDCTL_API="3")
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def close(self) -> None:
        for member in self.members:
            member.kill()
        # etcd preallocates 64 MB for each log, and the search for leaks would read all of it.
        for path in self._folder.glob("etcd*/member/wal/*"):
            path.write_bytes(path.read_bytes().rstrip(b"\0"))
