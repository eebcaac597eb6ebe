"""The log lines of one client: what people read of a connection and of the wait for a generation.

Texts of the server are escaped here, as everything that somebody else wrote.
"""

import logging
from collections.abc import Callable
from logging import INFO, WARNING

from rdzv.progress import ProgressLine
from rdzv.session_events import Event, State, StateChanged, Unreachable
from rdzv_proto.messages import NcclRevoked, Notice, Progress, View
from rdzv_proto.text import visible

log = logging.getLogger("rdzv")


class Reports:
    """Writes a line for each event that is worth one.

    Args:
        run: run id.
        where: the server.
        write: takes the arguments of `Logger.log`.
    """

    def __init__(self, run: str, where: str, write: Callable[..., None] = log.log) -> None:
        self._write = write
        self._run, self._where = run, where
        self._progress = ProgressLine(run)

    @property
    def due_at(self) -> float | None:
        """When `tick` has something to say."""
        return self._progress.due_at

    def take(self, now: float, event: Event) -> None:
        """Something happened."""
        match event:
            case View():
                if event.waiting and event.reason and event.ended is None:
                    self._write(INFO, "rdzv[%s] %s", self._run, visible(event.reason))
            case StateChanged():
                self._state_changed(event)
            case Unreachable():
                self._write(
                    WARNING,
                    "rdzv[%s] server %s not reachable for %.0f s (giving up after %.0f s): %s",
                    self._run, self._where, event.elapsed_s, event.limit_s, visible(event.reason),
                )  # fmt: skip
            case Progress():
                self._write(INFO, visible(self._progress.take(now, event)))
            case Notice():
                self._write(WARNING, "rdzv[%s] %s", self._run, visible(event.message))
            case NcclRevoked():
                self._write(WARNING, "rdzv %s", visible(event.message))
            case _:
                pass  # an answer, or what is told where it is handled

    def tick(self, now: float) -> None:
        """Say again what still is so."""
        if self._progress.due_at is not None:
            text = self._progress.tick(now)
            if text is not None:
                self._write(INFO, visible(text))

    def wait_begins(self, now: float, timeout_s: float | None) -> None:
        """A join begins, maybe with its own timeout. From any thread."""
        self._progress.deadline = None if timeout_s is None else now + timeout_s

    def stop(self) -> None:
        """Nobody waits any more. From any thread."""
        self._progress.stop()

    def _state_changed(self, event: StateChanged) -> None:
        to = f"connection to {self._where}"
        if event.state is State.SUSPENDED:
            self._write(WARNING, "rdzv[%s] %s lost: %s", self._run, to, visible(event.reason))
        elif event.away_s:
            self._write(WARNING, "rdzv[%s] %s restored after %.1f s", self._run, to, event.away_s)
