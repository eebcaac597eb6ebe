"""A small data centre inside private namespaces. All its processes end with it."""

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.docs.pages import ROOT
from tests.kit.wait import until

HERE = Path(__file__).parent
VENV = Path(sys.prefix) / "launchers"
PROGRAMS = Path(sys.prefix) / "programs"
DEBIAN = Path(sys.prefix) / "debian/usr"
LIBRARIES = DEBIAN / f"lib/{os.uname().machine}-linux-gnu"
PATH = ":".join(f"{top}/bin:{top}/sbin" for top in ("/run", VENV, DEBIAN, PROGRAMS, "/usr"))
NAMESPACES = ("--net", "--mount", "--uts", "--ipc")

TIMEOUT_S = 300
"""Some frameworks take a minute to import on a busy machine."""


class Site:
    """Runs commands on HOST, in a folder that has the examples and that all nodes share."""

    def __init__(self, scratch: Path) -> None:
        self.folder, self.logs = scratch / "shared", scratch / "logs"
        self.logs.mkdir()
        for name in ("docs", "deploy"):
            shutil.copytree(ROOT / name, self.folder / name)
        shutil.copy(HERE / "train.py", self.folder)
        self.environment = {
            "PATH": PATH,
            "HOME": str(scratch),
            "TMPDIR": "/run",
            "LC_ALL": "C.UTF-8",
            "OMP_NUM_THREADS": "1",
            "CUDA_VISIBLE_DEVICES": "",
            "GLOO_SOCKET_IFNAME": "eth0",
            "RDZV_TOKEN_FILE": "job.token",
            "SLURM_CONF": "/run/slurm.conf",
            "KUBECONFIG": "/run/kubeconfig",
            "PROGRAMS": str(PROGRAMS),
            "LD_LIBRARY_PATH": f"{LIBRARIES}/slurm-wlm:{LIBRARIES}",
            "LOGS": str(self.logs),
        }
        self._enter: list[str] = []

    @contextlib.contextmanager
    def started(self, *scripts: str) -> Iterator[Site]:
        """Create the hosts and run these scripts. The site lives until its stdin closes."""
        assert os.geteuid() == 0, "these tests need root"
        text = "".join((HERE / name).read_text() for name in ("hosts.sh", *scripts))
        command = ["unshare", *NAMESPACES, "--pid", "--kill-child", "--mount-proc", "bash", "-c"]
        log, ready = self.logs / "start", self.logs / "ready"
        with (
            log.open("w") as output,
            subprocess.Popen(
                [*command, f'{text}\ntouch "$LOGS/ready"; read -r'],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
            ) as first,
        ):
            try:
                until(lambda: ready.exists() or first.poll(), TIMEOUT_S, f"start; see {self.logs}")
                assert ready.exists(), log.read_text()
                pids = f"--pid=/proc/{first.pid}/ns/pid_for_children"
                self._enter = ["nsenter", f"--target={first.pid}", *NAMESPACES, pids, "--wd"]
                yield self
            finally:
                first.kill()

    def run(self, script: str, stdin: str = "", code: int | None = 0) -> str:
        """Run a script, check its exit code unless `code` is None, and return its stdout."""
        assert self._enter, "the site has not started"
        done = subprocess.run(
            [*self._enter, "timeout", str(TIMEOUT_S), "bash", "-eo", "pipefail", "-c", script],
            env=self.environment,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=2 * TIMEOUT_S,
            check=False,
        )
        assert code in (None, done.returncode), f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def shows(self, script: str, text: str, count: int = 1) -> None:
        """Repeat a script until its output has a text that often."""
        matches = f"grep --count --fixed-strings -- {shlex.quote(text)} <<<$output"
        self.run(f"""
            trap 'echo "$output"' EXIT
            until output=$({script}); (($({matches}) >= {count})); do sleep 0.5; done
        """)

    @contextlib.contextmanager
    def holding(self) -> Iterator[None]:
        """Keep train.py from finishing."""
        (self.folder / "hold").touch()
        try:
            yield
        finally:
            (self.folder / "hold").unlink()

    def runs(self, rdzv: str = "rdzv") -> dict[str, Any]:
        """Return the server's runs by their ids."""
        status = json.loads(self.run(f"{rdzv} --timeout 60 status -o json"))
        return {run["run"]: run for run in status["runs"]}


def ranks(output: str) -> list[str]:
    """Return the places that the workers have printed."""
    return sorted(re.findall(r"(?<!group )rank (\d+ of \d+)", output))


PAIR = ["0 of 2", "1 of 2"]
