"""Tests of the files in deploy/.

`make deploy-check` adds two slow checks: `image` builds and runs the container image, and `boot`
boots a system with the unit.
"""

import os
import shlex
import shutil
import subprocess
import sysconfig
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
DOCKERFILE = DEPLOY / "Dockerfile"
UNIT = DEPLOY / "rdzv-server.service"
TOKEN = DEPLOY / "token.conf"
"""A drop-in of the unit."""

SCRIPTS = sysconfig.get_path("scripts")
"""The folder that holds `rdzv` and `rdzv-server`."""


def tool(name: str) -> str | None:
    """Find a tool in this Python's environment or on PATH."""
    return shutil.which(name, path=SCRIPTS) or shutil.which(name)


def command(name: str) -> str:
    path = shutil.which(name, path=SCRIPTS)
    assert path, f"{name} is not in {SCRIPTS}: pip install -e '.[server]'"
    return path


def clean() -> dict[str, str]:
    """Return the environment without RDZV_* variables, which would hide the files' settings."""
    return {key: value for key, value in os.environ.items() if not key.startswith("RDZV_")}


def run(
    *words: str | Path, environment: dict[str, str] | None = None, timeout_s: float = 60
) -> subprocess.CompletedProcess[str]:
    """Run a command and capture its output. The caller checks the exit code."""
    env = clean() | (environment or {})
    return subprocess.run(
        words,
        check=False,
        env=env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
    )


def help_of(name: str, *words: str) -> str:
    ran = run(command(name), *words, "--help")
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def instructions(text: str) -> list[tuple[str, str]]:
    """Parse a Dockerfile into (INSTRUCTION, arguments) pairs."""
    lines = [line for line in text.splitlines() if line.strip() and not line.startswith("#")]
    joined = "\n".join(lines).replace("\\\n", " ")
    pairs = (line.strip().split(maxsplit=1) for line in joined.splitlines())
    return [(word.upper(), rest) for word, rest in pairs]


def directives(text: str) -> dict[str, list[str]]:
    """Parse a unit file into a mapping from `Section.Key` to its values."""
    found: dict[str, list[str]] = {}
    section = ""
    for line in text.splitlines():
        if line.startswith("["):
            section = line.strip("[]")
        elif line and not line.startswith("#"):
            key, _, value = line.partition("=")
            found.setdefault(f"{section}.{key}", []).append(value)
    return found


def flags(text: str) -> set[str]:
    return {word.split("=")[0] for word in shlex.split(text) if word.startswith("--")}
