"""Builds the pushes that members get: their view of the generation, and progress while forming."""

from msgspec.structs import replace

from rdzv_proto.messages import Progress, View, ViewChanged
from rdzv_proto.names import label
from rdzv_server.core.rules import missing, words
from rdzv_server.core.rules.quorum import seats
from rdzv_server.core.rules.roster import expected_missing
from rdzv_server.core.state.runs import Generation, Phase, Run
from rdzv_server.core.state.sessions import LEAVING, Kind, Session
from rdzv_server.core.state.tables import Tables

PROGRESS_S = 1.0
"""Progress goes to every waiting node. Without this interval, N joins would cost N² pushes."""

PUSHES_PER_S = 1_000
"""A larger run gets its progress less often, so that telling those who wait delays no others."""


def view_of(run: Run, session: Session) -> View:
    """Return a session's view of the run's latest generation. It is empty for an outsider."""
    generation = run.generation
    if generation is None or not _belongs(generation, session):
        return View()
    return _view(run, generation)


def push_view(tables: Tables, run: Run) -> None:
    """Push the current view to the generation's nodes and workers."""
    generation = run.generation
    assert generation is not None, "a view without a generation"
    sessions = [m.session for m in run.members.values() if m.session.id in generation.rank_of]
    sessions += [w for w in run.workers.values() if w.fence == generation.fence]
    tables.broadcast(
        sessions, ViewChanged(view=_view(run, generation)), latest=not generation.ended
    )


def progress(tables: Tables, run: Run, ends_at: float | None) -> None:
    """Push changed progress to the waiting nodes. The wait lasts until `ends_at`, if given."""
    policy = run.policy
    if not run.joins or policy is None:
        run.progress_at = run.progress_sent = None
        return
    if run.progress_at is None:
        run.progress_at = tables.t + PROGRESS_S
    if tables.t < run.progress_at:
        return
    run.progress_at = tables.t + max(PROGRESS_S, len(run.joins) / PUSHES_PER_S)
    standby = run.phase is Phase.LIVE
    joined = len(run.generation.participants) if standby and run.generation else run.counts.ready
    run.waiting_for = [] if standby else missing_names(run)
    message = Progress(
        joined=joined,
        min_nodes=policy.min_nodes,
        max_nodes=policy.max_nodes,
        left_ms=None if ends_at is None else max(0, round((ends_at - tables.t) * 1000)),
        waiting_for=run.waiting_for[: words.NAMES_SHOWN_MAX],
        reason=reason_of(tables, run),
        standby=standby,
    )
    summary = (joined, tuple(message.waiting_for), message.reason, standby, run.fence)
    if summary != run.progress_sent:
        run.progress_sent = summary
        own = replace(message, stands_by_for=run.fence) if standby else message
        waiting = [m.session for m in run.joins.values() if not m.successor]
        tables.broadcast(waiting, own, latest=True)
        successors = [m.session for m in run.successors.values() if m.join]
        if standby and (fence := run.fence) is not None:
            following = replace(fence, generation=fence.generation + 1)
            message = replace(message, stands_by_for=following)
        tables.broadcast(successors, message, latest=True, audience="successors")


def reason_of(tables: Tables, run: Run) -> str:
    """Explain the run's state to waiting nodes and to `rdzv status`."""
    if announcement := _drain_announcement(run):
        return announcement
    if run.phase is Phase.LIVE and run.flaps.holds(tables.t):
        return run.flaps.explain(tables.t)
    if run.drains and (run.forming or run.live):
        return "; ".join(filter(None, (run.reason, f"drained: {words.names(sorted(run.drains))}")))
    return run.reason


def _drain_announcement(run: Run) -> str:
    return (
        f"{run.drain_reason}; the participants are asked to rejoin" if run.drains_announced else ""
    )


def missing_names(run: Run) -> list[str]:
    """Return the known names of the nodes that a forming run waits for."""
    found: dict[str, None] = {}
    awaited = (Kind.AWAITED_PRIOR, Kind.AWAITED_NEW, Kind.WARMING, *LEAVING)
    for member in run.members.values():
        if member.kind in awaited:
            found[label(member)] = None
    ready_places = {m.seat for m in run.members.values() if m.ready}
    policy = run.policy
    if policy is not None and seats(policy, run.counts.ready - run.domains.leftovers.ready) == 0:
        for place, seat in enumerate(run.seats):
            if place not in ready_places and seat.node_id not in run.members:
                found[label(seat)] = None
    if run.formed == 0:
        found.update(dict.fromkeys(expected_missing(run)))
        if not run.expected and missing.all_needed(run):
            found.update(dict.fromkeys(missing.absent(run)))
    return list(found)


def _belongs(generation: Generation, session: Session) -> bool:
    return session.id in generation.rank_of or session.fence == generation.fence


def _view(run: Run, generation: Generation) -> View:
    if generation.ended is None:
        reason = _drain_announcement(run) or (run.reason if run.announced else "")
        waiting = run.announced + run.drains_announced
        draining = run.drains_announced > 0
        return View(fence=generation.fence, waiting=waiting, reason=reason, draining=draining)
    waiting = 0 if generation.ended.kind == "finished" else max(1, run.counts.ready)
    return View(fence=generation.fence, waiting=waiting, ended=generation.ended)
