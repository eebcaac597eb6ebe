"""Boots a system with the unit installed: `python -m tests.deploy.boot [--folder FOLDER]`.

This shows that Python and uvloop work under the unit's restrictions, which systemd-analyze cannot
check.
"""

import shutil
import sys
import time
from pathlib import Path

from tests.deploy import ROOT, TOKEN, UNIT, run
from tests.deploy.debian import (
    CheckError,
    debian,
    do,
    hold,
    play,
    since,
    wheels,
)
from tests.deploy.lock import CONSTRAINTS, EXTRAS

NEEDS = {"mmdebstrap": "mmdebstrap", "systemd-nspawn": "systemd-container"}

BOOT_S = 180
"""A boot takes about 5 s. A system that does not power off is killed after this time."""

GUEST = Path(__file__).with_name("guest.sh")

CHECK_UNIT = """\
[Unit]
After=rdzv-server.service
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'exec sh /guest.sh >/result 2>&1'
ExecStopPost=/bin/systemctl --no-block poweroff
"""


def install(tree: Path, folder: Path) -> None:
    """Install rdzv and its dependencies from wheels into /opt/rdzv."""
    inside = tree / "wheels"
    shutil.rmtree(inside, ignore_errors=True)
    shutil.copytree(wheels(folder), inside)
    do(
        sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "-c", CONSTRAINTS,
        "--wheel-dir", inside, ROOT,
    )  # fmt: skip
    shutil.rmtree(tree / "opt" / "rdzv", ignore_errors=True)
    do("chroot", tree, "python3", "-m", "venv", "/opt/rdzv")
    (wheel,) = inside.glob("rdzv-*.whl")
    do(
        "chroot", tree, "/opt/rdzv/bin/pip", "install", "--quiet", "--no-index",
        "--find-links", "/wheels", f"/wheels/{wheel.name}[{','.join(EXTRAS)}]",
    )  # fmt: skip


def enable(tree: Path) -> None:
    """Enable the unit, and a second one that runs the checks and powers off."""
    units = tree / "etc" / "systemd" / "system"
    shutil.copy(UNIT, units)
    (units / "check.service").write_text(CHECK_UNIT)
    for name in (UNIT.name, "check.service"):
        link = units / "multi-user.target.wants" / name
        link.unlink(missing_ok=True)
        link.symlink_to(f"/etc/systemd/system/{name}")
    shutil.rmtree(units / f"{UNIT.name}.d", ignore_errors=True)
    shutil.copy(TOKEN, tree / TOKEN.name)  # the guest installs it later
    shutil.copy(GUEST, tree / "guest.sh")
    # A minimal tree has no hosts file. Two addresses make the resolver sort them.
    (tree / "etc" / "hosts").write_text("127.0.0.1 localhost\n::1 localhost\n")
    shutil.rmtree(tree / "etc" / "rdzv", ignore_errors=True)
    (tree / "result").unlink(missing_ok=True)


def check(folder: Path) -> None:
    tree = folder / "tree"
    debian(tree, "systemd-sysv", "dbus")
    install(tree, folder)
    enable(tree)
    start = time.monotonic()
    boot = run(
        "systemd-nspawn", "--quiet", "--boot", "--directory", tree, "--private-network",
        # The host may not run systemd, so the container is not registered.
        "--register=no", "--keep-unit", "--kill-signal=SIGKILL", timeout_s=BOOT_S,
    )  # fmt: skip
    result = tree / "result"
    text = result.read_text() if result.exists() else boot.stdout + boot.stderr
    if not text.endswith("GOOD\n"):
        raise CheckError(f"in the booted system:\n{text}")
    hold(True, f"booted, tried and powered off in {since(start)}")
    (exposure,) = (line for line in text.splitlines() if "exposure level" in line)
    hold(True, exposure.strip("→ "))


if __name__ == "__main__":
    sys.exit(play("boot", check, NEEDS))
