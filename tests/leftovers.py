"""Finds what a test leaves behind in its process: threads, children, descriptors and variables.

The next test would meet it, and which test that is depends on the order and on the machine.
"""

import gc
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

END_S = 5.0
"""Threads and processes that are already ending get this long to finish."""

POLL_S = 0.005

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGCHLD)

Snapshot = dict[str, object]

_shared: Snapshot = {}


def snapshot() -> Snapshot:
    """Return everything that a test could leave behind, by a name that people can read."""
    found: Snapshot = {f"thread {one.name} ({one.ident})": one for one in threading.enumerate()}
    found |= {f"variable {name}": value for name, value in os.environ.items()}
    found |= dict.fromkeys([*_descriptors(), *_children()])
    found |= {f"handler of {number.name}": signal.getsignal(number) for number in SIGNALS}
    found["working directory"] = os.getcwd()
    found.pop("variable PYTEST_CURRENT_TEST", None)
    return found


def left_since(before: Snapshot, timeout_s: float = END_S) -> list[str]:
    """Return the names of what is new or changed and does not go away in time."""
    began = time.monotonic()
    collected = False
    while (left := _differences(before | _shared, snapshot())) and (
        waited_s := time.monotonic() - began
    ) < timeout_s:
        # torch closes a store only when it is collected. A collection is slow, so it comes second.
        if waited_s > POLL_S and not collected:
            collected = True
            gc.collect()
        time.sleep(POLL_S)
    return left


@contextmanager
def shared() -> Iterator[None]:
    """Exempt a service that this block starts for all tests. The caller must stop it."""
    before = snapshot()
    yield
    _shared.update({name: value for name, value in snapshot().items() if name not in before})


def _differences(before: Snapshot, now: Snapshot) -> list[str]:
    changed = [name for name, value in now.items() if name not in before or before[name] != value]
    removed = [name for name in before if name not in now and name.startswith("variable")]
    return changed + removed


def _descriptors() -> Iterator[str]:
    with suppress(FileNotFoundError):  # Only Linux has /proc.
        for number in os.listdir("/proc/self/fd"):
            if int(number) > 2:  # pytest redirects the standard streams.
                with suppress(OSError):
                    yield f"descriptor {number} ({os.readlink(f'/proc/self/fd/{number}')})"


def _children() -> Iterator[str]:
    """Name the child processes, zombies included."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError, AttributeError:  # There is none, or this is not Linux.
        return
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            name, _, fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")
            if int(fields.split()[1]) == os.getpid():
                yield f"process {name})"
