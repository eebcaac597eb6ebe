"""T14, L10: floods of cheap and expensive requests do not delay other runs."""

from typing import Any

import pytest

from tests.kit.cluster import Cluster
from tests.kit.live_run import live_run
from tests.kit.peer import Peer
from tests.kit.roles.floods import fill
from tests.kit.server import Server

pytestmark = pytest.mark.alone

RATE = 5_000
BURST = 10_000


def _seconds(cluster: Cluster) -> float:
    return 30.0 if cluster.full else 1.5


def _flood(cluster: Cluster, server: Server, op: str, sessions: int, rate: float) -> list[int]:
    """Flood the server next to a live run. Return the number of replies to each session."""
    with live_run(cluster, server):
        load: dict[str, Any] = {"sessions": sessions, "rate": rate, "seconds": _seconds(cluster)}
        result = cluster.start("floods:requests", port=server.port, op=op, **load).wait_for("done")
    print(result)
    assert not result["closed"], "a flood is throttled, not closed"
    allowed = BURST + RATE * result["seconds"]
    assert max(result["answered"]) <= allowed * 1.05 + 256, f"more than {RATE} a second"
    answered: list[int] = result["answered"]
    return answered


def test_l10_one_session_is_throttled_but_never_refused(cluster: Cluster) -> None:
    server = cluster.server()
    (answered,) = _flood(cluster, server, "heartbeat", 1, 20_000)
    assert answered > BURST, "it is still served after its burst"


def test_l10_many_sessions_of_one_run_do_not_delay_another_run(cluster: Cluster) -> None:
    server = cluster.server()
    answered = _flood(cluster, server, "heartbeat", 16, 4_000)
    assert min(answered) > 0, "each of them gets its turn"


FULL = [
    pytest.param(op, marks=pytest.mark.full) for op in ("get", "count", "check many", "get many")
]


@pytest.mark.parametrize("op", ["list", "wait for many", *FULL])
def test_l10_expensive_requests_do_not_delay_another_run(cluster: Cluster, op: str) -> None:
    """T14: Each request reads up to 16,384 keys, or needs an error message."""
    server = cluster.server()
    with Peer(server).node("attack", "filler", lease_s=600) as filler:
        fill(filler)
        _flood(cluster, server, op, 4, 4_000)


def test_l10_gathers_of_large_payloads_do_not_delay_another_run(cluster: Cluster) -> None:
    """T14: 16 members keep gathering the maximum of 4 MiB, so each round sends 64 MiB."""
    server = cluster.server()
    seconds = _seconds(cluster)
    with live_run(cluster, server):
        flood = cluster.start(
            "floods:gathers", port=server.port, sessions=16, size=256 << 10, seconds=seconds
        )
        assert flood.wait_for("done")["rounds"] > 0


def test_l10_a_large_run_that_comes_and_goes_does_not_delay_another_run(cluster: Cluster) -> None:
    """The printed maximum shows how long a heartbeat waited while the large world formed."""
    server = cluster.server()
    size = 9_000 if cluster.full else 2_000
    watched_s = 30.0 if cluster.full else 3.0
    with live_run(cluster, server, at_least_s=watched_s):
        swarm = cluster.start("swarm", port=server.port, run="large", size=size, nice=19)
        print(f"formed in {swarm.ask('join')['seconds']:.2f} s")
        swarm.kill()
