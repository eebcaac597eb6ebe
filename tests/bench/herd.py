"""Breaks all connections of one large world at once, and times how the nodes come back.

Each node is a production client session with its own backoff. The output shows the time until all
are back, how long nodes were away, the connection attempts and the server's CPU time. No node may
be lost.
"""

import argparse
import itertools
import tempfile
import time
from pathlib import Path
from typing import Any

from rdzv.credentials import Credentials
from tests.kit.cluster import Cluster
from tests.kit.gauges import cpu_s
from tests.kit.processes import Process
from tests.kit.server import Server

PROCESSES = 4
PATIENCE_S = 120.0
RUN = "herd"


def _start(cluster: Cluster, kind: str, size: int, lease_s: float) -> tuple[Server, list[Process]]:
    """Start the server and the processes that hold the clients."""
    from tests.kit.keys import Keys  # Only this benchmark needs trustme.

    keys, flags, access = Keys(cluster.folder), ["--http-port", "off"], {}
    if kind != "plain":
        access["token_file"] = str(keys.master()[1])
        flags += ["--token-file", access["token_file"]]
    if kind == "mtls":
        flags += ["--tls-cert", str(keys.cert("server")), "--tls-client-ca", str(keys.ca_file)]
        access |= keys.node("bench") | {"tls_server_name": "server"}
    server = cluster.durable_server(*flags, credentials=Credentials(**access))
    options: dict[str, Any] = {"port": server.port, "world": size, "lease_s": lease_s, **access}
    bounds = [size * number // PROCESSES for number in range(PROCESSES + 1)]
    return server, [
        cluster.start("tests.bench.herd_clients", first=first, end=end, **options)
        for first, end in itertools.pairwise(bounds)
    ]


def measure(cluster: Cluster, kind: str, options: argparse.Namespace) -> bool:
    """Print the results for one kind of connection. Return True if no node was lost."""
    server, crowds = _start(cluster, kind, options.clients, options.lease)

    def world() -> tuple[str, int]:
        status = server.status(RUN)
        return str(status.fence), status.participants

    began = time.monotonic()
    took_s = max(crowd.wait_for("joined", PATIENCE_S)["at"] for crowd in crowds) - began
    print(f"{kind:6} {options.clients} nodes: first world after {took_s:.1f} s")
    before, good = world(), True
    for number in range(1, options.rounds + 1):
        used_s, began = cpu_s(server.pid), time.monotonic()
        if options.kill:
            used_s = 0.0
            server.restart()
        else:
            for crowd in crowds:
                crowd.do("drop")
        rows = [crowd.wait_for("back", PATIENCE_S, number) for crowd in crowds]
        took_s = max(row["at"] for row in rows) - began
        away = sorted(s for row in rows for s in row["away_s"])
        connects = sum(row["connects"] for row in rows)
        same = world() == before
        good &= same
        print(
            f"{kind:6} all back after {took_s:5.1f} s; away p50 {away[len(away) // 2]:.1f} s, "
            f"p99 {away[len(away) * 99 // 100]:.1f} s; {connects} attempts; server CPU "
            f"{cpu_s(server.pid) - used_s:.1f} s; {'none lost' if same else 'NODES WERE LOST'}"
        )
    return good


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench herd")
    parser.add_argument("--clients", type=int, default=3000)
    parser.add_argument("--kinds", default="plain,token,mtls")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--lease", type=float, default=15.0)
    parser.add_argument("--kill", action="store_true", help="kill the server instead")
    options = parser.parse_args(arguments)
    good = True
    for kind in options.kinds.split(","):
        with tempfile.TemporaryDirectory(prefix="rdzv-") as name, Cluster(Path(name)) as cluster:
            good &= measure(cluster, kind, options)
    return 0 if good else 1
