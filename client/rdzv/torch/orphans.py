"""Waits for training scripts whose wrapper has died of a stop signal.

torch waits only for its own children. A shell dies at once, while its script saves. A script is
known by the library that it has loaded, because a shell may also start monitors that never end.
"""

import contextlib
import logging
import os
import signal
import time
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from rdzv.torch.workers import read_text, still_ours

log = logging.getLogger("rdzv")

POLL_S = 0.02
"""The next world waits for this, and a look reads only one file for each script."""


class _Process(NamedTuple):
    pid: int
    group: int
    session: int
    ignored: int
    """The signals that it ignores, as bits."""


def wrappers_among(workers: Iterable[int]) -> set[int]:
    """Call this before they are stopped. After an `exec`, a worker is the script itself."""
    return {pid for pid in still_ours(workers) if not _has_torch(pid)}


def outlast(run: str, wrappers: Collection[int], number: int, deadline: float) -> None:
    """Wait for the scripts of these workers, and kill those that are left at the deadline."""
    if not (scripts := list(_scripts(wrappers, number))):
        return
    log.info("rdzv[%s] waiting for process %d, whose wrapper has exited", run, scripts[0].pid)
    # torch's signal misses a group of `timeout`. But a script's helper may hide from it on purpose.
    left_alone = {*wrappers, *(one.pid for one in scripts)}
    _signal((one for one in scripts if one.group not in left_alone), number)
    while scripts := [one for one in scripts if _is_alive(one)]:
        if time.monotonic() >= deadline:
            log.warning("rdzv[%s] killing process %d at the shutdown timeout", run, scripts[0].pid)
            _signal(scripts, signal.SIGKILL)
            return
        time.sleep(POLL_S)


def _scripts(sessions: Collection[int], number: int) -> Iterator[_Process]:
    """Leave out one that never hears of the signal, as after `&` or `nohup`.

    A script that ignores SIGTERM does so to protect its save.
    """
    unheard = 0 if number == signal.SIGTERM else 1 << (number - 1)
    for pid in filter(str.isdigit, os.listdir("/proc") if sessions else ()):
        one = _look(int(pid))
        if one and one.session in sessions and not one.ignored & unheard and _has_torch(one.pid):
            yield one


def _has_torch(pid: int) -> bool:
    return "/libtorch" in read_text(f"/proc/{pid}/maps")


def _look(pid: int) -> _Process | None:
    fields = read_text(f"/proc/{pid}/stat").rpartition(")")[2].split()
    if not fields or fields[0] == "Z":
        return None
    return _Process(pid, int(fields[2]), int(fields[3]), int(fields[30]))


def _is_alive(script: _Process) -> bool:
    return (now := _look(script.pid)) is not None and now.session == script.session


def _signal(scripts: Iterable[_Process], number: int) -> None:
    for script in scripts:
        with contextlib.suppress(OSError):
            os.kill(script.pid, number)
