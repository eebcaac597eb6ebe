"""`make lock`: pins the image's requirements to exact versions and hashes.

It writes deploy/requirements.txt and deploy/requirements-build.txt with the versions of
tests/constraints.txt. Then it checks that every supported platform has wheels for them.
"""

import re
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.deploy import DEPLOY, ROOT, tool

CONSTRAINTS = ROOT / "tests" / "constraints.txt"
RUN = DEPLOY / "requirements.txt"
BUILD = DEPLOY / "requirements-build.txt"

EXTRAS = ("server",)
"""The extras that the image installs."""

BACKEND = "hatchling"
"""This must match the build backend in pyproject.toml."""

PYTHON = "3.15"
MACHINES = ("x86_64", "aarch64")

HEADER = """\
# The {what} dependencies, with exact versions and hashes.
# Made by `make lock` from pyproject.toml and tests/constraints.txt; do not edit.
"""

_PIN = re.compile(r"([A-Za-z0-9._-]+)==([^\s;\\]+)\s*(?:;\s*([^\\]*[^\\\s]))?")


@dataclass(frozen=True)
class Pin:
    """An exact version that applies where its marker is true."""

    name: str
    version: str
    marker: str = ""
    hashes: tuple[str, ...] = ()


def canonical(name: str) -> str:
    """Normalize a package name as indexes do."""
    return re.sub(r"[-_.]+", "-", name).lower()


def pins(path: Path) -> Iterator[Pin]:
    """Parse a requirements file."""
    for line in path.read_text().replace("\\\n", " ").splitlines():
        words, *hashes = line.split(" --hash=")
        if match := _PIN.match(words):
            name, version, marker = match.groups(default="")
            yield Pin(canonical(name), version, marker, tuple(h.strip() for h in hashes))


def write(target: Path, what: str, *source: str | Path, stdin: str = "") -> None:
    """Resolve the requirements and write them with their hashes."""
    compiled = uv(
        "pip", "compile", "--quiet", "--universal", "--python-version", PYTHON,
        "--generate-hashes", "--no-header", "--no-annotate", "-c", CONSTRAINTS, *source,
        stdin=stdin,
    )  # fmt: skip
    target.write_text(HEADER.format(what=what) + compiled)


def uv(*words: str | Path, stdin: str = "") -> str:
    """Run uv and return its output."""
    path = tool("uv")
    assert path, "needs uv: `make lock`"
    return subprocess.run(
        (path, *words), check=True, cwd=ROOT, input=stdin, stdout=subprocess.PIPE, text=True
    ).stdout


def main() -> None:
    extras = [word for extra in EXTRAS for word in ("--extra", extra)]
    write(RUN, "runtime", *extras, "pyproject.toml")
    write(BUILD, "build", "-", stdin=BACKEND)
    for machine in MACHINES:
        with tempfile.TemporaryDirectory() as folder:
            uv(
                "pip", "install", "--quiet", "--target", folder, "--python-version", PYTHON,
                "--python-platform", f"{machine}-manylinux_2_28", "--only-binary", ":all:",
                "--require-hashes", "-r", RUN, "-r", BUILD,
            )  # fmt: skip
    print(f"Python {PYTHON}: wheels for {' and '.join(MACHINES)}")


if __name__ == "__main__":
    main()
