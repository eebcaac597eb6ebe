"""Reports the server's state to systemd with sd_notify(3), and pings its watchdog.

The event loop sends the pings, so systemd restarts a server whose loop hangs. Nothing here raises,
and without systemd nothing happens.
"""

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Mapping

from rdzv_proto.text import visible

STATUS_CHARS_MAX = 256
"""One line in `systemctl status`."""


class Notifier:
    """A client for systemd's notification socket."""

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        path = environment.get("NOTIFY_SOCKET", "")
        self._address = "\0" + path[1:] if path.startswith("@") else path
        self._ping_s = _ping_s(environment) if path else 0.0
        self._timer: asyncio.TimerHandle | None = None

    def ready(self, status: str) -> None:
        """Report that the start or a reload is complete."""
        self._send("READY=1", f"STATUS={_line(status)}")

    def status(self, text: str) -> None:
        self._send(f"STATUS={_line(text)}")

    def reloading(self) -> None:
        self._send("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def stopping(self) -> None:
        self._send("STOPPING=1", "STATUS=shutting down")

    def start_watchdog(self) -> None:
        self.stop_watchdog()
        if self._ping_s:
            self._send("WATCHDOG=1")
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self._ping_s, self.start_watchdog)

    def stop_watchdog(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _send(self, *lines: str) -> None:
        if not self._address:
            return
        # The path may be invalid, and a full socket must not block the loop.
        with contextlib.suppress(OSError, ValueError):
            kind = socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
            with socket.socket(socket.AF_UNIX, kind) as sock:
                sock.sendto("\n".join(lines).encode(), self._address)


def _line(text: str) -> str:
    """Escape newlines, which would start another command."""
    return visible(text, STATUS_CHARS_MAX)


def _ping_s(environment: Mapping[str, str]) -> float:
    """Return half the watchdog's timeout, or 0 if this process has no watchdog."""
    usec, pid = environment.get("WATCHDOG_USEC", ""), environment.get("WATCHDOG_PID", "")
    if not usec.isascii() or not usec.isdigit() or pid not in ("", str(os.getpid())):
        return 0.0
    return int(usec) / 2e6
