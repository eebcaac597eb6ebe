"""Puts a run's diagnosis into words. The terminal, the JSON and the page all use these."""

import re
from collections.abc import Sequence
from itertools import groupby

import msgspec

from rdzv.cli import history, show
from rdzv.errors import from_reply
from rdzv_proto import messages as msg
from rdzv_proto.reasons import REASONS, Reason

FAILED_MS = 24 * 3_600_000
"""A failure needs a look for this long, which covers last night."""

PATIENCE_MS = {"starting": 60_000, "paused": 2_000, "stopping": 60_000}
"""These states are normal for this long. A model is usually built or saved in less time."""

REFUSED_SHOWN_MAX = 8
"""More rows would push the rest off the screen. The JSON has all of them."""

GROUPS = ("trouble", "running", "ended")
_STATES = (
    "stuck", "waiting", "restarting", "paused", "starting", "stopping", "running", "failed",
    "stopped", "closed", "finished", "ended", "idle",
)  # fmt: skip
"""The most urgent comes first."""

_ENDS = {
    Reason.FINISHED: "finished",
    Reason.CLOSED: "stopped",  # It has been reopened or forgotten since.
    Reason.ABANDONED: "stopped",
    Reason.NODE_LEFT: "stopped",
    Reason.KEYS_ONLY: "idle",
    None: "ended",
}
_LIVE = {
    Reason.WORKERS_STARTING: "starting",
    Reason.FINISHED_EARLY: "starting",
    Reason.WORKERS_LOADING: "starting",
    Reason.NEWCOMERS_CONNECTING: "paused",
    Reason.WORLDS_FAIL: "stuck",
    Reason.MASTER_UNREACHABLE: "stuck",
    Reason.STOPPING_WORKERS: "restarting",
    Reason.STOPPING: "stopping",
    Reason.SERVER_READ_ONLY: "stuck",
}
_CHANGING = (Reason.STOPPING_WORKERS.code, Reason.STOPPING.code, Reason.SERVER_READ_ONLY.code)
_CAUSES: dict[Reason | None, str] = {
    Reason.WARMING_UP: "the workers of {late} are still starting",
    Reason.STOPPING: "the workers of {late} may still be saving",
    Reason.NODE_DISCONNECTED: "{late} lost the connection to the server",
    Reason.WORKERS_STARTING: "the workers of {late} have not reached init_process_group",
    Reason.FINISHED_EARLY: "{late} has finished, but was never seen in init_process_group",
    Reason.WORKERS_LOADING: "the workers of {late} are still connecting or loading their state",
    Reason.NEWCOMERS_CONNECTING: "it waits for the new {late} to connect and get the state",
    Reason.MASTER_UNREACHABLE: "{late} cannot reach MASTER_ADDR",
    Reason.WORLDS_FAIL: "its workers fail again and again to connect to each other",
    Reason.COLLECTIVES_FAIL: "its collectives have failed twice in a row, and may hang again",
    Reason.SERVER_READ_ONLY: "the server cannot store its state",
    Reason.JOIN_TIMEOUT: "its nodes have given up waiting",
}
_UNNAMED = {
    Reason.TOO_FEW_NODES: "too few nodes have joined",
    Reason.LAST_CALL: "it waits a little for more nodes",
}
_CONNECTING = (Reason.NEWCOMERS_CONNECTING, Reason.WORLDS_FAIL, Reason.WARMING_UP)
_NUMBERED = re.compile(r"(.*?)([0-9]{1,9})([^0-9]*)")


class Fact(msgspec.Struct):
    """One line below the verdict."""

    label: str
    text: str
    note: str = ""


class Verdict(msgspec.Struct):
    """What a person needs to know about a run."""

    state: str
    group: str
    since: str
    nodes: str
    cause: str
    """The trouble in a few words, or empty."""
    sentence: str
    facts: list[Fact]
    late_state: str
    """The state of the nodes that hold the run up."""


def diagnosis(run: msg.RunStatus) -> msg.Diagnosis:
    """An older server sends none."""
    return run.diagnosis or msg.Diagnosis(ready=run.members, missing=run.waiting_for)


