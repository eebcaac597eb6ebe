"""Looks up the servers' names. A running job must outlive a slow or failed name server."""

import codecs
import contextlib
import socket
import time
from collections.abc import Sequence
from typing import Any

from rdzv.endpoint import Endpoint
from rdzv.engine.background import Refresher

FRESH_S = 0.25
"""A working name server answers within this time. One that is down takes 5 s or more, which is a
third of the lease for each attempt.
"""

# Otherwise the first lookup imports it in a thread, and a child that is forked meanwhile hangs.
codecs.lookup("idna")


class Resolver:
    """Remembers the last result of `getaddrinfo` for each host and port."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, int], list[Any]] = {}
        self._asking: dict[tuple[str, int], Refresher] = {}
        self.waited_s = 0.0
        """The time that successful first lookups have taken."""
        self.has_lease = False
        """A name has worked, and the lease must not run out during the lookup of another."""

    def learn(self, endpoints: Sequence[Endpoint]) -> None:
        """Look the other servers up now. The name server may fail together with the leader."""
        for one in endpoints:
            if one[:2] not in self._known:
                with contextlib.suppress(OSError, ValueError):
                    self.addresses(one, optional=True)

    def addresses(self, to: Endpoint, *, fresh: bool = True, optional: bool = False) -> list[Any]:
        """Only the first lookup can fail or take long. A later one may finish in the background.

        So may the first, if it is `optional` because the caller has other names to try.
        """
        name = to[:2]
        known = self._known.get(name)
        if not (known or optional or self.has_lease):
            began = time.monotonic()
            self._ask(name)
            self.waited_s += time.monotonic() - began
        elif fresh or not known:
            again = Refresher("rdzv-lookup", lambda: self._ask_again(name))
            if not self._asking.setdefault(name, again).run(FRESH_S) and not known:
                raise socket.gaierror(socket.EAI_AGAIN, "the name server is slow")
            if not self._known.get(name):  # It fails promptly, and the caller needs the reason.
                self._ask(name)
        rows = self._known[name]
        return [row for row in rows if row[4][0] == to.address] if to.address else rows

    def _ask(self, name: tuple[str, int]) -> None:
        self._known[name] = socket.getaddrinfo(*name, type=socket.SOCK_STREAM)

    def _ask_again(self, name: tuple[str, int]) -> None:
        with contextlib.suppress(OSError, ValueError):
            self._ask(name)
