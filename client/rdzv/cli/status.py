"""`rdzv status`: trouble first, and for one run the verdict in the first line."""

import contextlib
import sys
import textwrap
from collections import Counter
from collections.abc import Sequence

import click

from rdzv import options
from rdzv.cli import history, show, snapshot, verdict
from rdzv.cli.common import Target, exit_code, output_option, say
from rdzv.cli.snapshot import RunSnapshot, StatusSnapshot
from rdzv.errors import RdzvError, UnknownRun
from rdzv_proto.messages import HistoryPage
from rdzv_proto.names import label
from rdzv_proto.text import visible

TROUBLES_MAX, NAMED_MAX, NODES_MAX, CHANGES_MAX = 20, 4, 8, 5
"""With this many runs, names, nodes and changes, the output fits on one screen."""

CAUSE_CHARS_MAX = 100
"""The overview has one line for each run. `rdzv status RUN` has the whole cause."""


@click.command()
@click.argument("run", default="")
@click.option("--all", "everything", is_flag=True, help="List every run, even those that ended.")
@click.option(
    "--nodes", is_flag=True, help=f"List the nodes of RUN, even if it has more than {NODES_MAX}."
)
@click.option(
    "--server-only", is_flag=True, help="Ask about no run. That is quick enough for a health check."
)
@output_option
@click.pass_obj
def status(
    target: Target, run: str, everything: bool, nodes: bool, server_only: bool, output: str
) -> None:
    """Show which runs need a look, or explain the state of RUN.

    For RUN, this names the nodes that are missing, were refused or hold it up. It ends with the
    last restarts and what they cost. The exit code does not depend on the state of a run.
    """
    if nodes and not run:
        raise click.UsageError("--nodes needs a RUN")
    if server_only:
        if run or everything:
            raise click.UsageError("--server-only cannot be combined with a RUN or --all")
        _server_only(target, output)
        return
    target.warn_of_conflict(run and options.checked(run, "run id"))
    if not run:
        _all_runs(target, output, everything=everything)
        return
    with contextlib.closing(target.admin(run)) as admin:
        taken = snapshot.take(admin, run)
        if output == "json":
            click.echo(show.as_json(snapshot.document(taken)))
        else:
            past = HistoryPage()
            with contextlib.suppress(UnknownRun):
                past = admin.history(run)
            say(one_run(taken, past, nodes=nodes, wide=output == "wide"))


def _server_only(target: Target, output: str) -> None:
    with contextlib.closing(target.admin()) as admin:
        taken = snapshot.take_server(admin)
    if output == "json":
        click.echo(show.as_json(snapshot.document(taken)))
    else:
        say(_server(taken))


def _all_runs(target: Target, output: str, *, everything: bool) -> None:
    taken = snapshot.take_all(target, everything=everything, deep=output == "json")
    if output == "json":
        click.echo(show.as_json(snapshot.document(taken)))
    else:
        say(overview(taken, everything=everything, wide=output == "wide"))
    for shard in taken.shards:
        if isinstance(shard, RdzvError):
            sys.exit(exit_code(shard))


def overview(taken: StatusSnapshot, *, everything: bool = False, wide: bool = False) -> str:
    groups = {name: [r for r in taken.runs if r.verdict.group == name] for name in verdict.GROUPS}
    trouble, running, ended = groups.values()
    lines = [_server(taken) if wide else _headline(taken)]
    if trouble:
        shown = trouble if everything or wide else trouble[:TROUBLES_MAX]
        lines += ["NEEDS A LOOK", _rows(shown, wide)]
        if len(trouble) > len(shown):
            lines.append(f"  … and {len(trouble) - len(shown)} more; --all shows them")
    if refused := [(row.run, verdict.refusal(row)) for row in taken.server.refused]:
        lines += ["REFUSED", _indented([(run, f"{f.text}  {f.note}") for run, f in refused])]
    if running and (everything or wide):
        lines += ["RUNNING", _rows(running, wide)]
    elif running:
        named = [f"{run.status.run} ({run.verdict.nodes})" for run in running]
        lines.append(f"RUNNING  {len(running):<4} {_some(named, NAMED_MAX)}")
    if ended and everything:
        lines += ["ENDED", _rows(ended, wide)]
    elif ended:
        lines.append(f"ENDED    {len(ended):<4} --all shows them")
    return "\n".join(lines)


