"""Private network, mount and process namespaces, with firewall rules that cut off clients.

Each client reaches the server at its own loopback address, so nftables can cut it off in either
direction. The process namespace ends with the harness, so no process can be left behind.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

Way = Literal["up", "down", "refused"]
"""`up` drops the client's packets, `down` drops the server's, and `refused` sends resets."""

INSIDE = "RDZV_CHAOS_INSIDE"

PORT = 29500
"""The server's port. It is always free in the private namespace."""

SLOW_PORT = 29501
"""The port of the proxy that simulates a slow link."""

_RULES = f"""
table ip chaos {{
  set up {{ type ipv4_addr; }}
  set down {{ type ipv4_addr; }}
  set refused {{ type ipv4_addr; }}
  set closed {{ type inet_service; }}
  chain input {{
    type filter hook input priority 0; policy accept;
    tcp dport {PORT} ip daddr @up drop
    tcp sport {PORT} ip saddr @down drop
    tcp dport {PORT} ip daddr @refused reject with tcp reset
    tcp dport @closed reject with tcp reset
  }}
}}
"""


def missing() -> str | None:
    """Return the reason why the namespaces cannot be created here, or None."""
    if os.geteuid() != 0:
        return "needs root (namespaces)"
    for tool in ("unshare", "nft", "ip", "mount"):
        if shutil.which(tool) is None:
            return f"needs {tool}, which is not installed"
    probe = subprocess.run([*_UNSHARE, "true"], capture_output=True, check=False)
    return None if probe.returncode == 0 else "namespaces are not allowed here"


_UNSHARE = (
    "unshare", "--net", "--mount", "--pid", "--fork", "--kill-child=SIGKILL", "--mount-proc",
    "--propagation", "private", "--",
)  # fmt: skip


def inside(module: str, arguments: Sequence[str]) -> list[str]:
    """Return the command that runs a module in new namespaces."""
    return [*_UNSHARE, "env", f"{INSIDE}=1", sys.executable, "-m", module, *arguments]


def enter(module: str, arguments: Sequence[str]) -> None:
    """Restart this program in new namespaces. If it is already there, set them up and return."""
    if INSIDE in os.environ:
        _nft(_RULES)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        return
    words = inside(module, arguments)
    os.execvp(words[0], words)


def cut(addresses: Iterable[str], way: Way) -> None:
    _nft(f"add element ip chaos {way} {{ {', '.join(addresses)} }}")


def heal(addresses: Iterable[str], way: Way) -> None:
    _nft(f"delete element ip chaos {way} {{ {', '.join(addresses)} }}")


def close_port(port: int) -> None:
    """Answer everything that is sent to this port with a reset."""
    _nft(f"add element ip chaos closed {{ {port} }}")


def open_port(port: int) -> None:
    _nft(f"delete element ip chaos closed {{ {port} }}")


def _nft(rules: str) -> None:
    done = subprocess.run(
        ["nft", "-f", "-"], input=rules, text=True, capture_output=True, check=False
    )
    if done.returncode != 0:
        raise RuntimeError(f"nft: {done.stderr.strip()}")


class SmallDisk:
    """A file system of a few MiB that can be filled."""

    def __init__(self, path: Path, size: str = "16m") -> None:
        self.path = path
        path.mkdir()
        options = f"size={size},mode=0700"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(path)], check=True)

    def fill(self) -> None:
        try:
            with open(self.path / "filler", "wb", buffering=0) as file:
                while True:
                    file.write(bytes(65536))
        except OSError:
            pass

    def empty(self) -> None:
        (self.path / "filler").unlink(missing_ok=True)

    def close(self) -> None:
        subprocess.run(["umount", "-l", str(self.path)], check=False, capture_output=True)
