"""The batch scripts, under a real Slurm."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.launchers.examples import SLURM, example
from tests.launchers.site import PAIR, Site, ranks

CENTRAL, OWN = SLURM
LOG = "cat slurm-1.out"

both = pytest.mark.parametrize("title", SLURM)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with Site(tmp_path).started("server.sh", "slurm.sh") as made:
        del made.environment["RDZV_TOKEN_FILE"]
        yield made
        print(made.run(LOG, code=None))


def submit(site: Site, title: str, arguments: str = "train.py", nodes: int = 2) -> None:
    options = f"--open-mode=append --cpus-per-task=1 --nodes={nodes} --nodelist=node-[1-{nodes}]"
    script = example(title).replace("--wait --nodes=2", options)
    site.run(script.replace("docs/hello.py", arguments))


def kill_task(site: Site, node: str) -> None:
    site.run(f"kill -9 $(ip netns pids {node} | grep -Fxf <(pgrep -f 'python.*train[.]py'))")


def ends(site: Site, state: str, job: int = 1) -> None:
    site.shows("squeue --noheader | wc -l", "0")
    assert f"JobState={state}" in site.run(f"scontrol show job {job}")
    assert not list(site.folder.glob("slurm-*.token"))
    site.shows("pgrep --count rdzv-server", "1")  # Only the central one is left.


@both
def test_the_example_finishes(site: Site, title: str) -> None:
    site.run(example(title))
    assert ranks(site.run(LOG)) == PAIR
    assert list(site.runs("rdzv --token-file job.token")) == (["1"] if title == CENTRAL else [])
    ends(site, "COMPLETED")


@both
def test_a_failing_script_fails_the_job(site: Site, title: str) -> None:
    submit(site, title, "--no-python false")
    ends(site, "FAILED")
    assert "ChildFailedError" in site.run(LOG)


@both
def test_an_elastic_job_finishes_without_rank_0(site: Site, title: str) -> None:
    with site.holding():
        submit(site, title, "--nnodes=1:2 train.py")
        site.shows(LOG, "of 2 trains", 2)
        kill_task(site, "node-1")
        site.shows(LOG, "rank 0 of 1 trains")
    ends(site, "FAILED")  # The page warns of this.
    assert "training is complete" in site.run(LOG)


def test_a_job_continues_when_slurm_takes_a_node_down(site: Site) -> None:
    with site.holding():
        submit(site, CENTRAL, "--nnodes=1:2 train.py")
        site.shows(LOG, "of 2 trains", 2)
        site.run("kill -9 $(ip netns pids node-2)")
        site.run("scontrol update nodename=node-2 state=down reason=test")
        site.shows(LOG, "rank 0 of 1 trains")
    site.shows(LOG, "training is complete")
    ends(site, "COMPLETED")


def test_an_unused_spare_does_not_fail_the_job(site: Site) -> None:
    with site.holding():
        submit(site, CENTRAL, "--nnodes=2 train.py", nodes=3)
        site.shows('cat "$LOGS/rdzv-server"', "node_joined", 3)
    ends(site, "COMPLETED")
    assert ranks(site.run(LOG)) == PAIR


def test_a_requeued_job_starts_again_under_its_id(site: Site) -> None:
    with site.holding():
        submit(site, CENTRAL)
        site.shows(LOG, "of 2 trains", 2)
        site.run("scontrol requeue 1")
        site.shows("squeue --format=%T", "PENDING")
        site.shows(LOG, "of 2 trains", 4)
    ends(site, "COMPLETED")


def test_jobs_with_their_own_servers_share_nodes_and_clean_up_when_cancelled(site: Site) -> None:
    with site.holding():
        submit(site, OWN)
        submit(site, OWN)
        site.shows("cat slurm-*.out", "of 2 trains", 4)
        (status,) = re.findall("To see this job: (.*)", site.run(LOG))
        assert "node-2" in site.run(f"{status} -o json")
        (token,) = site.folder.glob("slurm-1-??????.token")
        assert token.stat().st_mode & 0o777 == 0o600
        site.run("scancel 1")
    ends(site, "CANCELLED")
    ends(site, "COMPLETED", job=2)
