"""Finds the agent's worker processes among its children.

torch does not tell a rendezvous handler which processes it starts. On Linux, /proc lists the
children, and their environment has their rank. On other systems nothing is found, and `rdzv status`
cannot show the ranks of store clients or when the workers were up.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator, Mapping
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


def started_with(variable: str, value: str) -> list[int]:
    """Return the workers that got this value from the agent, in whichever generation."""
    environs = {pid: _environ(f"/proc/{pid}/environ") for pid in _children("/proc")}
    return [pid for pid, one in environs.items() if one.get(variable) == value and "RANK" in one]


def still_ours(pids: Iterable[int]) -> set[int]:
    """Return those that torch has not yet seen exit. The others' ids may be in use again."""
    return set(pids).intersection(_children("/proc"))


def signal_group(pid: int, number: int) -> None:
    """torch gives each worker a process group. The worker may be a shell script."""
    with contextlib.suppress(OSError):
        (os.killpg if os.getpgid(pid) == pid else os.kill)(pid, number)


def unconnected(pids: Iterable[int], port: int, proc: str = "/proc") -> set[int]:
    """Return the workers that have no connection to this port. One that is gone raises OSError.

    `init_process_group` makes that connection and keeps it.
    """
    sockets = {pid: _sockets(proc, pid) for pid in pids}
    if not any(sockets.values()):  # Reading the kernel's table can take milliseconds.
        return set(sockets)
    established = f":{port:04X} 01 "  # The remote port, followed by the state.
    rows = (read_text(f"{proc}/net/tcp") + read_text(f"{proc}/net/tcp6")).splitlines()
    connected = {f"socket:[{row.split()[9]}]" for row in rows if established in row}
    return {pid for pid, own in sockets.items() if not own & connected}


def no_child_connected(port: int, proc: str = "/proc") -> bool | None:
    """Return True if no child has a connection to this port, and None if there is no child."""
    if not (children := set(_children(proc))):
        return None
    with contextlib.suppress(OSError):
        return unconnected(children, port, proc) == children
    return False


def _sockets(proc: str, pid: int) -> set[str]:
    """Return the sockets of a process and its descendants, since a worker may be a shell script."""
    found = set()
    for descriptor in os.listdir(f"{proc}/{pid}/fd"):
        with contextlib.suppress(OSError):  # It was closed just now.
            found.add(os.readlink(f"{proc}/{pid}/fd/{descriptor}"))
    for child in _children(proc, pid):
        with contextlib.suppress(OSError):
            found |= _sockets(proc, child)
    return {link for link in found if link.startswith("socket:")}


def _children(proc: str, pid: int | str = "self") -> Iterator[int]:
    """List the children of all threads, because Linux keeps a separate list for each thread."""
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"{proc}/{pid}/task"):
            yield from map(int, read_text(f"{proc}/{pid}/task/{thread}/children").split())


def read_text(path: str) -> str:
    try:
        with open(path, errors="replace") as file:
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
