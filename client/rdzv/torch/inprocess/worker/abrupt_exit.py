"""Ends a worker at once, without the script's cleanup, and says why."""

import contextlib
import multiprocessing
import os
import signal
import threading
from multiprocessing.process import BaseProcess
from typing import NoReturn


def last_words(reason: str) -> None:
    """Bypass logging, because a stuck thread may hold its lock."""
    with contextlib.suppress(OSError):
        os.write(2, f"rdzv: this worker exits without cleanup, because {reason}\n".encode())


def exit_without_cleanup(reason: str, code: int = 1) -> NoReturn:
    """A `finally` block might save a useless state, and an orderly exit would abort NCCL."""
    last_words(reason)
    try:
        for child in _helpers():  # One may hold a pipe that a shell waits for.
            with contextlib.suppress(OSError, ValueError):  # joblib's children have no `kill`.
                if child.pid and child.exitcode is None:
                    os.kill(child.pid, signal.SIGKILL)
    finally:  # Other threads may start or close children meanwhile.
        os._exit(code)


def _is_manager(child: BaseProcess) -> bool:
    return type(child).__module__.startswith("multiprocessing.") and "Manager-" in child.name


def _helpers() -> list[BaseProcess]:
    """Return the children that only an orderly exit ends. Others may be writing a checkpoint."""
    found = [one for one in multiprocessing.active_children() if one.daemon or _is_manager(one)]
    for thread in map(vars, threading.enumerate()):  # Each ProcessPoolExecutor has one.
        if thread.get("pending_work_items") == {}:
            found += thread.get("processes", {}).values()
    return found
