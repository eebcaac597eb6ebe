"""Logs the state of a client's connection and the progress of its join.

Texts from the server are untrusted, so they are escaped here.
"""

import math
from collections.abc import Callable
from logging import INFO, WARNING

from rdzv.session.events import Event, ServerUnreachable, SessionState, StateChanged
from rdzv_proto.messages import NcclRevoked, Notice, Progress, View
from rdzv_proto.text import visible

REPEAT_S = 30.0
"""An unchanged line is repeated this often, because silence looks like a hang."""


def line(run: str, progress: Progress, left_s: float | None) -> str:
    """Format a line like `rdzv[llama] 3/4 nodes joined · waiting for node-7 · 12 s left`."""
    if progress.standby:
        parts = [f"standby: {progress.joined} nodes are running (max {progress.max_nodes})"]
        parts.append(progress.reason)
    else:
        parts = [f"{progress.joined}/{progress.max_nodes} nodes joined"]
        if progress.waiting_for:
            parts.append(f"waiting for {', '.join(progress.waiting_for)}")
        elif progress.joined >= progress.min_nodes:
            parts.append(progress.reason.removeprefix(f"{progress.joined} nodes joined, "))
        if progress.joined < progress.min_nodes < progress.max_nodes:
            parts.append(f"min {progress.min_nodes}")
    if left_s is not None:
        parts.append(f"{left_s:.0f} s left")
    return f"rdzv[{run}] " + " · ".join(part for part in parts if part)


class ProgressLine:
    """Produces a line on each change, and every `REPEAT_S` otherwise.

    Another thread may call `stop` or set `deadline` at any time.
    """

    def __init__(self, run: str) -> None:
        self._run = run
        self._last: Progress | None = None
        self._ends_at: float | None = None
        self._due_at = 0.0
        self.deadline: float | None = None
        """The deadline of a join with its own timeout. The server only reports the run's."""

    @property
    def due_at(self) -> float | None:
        return None if self._last is None else self._due_at

    @property
    def standby(self) -> bool:
        last = self._last
        return last is not None and last.standby

    @property
    def text(self) -> str:
        """The last progress without its time, or nothing."""
        last = self._last
        return "" if last is None else visible(line(self._run, last, None))

    def take(self, now: float, progress: Progress) -> str:
        self._ends_at = None if progress.left_ms is None else now + progress.left_ms / 1000
        self._due_at = now + REPEAT_S
        self._last = progress
        return self._line(now, progress)

    def tick(self, now: float) -> str | None:
        """Return the line if it is due again."""
        last = self._last
        if last is None or now < self._due_at:
            return None
        self._due_at = now + REPEAT_S
        return self._line(now, last)

    def stop(self) -> None:
        self._last = None

    def _line(self, now: float, progress: Progress) -> str:
        ends_at, own = self._ends_at, self.deadline
        if own is not None:
            too_few = progress.joined < progress.min_nodes
            ends_at = own if ends_at is None or too_few else min(own, ends_at)
        left_s = None if ends_at is None else max(0.0, ends_at - now)
        return line(self._run, progress, left_s)


class Reports:
    """Turns session events into log lines. `write` takes the arguments of `Logger.log`."""

    def __init__(self, run: str, where: str, write: Callable[..., None]) -> None:
        self._write = write
        self._run, self._where = run, where
        self.progress = ProgressLine(run)
        self.connected_at = -math.inf

    def take(self, now: float, event: Event) -> None:
        match event:
            case View():
                if event.waiting and event.reason and event.ended is None:
                    self._write(INFO, "rdzv[%s] %s", self._run, visible(event.reason))
            case StateChanged():
                if event.state is SessionState.CONNECTED:
                    self.connected_at = now
                self._state_changed(event)
            case ServerUnreachable():
                self._write(
                    WARNING,
                    "rdzv[%s] server %s not reachable for %.0f s (giving up after %.0f s): %s",
                    self._run, self._where, event.elapsed_s, event.limit_s, visible(event.reason),
                )  # fmt: skip
            case Progress():
                self._write(INFO, visible(self.progress.take(now, event)))
            case Notice():
                self._write(WARNING, "rdzv[%s] %s", self._run, visible(event.message))
            case NcclRevoked():
                self._write(WARNING, "rdzv %s", visible(event.message))
            case _:
                pass  # Replies are not logged.

    def tick(self, now: float) -> None:
        if (text := self.progress.tick(now)) is not None:
            self._write(INFO, visible(text))

    def _state_changed(self, event: StateChanged) -> None:
        to = f"connection to {self._where}"
        if event.state is SessionState.SUSPENDED:
            self._write(WARNING, "rdzv[%s] %s lost: %s", self._run, to, visible(event.reason))
        elif event.away_s:
            self._write(WARNING, "rdzv[%s] %s restored after %.1f s", self._run, to, event.away_s)
