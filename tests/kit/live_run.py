"""A run that sends heartbeats during an attack, to show what the attack does to other users.

No node of the run may be lost, and the p99 of its heartbeats must stay within 50 ms (L10). The
bound is meant for the server, not for the machine, so a noisy machine gets more:

    noise = max(p99 of the heartbeats before the attack, p99 of an idle echo process during it)
    limit = 50 ms * max(1, noise / 10 ms)

On a quiet machine the noise is below 1 ms. Tests that check the bound must be marked `alone`.
"""

import contextlib
import time
from collections.abc import Iterator
from typing import Any

from tests.kit.cluster import Cluster
from tests.kit.gauges import CpuShare, percentile, waited_s
from tests.kit.server import Server
from tests.kit.wait import stays

P99_MS_MAX = 50.0
NOISE_MS = 10.0
CALM_S = 0.4
RUN = "live"
NODES = 8


@contextlib.contextmanager
def live_run(
    cluster: Cluster,
    server: Server,
    *,
    nodes: int = NODES,
    interval_s: float = 0.05,
    lease_s: float = 2.0,
    at_least_s: float = 0.8,
    timed: bool = True,
) -> Iterator[None]:
    """Keep a run alive during the block, and check it afterwards.

    The run is watched for `at_least_s` even if the block is shorter, because the cleanup after an
    attack can do harm too. With `timed=False` the p99 is not checked.
    """
    options: dict[str, Any] = {
        "run": RUN,
        "nodes": nodes,
        "interval_s": interval_s,
        "lease_s": lease_s,
    }
    process = cluster.start("heartbeats", port=server.port, **options)
    process.wait_for("formed")
    stays(lambda: process.code is None, CALM_S if timed else 0, "the live run goes on")
    share, waited_before_s, began = CpuShare(server), waited_s(server.pid), time.monotonic()
    yield
    stays(lambda: process.code is None, at_least_s - share.elapsed_s, "the live run goes on")
    load = f"{share.of_a_core:.2f} cores, waited {waited_s(server.pid) - waited_before_s:.2f} s"
    result = process.ask("stop")
    process.kill()
    during = [ms for at, ms in result["beats"] if at >= began]
    calm = [ms for at, ms in result["beats"] if at < began]
    echoes = [ms for at, ms in result["echoes"] if at >= began]
    noise_ms = max(percentile(calm, 99), percentile(echoes, 99))
    p99_ms, limit_ms = percentile(during, 99), P99_MS_MAX * max(1.0, noise_ms / NOISE_MS)
    figures = (
        f"{len(during)} heartbeats: p99 {p99_ms:.1f} ms, max {max(during, default=0):.1f} ms, "
        f"limit {limit_ms:.0f} ms, noise {noise_ms:.1f} ms; server: {load}"
    )
    print(figures)
    lost = [line for line in server.log_lines("node_lost") if f"run={RUN} " in line]
    assert not lost + result["lost"], lost + result["lost"]
    assert len(during) > 10, figures
    assert not timed or p99_ms <= limit_ms, figures
