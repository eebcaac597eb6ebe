"""`rdzv history`: each change with its cause and cost, and what they have in common."""

import contextlib
import re
import time
from collections import Counter
from collections.abc import Sequence

import click

from rdzv import options
from rdzv.cli import show
from rdzv.cli.common import Target, output_option, say
from rdzv_proto.messages import HistoryEntry, HistoryPage
from rdzv_proto.names import GENERATED_SUFFIX
from rdzv_proto.reasons import Reason
from rdzv_proto.text import visible

Entries = Sequence[HistoryEntry]
"""Newest first."""

ROWS_MAX = 30
"""This fits on one screen."""

WHY_CHARS_MAX = 52
"""With this, a row fits a terminal of 132 columns."""

SLOW_MS = 2_000
"""A node is slow if it comes this long after the median. Some node is always the last."""

_FOR_PROGRAMS = re.compile(
    rf" \(group rank \d+\)|{GENERATED_SUFFIX.pattern}\b|; 0 of min \d+ are left"
)
"""Ranks, the suffix of a generated node id, and a count that says nothing."""

_HEADLINES = {
    Reason.STARTED.code: "the first node came",
    Reason.NODE_LOST.code: "{} lost: connection gone",
    Reason.NODE_REFUSED.code: "{} lost: bad credentials",
    Reason.NODE_SILENT.code: "{} lost: it went silent",
    Reason.NODE_LEFT.code: "{} left",
    Reason.NODE_DRAINED.code: "{} was drained",
    Reason.NODE_REPLACED.code: "{} was replaced",
    Reason.WORKERS_RESTARTED.code: "the workers of {} ended",
    Reason.REGROUPED.code: "{} asked the nodes to regroup",
}


@click.command()
@click.argument("run")
@click.option("--all", "everything", is_flag=True, help=f"Show more than {ROWS_MAX} changes.")
@output_option
@click.pass_obj
def history(target: Target, run: str, everything: bool, output: str) -> None:
    """Show why RUN restarted or ended, and where the time went.

    NOTICED is the time until the server knew of a lost node. GATHERED lasts until all nodes had
    stopped their workers and joined again. WORKERS UP lasts until the new workers had all reached
    init_process_group. In a last call, the run has its minimum and waits a little for more nodes.
    The history outlives the run, by default for 7 days.
    """
    target.warn_of_conflict(options.checked(run, "run id"))
    with contextlib.closing(target.admin(run)) as admin:
        page = admin.history(run)
    if output == "json":
        click.echo(show.as_json(document(run, page)))
    else:
        say(screen(run, page, len(page.entries) if everything else ROWS_MAX, wide=output == "wide"))


def plain(reason: str) -> str:
    """Shorten a sentence of the server. For people, only an operator drains a node."""
    return re.sub(" was drained(?! by )", " left", _FOR_PROGRAMS.sub("", reason))


def network_fault(entry: HistoryEntry | None) -> str:
    """Name the nodes that the agents have found cut off, if that caused this change."""
    reason = "" if entry is None else entry.reason
    _, _, sides = reason.partition("the training network separates ")
    cut_off, found, rest = sides.partition(" from ")
    kept, is_unclear, _ = rest.partition(", and either side may be at fault")
    if is_unclear:
        return f"the network failed between {plain(kept)} and {plain(cut_off)}"
    return f"the network cut off {plain(cut_off)}" if found else ""


def headline(entry: HistoryEntry) -> str:
    """Give the cause in a few words."""
    if entry.code == Reason.NODES_ADDED.code and (entry.added or entry.node):
        others = " and others" if len(entry.added) > 1 else ""
        return f"{entry.added[0] if entry.added else entry.node}{others} joined"
    if cut := network_fault(entry):
        return cut
    if entry.code == Reason.REGROUPED.code and "a collective of " in entry.reason:
        return f"a collective failed on {entry.node}"
    if entry.event in ("start", "restart") and entry.code in _HEADLINES:
        gone = [node for node in entry.removed if node != entry.node]
        others = f" ({'others' if gone[1:] else gone[0]} went too)" if gone else ""
        return _HEADLINES[entry.code].format(entry.node) + others
    return plain(entry.reason)


def what(entry: HistoryEntry) -> str:
    return "pause" if entry.pause else entry.event


def total_ms(entry: HistoryEntry) -> int | None:
    """Add up the known phases, or return None if no generation has formed."""
    if entry.gathered_ms is None:
        return None
    return entry.noticed_ms + entry.gathered_ms + (entry.workers_up_ms or 0)


def last_job(entries: Entries) -> Entries:
    """Leave out earlier jobs that had the same run id."""
    first = next((at for at, entry in enumerate(entries) if entry.event == "start"), len(entries))
    return entries[: first + 1]


