"""After its loop, an elastic script frees its objects and exits like any other."""

import pytest

from tests.elastic.endings import UNCLOSED
from tests.elastic.job import Job
from tests.kit import roles
from tests.kit.cluster import Cluster
from tests.kit.processes import succeed

pytestmark = [pytest.mark.torch, pytest.mark.timeout(300), pytest.mark.slow]


@pytest.mark.parametrize("ending", ["completes", "raises"])
def test_a_file_that_the_script_leaves_open_is_flushed(cluster: Cluster, ending: str) -> None:
    script, results = cluster.folder / "script.py", cluster.folder / "results"
    script.write_text(UNCLOSED)
    node = Job(cluster, "1").add(command=[str(script), str(results), ending], restarts=0)
    assert node.wait(120) == (ending == "raises")
    assert results.read_text() == "all of it"


@pytest.mark.parametrize("rebuilt", ["no", "yes"])
def test_the_model_can_be_freed_after_the_loop(cluster: Cluster, rebuilt: str) -> None:
    command = roles.command("tests.elastic.endings:frees")[1:]
    node = Job(cluster, "1").add(command=command, environment={"REBUILT": rebuilt})
    succeed([node])
    assert node.last("after")["alive"] == []
