"""Times thousands of nodes that come at once, and how long another run has to wait meanwhile.

  first   All connect and join. The time ends when the last one has its rank.
  cut     All connections break. The time ends when the last node is back.
  kill    The server gets SIGKILL and is started again. The time counts from its READY line.

The server has its default settings and stores its state in SQLite. Each node is a production client
session with its own backoff, and none may be lost. The nodes keep off one core, as they would keep
off the server's machine. The table shows medians with their ranges.
"""

import argparse
import itertools
import os
import resource
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from rdzv.credentials import Credentials
from tests.bench.herd_clients import RUN
from tests.kit.cluster import Cluster
from tests.kit.gauges import cpu_s
from tests.kit.keys import Keys
from tests.kit.server import SERVER

KINDS = ("plain", "token", "mtls")
PROCESSES = 4
PATIENCE_S = 120.0
LEASE_S = 15.0


class Sample(NamedTuple):
    """One arrival of all nodes."""

    seconds: float
    down_s: float
    """The time from SIGKILL to READY, which comes before `seconds`."""
    heartbeat_s: float
    """The longest wait of another run for the reply to a heartbeat."""
    write_s: float
    """Its longest wait for a stored write."""
    server_cpu_s: float
    clients_cpu_s: float
    attempts: int
    overflows: int
    """The packets that this machine dropped because an accept queue was full."""
    log_lines: int


class Herd:
    """A server, the processes that hold the nodes, and the other run."""

    def __init__(
        self, cluster: Cluster, kind: str, size: int, command: Sequence[str] = SERVER
    ) -> None:
        keys, flags = Keys(cluster.folder), ["--http-port", "0"]
        access: dict[str, Any] = {}
        if kind != "plain":
            access["token_file"] = str(keys.master()[1])
            flags += ["--token-file", access["token_file"]]
        if kind == "mtls":
            flags += ["--tls-cert", str(keys.cert("server")), "--tls-client-ca", str(keys.ca_file)]
            access |= keys.node("bench") | {"tls_server_name": "server"}
        self.server = cluster.durable_server(
            *flags, command=command, credentials=Credentials(**access)
        )
        self._size = size
        access["port"] = self.server.port
        self._bystander = cluster.start("tests.bench.herd_bystander", **access)
        options = {"world": size, "lease_s": LEASE_S, **access}
        bounds = [size * number // PROCESSES for number in range(PROCESSES + 1)]
        self._crowds = [
            cluster.start("tests.bench.herd_clients", first=first, end=end, **options)
            for first, end in itertools.pairwise(bounds)
        ]
        cores = sorted(os.sched_getaffinity(0))
        for crowd in self._crowds:
            crowd.wait_for("ready")
            os.sched_setaffinity(crowd.pid, cores[1:] or cores)
        self._bystander.wait_for("ready")
        self._arrivals = 0

    def arrive(self, how: str) -> Sample:
        server = self.server
        self._bystander.ask("waits")
        self._arrivals += 1
        overflows, lines, clients_s = _overflows(), server.log.count("\n"), self._clients_cpu_s()
        server_s, down_s, began = cpu_s(server.pid), 0.0, time.monotonic()
        if how == "kill":
            server.restart()
            server_s, down_s = cpu_s(server.pid), time.monotonic() - began
        else:
            for crowd in self._crowds:
                crowd.do("join" if how == "first" else "drop")
        rows = [crowd.wait_for("all_in", PATIENCE_S, self._arrivals) for crowd in self._crowds]
        server_s, clients_s = cpu_s(server.pid) - server_s, self._clients_cpu_s() - clients_s
        waits = self._bystander.ask("waits")
        status = server.status(RUN)
        assert (server.generation(RUN), status.participants) == (1, self._size), status.ended
        return Sample(
            seconds=max(row["at"] for row in rows) - began - down_s,
            down_s=down_s,
            heartbeat_s=waits["heartbeat_s"],
            write_s=waits["write_s"],
            server_cpu_s=server_s,
            clients_cpu_s=clients_s,
            attempts=sum(row["connects"] for row in rows),
            overflows=_overflows() - overflows,
            log_lines=server.log.count("\n") - lines,
        )

    def _clients_cpu_s(self) -> float:
        return sum(cpu_s(crowd.pid) for crowd in self._crowds)


def _overflows() -> int:
    names, values = Path("/proc/net/netstat").read_text().splitlines()[:2]
    return int(values.split()[names.split().index("ListenOverflows")])


def samples(clients: int, kind: str = "plain", repeat: int = 1) -> dict[str, list[Sample]]:
    """Measure `first`, `cut` and `kill`. Each repetition has a new server and new nodes."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    found: dict[str, list[Sample]] = {"first": [], "cut": [], "kill": []}
    for _ in range(repeat):
        with tempfile.TemporaryDirectory(prefix="rdzv-") as name, Cluster(Path(name)) as cluster:
            herd = Herd(cluster, kind, clients)
            for how, rows in found.items():
                rows.append(herd.arrive(how))
            cluster.check_logs()
    return found


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench herd", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--clients", type=int, default=3000)
    parser.add_argument(
        "--kinds",
        nargs="+",
        choices=KINDS,
        default=KINDS[:2],
        help="with mtls, OpenSSL decides: 1 to 5 ms for each node, on both sides",
    )
    parser.add_argument("--repeat", type=int, default=5)
    options = parser.parse_args(arguments)
    for kind in options.kinds:
        found = samples(options.clients, kind, options.repeat)
        print(f"\n{f'{options.clients} {kind}':14}" + "".join(f"{how:>24}" for how in found))
        for name in Sample._fields:
            spans = (span([getattr(row, name) for row in rows]) for rows in found.values())
            print(f"{name:14}" + "".join(f"{one:>24}" for one in spans), flush=True)
    return 0


def span(values: Sequence[float]) -> str:
    form = ".0f" if isinstance(values[0], int) else ".3f"
    return f"{statistics.median(values):{form}} ({min(values):{form}}-{max(values):{form}})"
