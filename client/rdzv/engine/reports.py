"""The log lines of one client: what people read of a connection and of the wait for a generation.

Texts of the server are escaped here, as everything that somebody else wrote.

The line that people read while a job waits for its nodes.
"""

import logging
from collections.abc import Callable
from logging import INFO, WARNING

from rdzv.session.events import Event, ServerUnreachable, SessionState, StateChanged
from rdzv_proto.messages import NcclRevoked, Notice, Progress, View
from rdzv_proto.text import visible

REPEAT_S = 30.0
"""An unchanged line is repeated after this long: silence looks like a hang."""


def line(run: str, progress: Progress, left_s: float | None) -> str:
    """`rdzv[llama] 3/4 nodes joined · waiting for node-7 · 12 s left`.

    Args:
        run: run id.
        progress: what the server told.
        left_s: what is left of the wait now; None for no limit.
    """
    if progress.standby:
        parts = [f"standby: {progress.joined} nodes are running (max {progress.max_nodes})"]
        parts.append(progress.reason)
    else:
        parts = [f"{progress.joined}/{_goal(progress)} nodes joined"]
        if progress.waiting_for:
            parts.append(f"waiting for {', '.join(progress.waiting_for)}")
        elif progress.joined >= progress.min_nodes:
            parts.append(progress.reason)
        if progress.joined < progress.min_nodes < progress.max_nodes:
            parts.append(f"min {progress.min_nodes}")
    if left_s is not None:
        parts.append(f"{left_s:.0f} s left")
    return f"rdzv[{run}] " + " · ".join(part for part in parts if part)


def _goal(progress: Progress) -> int:
    return progress.max_nodes


class ProgressLine:
    """Decides when a line is due: on each change, and every `REPEAT_S` without one.

    `stop` may come from another thread at any point; nothing is shown or due after it.
    """

    def __init__(self, run: str) -> None:
        self._run = run
        self._last: Progress | None = None
        self._ends_at: float | None = None
        self._due_at = 0.0
        self.deadline: float | None = None
        """Of a join with its own timeout. The server tells all nodes only the deadline of the run."""

    @property
    def due_at(self) -> float | None:
        """When the line is due again; None while nobody waits."""
        return None if self._last is None else self._due_at

    def take(self, now: float, progress: Progress) -> str:
        """The server told something new."""
        self._ends_at = None if progress.left_ms is None else now + progress.left_ms / 1000
        self._due_at = now + REPEAT_S
        self._last = progress
        return self._line(now, progress)

    def tick(self, now: float) -> str | None:
        """The line, if it is due again."""
        last = self._last
        if last is None or now < self._due_at:
            return None
        self._due_at = now + REPEAT_S
        return self._line(now, last)

    def stop(self) -> None:
        """The wait is over."""
        self._last = None

    def _line(self, now: float, progress: Progress) -> str:
        ends_at, own = self._ends_at, self.deadline
        if own is not None:
            too_few = progress.joined < progress.min_nodes
            ends_at = own if ends_at is None or too_few else min(own, ends_at)
        left_s = None if ends_at is None else max(0.0, ends_at - now)
        return line(self._run, progress, left_s)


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
            case ServerUnreachable():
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
        if event.state is SessionState.SUSPENDED:
            self._write(WARNING, "rdzv[%s] %s lost: %s", self._run, to, visible(event.reason))
        elif event.away_s:
            self._write(WARNING, "rdzv[%s] %s restored after %.1f s", self._run, to, event.away_s)
