"""Jobs that share a run id, an allocation or a pod, under real agents."""

import os
import shutil
import signal
import sys

import pytest

from tests.kit.agents import Agent
from tests.kit.cluster import Cluster
from tests.kit.processes import execute
from tests.kit.server import RDZV

pytestmark = [pytest.mark.torch, pytest.mark.timeout(180)]

PATIENCE_S = 60

TRAIN = """
import os, time
print("training in a world of", os.environ["WORLD_SIZE"], flush=True)
while not os.path.exists(os.environ["GO"]):
    time.sleep(0.02)
exec(os.environ.get("THEN", ""))
"""


class Jobs:
    """A server, and agents whose workers train until `finish` is called."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.server = cluster, cluster.server()

    def start(
        self, run: str | None, nnodes: str = "1", *arguments: str, folder: str = "first", **env: str
    ) -> Agent:
        script = self.cluster.folder / folder / "train.py"
        if not script.exists():
            script.parent.mkdir()
            script.write_text(TRAIN)
        conf = {"endpoint": self.server.endpoint} if "PET_RDZV_ENDPOINT" in env else {}
        return self.cluster.agent(
            None if conf else self.server,
            run,
            nnodes,
            command=[str(script), *arguments],
            conf=conf | {"keep_alive_max_attempt": "60"},
            environment={"GO": str(self.cluster.folder / "go")} | env,
        )

    def finish(self) -> None:
        (self.cluster.folder / "go").touch()


@pytest.fixture
def jobs(cluster: Cluster) -> Jobs:
    return Jobs(cluster)


def training(agent: Agent, world: int = 1) -> Agent:
    agent.logs(f"training in a world of {world}")
    return agent


def last_line(agent: Agent, code: int) -> str:
    assert agent.wait(PATIENCE_S) == code, agent.log
    return agent.log.rstrip().splitlines()[-1]


def test_another_job_under_a_used_id_is_refused_and_no_argument_is_shown(jobs: Jobs) -> None:
    first = training(jobs.start("nightly", "1", "--key=hunter2"))
    elsewhere = jobs.start("nightly", "1", "--key=hunter2", folder="second")
    sweep = jobs.start("nightly", "1", "--key=hunter3")
    for words in ("your script never ran", "first/train.py", "second/train.py", "--rdzv-id"):
        assert words in last_line(elsewhere, 1)
    assert "with other arguments" in last_line(sweep, 1)
    assert "hunter" not in elsewhere.log + sweep.log + jobs.server.log
    jobs.finish()
    assert "workers of this node ran" in last_line(first, 0)
    assert first.log.count("training in") == 1


def test_only_a_declared_spare_exits_with_0_when_the_run_finishes(jobs: Jobs) -> None:
    training(jobs.start("nightly", SLURM_JOB_ID="7"))
    doubtful = jobs.start("nightly")
    scheduled = jobs.start("nightly", SLURM_JOB_ID="7")
    declared = jobs.start("nightly", folder="second", RDZV_SPARE="yes")
    jobs.server.wait_for_members("nightly", 4)
    jobs.finish()
    assert "your script never ran" in last_line(doubtful, 1)
    assert "your script never ran" in last_line(scheduled, 1)
    assert "spare=yes" in last_line(declared, 0)


@pytest.mark.slow
def test_even_a_spare_fails_when_the_run_is_closed(jobs: Jobs) -> None:
    training(jobs.start("nightly"))
    spare = jobs.start("nightly", RDZV_SPARE="yes")
    jobs.server.wait_for_members("nightly", 2)
    assert jobs.server.rdzv("close", "nightly", "--yes").returncode == 0
    assert "your script never ran" in last_line(spare, 1)


@pytest.mark.slow
def test_jobs_of_one_node_without_an_id_run_side_by_side(jobs: Jobs) -> None:
    for agent in [jobs.start(None), jobs.start(None)]:
        training(agent)


def test_two_jobs_of_one_allocation_and_pod_never_meet(jobs: Jobs) -> None:
    first = jobs.start(None, "2", SLURM_JOB_ID="7", RDZV_NODE_ID="pod-0")
    jobs.server.wait_for_members("slurm-7", 1)
    second = jobs.start(None, "2", folder="second", SLURM_JOB_ID="7", RDZV_NODE_ID="pod-0")
    assert "another launch" in last_line(second, 1)
    jobs.start(None, "2", SLURM_JOB_ID="7", RDZV_NODE_ID="pod-1")
    assert "SLURM_JOB_ID" in training(first, 2).log


@pytest.mark.slow
def test_the_endpoint_setting_wins_over_the_launcher(jobs: Jobs) -> None:
    training(jobs.start("llama", PET_RDZV_ENDPOINT="None:29500"))


@pytest.mark.slow
def test_the_script_is_recognised_behind_another_launcher(jobs: Jobs) -> None:
    """Accelerate has a command line of its own, and calls torchrun's code in its process."""
    training(jobs.start("nightly"))
    flags = ["--rdzv-backend=rdzv", f"--rdzv-endpoint={jobs.server.endpoint}", "other.py"]
    code = f"from torch.distributed.run import parse_args, run; run(parse_args({flags}))"
    environment = {"PET_RDZV_ID": "nightly", "TMPDIR": str(jobs.cluster.folder)}
    words = (sys.executable, "-c", code, "launch", "--multi_gpu", "other.py")
    assert "/other.py" in jobs.cluster.spawn(*words, environment=environment).error()