def summary(page: HistoryPage) -> str:
    """Sum up the last job, as in `6 restarts in 9 h cost 7 min 58 s`."""
    job = last_job(page.entries)
    done = [entry for entry in job if entry.event == "restart" and entry.gathered_ms is not None]
    if not done:
        return ""
    counts = " and ".join(show.count(n, word) for word, n in Counter(map(what, done)).items())
    until_ms = next((entry.at_ms for entry in job if entry.event == "end"), page.now_ms)
    cost = show.exact(sum(total_ms(entry) or 0 for entry in done))
    partly = "at least " if any(entry.workers_up_ms is None for entry in done) else ""
    kept = "" if job[-1].event == "start" else "the last "
    return (
        f"{kept}{counts} in {show.duration(max(0, until_ms - job[-1].at_ms))} cost {partly}{cost}"
    )


def findings(entries: Entries) -> list[str]:
    """Name the nodes that keep costing the last job time."""
    restarts = [e for e in last_job(entries) if e.event == "restart" and e.nodes]
    found = []
    slow = [
        entry
        for entry in restarts
        if entry.held_by == "stopping"
        and (entry.gathered_ms or 0) - (entry.median_ms or 0) >= SLOW_MS
    ]
    for node, times in Counter(entry.last_node for entry in slow).most_common(1):
        worst = max((e for e in slow if e.last_node == node), key=lambda e: e.gathered_ms or 0)
        found.append(
            f"{node} was the last in {times} of {len(restarts)}: its workers took "
            f"{'up to ' if times > 1 else ''}{show.exact(worst.gathered_ms)} to "
            f"{'pause' if worst.pause else 'stop'}, "
            f"those of the others {show.exact(worst.median_ms)}"
        )
    # The node that asks to regroup has only noticed a fault, which is usually another's.
    blameless = (Reason.NODES_ADDED.code, Reason.NODE_DRAINED.code, Reason.REGROUPED.code)
    others = [entry for entry in restarts if not network_fault(entry)]
    faults = Counter(e.node for e in others if e.node and e.code not in blameless)
    for node, times in faults.most_common(1):
        if times > 1 and 2 * times >= faults.total():
            found.append(f"{node} was the cause of {times} of {len(restarts)}")
    for fault, times in Counter(filter(None, map(network_fault, restarts))).most_common(1):
        if times > 1:
            found.append(f"{fault} in {times} of {len(restarts)}")
    return found


def table(page: HistoryPage, last: int, *, wide: bool = False) -> str:
    """Show the newest entries, in local time."""
    entries = page.entries[:last]
    today = all(_clock(e.at_ms, "%F") == _clock(page.now_ms, "%F") for e in entries)
    head = [
        "WHEN",
        "WHAT",
        "WHY",
        "NODES",
        "NOTICED",
        "GATHERED (LAST NODE)",
        "WORKERS UP",
        "TOTAL",
    ]
    rows = []
    for entry in entries:
        row = [_clock(entry.at_ms, "%T" if today else "%b %d %T"), what(entry)]
        if entry.event in ("start", "restart"):
            row += [visible(headline(entry), WHY_CHARS_MAX), *_costs(entry)]
            if wide:
                row += [entry.last_up or show.NONE, f"{entry.reason} [{entry.code}]"]
        else:
            row.append(f"{entry.reason if wide else headline(entry)} [{entry.code}]")
        rows.append(row)
    return show.table([*head, "LAST UP", "DETAILS"] if wide else head, rows)


def _costs(entry: HistoryEntry) -> list[str]:
    last = {"last_call": "(last call)", "undrain": "(undrain)"}.get(entry.held_by, entry.last_node)
    partly = "≥ " if entry.gathered_ms is not None and entry.workers_up_ms is None else ""
    return [
        str(entry.nodes or show.NONE),
        show.exact(entry.noticed_ms or None),
        f"{show.exact(entry.gathered_ms):6}  {last}",
        show.exact(entry.workers_up_ms),
        partly + show.exact(total_ms(entry)),
    ]


def _clock(at_ms: int, form: str) -> str:
    return time.strftime(form, time.localtime(at_ms / 1000))


def screen(run: str, page: HistoryPage, last: int, *, wide: bool = False) -> str:
    if not page.entries:
        return f"{run} has no history"
    lines = [f"{run} · {summary(page) or 'no restarts'}", table(page, last, wide=wide)]
    if (older := len(page.entries) - last) > 0:
        lines.append(f"… and {older} older; --all shows them")
    return "\n".join([*lines, *findings(page.entries)])


def document(run: str, page: HistoryPage) -> dict[str, object]:
    """Return the history for JSON. Programs rely on its keys, so never remove or rename one."""
    lists = {
        f"{event}s": [entry_document(e) for e in reversed(page.entries) if e.event == event]
        for event in ("start", "restart", "end", "action")
    }
    about = {"summary": summary(page), "findings": findings(page.entries)}
    return {"run": run, "now_s": page.now_ms / 1000} | about | lists


def entry_document(entry: HistoryEntry) -> dict[str, object]:
    data: dict[str, object] = {"headline": headline(entry)}
    for name, value in (show.fields(entry) | {"total_ms": total_ms(entry)}).items():
        if name.endswith("_ms"):
            data[f"{name[:-3]}_s"] = value / 1000 if isinstance(value, int) else None
        else:
            data[name] = value
    return data
