"""Waiting for the scripts of wrappers that have died."""

import contextlib
import math
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from rdzv.torch import orphans

pytestmark = pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="needs /proc")

ECHO = """
import mmap, os, sys
library = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
if sys.argv[2] != "same":
    os.setpgid(0, 0)
if sys.argv[2] == "of a wrapper":
    library.close()
    if os.fork():
        sys.exit(os.wait()[1])
    library = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
while data := os.read(0, 1):
    os.write(1, data)
"""


@contextlib.contextmanager
def orphan(library: Path, group: str = "same") -> Iterator[subprocess.Popen[bytes]]:
    """Yield a shell that has exited. Its background job maps a file, and echoes its input."""
    library.write_bytes(b"x")
    command = ["sh", "-c", 'exec 3<&0; "$@" <&3 &', "sh", sys.executable, "-c", ECHO]
    with subprocess.Popen(
        [*command, library, group], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        start_new_session=True, bufsize=0,
    ) as shell:  # fmt: skip
        shell.wait(10)
        assert echoes(shell)
        yield shell
        shell.communicate(timeout=10)


def echoes(shell: subprocess.Popen[bytes]) -> bool:
    assert shell.stdin is not None
    assert shell.stdout is not None
    with contextlib.suppress(BrokenPipeError):
        shell.stdin.write(b"x")
    return shell.stdout.read(1) == b"x"


def test_a_script_is_killed_at_the_deadline(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with orphan(tmp_path / "libtorch.so") as shell:
        orphans.outlast("r", [shell.pid], signal.SIGTERM, deadline=0.0)
        assert not echoes(shell)
    assert "at the shutdown timeout" in caplog.text


def test_a_script_in_the_group_of_another_wrapper_gets_the_signal(tmp_path: Path) -> None:
    with orphan(tmp_path / "libtorch.so", "of a wrapper") as shell:
        orphans.outlast("r", [shell.pid], signal.SIGTERM, math.inf)
        assert not echoes(shell)


def test_a_helper_that_has_left_the_group_gets_no_signal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with orphan(tmp_path / "libtorch.so", "its own") as shell:
        monkeypatch.setattr(orphans, "_is_alive", lambda script: False)
        orphans.outlast("r", [shell.pid], signal.SIGTERM, math.inf)
        assert echoes(shell)


@pytest.mark.parametrize(
    ("library", "number"), [("libmonitor.so", signal.SIGTERM), ("libtorch.so", signal.SIGINT)]
)
def test_a_monitor_and_a_script_that_cannot_hear_the_signal_are_left_alone(
    tmp_path: Path, library: str, number: int
) -> None:
    with orphan(tmp_path / library) as shell:
        orphans.outlast("r", [shell.pid], number, deadline=0.0)
        assert echoes(shell)


def test_the_id_of_a_worker_that_was_seen_to_exit_is_no_longer_ours() -> None:
    with subprocess.Popen(["true"]) as worker:
        assert orphans.wrappers_among([worker.pid]) == {worker.pid}
    assert not orphans.wrappers_among([worker.pid])
