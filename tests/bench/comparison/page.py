"""Fills the page's text with tables, targets and verdicts from the results."""

import statistics
import string
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from docs.generate import markdown
from rdzv_proto import limits
from tests.bench import figures, scale
from tests.bench.agents import LIMIT_S
from tests.bench.comparison.results import Machine, Results
from tests.bench.figures import Figures, Value
from tests.bench.rendezvous import SIZES

TEXT = Path(__file__).with_name("page.txt")
MEMORY = "rdzv, in memory"
RATE = "/s"
BUSY_MAX = 0.15
"""With more load from other programs than this, the page warns of its figures."""


class View(NamedTuple):
    """One table of the page, and the plot of the same name if the page shows one."""

    question: str
    title: str
    columns: Mapping[str, str]
    """The unit of each measure."""
    base: str = ""
    """The row that the others are compared with."""

    def select(self, results: Results) -> Figures:
        found = results[self.question].figures if self.question in results else {}
        return {what: found[what] for what in self.columns if what in found}


def _times(*names: str) -> dict[str, str]:
    return dict.fromkeys(names, "s")


def _model(*names: str) -> dict[str, str]:
    return {name: scale.UNITS[name] for name in names}


# fmt: off
VIEWS = {
    "ranks": View("ranks", "Time until all agents have their ranks", _times(*(f"{n:,} agents" for n in SIZES)), "rdzv"),
    "connecting": View("ranks", "The same, with connecting", _times(*(f"{n:,} with connecting" for n in SIZES[2:])), "rdzv"),
    "losses": View("losses", "Time until the others know of a lost node", _times("killed", "silent"), "rdzv"),
    "recovery": View("training", "Time until training continues", _times("kill → next step", "kill → full size with a spare"), "rdzv"),
    "newcomer": View("training", "A newcomer gets in", _times("pause for a newcomer", "an undisturbed step"), "rdzv"),
    "restart": View("restart", "The server is killed", _times("kill → READY", "READY → all are back", "server's CPU time", "first world")),
    "clients": View("clients", "256 Python clients", _times("join", "barrier") | {"add": RATE, "get": RATE}, "rdzv"),
    "servers": View("servers", "Clients in C", _times("join of 512", "barrier of 512") | {f"{op} 256 x {depth}": RATE for op in ("add", "get") for depth in (1, 16)}, MEMORY),
    "memory": View("memory", "The server's memory", {"for each agent": "B"}, "rdzv"),
    "start": View("start", "Start", _times("from the start of the process")),
    "server_parts": View("profile", "The server's parts", _times("first world of 9,000", "join of 512", "barrier of 512")),
    "longest": View("profile", "The longest waits", _times("the longest")),
    "agent_parts": View("profile", "An agent's parts", _times("one of 64 handlers")),
    "imports": View("profile", "Imports", _times("imports of the server", "imports of rdzv status")),
    "costs": View("scale", "Costs", _model("cost")),
    "scale": View("scale", "The model, by agents / runs", _model("all have started", "busy with heartbeats", "state is loaded", "all are back")),
    "details": View("scale", "More of the model", _model("one run re-forms", "traffic a second", "stored state", "agents lost")),
    "capacity": View("scale", "Capacity", _model("back within a lease")),
}
# fmt: on


def _values(results: Results, question: str, what: str, who: str) -> list[Value]:
    return results[question].figures.get(what, {}).get(who, []) if question in results else []


def target(text: str, values: list[Value], sign: str, limit: float, unit: str) -> list[str]:
    """A target needs every round to finish, because a median would hide a hang."""
    middle, verdict = figures.median(values), "not measured"
    if values:
        within = middle is not None and (middle <= limit if sign == "≤" else middle >= limit)
        verdict = "met" if within and figures.numbers(values) == values else "**missed**"
    return [text, f"{sign} {figures.span([limit], unit)}", figures.span(values, unit), verdict]


