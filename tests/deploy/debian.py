"""Helpers for the slow checks: a minimal Debian, wheels for it, and a command line.

No image registry is used. Debian packages and wheels come from this machine's configured sources.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from tests.deploy import run, tool
from tests.deploy.lock import BUILD, PYTHON, RUN

PYTHON_FOLDER = Path(sys.base_prefix)
"""Debian's own Python is too old. This one is copied to /usr/local, as in the official image."""


class CheckError(Exception):
    """A check failed."""


def do(*words: str | Path, timeout_s: float = 600) -> str:
    """Run a command and return its stdout. Raise CheckError if it fails."""
    ran = run(*words, timeout_s=timeout_s)
    if ran.returncode != 0:
        line = " ".join(map(str, words))
        raise CheckError(f"exit code {ran.returncode}: {line}\n{ran.stdout}{ran.stderr}")
    return ran.stdout.strip()


def hold(condition: object, what: str) -> None:
    """Print `what` if the condition is true, and raise CheckError otherwise."""
    if not condition:
        raise CheckError(f"check failed: {what}")
    print(f"  {what}", flush=True)


def since(start: float) -> str:
    return f"{time.monotonic() - start:.1f} s"


def debian(target: Path, *packages: str) -> None:
    """Build this machine's Debian release with Python, as a folder or a tar file."""
    if target.exists():
        print(f"{target.name}: reused", flush=True)
        return
    start = time.monotonic()
    lines = Path("/etc/os-release").read_text().splitlines()
    release = dict(line.split("=", 1) for line in lines if "=" in line)
    listed = (Path("/etc/apt/sources.list.d/debian.sources"), Path("/etc/apt/sources.list"))
    included = ",".join(("ca-certificates", *packages))
    part = target.with_name(f"part-{target.name}")  # a partial build must not be reused
    do(
        "mmdebstrap", "--quiet", "--variant=minbase", f"--include={included}",
        f"--customize-hook=sync-in {PYTHON_FOLDER} /usr/local",
        """--customize-hook=sed -i '1c#!/usr/local/bin/python3' "$1/usr/local/bin/pip" """,
        release["VERSION_CODENAME"], part, *(path for path in listed if path.exists()),
    )  # fmt: skip
    part.rename(target)
    print(f"{target.name}: made in {since(start)}", flush=True)


def wheels(folder: Path) -> Path:
    """Download the locked wheels, and return their folder."""
    target = folder / "wheels"
    shutil.rmtree(target, ignore_errors=True)
    do(
        sys.executable, "-m", "pip", "download", "--quiet", "--dest", target, "--require-hashes",
        "--only-binary=:all:", "--python-version", PYTHON, "-r", RUN, "-r", BUILD,
    )  # fmt: skip
    return target


def play(name: str, check: Callable[[Path], None], needs: dict[str, str]) -> int:
    """Run a check as a command. `needs` maps required tools to their Debian packages."""
    parser = argparse.ArgumentParser(prog=f"python -m tests.deploy.{name}")
    parser.add_argument("--folder", type=Path, help="work folder to keep and reuse")
    given: Path | None = parser.parse_args().folder
    if os.geteuid() != 0:
        parser.error("needs root")
    if Path("/usr") == PYTHON_FOLDER:
        parser.error("needs a Python that has a folder of its own, such as one from conda-forge")
    if lacking := sorted({package for word, package in needs.items() if tool(word) is None}):
        parser.error(f"apt-get install --no-install-recommends {' '.join(lacking)}")
    folder = given or Path(tempfile.mkdtemp(prefix="rdzv-deploy-"))
    folder.mkdir(parents=True, exist_ok=True)
    try:
        check(folder.resolve())
    except (CheckError, AssertionError, subprocess.TimeoutExpired) as error:
        print(f"{name}: {error}", file=sys.stderr)
        return 1
    finally:
        if given is None:
            shutil.rmtree(folder)
    print(f"{name}: good")
    return 0