def _headline(taken: StatusSnapshot) -> str:
    server, active = taken.server, [run.status for run in taken.runs if run.verdict.nodes]
    state = "read-only" if server.read_only else "serving"
    leader = f" · leader {server.leader}" if server.leader else ""
    if taken.shards:
        answering = sum(isinstance(shard, StatusSnapshot) for shard in taken.shards)
        leader = f" · {answering} of {len(taken.shards)} shards"
    nodes = show.count(sum(run.members for run in active), "node")
    first = (
        f"rdzv-server {taken.where} · {state}{leader} · {show.count(len(active), 'run')}, {nodes}"
    )
    return "\n".join([first, *snapshot.problems(taken)])


def _server(taken: StatusSnapshot) -> str:
    if taken.shards:
        parts = [(n, one) for n, one in enumerate(taken.shards) if isinstance(one, StatusSnapshot)]
        return "\n".join([_headline(taken), *(f"shard {n}: {_server(one)}" for n, one in parts)])
    return show.server_lines(taken.where, taken.server, taken.round_trip_s, taken.protocol)


def _rows(runs: Sequence[RunSnapshot], wide: bool) -> str:
    rows = []
    for run in runs:
        said, code = run.verdict, verdict.diagnosis(run.status).code
        cause = f"{said.cause} [{code}]".lstrip() if wide else visible(said.cause, CAUSE_CHARS_MAX)
        state = f"{said.state} {said.since.removeprefix('for ')}"
        rows.append([run.status.run, state, *filter(None, [said.nodes]), cause])
    return _indented(rows)


def _indented(rows: Sequence[Sequence[str]]) -> str:
    return textwrap.indent(show.table((), rows), "  ")


def _some(items: Sequence[str], most: int) -> str:
    return " · ".join(items[:most]) + (f" · … {len(items) - most} more" if items[most:] else "")


def one_run(
    taken: StatusSnapshot, past: HistoryPage, *, nodes: bool = False, wide: bool = False
) -> str:
    (run,) = taken.runs
    said, name = run.verdict, run.status.run
    state = f"{'is ' if said.nodes else ''}{said.state.upper()} {said.since}"
    first = f"{name} {'is IDLE' if said.state == 'idle' else state}: {said.sentence}"
    facts = [(fact.label, f"{fact.text}  {fact.note}") for fact in said.facts]
    if domains := Counter(member.domain for member in run.members if member.domain):
        facts.append(("domains", _some([f"{d} ({n})" for d, n in domains.items()], NODES_MAX)))
    if skew := show.skew(run.members, taken.server.protocol):
        facts.append(("clients", skew))
    if wide:
        facts.append(("quorum", run.status.reason or show.NONE))
        facts.append(("fence", str(run.status.fence or show.NONE)))
    blocks = [
        [first, _indented(facts), *([] if wide else show.problems(taken.server))],
        [_server(taken) if wide else ""],
        [_nodes(run, wide) if nodes or wide or len(run.members) <= NODES_MAX else _counted(run)],
        [snapshot.inner_life(run)],
        _changes(name, past, wide),
    ]
    return "\n\n".join(filter(None, ("\n".join(filter(None, block)) for block in blocks)))


def _counted(run: RunSnapshot) -> str:
    counts = ", ".join(f"{n} {word}" for word, n in Counter(snapshot.activities(run)).most_common())
    return f"{len(run.members)} nodes joined ({counts}); --nodes lists them"


def _nodes(run: RunSnapshot, wide: bool) -> str:
    rows = [
        {
            "RANK": show.NONE if member.group_rank is None else str(member.group_rank),
            "NODE": label(member),
            "STATE": activity
            + (" workers" if activity in ("stopping", "starting") else "")
            + (" (drained)" if member.drained else ""),
            "DOMAIN": member.domain,
            "AGE": show.duration(member.incarnation_age_ms),
            "HEARD": show.heard(member),
            "ADDRESS": show.address(member),
        }
        | ({"ID": member.node_id, "HOST": member.name, "CLIENT": member.client} if wide else {})
        for member, activity in zip(run.members, snapshot.activities(run), strict=True)
    ]
    head = [name for name in (rows[0] if rows else ()) if any(row[name] for row in rows)]
    return show.table(head, [[row[name] for name in head] for row in rows])


def _changes(run: str, past: HistoryPage, wide: bool) -> list[str]:
    job = history.last_job(past.entries)
    if not any(entry.gathered_ms is not None or entry.event == "action" for entry in job):
        return []
    title = history.summary(past)
    if len(job) > CHANGES_MAX:
        title = "; ".join(filter(None, (title, f"`rdzv history {run}` shows all")))
    return [
        title,
        history.table(past, min(len(job), CHANGES_MAX), wide=wide),
        *history.findings(job),
    ]