def judge(run: msg.RunStatus) -> Verdict:
    found = diagnosis(run)
    reason = REASONS.get(found.code)
    state, age_ms = _state(run, reason), state_age_ms(run)
    active = run.phase in ("forming", "last_call", "live")
    age = show.duration(max(age_ms, 1_000))
    fault = history.network_fault(found.change) if reason in _CONNECTING else ""
    if active:
        since, nodes, cause = f"for {age}", _nodes(run), _cause(run, reason)
        if fault:
            cause += f", after {fault}"
        troubled = reason not in (Reason.RUNNING, None) or run.phase != "live"
        troubled &= age_ms >= PATIENCE_MS.get(state, 0)
        group = "trouble" if troubled or (found.refused and found.missing) else "running"
        sentence = _sentence(run, reason, nodes, cause)
    else:
        since, nodes, cause = f"{age} ago", "", _end(run)
        group = "trouble" if state == "failed" and age_ms < FAILED_MS else "ended"
        sentence = f"{cause}."
    late_state = _late_state(run, reason)
    facts = _facts(run, reason, late_state)
    if state == "paused" and reason is Reason.STOPPING_WORKERS:
        facts.append(Fact("advice", "Look at what the workers of the late nodes are doing."))
    elif group == "trouble" and fault:
        advice = "Check that link and its switch port. The nodes' logs say how long they wait."
        facts.append(Fact("advice", advice))
    elif group == "trouble" and reason is not None and reason.action:
        facts.append(Fact("advice", reason.action, f"[{reason.code}]"))
    return Verdict(state, group, since, nodes, cause, sentence, facts, late_state)


def by_trouble(runs: Sequence[msg.RunStatus]) -> list[tuple[msg.RunStatus, Verdict]]:
    """Sort runs by urgency: the largest of the active ones first, and the latest of the others."""

    def urgency(row: tuple[msg.RunStatus, Verdict]) -> tuple[int, int, int]:
        run, verdict = row
        state = 0 if verdict.group == "ended" else _STATES.index(verdict.state)
        order = -run.members if verdict.nodes else state_age_ms(run)
        return GROUPS.index(verdict.group), state, order

    return sorted(((run, judge(run)) for run in runs), key=urgency)


def _state(run: msg.RunStatus, reason: Reason | None) -> str:
    change = diagnosis(run).change
    if run.phase == "live":
        return "running" if reason is None else _LIVE.get(reason, "running")
    if run.phase not in ("forming", "last_call"):
        return "closed" if run.phase == "closed" else _ENDS.get(reason, "failed")
    if reason is Reason.STOPPING:
        return "stopping"
    if (
        change is None
        or change.event == "start"
        or reason in (Reason.TOO_FEW_NODES, Reason.JOIN_TIMEOUT)
    ):
        return "waiting"
    return "paused" if change.pause else "restarting"


def state_age_ms(run: msg.RunStatus) -> int:
    """The age of a phase may begin again when the server restarts, but that of the history not."""
    found = diagnosis(run)
    if found.change is None:
        return run.phase_age_ms
    if run.phase == "live" and found.code not in _CHANGING:
        return max(0, found.age_ms - (found.change.gathered_ms or 0))
    return found.age_ms


def _nodes(run: msg.RunStatus) -> str:
    """Count the nodes against `--nnodes`, as in `47 of 40:48 nodes`."""
    here = run.participants if run.phase == "live" else diagnosis(run).ready
    node = "elastic node" if run.elastic else "node"
    if run.policy is None or here == run.policy.max_nodes:
        return show.count(here, node)
    low, high = run.policy.min_nodes, run.policy.max_nodes
    return f"{here} of {low if low == high else f'{low}:{high}'} {node}s"


def _cause(run: msg.RunStatus, reason: Reason | None) -> str:
    found = diagnosis(run)
    late, one = fold(found.late, found.late_count, 3), found.late_count == 1
    match reason:
        case Reason.STOPPING_WORKERS if found.change is not None and found.change.pause:
            return f"{late} {'has' if one else 'have'} not paused yet"
        case Reason.STOPPING_WORKERS:
            return (
                f"{late} {'is still stopping its' if one else 'are still stopping their'} workers"
            )
        case Reason.RESTARTS_OFTEN if found.change is not None:
            last = history.headline(found.change)
            return f"{found.recent_restarts} restarts in 10 min, last: {last}"
        case Reason.RUNNING | Reason.TOO_FEW_NODES | Reason.LAST_CALL:
            refused = fold([row.node for row in found.refused], parts_max=3)
            missing = fold(found.missing, found.missing_count, 3)
            named = f"missing {missing}" if missing else refused and f"refused {refused}"
            return named or _UNNAMED.get(reason, "")
        case _:
            return _CAUSES.get(reason, "").format(late=late) or history.plain(run.reason)


def _sentence(run: msg.RunStatus, reason: Reason | None, nodes: str, cause: str) -> str:
    left_ms = diagnosis(run).left_ms
    left = "" if left_ms is None else show.exact(max(1_000, left_ms))
    here = f"{nodes} {'is' if diagnosis(run).ready == 1 else 'are'} here."
    if reason is Reason.RUNNING:
        return f"it has {nodes}."
    if reason is Reason.TOO_FEW_NODES:
        return here + (left and f" It gives up in {left}.")
    if reason is Reason.LAST_CALL:
        return here + (left and f" It waits another {left} for more.")
    return f"{cause}."


