"""Collects what `rdzv status` and `rdzv ui` show, and turns it into JSON."""

import contextlib
import math
import re
from functools import partial

import msgspec

from rdzv import endpoint
from rdzv.cli import history, show, verdict
from rdzv.cli.admin import Admin, each_run
from rdzv.cli.common import Target
from rdzv.cli.doctor.network import check_network
from rdzv.cli.verdict import Fact, Verdict
from rdzv.errors import RdzvError, UnknownRun
from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.names import label

COMPARED_PAGES_MAX = 32
"""The list of all runs reads this many pages of members. Each takes a round trip."""

_STATES = {"participant": "running", "joining": "waiting", "suspect": "disconnected"}
_COUNTERS = ("runs", "sessions", "connections", "denied", "stalls", "stalled_ms", "log_lost")
_TROUBLES = ("read_only", "log_trouble", "starved", "damaged", "cut_off_ms", "reload_failing")


class RunSnapshot(msgspec.Struct):
    """One run. Its members and its generation are there only if they were asked for."""

    status: msg.RunStatus
    verdict: Verdict
    members: list[msg.MemberStatus] = msgspec.field(default_factory=list)
    inside: msg.GenerationStatus | None = None


class StatusSnapshot(msgspec.Struct):
    """A server and its runs, the most urgent first."""

    where: str
    server: msg.ServerStatus
    round_trip_s: float
    protocol: int
    runs: list[RunSnapshot]
    shards: list[StatusSnapshot | RdzvError] = msgspec.field(default_factory=list)
    """The parts, if this is the sum of several shards."""


def take_all(target: Target, *, everything: bool, deep: bool = False) -> StatusSnapshot:
    """Ask about the runs of all shards. `problems` names the shards that are missing."""
    shards = target.each_shard(lambda admin: take(admin, everything=everything, deep=deep))
    parts = [one for one in shards if isinstance(one, StatusSnapshot)]
    if not parts:
        raise next(one for one in shards if isinstance(one, RdzvError))
    if len(shards) == 1:
        return parts[0]
    servers = [part.server for part in parts]
    server = msgspec.structs.replace(
        servers[0],
        refused=[row for one in servers for row in one.refused],
        **{name: sum(getattr(one, name) for one in servers) for name in _COUNTERS},
        **{name: max(getattr(one, name) for one in servers) for name in _TROUBLES},
    )
    by_name = {run.status.run: run for part in parts for run in part.runs}
    order = verdict.by_trouble([by_name[name].status for name in sorted(by_name)])
    runs = sorted((by_name[status.run] for status, _ in order), key=_group)
    return msgspec.structs.replace(parts[0], server=server, runs=runs, shards=shards)


def problems(taken: StatusSnapshot) -> list[str]:
    lines = [] if taken.shards else show.problems(taken.server)
    for number, one in enumerate(taken.shards):
        if isinstance(one, RdzvError):
            lines.append(f"INCOMPLETE: the runs of shard {number} are missing: {one.message}")
        else:
            lines += [f"{line} (shard {number}, {one.server.leader})" for line in problems(one)]
    return lines


def take_server(admin: Admin) -> StatusSnapshot:
    """Ask about the server alone."""
    return StatusSnapshot(endpoint.show(admin.endpoints), *admin.status(), admin.protocol, [])


def take(
    admin: Admin, run: str = "", *, everything: bool = False, deep: bool = False
) -> StatusSnapshot:
    """Ask about one run or all of them.

    Args:
        everything: include runs that ended more than a day ago.
        deep: include members and generations. One run always has them.
    """
    taken = take_server(admin)
    past_ms = limits.DURATION_MS_MAX if run or everything else verdict.FAILED_MS
    try:
        runs = [RunSnapshot(*row) for row in verdict.by_trouble(admin.runs(run, past_ms))]
    except UnknownRun as error:
        if refused := [verdict.refusal(row).text for row in taken.server.refused if row.run == run]:
            raise UnknownRun(
                f"{error.message}, but it refused {refused[0]}", "Read that node's log."
            ) from None
        raise
    if run or deep:
        list(each_run(partial(_add_details, admin), runs, _size))
    if not run:
        _flag_interfaces(admin, runs)
    return msgspec.structs.replace(taken, runs=runs)


def _add_details(admin: Admin, run: RunSnapshot) -> None:
    with contextlib.suppress(UnknownRun):  # Only its history is left.
        run.members = sorted(admin.members(run.status.run), key=_rank_and_name)
        run.inside = admin.generation(run.status.run)
        _add_network(run, run.inside or msg.GenerationStatus())
        run.verdict.facts += _facts(run)


def _flag_interfaces(admin: Admin, runs: list[RunSnapshot]) -> None:
    """Move a run with a wrong interface into the list of those that need a look."""

    def flag(run: RunSnapshot) -> None:
        with contextlib.suppress(UnknownRun):
            members, said = run.members or admin.members(run.status.run), run.verdict
            found = check_network(members, msg.GenerationStatus())
            if text := next((one.text for one in found if one.result != "ok"), ""):
                said.group, said.cause = "trouble", f"{said.cause}; {text}".removeprefix("; ")

    pages, compared = COMPARED_PAGES_MAX, []
    for run in runs:
        needed = math.ceil(run.status.members / limits.MEMBERS_PER_PAGE_MAX)
        if run.status.members >= 2 and run.verdict.group != "ended" and needed <= pages:
            pages -= needed
            compared.append(run)
    list(each_run(flag, compared, _size))
    runs.sort(key=_group)


