"""The commands that change a run: `close`, `drain` and `undrain`. Each asks for confirmation."""

import sys
from collections.abc import Collection, Iterator, Sized
from contextlib import closing, contextmanager, suppress
from functools import partial

import click
from msgspec.structs import replace

from rdzv import options
from rdzv.cli.admin import Admin, each_run
from rdzv.cli.common import Target, say
from rdzv.cli.verdict import fold
from rdzv.errors import DrainRefused, LimitExceeded, RequestTimeout, UnknownRun
from rdzv_proto import messages as msg
from rdzv_proto.auth import Scope
from rdzv_proto.names import one_host, same_host

_nodes = click.argument("nodes", nargs=-1, required=True)
_run = click.option("--run", help="The run. The default is every run that has one of the nodes.")
_reason = click.option(
    "--reason", default="", show_default=False, help="Shown to the nodes and in the status."
)
_yes = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")

CHOICES_MAX = 4
"""A longer list of hosts is shortened, because one run can make it megabytes long."""


@click.command()
@click.argument("run")
@click.option("--undo", is_flag=True, help="Let a closed run accept joins again.")
@_reason
@_yes
@click.pass_obj
def close(target: Target, run: str, undo: bool, reason: str, yes: bool) -> None:
    """End RUN for all its nodes.

    The run id then refuses joins until the server forgets the run, or until --undo. That does not
    bring back agents that have exited.
    """
    options.checked(run, "run id")
    if not yes:
        _need_terminal()
        question = f"Reopen run {run!r}?" if undo else f"End run {run!r} for all its nodes?"
        click.confirm(question, abort=True)
    _need_one_state(target, run)
    with closing(target.admin(run, Scope.ADMIN)) as admin:
        if undo:
            say(f"run {run}: {admin.act(msg.ReopenRun(run=run, detail=reason))}")
        else:
            admin.close_run(run, reason)
            say(f"run {run} is closed")


@click.command()
@_nodes
@_run
@click.option("--now", is_flag=True, help="Do not wait for the run's next change.")
@click.option(
    "--force", is_flag=True, help="Even if too few nodes remain, or the node has not joined yet."
)
@_reason
@_yes
@click.pass_obj
def drain(
    target: Target,
    nodes: tuple[str, ...],
    run: str | None,
    now: bool,
    force: bool,
    reason: str,
    yes: bool,
) -> None:
    """Take NODES out of their run.

    Give host names or node ids. The nodes leave at the run's next change, and spares take their
    places. Their agents stand by until `rdzv undrain`, even if they are restarted.
    """
    ask = msg.Drain(run="", nodes=list(nodes), now=now, force=force, detail=reason)
    _in_each_run(target, run, ask, yes=yes)


@click.command()
@_nodes
@_run
@_yes
@click.pass_obj
def undrain(target: Target, nodes: tuple[str, ...], run: str | None, yes: bool) -> None:
    """Let drained NODES into their run again.

    If the run has room, it forms again to admit them. Otherwise they stand by as spares.
    """
    _in_each_run(target, run, msg.Undrain(run="", nodes=list(nodes)), yes=yes)


def _need_terminal() -> None:
    if sys.stdin is None or not sys.stdin.isatty():
        raise click.UsageError("this changes a run, and there is no terminal; confirm with --yes")


def _need_one_state(target: Target, run: str) -> None:
    """A server on a copy would report success, while the job goes on."""
    if text := target.conflict(run, Scope.ADMIN):
        raise ValueError(text)


def _need_one_token(target: Target) -> None:
    """A search uses one token, and would miss the runs of the others."""
    grants = (token.grant for token in target.credentials.tokens())
    runs = {grant.run for grant in grants if grant.scope.includes(Scope.ADMIN)}
    if "" in runs:
        return
    if len(runs) > 1:
        raise click.UsageError(
            f"the token file has separate tokens for {len(runs)} runs; "
            "choose one with --run, or use a token for all runs"
        )
    if runs:
        say(f"The token is only for run {min(runs)}, so other runs are not searched.", err=True)