def _targets(results: Results) -> Iterator[list[str]]:
    def ratios(question: str, what: str, above: str, below: str) -> list[Value]:
        return figures.ratios(*(_values(results, question, what, who) for who in (above, below)))

    for text, who, limit_s in (
        ("The server prints READY", "READY", 0.25),
        ("`rdzv status`, as a whole process", "rdzv status", 0.15),
    ):
        values = _values(results, "start", "from the start of the process", who)
        yield target(text, values, "≤", limit_s, "s")
    for text, what, size, limit, unit in (
        ("3,000 agents are back after READY", "READY → all are back", 3000, 1, "s"),
        ("9,000 agents are back after READY", "READY → all are back", 9000, 3, "s"),
        ("9,000 agents have their first world", "first world", 9000, 2, "s"),
        ("SYNs that they lose to a full accept queue", "lost SYNs", 9000, 0, ""),
        ("Log lines for their return: one for a hundred agents", "log lines", 9000, 90, ""),
        ("Another run's slowest heartbeat while they return", "heartbeat, return", 9000, 0.05, "s"),
        ("Its slowest stored write while they return", "write, return", 9000, 0.05, "s"),
        (
            "Its slowest heartbeat during their first world",
            "heartbeat, first world",
            9000,
            0.05,
            "s",
        ),
        (
            "Its slowest stored write during their first world",
            "write, first world",
            9000,
            0.05,
            "s",
        ),
    ):
        yield target(text, _values(results, "restart", what, f"{size:,} agents"), "≤", limit, unit)
    for what in ("64 agents", "128 agents"):
        for who in ("rdzv", MEMORY):
            values = ratios("ranks", what, "c10d", who)
            row = target(f"Ranks for {what}: c10d / {who}", values, "≥", 80, "×")
            if figures.over(LIMIT_S) in _values(results, "ranks", what, "c10d"):
                row[-1] = "undecided, because c10d timed out"
            yield row
    for what, limit in (("join of 512", 1.3), ("barrier of 512", 0.95)):
        values = ratios("servers", what, MEMORY, "TCPStore")
        yield target(f"A {what}: {MEMORY} / TCPStore", values, "≤", limit, "×")


def targets(results: Results) -> str:
    return markdown.table(["What", "Target", "Measured", ""], _targets(results))


def ahead(view: View, found: Figures) -> str:
    """Name each peer whose median beats the base row. The C server is a limit and not a peer."""
    wins: dict[str, list[str]] = {}
    for what, row in found.items():
        ours = row.get(view.base, [])
        for who, values in row.items():
            if who.startswith("rdzv") or who == "C" or figures.median(values) is None:
                continue
            ratio = figures.median(figures.ratios(values, ours))
            if ratio is None or (ratio > 1 if view.columns[what] == RATE else ratio < 1):
                wins.setdefault(who, []).append(what)
    named = (
        who if len(whats) == len(found) else f"{who} ({', '.join(whats)})"
        for who, whats in wins.items()
    )
    return "; ".join(named)


def _machines(results: Results) -> Iterator[str]:
    groups: dict[tuple[Machine, int], list[str]] = {}
    for name, answer in results.items():
        groups.setdefault((answer.machine, answer.rounds), []).append(name)
    for (machine, rounds), names in groups.items():
        which = "All figures" if len(groups) == 1 else f"The figures of `{'`, `'.join(names)}`"
        yield (
            f"{which} are from {machine.date}, with n = {rounds} rounds. The machine had "
            f"{machine.cores} cores ({machine.cpu}), {machine.memory_gib} GiB and {machine.system}. "
            f"Python {machine.python} was {'an' if machine.optimised else '**not** an'} optimised "
            f"build and ran from byte code. Versions: {', '.join(machine.versions)}."
        )
    if busy := [n for n, a in results.items() if statistics.median(a.busy_before) > BUSY_MAX]:
        yield f"**Other programs were using the machine** during `{'`, `'.join(busy)}`."
    yield from dict.fromkeys(note for answer in results.values() for note in answer.notes)


def render(results: Results) -> str:
    fields, losses = {}, []
    for name, view in VIEWS.items():
        found = view.select(results)
        fields[name], fields[f"{name}_plot"] = "This was not measured.", ""
        if found:
            fields[name] = figures.table(found, view.columns, view.base).rstrip()
            fields[f"{name}_plot"] = f"![{view.title}](speed/{name}.svg)"
        if view.base:
            losses.append([view.title, ahead(view, found) or ("none" if found else "not measured")])
    for kind in ("plain", "token", "mtls"):
        most = figures.median(_values(results, "scale", "back within a lease", kind))
        fields[f"plan_{kind}"] = figures.digits(most / 2, 2) if most else "?"
    return string.Template(TEXT.read_text(encoding="utf-8")).substitute(
        fields,
        machines="\n\n".join(_machines(results)),
        targets=targets(results).rstrip(),
        ahead=markdown.table(["Question", "Peers that are ahead"], losses).rstrip(),
        modelled=figures.span(_values(results, "scale", "all are back", "9,000 / 1"), "s"),
        real=figures.span(_values(results, "restart", "READY → all are back", "9,000 agents"), "s"),
        runs_max=f"{limits.RUNS_MAX:,}",
        members_max=f"{limits.MEMBERS_PER_RUN_MAX:,}",
    )
