"""The server's timer, which enters the core at each deadline and at least once per tick."""

import asyncio
import time
from collections.abc import Callable

from rdzv_server.core.coordinator import Coordinator
from rdzv_server.core.rules.sessions import SOCKET_POLL_S
from rdzv_server.core.state.clock import TICK_S


class Timer:
    """Calls `due` with the current time when one of the core's deadlines is reached."""

    def __init__(self, core: Coordinator, due: Callable[[float], None]) -> None:
        self._core, self._due = core, due
        self._loop = asyncio.get_running_loop()
        self._handle: asyncio.TimerHandle | None = None
        self._at = 0.0
        self._stopped = False

    def arm(self) -> None:
        """Reschedule the timer if the core now has an earlier deadline."""
        if self._stopped or (self._handle is not None and self._core.quiet_until(self._at)):
            return
        now = time.monotonic()
        due = self._core.next_deadline()
        at = now + TICK_S if due is None else min(now + TICK_S, due)
        if self._handle is None or at < self._at:
            if self._handle is not None:
                self._handle.cancel()
            self._at = at
            # uvloop turns a delay below 0.5 ms into `call_soon`. The two phases of an expiry would
            # then run without a poll of the sockets between them.
            self._handle = self._loop.call_later(max(SOCKET_POLL_S, at - now), self._fire)

    def stop(self) -> None:
        """Stop the timer. It cannot be armed again."""
        self._stopped = True
        if self._handle is not None:
            self._handle.cancel()

    def _fire(self) -> None:
        self._handle = None
        # uvloop's timers fire up to a millisecond early; the core must find its deadline due.
        self._due(max(time.monotonic(), self._at))
