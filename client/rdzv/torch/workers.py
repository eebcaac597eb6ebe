"""Finds the agent's worker processes among its children.

torch does not tell a rendezvous handler which processes it starts. On Linux, /proc lists the
children, and their environment has their rank. On other systems nothing is found, and `rdzv status`
cannot show the ranks of store clients.
"""

import contextlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from rdzv import worker


@dataclass
class Workers:
    """The workers found so far."""

    ranks: dict[int, int] = field(default_factory=dict)
    """Maps process ids to global ranks."""
    local_world_size: int = 0
    world_size: int = 0

    @property
    def complete(self) -> bool:
        return 0 < self.local_world_size <= len(self.ranks)


def find(fence: str, proc: str = "/proc") -> Workers:
    """Find the workers of generation `fence`. Those of the previous one may still be running."""
    found = Workers()
    for pid in _children(proc):
        environ = _environ(f"{proc}/{pid}/environ")
        if environ.get(worker.FENCE) != fence:
            continue
        with contextlib.suppress(KeyError, ValueError):
            rank, local = int(environ["RANK"]), int(environ["LOCAL_WORLD_SIZE"])
            found.ranks[pid] = rank
            found.local_world_size = local
            found.world_size = int(environ["WORLD_SIZE"])
    return found


def _children(proc: str) -> Iterator[int]:
    """List the children of all threads, because Linux keeps a separate list for each thread."""
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"{proc}/self/task"):
            yield from map(int, _text(f"{proc}/self/task/{thread}/children").split())


def _text(path: str) -> str:
    try:
        with open(path) as file:
            return file.read()
    except OSError:  # the thread has ended, or this kernel lacks the file
        return ""


def _environ(path: str) -> Mapping[str, str]:
    """Return a process's initial environment, or nothing if we cannot read it."""
    try:
        with open(path, "rb") as file:
            pairs = (part.partition(b"=") for part in file.read().split(b"\0") if part)
            return {os.fsdecode(name): os.fsdecode(value) for name, _, value in pairs}
    except OSError:
        return {}
