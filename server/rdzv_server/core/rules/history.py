"""Writes each run's history: why it started, restarted and ended, and where the time went.

    fault ── noticed ──► generation ends ── gathered ──► next one forms ── workers up ──► training

An entry is opened when a change begins, and filled in as it proceeds. So the work is done once for
each generation, not for each node, and an entry survives a server restart in any of these phases.
"""

from collections.abc import Iterable, Sequence
from itertools import islice

from msgspec.structs import replace

from rdzv_proto import limits
from rdzv_proto.auth import Grant
from rdzv_proto.bounds import cut
from rdzv_proto.messages import Ended, HistoryEntry, HistoryPage, ShowHistory
from rdzv_proto.names import label
from rdzv_proto.reasons import Reason
from rdzv_server.core.rules import rights, words
from rdzv_server.core.rules.refused_nodes import certificate_of
from rdzv_server.core.state.runs import Generation, Gone, Participant, Run
from rdzv_server.core.state.sessions import STOPPING, Kind, Member, Session
from rdzv_server.core.state.tables import Tables

PROMPT_S = 0.25
"""A generation that forms this soon after an event was waiting for it. A port may open between."""

_DEPARTURES = {
    "lost": Reason.NODE_LOST,
    "failed": Reason.NODE_FAILED,
    "drained": Reason.NODE_LEFT,
    "replaced": Reason.NODE_REPLACED,
}
_CAUSES = _DEPARTURES | {
    "rejoined": Reason.WORKERS_RESTARTED,
    "scale_up": Reason.NODES_ADDED,
    "server_restarted": Reason.STORE_LOST,
}
_PLANNED = (Reason.NODE_DRAINED.code, Reason.NODES_ADDED.code)
_ECHOES = (Reason.WORKERS_RESTARTED.code, Reason.REGROUPED.code)
_DEPARTED = frozenset(
    reason.code for reason in (*_DEPARTURES.values(), Reason.NODE_SILENT, Reason.NODE_REFUSED)
)


def started(tables: Tables, run: Run, session: Session) -> None:
    run.outcome, run.broke_meanwhile, run.last_gone = None, None, Gone()
    entry = _new(tables, run.id, "start", Reason.STARTED, f"{words.node(session)} joined first")
    _write(tables, run.id, replace(entry, node=label(session)))


def interrupted(tables: Tables, run: Run, generation: Generation, ended: Ended) -> None:
    """Open a restart, unless the generation ends together with its job."""
    if ended.kind in ("finished", "closed"):
        return
    run.outcome = run.broke_meanwhile = None
    stays = ended.kind == "drained" and ended.node_id in run.members
    cause = Reason.NODE_DRAINED if stays else _CAUSES[ended.kind]
    if generation.elastic and cause is Reason.WORKERS_RESTARTED:
        cause = Reason.REGROUPED
    entry = _new(tables, run.id, "restart", cause, ended.reason + _exited(generation))
    nodes: Iterable[Member | Participant]
    if ended.kind == "scale_up":
        nodes = (member for member in run.joins.values() if member.ready)
    else:
        nodes = (one for one in generation.participants if one.node_id == ended.node_id)
    if run.asked_to_rejoin and not generation.elastic:
        entry = replace(entry, at_ms=tables.clock.wall_ms(run.announced_at))
    node = next(map(label, nodes), "")
    _write(tables, run.id, replace(entry, node=node, pause=generation.elastic))


def _exited(generation: Generation) -> str:
    """Name the finished nodes. One that exits with 0 in mid-training makes all the others fail."""
    if not generation.finished:
        return ""
    names = [label(p) for p in generation.participants if p.session_id in generation.finished]
    return f"; {words.names(names)} had already finished"


def finished_late(tables: Tables, run: Run, generation: Generation) -> None:
    """The peers of a node may miss it before it has reported its finish."""
    entry = _gathering(tables, run)
    if entry is not None and entry.code in _ECHOES and len(generation.finished) == 1:
        note = _exited(generation)  # A node can join and finish again.
        _write(tables, run.id, replace(entry, reason=entry.reason.removesuffix(note) + note))