def _in_each_run(
    target: Target, run: str | None, ask: msg.Drain | msg.Undrain, *, yes: bool
) -> None:
    """Show the effect in each run, and then act. A run that refuses holds up no other."""
    for node in ask.nodes:
        options.checked(node, "a node")
    if run is not None:  # An empty shell variable must not select every run.
        options.checked(run, "run id")
    if not yes:
        _need_terminal()
    if run is None:
        _need_one_token(target)
    _need_one_state(target, run or "")
    found, unclear = ({run: ask.nodes}, []) if run else _find(target, ask.nodes)
    for sentence in unclear:
        say(sentence, err=True)
    asks = [replace(ask, run=name, nodes=nodes) for name, nodes in found.items()]
    effects = {}
    for one in asks:
        with _refusal_shown(one, found):
            effects[one.run] = _act(target, replace(one, dry_run=True))
    asks = [one for one in asks if one.run in effects]
    if asks and not yes:  # There is no connection meanwhile, because the server closes an idle one.
        for one in asks:
            say(f"If you {one.op} {', '.join(one.nodes)} in run {one.run}, {effects[one.run]}.")
        click.confirm("Continue?", abort=True)
    changed = _act_on_all(target, asks, found)
    if unchanged := [name for name in found if name not in changed]:
        raise DrainRefused(
            f"{len(unchanged)} of {len(found)} runs refused the {ask.op}: {', '.join(unchanged)}",
            "Their reasons are above. Use --run to act on one of them.",
        )
    if unclear:
        raise DrainRefused(
            "some names fit several hosts, as shown above", "Give the full name, or --run."
        )


def _act_on_all(
    target: Target, asks: list[msg.Drain | msg.Undrain], runs: Sized
) -> Collection[str]:
    """Return the runs that have changed. A closed pipe must not leave the work half done."""
    results = {}
    try:
        for one in asks:
            with _refusal_shown(one, runs):
                done = f"drained {', '.join(one.nodes)}; " if isinstance(one, msg.Drain) else ""
                results[one.run] = done + _act(target, one)
    finally:
        for run, text in results.items():
            say(f"run {run}: {text}")
    return results


@contextmanager
def _refusal_shown(ask: msg.Drain | msg.Undrain, runs: Sized) -> Iterator[None]:
    try:
        yield
    except (DrainRefused, LimitExceeded, UnknownRun) as error:
        if len(runs) == 1:
            raise
        with suppress(OSError):  # The other runs still come, and the exit status tells of this one.
            say(f"run {ask.run} refuses: {error.message}. {error.action}", err=True)


def _act(target: Target, ask: msg.Drain | msg.Undrain) -> str:
    with closing(target.admin(ask.run, Scope.ADMIN)) as admin:
        return admin.act(ask)


def _nodes_of(admin: Admin, run: str) -> tuple[list[msg.MemberStatus], list[str]]:
    """Return a run's members, and the names that are drained there."""
    try:
        members, inside = admin.members(run), admin.generation(run)
    except UnknownRun:  # The server has just forgotten it.
        return [], []
    except RequestTimeout as error:
        advice = "If that run is not the one you mean, give --run. Otherwise raise --timeout."
        raise RequestTimeout(f"run {run!r} cannot be searched: {error.message}", advice) from None
    return members, [] if inside is None else [entry.node for entry in inside.drains]


def _find(target: Target, nodes: list[str]) -> tuple[dict[str, list[str]], list[str]]:
    """Return the nodes by run. A run has a node if that is a member or is drained there.

    If a name fits several hosts, only the runs that have exactly that name are returned, with a
    sentence about the rest. Nodes choose their own names, so one run must not hold up the others.
    """
    found: dict[str, list[str]] = {}
    hosts: set[str] = set()
    exact: set[tuple[str, str]] = set()

    def search(admin: Admin) -> None:
        sizes = {row.run: row.members for row in admin.runs()}
        answers = each_run(partial(_nodes_of, admin), list(sizes), sizes.__getitem__)
        for run, (members, drained) in zip(sizes, answers, strict=True):
            hosts.update(member.name for member in members)
            ids, names = {m.node_id for m in members}, sorted([m.name for m in members] + drained)
            exact.update((run, node) for node in {*ids, *names}.intersection(nodes))
            found[run] = [node for node in nodes if node in ids or same_host(node, names)]

    for shard, error in enumerate(target.each_shard(search, Scope.ADMIN)):
        if error is not None:
            say(f"No run was changed, because shard {shard} cannot be searched. Use --run.")
            raise error
    if missing := sorted(set(nodes).difference(*found.values())):
        raise DrainRefused(
            f"no run has {', '.join(missing)}, so nothing was changed",
            "`rdzv status RUN` shows the names. For a node that is not connected, give --run.",
        )
    unclear = []
    for node in nodes:
        skipped = [run for run, here in found.items() if node in here and (run, node) not in exact]
        if skipped and not one_host(fitting := same_host(node, sorted(hosts))):
            is_short = len(fitting) <= CHOICES_MAX
            choice = " or ".join(fitting) if is_short else f"any of {fold(fitting)}"
            unclear.append(
                f"{node} could be {choice}, so it is left as it is in run {fold(skipped)}"
            )
            for run in skipped:
                found[run] = [one for one in found[run] if one != node]
    return {run: here for run, here in found.items() if here}, unclear