def _end(run: msg.RunStatus) -> str:
    found = diagnosis(run)
    text = run.reason if found.change is None or run.phase == "closed" else found.change.reason
    text = history.plain(text or "no node has joined").removesuffix(".")
    if found.recent_restarts and found.code == Reason.NODE_FAILED.code:
        text += f", after {show.count(found.recent_restarts, 'restart')} in 10 min"
    return text


def _late_state(run: msg.RunStatus, reason: Reason | None) -> str:
    change = diagnosis(run).change
    return {
        Reason.NODE_DISCONNECTED: "disconnected",
        Reason.WARMING_UP: "warming",
        Reason.STOPPING: "stopping",
        Reason.WORKERS_STARTING: "starting",
        Reason.FINISHED_EARLY: "finished",
        Reason.WORKERS_LOADING: "starting",
        Reason.NEWCOMERS_CONNECTING: "starting",
        Reason.MASTER_UNREACHABLE: "cut off",
        None: "late",
    }.get(reason, "pausing" if change is not None and change.pause else "stopping")


def _facts(run: msg.RunStatus, reason: Reason | None, late_state: str) -> list[Fact]:
    found, facts = diagnosis(run), []
    forming = run.phase in ("forming", "last_call")
    if forming and found.change is not None and found.change.event == "restart":
        facts.append(Fact("trigger", history.plain(found.change.reason)))
    elif run.phase == "live" and reason is Reason.STOPPING_WORKERS:
        facts.append(Fact("trigger", history.plain(run.reason)))
    if found.late and run.phase in ("ended", "closed"):
        facts.append(Fact("saving", fold(found.late, found.late_count)))
    elif found.late_count > 3 or (found.late and reason is Reason.TOO_FEW_NODES):
        facts.append(Fact(late_state, fold(found.late, found.late_count)))
    if found.missing:
        source = found.missing_from and f"(from {found.missing_from})"
        facts.append(Fact("missing", fold(found.missing, found.missing_count), source))
    elif reason is Reason.TOO_FEW_NODES and found.change and found.change.event == "start":
        facts.append(Fact("missing", "their names are unknown", "(expected_nodes can list them)"))
    facts += map(refusal, found.refused[:REFUSED_SHOWN_MAX])
    if others := found.refused[REFUSED_SHOWN_MAX:]:
        facts.append(Fact("refused", fold(sorted(row.node for row in others))))
    facts += [Fact("similar", text) for text in found.similar]
    if forming and run.policy is not None and (text := _next(run, run.policy, reason)):
        facts.append(Fact("next", text))
    return facts


def _next(run: msg.RunStatus, policy: msg.Policy, reason: Reason | None) -> str:
    found = diagnosis(run)
    if reason is Reason.STOPPING_WORKERS and found.left_ms is not None:
        then = "goes on without the late nodes" if run.phase == "last_call" else "gives up"
        return f"{then} in {show.exact(found.left_ms)}"
    if reason is not Reason.TOO_FEW_NODES:
        return ""
    if policy.node_unit > 1:
        return f"needs whole segments: {run.reason}"
    if found.change is not None and found.change.event == "restart":
        return f"goes on when it has {show.count(policy.min_nodes, 'node')} again"
    text = f"starts at once when all {policy.max_nodes} are here"
    if policy.min_nodes < policy.max_nodes:
        text += f", or {show.duration(policy.last_call_timeout_ms)} after it has {policy.min_nodes}"
    return text


def refusal(row: msg.RefusedNode) -> Fact:
    error = type(from_reply(msg.Error(code=row.code, message=""))).__name__
    times = f" (x{row.count})" if row.count > 1 else ""
    note = f"{show.duration(max(1_000, row.age_ms))} ago{times} [{error}]"
    return Fact("refused", f"{row.node} ({row.peer}): {history.plain(row.reason)}", note)


def fold(names: Sequence[str], total: int = 0, parts_max: int = 12) -> str:
    """Join names as `gpu-011 … gpu-018, gpu-040 and 5 more`, of `total` names in all."""

    def series(row: tuple[int, str]) -> object:
        parts = _NUMBERED.fullmatch(row[1])
        return row if parts is None else (parts[1], int(parts[2]) - row[0], parts[3])

    spans: list[list[str]] = []
    for _, rows in groupby(enumerate(names), series):
        span = [name for _, name in rows]
        spans += [span] if len(span) > 2 else [[name] for name in span]
    del spans[parts_max:]
    more = max(total, len(names)) - sum(map(len, spans))
    text = ", ".join(f"{span[0]} … {span[-1]}" if len(span) > 1 else span[0] for span in spans)
    return f"{text} and {more} more" if more else text
