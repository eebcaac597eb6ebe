"""Each script of the documentation gains a node and then loses its first one."""

import importlib.util
import re
import signal

import pytest

from tests.elastic.job import RUN
from tests.elastic.test_state import need_sharding
from tests.kit.agents import Agent
from tests.kit.cluster import Cluster
from tests.kit.processes import ROOT
from tests.kit.wait import TIMEOUT_S

pytestmark = [pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.mark.parametrize("name", sorted(one.stem for one in ROOT.glob("docs/elastic/*.py")))
def test_the_example_goes_on_in_the_same_process(cluster: Cluster, name: str) -> None:
    if name == "huggingface" and not importlib.util.find_spec("accelerate"):
        pytest.skip("needs accelerate and transformers: make torch-matrix")
    if name == "hsdp":
        need_sharding()
    server, nproc = cluster.server(), 2 if name == "hsdp" else 1
    command = [str(ROOT / f"docs/elastic/{name}.py"), "1000000", str(cluster.folder / "saved")]
    command += [str(nproc)] * (name == "hsdp")
    conf = {"last_call_timeout": "0", "join_timeout": "180"}

    def start() -> Agent:
        return cluster.agent(server, RUN, "1:2", command=command, nproc=nproc, conf=conf)

    def first_step(node: Agent, size: int) -> int:
        node.logs(f"of {size * nproc} at step ", 2 * TIMEOUT_S)
        return int(re.findall(rf"of {size * nproc} at step (\d+)", node.log)[0])

    first = start()
    first.logs("step 100: loss", 2 * TIMEOUT_S)
    second = start()
    joined_at = first_step(second, 2)
    assert joined_at == first_step(first, 2) >= 100
    first.signal(signal.SIGTERM)
    assert first_step(second, 1) > joined_at
    second.logs(": loss")
    assert "cannot go on" not in first.log + second.log
    if name in ("ddp", "hsdp"):  # These have checkpoints.
        second.kill()
        assert first_step(start(), 1) >= 100


@pytest.mark.parametrize("name", ["ddp", "hsdp"])
def test_the_example_saves_its_result_in_a_world_without_steps(cluster: Cluster, name: str) -> None:
    """Such a world follows when a node is lost during the last save."""
    if name == "hsdp":
        need_sharding()
    saved = cluster.folder / "saved"
    command = [str(ROOT / f"docs/elastic/{name}.py"), "0", str(saved)]
    command += ["1"] * (name == "hsdp")
    node = cluster.agent(cluster.server(), RUN, "1", command=command)
    assert node.wait(2 * TIMEOUT_S) == 0, node.log
    assert any(saved.glob("0/*/.metadata")) if name == "hsdp" else saved.exists()


def test_a_node_with_too_few_workers_for_the_shards_does_not_join(cluster: Cluster) -> None:
    command = [str(ROOT / "docs/elastic/hsdp.py"), "1", str(cluster.folder / "saved"), "2"]
    need_sharding()
    node = cluster.agent(cluster.server(), RUN, "1", command=command, conf={"elastic": "yes"})
    assert node.wait(2 * TIMEOUT_S) == 1
    assert "start this script with --nproc-per-node=2" in node.log
    assert "generation 1" not in node.log