@pytest.mark.slow
def test_nothing_else_in_its_pod_fences_the_agent(jobs: Jobs) -> None:
    then = "from rdzv import Client; Client(run='llama').kv.set('step', '1')"
    agent = training(jobs.start("llama", RDZV_NODE_ID="pod-0", THEN=then))
    assert [member.node_id for member in jobs.server.members("llama")] == ["pod-0"]
    other = jobs.start("llama", folder="second", RDZV_NODE_ID="pod-0")
    assert "in use by another launch" in last_line(other, 1)
    for words in ("kv set llama color blue", "barrier llama hello --count 1"):
        command = (*RDZV, "--server", jobs.server.endpoint, *words.split())
        assert execute(*command, RDZV_NODE_ID="pod-0").returncode == 0
    jobs.finish()
    assert agent.wait(PATIENCE_S) == 0, agent.log
    assert not jobs.server.log_lines("node_superseded")


def test_a_worker_attaches_after_the_temporary_folder_was_cleaned(jobs: Jobs) -> None:
    then = "from rdzv import Client; Client.from_env().close()"
    agent = training(jobs.start("llama", THEN=then))
    shutil.rmtree(jobs.cluster.folder / f"rdzv-{os.getuid()}")
    jobs.finish()
    assert agent.wait(PATIENCE_S) == 0, agent.log


def test_an_empty_run_id_counts_as_none(jobs: Jobs) -> None:
    assert "has no run id" in last_line(jobs.start(None, "2", PET_RDZV_ID=""), 1)


@pytest.mark.slow
def test_two_jobs_of_a_launcher_without_run_ids_never_meet(jobs: Jobs) -> None:
    launchers = []
    for script in ("a.py", "b.py"):
        flags = [
            "--nnodes=2",
            "--rdzv-backend=rdzv",
            f"--rdzv-endpoint={jobs.server.endpoint}",
            script,
        ]
        code = f"from torch.distributed.run import parse_args, run; run(parse_args({flags}))"
        environment = {"TMPDIR": str(jobs.cluster.folder)}
        launchers.append(
            jobs.cluster.spawn(
                sys.executable, "-c", code, "launch", script, environment=environment
            )
        )
    assert all("has no run id ('none'" in launcher.error() for launcher in launchers)
    assert not jobs.server.runs()


SAVES_AT_SIGTERM = """
import os, signal, time, torch
def save(*_):
    print("saving", flush=True)
    while not os.path.exists(os.environ["GO"]):
        time.sleep(0.02)
    print("saved", flush=True)
    os._exit(0)
signal.signal(signal.SIGTERM, save)
print("training in a world of 1", flush=True)
signal.pause()
"""


def test_s42_a_cancelled_job_lasts_until_the_script_behind_a_shell_has_saved(jobs: Jobs) -> None:
    script = jobs.cluster.folder / "train.py"
    script.write_text(SAVES_AT_SIGTERM)
    shell = ["--no-python", "sh", "-c", f"{sys.executable} {script}; exit $?"]
    go = {"GO": str(jobs.cluster.folder / "go")}
    old = training(jobs.cluster.agent(jobs.server, "r", "1", command=shell, environment=go))
    old.signal(signal.SIGTERM)
    old.logs("saving")
    resubmitted = jobs.start("r")
    resubmitted.logs("an earlier job still has this run id")
    assert jobs.server.rdzv("wait", "r", "--for", "ended", "--timeout", "0").returncode == 124
    jobs.finish()
    training(resubmitted)
    assert "saved" in old.log
