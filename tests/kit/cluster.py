"""Starts everything that one test needs, and cleans up after it."""

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from rdzv import Client
from rdzv.engine.engine import INTERNAL
from rdzv_proto import auth
from tests.kit import leaks, roles
from tests.kit.agents import LEASE_S, Agent
from tests.kit.etcd import Etcd
from tests.kit.netns import Net
from tests.kit.nodes import Node, joined
from tests.kit.processes import ForkServer, Process, kill_marked
from tests.kit.proxy import Proxy
from tests.kit.server import Server

LINES_SHOWN = 120
"""A failed test shows this much of each log, which is enough for a few tracebacks."""


def need_root(*tools: str) -> None:
    """Skip the test unless it runs as root and the tools are installed."""
    import pytest  # The campaigns and benchmarks use this module without pytest.

    if os.geteuid() != 0:
        pytest.skip("needs root (namespaces)")
    for tool in tools:
        if shutil.which(tool) is None:
            pytest.skip(f"needs root and {tool}, which is not installed")


def _endpoint(server: Server | Proxy | str) -> str:
    return server if isinstance(server, str) else server.endpoint


class Cluster(contextlib.ExitStack):
    """Owns processes, proxies and networks, and ends them in reverse order when it is closed.

    Args:
        folder: Takes the logs and all other files.
        torchrun: Returns the fork server for agents. Without it, each agent imports torch.
        full: Tests run at their full length.
    """

    def __init__(
        self, folder: Path, torchrun: Callable[[], ForkServer] | None = None, full: bool = False
    ) -> None:
        super().__init__()
        self.folder, self.full, self._torchrun = folder, full, torchrun
        self.marker = os.urandom(6).hex()
        self.servers: list[Server] = []
        self.processes: list[Process] = []
        self.callback(kill_marked, self.marker)

    def quiet_s(self, full_s: float, short_s: float) -> float:
        """Choose how long to check that nothing happens."""
        return full_s if self.full else short_s

    def server(self, *flags: str, **options: Any) -> Server:
        """Start a server with the flags of rdzv-server and the options of `Server`."""
        options.setdefault("name", f"server{len(self.servers)}")
        if "--token-file" in flags:
            path = Path(flags[flags.index("--token-file") + 1])
            tokens = auth.read(path.read_bytes(), path.stat().st_mode, str(path))
            leaks.note(*(token.secret for token in tokens))
        server = Server(self.folder, self.marker, *flags, **options)
        self.servers.append(server)
        self.callback(server.kill)
        return server

    def durable_server(self, *flags: str, **options: Any) -> Server:
        return self.server("--data-dir", str(self.folder / "state"), *flags, **options)

    def _own[P: Process](self, process: P) -> P:
        self.processes.append(process)
        self.callback(process.kill)
        return process

    def spawn(self, *command: str, environment: Mapping[str, str] | None = None) -> Process:
        """Start any command."""
        return self._own(Process(self.folder, self.marker, "process", command, environment))

    def start(self, role: str, *args: str, prefix: Sequence[str] = (), **options: Any) -> Process:
        """Start a role."""
        command = [*prefix, *roles.command(role, *args, **options)]
        return self._own(Process(self.folder, self.marker, role, command))

    def node(
        self, server: Server | Proxy | str, run: str, role: str = "node", **options: Any
    ) -> Node:
        """Start a node with the options of `rdzv.Client`. Its timeouts are short by default."""
        options = {"lease_s": LEASE_S, "last_call_timeout_s": 2, "join_timeout_s": 30} | options
        command = roles.command(role, _endpoint(server), run=run, **options)
        return self._own(Node(self.folder, self.marker, options.get("name", "node"), command))

    def world(
        self, server: Server | Proxy, run: str, size: int, name: str = "n", **options: Any
    ) -> list[Node]:
        """Start the nodes n0, n1 and so on, and wait until they are all in one world."""
        options.setdefault("min_nodes", size)
        if options.get("max_nodes") == size:  # Wait for a node that is slow to start.
            options.setdefault("last_call_timeout_s", 20)
        nodes = [self.node(server, run, name=f"{name}{i}", **options) for i in range(size)]
        joined(nodes, size)
        return nodes

    def agent(
        self,
        server: Server | Proxy | str | None,
        run: str | None,
        nnodes: str,
        *steps: str,
        real: bool = False,
        **options: Any,
    ) -> Agent:
        """Start an agent. With `real` or a `prefix`, it runs the installed torchrun script."""
        options.setdefault("name", f"agent{len(self.processes)}")
        torchrun = None if real or "prefix" in options else self._torchrun
        options["fork_server"] = torchrun() if torchrun else None
        endpoint = None if server is None else _endpoint(server)
        return self._own(Agent(self.folder, self.marker, endpoint, run, nnodes, *steps, **options))

    def agents(self, count: int, *arguments: Any, **options: Any) -> list[Agent]:
        """Start several identical agents."""
        return [self.agent(*arguments, **options) for _ in range(count)]

    def client(self, server: Server | Proxy | str, run: str, **options: Any) -> Client:
        """Create a client in this process."""
        return self.enter_context(contextlib.closing(Client(_endpoint(server), run=run, **options)))

    def proxy(self, target: int, **faults: Any) -> Proxy:
        return self.enter_context(contextlib.closing(Proxy(target, **faults)))

    def etcd(self, *flags: str, members: int = 1, scheme: str = "http") -> Etcd:
        etcd = Etcd(self.folder, self.marker, members, *flags, scheme=scheme)
        return self.enter_context(contextlib.closing(etcd))

    def net(self, subnet: str = "10.77.1") -> Net:
        """Create a network of simulated hosts, or skip the test if that is not possible."""
        need_root("ip", "unshare")
        return self.enter_context(contextlib.closing(Net(subnet)))

    def logs(self) -> Iterator[tuple[str, str]]:
        """Yield the name and the last lines of each log."""
        for path in sorted(self.folder.glob("*.log")):
            lines = path.read_text(errors="replace").splitlines()
            yield path.name, "\n".join(lines[-LINES_SHOWN:])

    def check_logs(self) -> None:
        """Check that no server or client has logged an internal error."""
        for server in self.servers:
            assert "Traceback" not in server.log, server.log
            assert "internal error" not in server.log, server.log
        for process in self.processes:
            assert INTERNAL not in process.log, process.log