def _size(run: RunSnapshot) -> int:
    return run.status.members


def _group(run: RunSnapshot) -> int:
    return verdict.GROUPS.index(run.verdict.group)


def _rank_and_name(member: msg.MemberStatus) -> tuple[bool, int, str]:
    padded = re.sub("[0-9]+", lambda digits: digits[0].zfill(9), label(member))
    return member.group_rank is None, member.group_rank or 0, padded


def activities(run: RunSnapshot) -> list[str]:
    """Say in a word what each member is doing."""
    late = set(verdict.diagnosis(run.status).late)
    if run.verdict.late_state == _STATES["suspect"]:  # Several nodes may share a host's name.
        late -= {label(one) for one in run.members if one.state == "suspect"}
    return [
        run.verdict.late_state
        if member.state in ("idle", "participant") and label(member) in late
        else _STATES.get(member.state, member.state)
        for member in run.members
    ]


def _add_network(run: RunSnapshot, inside: msg.GenerationStatus) -> None:
    """Let the doctor's findings speak. If all nodes are cut off, it knows to blame rank 0."""
    said = run.verdict
    findings = [one for one in check_network(run.members, inside) if one.result != "ok"]
    if findings and findings[0].check == "master" and said.state == "stuck":
        first = findings.pop(0)
        said.sentence = f"{first.text}."
        said.facts = [
            Fact(f.label, first.fix, f.note) if f.label == "advice" else f for f in said.facts
        ]
    for finding in findings:
        said.facts += [Fact("network", finding.text), Fact("advice", finding.fix)]


def _facts(run: RunSnapshot) -> list[Fact]:
    """Name the nodes that are drained, stand by or warm up."""
    drains: dict[str, list[str]] = {}
    for drain in run.inside.drains if run.inside else ():
        drains.setdefault(drain.by, []).append(drain.node)
    facts = [
        Fact("drained", verdict.fold(sorted(nodes)), f"by {by}") for by, nodes in drains.items()
    ]
    if drains and run.verdict.state == "waiting":
        facts.append(Fact("advice", "Drained nodes do not count until `rdzv undrain`."))
    if spares := [label(m) for m in run.members if m.state == "standby" and not m.drained]:
        facts.append(Fact("standby", verdict.fold(spares)))
    warming = [label(m) for m in run.members if m.state == "warming"]
    if warming and run.verdict.late_state != "warming":
        facts.append(Fact("warming", verdict.fold(warming)))
    return facts


def document(snapshot: StatusSnapshot) -> dict[str, object]:
    """Return the status for JSON. Programs rely on its keys, so never remove or rename one."""
    data: dict[str, object] = {
        "server": _server(snapshot),
        "runs": [_run(run) for run in snapshot.runs],
    }
    if snapshot.shards:
        data["shards"] = [
            {"error": one.message, "server": None, "runs": []}
            if isinstance(one, RdzvError)
            else {"error": "", "server": _server(one), "runs": [r.status.run for r in one.runs]}
            for one in snapshot.shards
        ]
    return data


def _server(snapshot: StatusSnapshot) -> dict[str, object]:
    status = snapshot.server
    return show.fields(status) | {
        "protocol_min": status.protocol_min or status.protocol,
        "protocol_spoken": snapshot.protocol,
        "address": snapshot.where,
        "round_trip_ms": round(snapshot.round_trip_s * 1000, 3),
        "refused": [show.fields(row) for row in status.refused],
        "problems": problems(snapshot),
    }


def _run(run: RunSnapshot) -> dict[str, object]:
    found = verdict.diagnosis(run.status)
    data = show.fields(run.status) | show.fields(found)
    del data["diagnosis"]
    return data | {
        "change": None if found.change is None else history.entry_document(found.change),
        "refused": [show.fields(row) for row in found.refused],
        "verdict": run.verdict,
        "inside": None if run.inside is None else _generation(run.inside),
        "member_count": run.status.members,
        "members": [
            show.fields(member) | {"label": label(member), "activity": activity}
            for member, activity in zip(run.members, activities(run), strict=True)
        ],
    }


def _generation(status: msg.GenerationStatus) -> dict[str, object]:
    data = show.fields(status)
    data["store"] = None if status.store is None else show.fields(status.store)
    for name in ("barriers", "communicators", "probes", "drains"):
        data[name] = [show.fields(row) for row in getattr(status, name)]
    return data


def inner_life(run: RunSnapshot) -> str:
    """Describe the store, keys, barriers and communicators. An old MASTER_ADDR would mislead."""
    inside = run.inside or msg.GenerationStatus()
    if run.status.phase != "live":
        inside = msgspec.structs.replace(inside, master=msg.Address())
    return show.generation_lines(inside)
