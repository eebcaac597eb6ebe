"""Jobs that `elastic_launch` starts from a process which outlives them."""

import signal
from typing import Any

import pytest

from tests.elastic.job import RUN
from tests.kit.cluster import Cluster
from tests.kit.processes import Process
from tests.kit.server import Server
from tests.kit.wait import TIMEOUT_S

pytestmark = [pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(300)]


def notebook(cluster: Cluster, server: Server, work: str, **options: Any) -> Process:
    return cluster.start("tests.elastic.notebook", server.endpoint, work, **options)


def test_an_interrupted_launch_leaves_the_run_and_can_be_repeated(cluster: Cluster) -> None:
    server = cluster.server()
    kernel = notebook(cluster, server, "holds", cells=2)
    for count in (1, 2):
        kernel.wait_for("start", count=count, timeout_s=2 * TIMEOUT_S)
        kernel.signal(signal.SIGINT)
        kernel.wait_for("interrupted", count=count)
        assert "running" not in [member.state for member in server.members(RUN)]
    kernel.wait_for("idle")
    assert "every change will restart" not in kernel.log
