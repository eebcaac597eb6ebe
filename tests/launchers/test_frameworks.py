"""The examples that need no scheduler."""

import re
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.docs.pages import Block, blocks
from tests.launchers.examples import FRAMEWORKS, SECTIONS, example
from tests.launchers.site import HERE, PAIR, VENV, Site, ranks

TORCHX = """#!/usr/bin/python3
import sys
sys.path.append("{packages}")
from torchx.cli.main import main
main()
"""
"""The command of torchx 0.7.0 fails on Python 3.15, so Debian's own Python submits the job."""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with Site(tmp_path).started("server.sh") as made:
        made.environment |= {"PYTHONPATH": str(HERE / "without_gpu"), "ACCELERATE_USE_CPU": "1"}
        (packages,) = VENV.glob("lib/python*/site-packages")
        (torchx := tmp_path / "submit" / "torchx").parent.mkdir()
        torchx.write_text(TORCHX.format(packages=packages))
        torchx.chmod(0o755)
        made.environment["PATH"] = f"{torchx.parent}:{made.environment['PATH']}"
        yield made


def play(site: Site, block: Block) -> str:
    command = f"bash -eo pipefail -c {shlex.quote(block.text)}"
    if block.language == "python":
        name = re.match(r"# (\w+\.py)\n", block.text)
        (site.folder / (name[1] if name else "example.py")).write_text(block.text)
        if name:
            return ""
        command = "python example.py"
    with ThreadPoolExecutor() as pool:
        commands = (f"on node-{number + 1} {command} 2>&1" for number in range(block.nodes))
        return "".join(pool.map(site.run, commands))


@pytest.mark.parametrize("title", FRAMEWORKS)
def test_two_nodes_meet_at_the_server_and_finish(site: Site, title: str) -> None:
    output = "".join(play(site, block) for block in blocks(SECTIONS[title]))
    assert ranks(output) == PAIR, output
    (run,) = site.runs().values()
    assert run["ended"]["kind"] == "finished", output


def test_lightning_stops_promptly_and_continues_when_a_node_leaves(site: Site) -> None:
    endless = example("Lightning", "python").replace("max_steps=5", "max_epochs=-1")
    (site.folder / "with_lightning.py").write_text(endless)
    for node in ("node-1", "node-2"):
        site.run(f"on {node} {example('Lightning').strip()} &>{node}.log &")
    site.shows("find lightning_logs", ".ckpt")
    site.run("kill $(ip netns pids node-2)")
    site.shows("cat node-1.log", "Starting with 1 processes")
    site.shows("ip netns pids node-2 | wc -l", "0")
    assert "forcefully exiting" not in site.run("cat node-*.log")
