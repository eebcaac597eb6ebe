"""`rdzv wait` blocks a script until a run is live or has ended."""

import math
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from typing import NamedTuple

import click

from rdzv import endpoint, options
from rdzv.cli import show
from rdzv.cli.admin import Admin
from rdzv.cli.common import (
    EXIT_FAILED,
    EXIT_NO_RUN,
    EXIT_TIMEOUT,
    Seconds,
    Target,
    each_address,
    exit_code,
    say,
)
from rdzv.cli.verdict import diagnosis, judge, state_age_ms
from rdzv.errors import RdzvError, RequestTimeout, Unauthenticated, UnknownRun, Unreachable
from rdzv_proto.limits import DURATION_MS_MAX
from rdzv_proto.messages import RunStatus
from rdzv_proto.reasons import Reason

PAUSE_MIN_S, PAUSE_MAX_S, PAUSE_GROWTH = 0.05, 1.0, 1.3
"""A short wait ends promptly, and a long one costs the server one request a second."""

RETURN_MS = {
    Reason.STATE_LOST.code: 300_000,
    Reason.NODE_SILENT.code: 300_000,
    Reason.NODE_REFUSED.code: 300_000,
    Reason.NODE_LOST.code: 15_000,
}
"""How long a run that ended for this reason may come back. Nodes try for five minutes by default.
A closed connection usually means a kill, but proxies restart too.
"""

ENDS = ("ended", "closed")

ABSENT_S_MAX = RETURN_MS[Reason.STATE_LOST.code] / 1000

CLOCKS_DIFFER_S = 60.0
"""A new leader dates the history of the old one by its own clock."""


class Sighting(NamedTuple):
    """One answer of the server. `status` is None if it does not have the run."""

    epoch: int
    status: RunStatus | None
    unstored: bool = False
    """The server had the run, but could not store its state."""
    instance: str = ""
    at: float = 0.0
    """The monotonic time of the answer."""

    @property
    def changed_at(self) -> float:
        """When the run got into its state, by the same clock as `at`."""
        return self.at - (state_age_ms(self.status) / 1000 if self.status else 0)

    def has_restarted_since(self, before: Sighting) -> bool:
        return (self.epoch, self.instance) != (before.epoch, before.instance)


class _Watch:
    """Follows one job through the server's answers. Its run id may show earlier jobs too."""

    def __init__(self, run: str, goal: str) -> None:
        self._run, self._goal = run, goal
        self.before: Sighting | None = None
        """The last answer that counts."""
        self._had_nodes = False
        self._absent_since = math.inf

    @property
    def is_absent(self) -> bool:
        """The job was seen, but the last answer does not have it."""
        return self._absent_since < math.inf

    def interrupted(self) -> None:
        """No node can come back during an outage, so their time begins again."""
        self._absent_since = math.inf

    def see(self, now: Sighting, read_only: Callable[[], str]) -> tuple[int | None, str]:
        """Return the exit code if the wait is over, and the message."""
        run, status, before = self._run, now.status, self.before
        older = _is_older(now, before)
        self._had_nodes |= status is not None and status.phase != "idle"
        absent = self._had_nodes and (status is None or older)
        self._absent_since = min(self._absent_since, now.at) if absent else math.inf
        if self._goal == "ended" and now.at - self._absent_since > ABSENT_S_MAX:
            return EXIT_NO_RUN, f"the server has lost run {run}, and no node came back"
        if older:
            return None, f"the server was repaired or restored; run {run} has not come back"
        code, text = verdict(self._goal, before, now), _describe(run, status)
        if code is not None and (why := read_only()):
            # The nodes have not been told, and a restart would undo it.
            self.before = before or Sighting(now.epoch, None, unstored=True)
            return None, f"{text}, but the server cannot store its state: {why}"
        # An end that is still in doubt would later pass for that of an earlier job.
        if not (self._goal == "live" and before and status and _may_return(status)):
            self.before = now
        return code, text


