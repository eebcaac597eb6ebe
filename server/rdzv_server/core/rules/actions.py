"""What operators do to a run. Every action goes through `perform`, which records who did it.

A tool has no session, so a request that it repeats after a reconnect arrives as a new one. An
action that is already in effect therefore succeeds.
"""

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_proto.reasons import Reason
from rdzv_server.core.rules import drains, generations, history, rights, roster, sessions, words
from rdzv_server.core.rules.phases import Cause, move
from rdzv_server.core.state.runs import Phase, Run
from rdzv_server.core.state.sessions import ConnectionState
from rdzv_server.core.state.tables import Tables

Action = msg.CloseRun | msg.ReopenRun | msg.Drain | msg.Undrain

_REASONS = {
    msg.CloseRun: Reason.CLOSED,
    msg.ReopenRun: Reason.REOPENED,
    msg.Drain: Reason.NODE_DRAINED,
    msg.Undrain: Reason.NODE_UNDRAINED,
}


def perform(tables: Tables, connection: ConnectionState, ask: Action) -> msg.Done | msg.Acted:
    """Carry out an action of a client that has the right to it."""
    closes = isinstance(ask, msg.CloseRun) and connection.session is None
    if closes and ask.run in tables.accounts and connection.grant.covers(ask.run):
        tables.open_run(ask.run)  # Clients that never joined hold places too.
    run = rights.visible_run(tables, connection.grant, ask.run)
    by = _actor(connection)
    if not isinstance(ask, msg.Undrain) and ask.detail:
        by += f": {words.without_other_runs(ask.detail)}"
    match ask:
        case msg.CloseRun():
            done, effect = _close(tables, run, by), ""
            sessions.hurry_absent(tables, run)
        case msg.ReopenRun():
            done = _reopen(tables, run, by)
            effect = "it accepts joins again" if done else "it was not closed"
        case msg.Drain():
            done, effect = drains.drain(tables, run, ask, by)
        case msg.Undrain():
            done, effect = drains.undrain(tables, run, ask, by)
    if done:
        _record(tables, run, connection, ask, done)
        tables.touch(run)
    return msg.Acted(effect=effect) if effect else msg.Done()


def _record(tables: Tables, run: Run, connection: ConnectionState, ask: Action, text: str) -> None:
    """Record an action that changed something. `text` says who did what, and why."""
    history.acted(tables, run, _REASONS[type(ask)], text.removeprefix(f"run {run.id!r} was "))
    tables.report(
        "operator_action", level="warning", run=run.id, fence=run.fence, action=ask.op,
        user=connection.user or "-", peer=connection.peer_host, key=connection.key or "-",
        scope=connection.grant.scope.value, token_run=connection.grant.run or "*", text=text,
    )  # fmt: skip


def _actor(connection: ConnectionState) -> str:
    """Name a client. Only its address and the part in parentheses are verified."""
    if connection.session is not None:
        who = f"node {connection.session.node_id}"
    else:
        who = f"{connection.user or 'an operator'} at {connection.peer_host}"
    proofs = [f"token {connection.key}"] if connection.key else []
    if connection.names:
        proofs.append(f"certificate for {words.names(connection.names)}")
    return f"{who} ({', '.join(proofs)})" if proofs else who


def _close(tables: Tables, run: Run, by: str) -> str:
    """End the run for all nodes. It then refuses joins for its keep time."""
    if run.phase is Phase.CLOSED:
        return ""
    reason = f"run {run.id!r} was closed by {by}"
    generations.end(tables, run, msg.Ended(kind="closed", reason=reason))
    move(tables, run, Cause.CLOSED)
    run.reason, run.closed_fence, run.closed_order = reason, run.fence, run.arrivals
    generations.refuse_joins(tables, run, ErrorCode.RUN_CLOSED, reason)
    for member in run.members.values():  # The next job may begin while their workers still stop.
        if member.hint is not None:
            tables.save_hints(member)
            roster.release_hint(run, member)
    tables.report("run_closed", level="warning", run=run.id, fence=run.fence, reason=reason)
    return reason


def _reopen(tables: Tables, run: Run, by: str) -> str:
    if run.phase is not Phase.CLOSED:
        return ""
    move(tables, run, Cause.REOPENED)
    run.reason = f"run {run.id!r} was reopened by {by}"
    return run.reason
