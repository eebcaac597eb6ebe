"""Looks up the servers' names. A running job must outlive a slow or failed name server."""

import contextlib
import socket
import threading
from typing import Any

from rdzv.endpoint import Endpoint

FRESH_S = 0.25
"""A working name server answers within this time. One that is down takes 5 s or more, which is a
third of the lease for each attempt.
"""


class Resolver:
    """Remembers the last result of `getaddrinfo` for each host and port."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, int], list[Any]] = {}
        self._asking: dict[tuple[str, int], threading.Thread] = {}

    def addresses(self, to: Endpoint, *, fresh: bool = True) -> list[Any]:
        """Only the first lookup can fail or take long. A later one may finish in the background."""
        name = to[:2]
        if not self._known.get(name):
            self._ask(name)
        elif fresh and not (name in self._asking and self._asking[name].is_alive()):
            thread = threading.Thread(
                target=self._ask_again, args=[name], name="rdzv-lookup", daemon=True
            )
            self._asking[name] = thread
            with contextlib.suppress(RuntimeError):  # No thread can be started, as during an exit.
                thread.start()
                thread.join(FRESH_S)
        return [row for row in self._known[name] if to.address in ("", row[4][0])]

    def _ask(self, name: tuple[str, int]) -> None:
        self._known[name] = socket.getaddrinfo(*name, type=socket.SOCK_STREAM)

    def _ask_again(self, name: tuple[str, int]) -> None:
        with contextlib.suppress(OSError):
            self._ask(name)