@click.command()
@click.argument("run")
@click.option(
    "--for", "goal", type=click.Choice(["live", "ended"]), default="live",
    help="The state to wait for.",
)  # fmt: skip
@click.option(
    "--timeout", "timeout_s", type=Seconds(min=0), default="10m",
    help="How long to wait, as in 30s, 2h or 7d. With 0, look once.",
)  # fmt: skip
@click.pass_obj
def wait(target: Target, run: str, goal: str, timeout_s: float) -> None:
    """Wait until RUN is live or has ended.

    A run is live when its nodes have their ranks and that is not about to change. It need not
    exist yet. The exit code is 1 if it fails or is closed instead, and 124 after the timeout.

    A run has ended when it finished, failed or was closed. The output says which. If its last
    node only fell silent or its credentials were refused, that node gets five minutes to come
    back. If only its connection closed, it gets 15 s.
    """
    options.checked(run, "run id")
    code, text = _poll(target, run, goal, timeout_s)
    say(f"rdzv: {text}" if code else text, err=bool(code))
    sys.exit(code)


def _poll(target: Target, run: str, goal: str, timeout_s: float) -> tuple[int, str]:
    """Return the exit code and the message. After the first answer, outages are waited out."""
    deadline, pause_s = time.monotonic() + timeout_s, PAUSE_MIN_S
    watch, refusals, asked = _Watch(run, goal), set[str](), target
    while True:
        watch.interrupted()
        try:
            with closing(_connect(asked, run, again=watch.before is not None)) as admin:
                while True:
                    now = _look(admin, run, goal)
                    code, text = watch.see(now, lambda: admin.status()[0].read_only)
                    if code is not None:
                        return code, text
                    if (left_s := deadline - time.monotonic()) <= 0:
                        return EXIT_TIMEOUT, f"after {timeout_s:g} s, {text}"
                    time.sleep(min(pause_s, left_s))
                    pause_s = min(pause_s * PAUSE_GROWTH, PAUSE_MAX_S)
                    if watch.is_absent and (moved := _find_elsewhere(target, run)):
                        asked = moved
                        break
        except (Unreachable, RequestTimeout, Unauthenticated) as error:
            if watch.before is None or time.monotonic() >= deadline:
                return exit_code(error), str(error)
            asked = target
            time.sleep(_pause_after(error, refusals))


def _look(admin: Admin, run: str, goal: str) -> Sighting:
    try:
        status = admin.runs(run, DURATION_MS_MAX if goal == "ended" else 0)[0]
    except UnknownRun:
        status = None
    server = admin.welcome
    return Sighting(server.epoch, status, instance=server.instance, at=time.monotonic())


def _find_elsewhere(target: Target, run: str) -> Target | None:
    """Return a server on which the run goes on. Ours may have restarted with the wrong state."""
    servers = list(each_address(endpoint.find(target.server)))
    for one in servers if len(servers) > 1 else ():
        there = replace(target, server=str(one), address=one.address)
        with suppress(RdzvError, ValueError), closing(there.admin(run)) as admin:
            if (status := admin.runs(run)[0]).members and status.phase not in ENDS:
                return there
    return None


def _connect(target: Target, run: str, *, again: bool) -> Admin:
    """A token file that was good may be empty for a moment, while it is rewritten."""
    try:
        return target.admin(run)
    except ValueError as error:
        if again:
            raise Unauthenticated(str(error)) from None
        raise


def _pause_after(error: RdzvError, refusals: set[str]) -> float:
    """A new leader with old tokens steps down soon. But the token may be revoked, so say so."""
    if not isinstance(error, Unauthenticated):
        return PAUSE_MIN_S
    if error.message not in refusals:
        refusals.add(error.message)
        say(f"rdzv: {error.message}; trying again until the timeout", err=True)
    return PAUSE_MAX_S


