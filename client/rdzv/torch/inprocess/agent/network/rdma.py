"""Reads the state of this node's RDMA ports. A ping over TCP says nothing about them.

NCCL picks the active ports once in each process, and keeps only their devices open. So workers
fail in every world while one of those is down, although new workers would do without it.
"""

import contextlib
from collections.abc import Iterable
from pathlib import Path

SYS_CLASS = Path("/sys/class")

Port = tuple[str, str]
"""A device and the number of its port, like `("mlx5_0", "1")`."""


def ports_in_use(pids: Iterable[int]) -> list[Port]:
    """Return the active ports of the devices that these processes have open."""
    devices = {one.parent.name: _read(one) for one in _glob("infiniband_verbs/*/ibdev")}
    opened = {name for pid in pids for name in _open_files(pid)} if devices else set()
    ports = [(one.parent.parent.name, one.name) for one in _glob("infiniband/*/ports/*")]
    used = {device for file, device in devices.items() if file in opened}
    return sorted(port for port in ports if port[0] in used and is_active(port))


def is_active(port: Port) -> bool:
    """A device that has fallen off the bus has no state at all."""
    device, number = port
    return "ACTIVE" in _read(SYS_CLASS / "infiniband" / device / "ports" / number / "state")


def fault_of(ports: Iterable[Port]) -> str:
    down = next((port for port in ports if not is_active(port)), None)
    return "" if down is None else f"the RDMA port {':'.join(down)} is down"


def _glob(pattern: str) -> list[Path]:
    with contextlib.suppress(OSError):
        return [*SYS_CLASS.glob(pattern)]
    return []


def _read(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text(errors="replace").strip()
    return ""


def _open_files(pid: int) -> list[str]:
    names = []
    with contextlib.suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):  # It was closed meanwhile.
                names.append(descriptor.readlink().name)
    return names
