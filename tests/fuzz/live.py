"""Sends generated frames to a real server while it serves a healthy run."""

import os
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.kit.cluster import Cluster
from tests.kit.gauges import rss_mib
from tests.kit.live_run import live_run
from tests.kit.server import Server

ERRORS_SHOWN = 5


@dataclass(frozen=True)
class Live:
    told: dict[str, Any]
    """The sender's counts."""
    before_mib: float
    after_mib: float
    errors: list[str]
    """Log lines that report a fault of the server."""

    @property
    def line(self) -> str:
        told = self.told
        return (
            f"{told['sent']:,} inputs on {told['opened']:,} connections "
            f"in {told['seconds']:.0f} s, "
            f"{told['answered']:,} answers; {len(self.errors)} server errors; "
            f"{self.before_mib:.1f} MiB before, {self.after_mib:.1f} MiB after\n{told['codes']}"
        )


def faults(server: Server) -> list[str]:
    """Lines of the log that no client may cause."""
    marks = ("Traceback", "internal error", "level=error", "level=critical")
    return [line for line in server.log.splitlines() if any(mark in line for mark in marks)]


def fuzz(cluster: Cluster, *, seconds: float, inputs: int, seed: int) -> Live:
    """Send up to either limit, and fail if the healthy run is harmed."""
    server = cluster.server("--tcpstore")
    with live_run(cluster, server):
        before_mib = rss_mib(server)
        sender = cluster.start(
            "tests.fuzz.sender", port=server.port, seconds=seconds, inputs=inputs, seed=seed
        )
        done = sender.wait_for("done", seconds + 120)
        after_mib = rss_mib(server)
    return Live(done, before_mib, after_mib, faults(server))


def main(seconds: float, seed: int) -> int:
    os.environ.setdefault("RDZV_HTTP_PORT", "off")
    with (
        tempfile.TemporaryDirectory(prefix="rdzv-fuzz-") as folder,
        Cluster(Path(folder)) as cluster,
    ):
        seen = fuzz(cluster, seconds=seconds, inputs=10**9, seed=seed)
    print(f"{seen.line}\nseed {seed}")
    for line in seen.errors[:ERRORS_SHOWN]:
        print(line, file=sys.stderr)
    return 1 if seen.errors else 0