def _is_older(now: Sighting, before: Sighting | None) -> bool:
    """True if a restored state shows the end of an earlier job under the same run id."""
    old, new = None if before is None else before.status, now.status
    if before is None or new is None or new.phase not in ENDS:
        return False
    ours, theirs = None if old is None else old.fence, new.fence
    restarted = now.has_restarted_since(before)
    # A repair drops the generation. Then, or in another epoch, only time tells which job this was.
    is_numbered = ours is not None and theirs is not None and ours.epoch == theirs.epoch
    if restarted and not is_numbered and old and now.changed_at < before.at - CLOCKS_DIFFER_S:
        return old.phase not in ENDS
    is_behind = ours is not None and theirs is not None and theirs < ours
    if new.phase == "closed":  # The operator may have closed this job after a restore.
        return is_behind and now.changed_at < before.at
    if theirs is None:
        queued = old is None and not before.unstored
        may_return = queued or new.phase_age_ms < RETURN_MS[Reason.STATE_LOST.code]
        return before.epoch != now.epoch and may_return
    return is_behind


def verdict(goal: str, before: Sighting | None, now: Sighting) -> int | None:
    """Return the exit code if the wait is over. `before` is the previous answer."""
    old, new = None if before is None else before.status, now.status
    if new is None:
        if before is None:
            return EXIT_NO_RUN if goal == "ended" else None
        # Nodes come back to a new server that lacks their run. Otherwise it forgot an ended run.
        if now.has_restarted_since(before) or old is None or old.phase in ("ended", "idle"):
            return None
        if goal == "ended":
            return 0
        return None if _is_over(old) else EXIT_FAILED
    if _may_return(new):
        return None
    if goal == "ended":
        return 0 if new.phase in ENDS and not diagnosis(new).late else None
    if new.phase == "ended":
        if before is None or _is_still_queued(before, now, new):
            return None
        # A short job fits between two answers.
        ran = old is None or old.fence != new.fence or old.phase == "live"
        return 0 if ran and new.ended is not None and new.ended.kind == "finished" else EXIT_FAILED
    if new.phase == "closed":
        return EXIT_FAILED
    return 0 if new.phase == "live" and not new.changing and not _disconnected(new) else None


def _may_return(status: RunStatus) -> bool:
    """True if the job has ended, but a node may still come back."""
    found = diagnosis(status)
    last_code = "" if found.change is None else found.change.last_code
    limit_ms = max(RETURN_MS.get(found.code, 0), RETURN_MS.get(last_code, 0))
    return status.phase == "ended" and status.phase_age_ms < limit_ms


def _is_still_queued(before: Sighting, now: Sighting, end: RunStatus) -> bool:
    """True if the job has not come yet, and `end` is that of an earlier one with its run id."""
    old = before.status
    if old is not None and _is_over(old) and old.fence == end.fence:
        return True
    has_come = before.unstored if old is None else not (_is_over(old) or old.phase == "idle")
    # A repair drops the fence, and a restored state may show any earlier job.
    is_new = end.fence is not None and now.changed_at >= before.at
    return now.has_restarted_since(before) and not (has_come or is_new)


def _is_over(status: RunStatus) -> bool:
    """A cancelled job that still saves will not be live again."""
    return status.phase == "ended" or diagnosis(status).code == Reason.STOPPING.code


def _disconnected(status: RunStatus) -> list[str]:
    """These participants may be dead. After a server restart, that is unknown for a whole lease."""
    found = status.diagnosis
    return found.late if found is not None and found.code == Reason.NODE_DISCONNECTED.code else []


def _describe(run: str, status: RunStatus | None) -> str:
    if status is None:
        return f"there is no run {run!r} on this server"
    if away := _disconnected(status):
        return f"run {run} has no connection to {away[0]}{' and others' * (len(away) > 1)}"
    if status.phase == "live" and not status.changing:
        return f"run {run} is live with {show.count(status.participants, 'node')}"
    if status.phase in ENDS:
        end = judge(status)
        text = f"run {run} has {'failed' if end.state == 'failed' else 'ended'}: {end.cause}"
        if savers := diagnosis(status).late:
            return f"{text}; but the workers of {savers[0]} may still be saving"
        return text + "; but a node may still come back" * _may_return(status)
    state = "is about to change" if status.phase == "live" else "is waiting"
    missing = f"; missing: {', '.join(status.waiting_for)}" if status.waiting_for else ""
    reason = status.reason or "no node has joined"
    return f"run {run} {state}: {reason}{missing}"
