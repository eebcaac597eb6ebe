"""L11: a link works in one direction only. `test_identity` cuts a link in both directions."""

from typing import Any

import pytest

from tests.kit.cluster import Cluster
from tests.kit.proxy import Direction
from tests.kit.wait import stays

LEASE_S = 2.0
WAYS: dict[str, Direction] = {"client-to-server": "up", "server-to-client": "down"}


@pytest.mark.slow
def test_l11_a_one_way_link_costs_exactly_one_generation(cluster: Cluster) -> None:
    """Both directions are tested at the same time, each in its own run."""
    server = cluster.server()
    options: dict[str, Any] = {
        "min_nodes": 2,
        "max_nodes": 3,
        "lease_s": LEASE_S,
        "last_call_timeout_s": 1,
    }
    proxies = {run: cluster.proxy(server.port) for run in WAYS}
    for run, proxy in proxies.items():
        for name in ("one", "two"):
            cluster.node(server, run, name=name, **options)
        cluster.node(proxy, run, name="cut", **options)
    for run in WAYS:
        server.live(run, 3)
    before = {run: server.generation(run) for run in WAYS}
    for run, way in WAYS.items():
        proxies[run].cut = way
    for run in WAYS:
        server.live(run, 2, 3 * LEASE_S + 6, above=before[run])
    after = {run: server.generation(run) for run in WAYS}
    assert after == {run: number + 1 for run, number in before.items()}
    stays(
        lambda: {run: server.generation(run) for run in WAYS} == after,
        cluster.quiet_s(30, 2),
        "no churn",
    )
    lost = [line for line in server.log_lines("node_lost") if "cut" in line]
    assert len(lost) == len(server.log_lines("node_lost")) == len(WAYS)
    for proxy in proxies.values():
        proxy.cut = None
    for run in WAYS:
        server.live(run, 3, above=after[run])
    assert len(server.log_lines("node_lost")) == len(WAYS)
