"""The JSON file: every value of every round, and the machine that it came from."""

import contextlib
import datetime
import importlib.metadata
import os
import platform
import re
import shutil
import sys
import sysconfig
from pathlib import Path

import msgspec

from tests.bench.figures import Figures
from tests.kit.processes import ROOT, execute

DOCS = ROOT / "docs"
FILE = "speed/results.json"
PACKAGES = ("rdzv", "torch", "torchft", "jaxlib", "nvidia-resiliency-ext", "python-etcd")


class Machine(msgspec.Struct, frozen=True):
    date: str
    cpu: str
    cores: int
    memory_gib: int
    system: str
    python: str
    optimised: bool
    versions: tuple[str, ...]


class Answer(msgspec.Struct):
    """The results of one question. Each has its own machine, because it can be redone alone."""

    machine: Machine
    rounds: int = 0
    took_s: int = 0
    busy_before: list[float] = msgspec.field(default_factory=list)
    """The share of all cores that other programs used just before each round."""
    notes: list[str] = msgspec.field(default_factory=list)
    figures: Figures = msgspec.field(default_factory=dict)


Results = dict[str, Answer]


def _optimised() -> bool:
    # Debian builds its interpreter with a profile, but records the flags of its shared library.
    debian = sys.base_prefix == "/usr" and Path("/etc/debian_version").exists()
    return debian or "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS")


def this_machine() -> Machine:
    versions = []
    for name in PACKAGES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            versions.append(f"{name} {importlib.metadata.version(name)}")
    if shutil.which("etcd"):
        versions.append(f"etcd {execute('etcd', '--version').stdout.split()[2]}")
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return Machine(
        date=datetime.datetime.now(datetime.UTC).date().isoformat(),
        cpu=model[1] if model else platform.machine(),
        cores=len(os.sched_getaffinity(0)),
        memory_gib=round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30),
        system=f"{platform.system()} {platform.release().partition('-')[0]}",
        python=platform.python_version(),
        optimised=_optimised(),
        versions=tuple(versions),
    )


def read(folder: Path) -> Results:
    path = folder / FILE
    return msgspec.json.decode(path.read_bytes(), type=Results) if path.exists() else {}


def write(folder: Path, results: Results) -> None:
    text = msgspec.json.format(msgspec.json.encode(results), indent=1).decode()
    text = re.sub(r"\[[^][]*\]", lambda found: " ".join(found[0].split()), text)  # One list a line.
    (folder / FILE).parent.mkdir(parents=True, exist_ok=True)
    (folder / FILE).write_text(text + "\n", encoding="utf-8")