def departed(tables: Tables, run: Run, member: Member, ended: Ended) -> None:
    """Note that an unfinished member is gone, after any end of its generation."""
    entry = _gathering(tables, run)
    if entry is None or member.finished or member.successor:
        return
    session, node = member.session, label(member)
    loss = _departure(tables, session, ended).code if ended.kind == "lost" else ""
    run.last_gone = Gone(node, tables.t, loss)
    if run.outcome is None:
        text = ended.reason if run.formed else f"the nodes left while it waited: {run.reason}"
        if run.formed and run.generation is not None:
            text += _exited(run.generation)
        if run.waiting_for and not run.formed:
            text += f". Missing: {words.names(run.waiting_for)}"
        run.outcome = (Reason.ABANDONED, text)
    if member.seat is None or run.generation is None or ended.kind not in _DEPARTURES:
        return
    if entry.code in _PLANNED and run.last_ended is not ended:
        _broke_meanwhile(tables, run, entry, member, ended)
        return
    alive_at = session.heard_at if ended.kind == "lost" else tables.t
    alive_at = max(session.dropped_at or alive_at, run.generation.formed_at)
    noticed_ms = entry.at_ms - tables.clock.wall_ms(alive_at)
    if run.last_ended is not ended:
        # Workers often die of a broken collective before their peer's fate is known. Their restart
        # is then only the echo, unless the peer came back or was seen alive afterwards.
        innocent = member.kind is Kind.READY_PRIOR or (
            ended.kind == "lost" and noticed_ms < -1000 * PROMPT_S
        )
        if entry.code not in _ECHOES or innocent:
            return
        echo = "" if entry.node == node else f"; {entry.node} noticed it first"
        entry = replace(entry, reason=ended.reason + echo + _exited(run.generation), node=node)
    # A node whose restart was refused leaves in good order, but its workers have failed.
    failed = ended.kind == "drained" and member.gave_up and run.failure
    code = (Reason.NODE_FAILED if failed else _departure(tables, session, ended)).code
    _write(tables, run.id, replace(entry, code=code, noticed_ms=max(0, noticed_ms)))


def _departure(tables: Tables, session: Session, ended: Ended) -> Reason:
    """Tell a node that is probably dead from one that may come back."""
    if ended.kind != "lost":
        return _DEPARTURES[ended.kind]
    if session.suspect and session.locked_out:
        return Reason.NODE_REFUSED
    if session.suspect and session.seen_since_start and not session.cut_off:
        return Reason.NODE_LOST  # A refused certificate from its address may be another client's.
    return Reason.NODE_REFUSED if certificate_of(tables, session) else Reason.NODE_SILENT


def _broke_meanwhile(
    tables: Tables, run: Run, entry: HistoryEntry, member: Member, ended: Ended
) -> None:
    """Add the first fault to a planned change. If the job ends now, that fault is the cause."""
    if ended.kind in ("lost", "failed") and member.drain is None and not run.broke_meanwhile:
        run.broke_meanwhile = (_departure(tables, member.session, ended), ended.reason)
        _write(tables, run.id, replace(entry, reason=f"{entry.reason}; meanwhile {ended.reason}"))


def workers_failed(tables: Tables, run: Run, member: Member, reason: str) -> None:
    """Blame a pause on the participant whose workers restart, whichever node noticed it first."""
    entry = _gathering(tables, run)
    if entry is not None and entry.code == Reason.REGROUPED.code and member.seat is not None:
        text = f"{words.node(member)} restarts its workers: {reason}".removesuffix(": ")
        code = Reason.WORKERS_RESTARTED.code
        _write(tables, run.id, replace(entry, code=code, reason=text, node=label(member)))


def timed_out(run: Run, text: str) -> None:
    """Keep the first timeout since the last join. Later ones count ever fewer nodes."""
    if run.outcome is None or run.outcome[0] is not Reason.JOIN_TIMEOUT:
        run.outcome = (Reason.JOIN_TIMEOUT, text.removeprefix(f"run {run.id!r}: "))


def formed(tables: Tables, run: Run, generation: Generation, members: Sequence[Member]) -> None:
    """Close the gathering. The run still has its old generation, and the members their joins."""
    skipped = next((m for m in run.suspects.values() if m.seat is not None), None)
    if skipped is not None and run.elastic:  # It is declared lost only after this.
        text = f"{words.node(skipped)} was lost: its connection closed"
        departed(tables, run, skipped, Ended(kind="lost", reason=text))
    entry = _gathering(tables, run)
    if entry is None:
        return
    gathered_ms = _since(tables, entry.at_ms)
    is_pause = entry.pause and generation.elastic and any(map(_kept_its_workers, members))
    members = [*members, *(m for m in run.joins.values() if m.drain and m.seat is not None)]
    joined_at = [member.join.since for member in members if member.join is not None]
    last_at = max(joined_at)
    held_by, last_node = _held_by(tables, run, members[joined_at.index(last_at)], last_at)
    if tables.read_only or tables.writable_at > run.forming_at:
        held_by = last_node = ""  # The nodes may have waited for the server.
    median_at = sorted(joined_at)[(len(joined_at) - 1) // 2]
    entry = replace(
        entry,
        pause=is_pause,
        gathered_ms=gathered_ms,
        held_by=held_by,
        last_node=last_node,
        median_ms=max(0, tables.clock.wall_ms(median_at) - entry.at_ms),
        generation=generation.fence.generation,
        nodes=len(generation.participants),
    )
    if entry.event == "restart" and (old := run.generation) is not None:
        entry = replace(entry, added=_only_in(generation, old), removed=_only_in(old, generation))
        _observe(tables, noticed=entry.noticed_ms, gathered=gathered_ms)
        if not generation.launches and not entry.pause:  # Library clients start no workers.
            _observe(tables, total=entry.noticed_ms + gathered_ms)
    _write(tables, run.id, entry)


def _kept_its_workers(member: Member) -> bool:
    return member.join is not None and member.join.last is not None and not member.join.warmed_up


def _held_by(tables: Tables, run: Run, last: Member, last_at: float) -> tuple[str, str]:
    """Return what the gathering waited for at its end, and the node if it was one."""
    gone = run.last_gone
    if tables.t - max(last_at, gone.at) <= PROMPT_S:
        if gone.at > last_at:
            return "leaving", gone.node
        is_new = last.seat is None or (last.join is not None and last.join.warmed_up)
        return "arriving" if is_new else "stopping", label(last)
    newest = tables.histories.of_run[run.id].newest
    if (
        newest.code == Reason.NODE_UNDRAINED.code
        and _since(tables, newest.at_ms) <= 1000 * PROMPT_S
    ):
        return "undrain", ""
    absent = next((m for m in run.members.values() if m.kind in STOPPING), None)
    return ("last_call", "") if absent is None else ("stopping", label(absent))


def _only_in(one: Generation, other: Generation) -> list[str]:
    nodes = (label(p) for p in one.participants if p.session_id not in other.rank_of)
    return list(islice(nodes, words.NAMES_SHOWN_MAX))


def workers_up(tables: Tables, run: Run, session: Session) -> None:
    """Note that a node of the live generation is back at work. The last one completes the entry."""
    generation, entry = run.live, tables.histories.current(run.id)
    if generation is None or session.id not in generation.starting:
        return
    generation.starting.remove(session.id)
    if generation.starting or entry is None or entry.gathered_ms is None:
        return
    up_ms = _since(tables, entry.at_ms + entry.gathered_ms)
    _write(tables, run.id, replace(entry, workers_up_ms=up_ms, last_up=label(session)))
    if entry.event == "restart":
        _observe(tables, workers_up=up_ms)
        if generation.launches or entry.pause:
            _observe(tables, total=entry.noticed_ms + entry.gathered_ms + up_ms)


def emptied(tables: Tables, run: Run) -> str:
    """End a job whose nodes are all gone. Record and return the cause, not its last echo."""
    entry = _gathering(tables, run)
    reason, text = run.outcome or (Reason.ABANDONED, "the nodes left while it waited")
    if reason is Reason.ABANDONED and run.broke_meanwhile is not None:
        reason, text = run.broke_meanwhile
    end = _new(tables, run.id, "end", reason, text)
    if entry is not None and entry.event == "restart":  # It may turn out not to have been one.
        if run.kv_over:
            text = f"{entry.reason}; the others finished"
            end = replace(end, number=entry.number, code=Reason.FINISHED.code, reason=text)
        elif entry.code in _DEPARTED and reason not in (Reason.JOIN_TIMEOUT, Reason.RESIZED):
            end = replace(entry, event="end", pause=False)
    if end.code != Reason.FINISHED.code:
        end = replace(end, last_code=run.last_gone.loss)
    _write(tables, run.id, end)
    return end.reason


def ended(tables: Tables, run_id: str, reason: Reason, text: str) -> None:
    _write(tables, run_id, _new(tables, run_id, "end", reason, text))


def acted(tables: Tables, run: Run, reason: Reason, text: str) -> None:
    """Record an operator's action. A close ends the job, unless that has its own cause already."""
    current = tables.histories.current(run.id)
    ends = reason is Reason.CLOSED and (current is None or current.event != "end")
    _write(tables, run.id, _new(tables, run.id, "end" if ends else "action", reason, text))


def announcing(tables: Tables, run: Run) -> None:
    """Call this before the participants are asked to rejoin. They stop their workers at once."""
    if not run.asked_to_rejoin:
        run.announced_at = tables.t


def resumed(tables: Tables) -> None:
    """After a server restart, end the jobs that a repair has dropped, and set the deadlines."""
    for run_id in list(tables.histories.of_run):
        run, current = tables.runs.get(run_id), tables.histories.current(run_id)
        active = run is not None and (run.forming or run.live is not None)
        if not active and current is not None and current.event != "end":
            ended(tables, run_id, Reason.STATE_LOST, "the server lost the state of this run")
        if run is None:
            tables.keep_history(run_id)


def drop(tables: Tables, run_id: str) -> None:
    tables.save_all(tables.histories.drop(run_id))
    tables.deadlines.cancel(("history", run_id, 0))


def waiting_s(tables: Tables, run: Run) -> float:
    """Return how long a run has been gathering its nodes, or 0.

    A client whose join has timed out may stay, as in a notebook. It waits for nothing.
    """
    entry = _gathering(tables, run) if run.joins or run.counts.awaited_prior else None
    return 0.0 if entry is None else _since(tables, entry.at_ms) / 1000


def show(tables: Tables, grant: Grant, ask: ShowHistory) -> HistoryPage:
    is_known = ask.run in tables.histories.of_run or ask.run in tables.runs
    if not (grant.covers(ask.run) and is_known):
        raise rights.unknown_run(ask.run)
    entries = tables.histories.newest_first(ask.run)
    older = (entry for entry in entries if not ask.before or entry.number < ask.before)
    return HistoryPage(
        entries=list(islice(older, limits.HISTORY_PER_PAGE_MAX)),
        more=next(older, None) is not None,
        now_ms=tables.wall_ms,
    )


def _gathering(tables: Tables, run: Run) -> HistoryEntry | None:
    """Return the entry that waits for its generation. State from an older server has none."""
    entry = tables.histories.current(run.id)
    is_open = entry is not None and entry.event != "end" and entry.gathered_ms is None
    return entry if is_open else None


def _new(tables: Tables, run_id: str, event: str, reason: Reason, text: str) -> HistoryEntry:
    number = tables.histories.next_number(run_id)
    return HistoryEntry(
        number=number, event=event, at_ms=tables.wall_ms, code=reason.code, reason=text
    )


def _write(tables: Tables, run_id: str, entry: HistoryEntry) -> None:
    histories = tables.histories
    histories.put(run_id, replace(entry, reason=cut(entry.reason, limits.TEXT_CHARS_MAX)))
    tables.save("history", run_id, entry.number)
    if (oldest := histories.surplus(tables.runs)) is not None:
        drop(tables, oldest)
    tables.save_all(histories.trim(run_id))


def _since(tables: Tables, at_ms: int) -> int:
    """The wall clock may have been set back, or belong to another leader."""
    return max(0, tables.wall_ms - at_ms)


def _observe(tables: Tables, **phases_ms: int) -> None:
    for phase, duration_ms in phases_ms.items():
        tables.totals.restarts[phase].observe(duration_ms / 1000)
