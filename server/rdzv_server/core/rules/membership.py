"""Handles the requests that change a run's membership: join, finished and leave."""

from msgspec.structs import replace

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_proto.reasons import Reason
from rdzv_server.core.rules import (
    drains,
    elastic,
    generations,
    history,
    keys,
    launches,
    missing,
    refused_nodes,
    roster,
    saves,
    silence,
    tcpstore,
    words,
)
from rdzv_server.core.rules.phases import Cause, move
from rdzv_server.core.rules.quorum import name_key, seats
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Flaps, Generation, Phase, Run
from rdzv_server.core.state.sessions import Kind, Member, PendingJoin, Session
from rdzv_server.core.state.tables import Tables

DEFAULT_RUN_ID = "none"
"""This is torchrun's default for --rdzv-id, so unrelated jobs can meet under it."""

_MAY_DIFFER = ("join_timeout_ms", "last_call_timeout_ms", "below_min", "reconnect_grace_ms")

HEIRS_MAX = 8
"""So many joins may wait for the rank hint of a disconnected node. Only one can get it, and a few
more come from a replacement that crashes.
"""

MEMBERS_PER_REPLAY = 20
"""Looking at this many members costs as much as replaying one join."""


def join(tables: Tables, session: Session, request_id: int, ask: msg.Join) -> msg.Joined | None:
    """Join the run's next generation.

    The join normally waits, and `generations.form` answers it. It is answered at once only if the
    node is already in the live generation and has missed that reply.
    """
    _check_possible(ask.policy)
    run = tables.open_run(session.run_id)
    _check_open(tables, run, session, ask)
    follows = launches.is_successor(run, session, ask.launch)
    restarted = follows and session.member is None and launches.is_restart(run, session, ask.launch)
    after_failure = _follows_failed_job(run, session, ask)
    if (follows and not restarted) or (after_failure and run.counts.awaited_prior):
        _defer(tables, run, session, request_id, ask)
        return None
    if after_failure and not run.joins and not run.successors:
        _abandon_job(tables, run)
    if launches.comes_too_late(run, session, ask):
        if session.member is not None:
            session.member.missed = None
        raise launches.dismissal(run, session, ask.launch, ask.last)
    _take_over_from_spares(tables, run, session, ask)
    _resize(tables, run, session, ask)
    if run.phase in (Phase.ENDED, Phase.CLOSED):
        launches.begin(tables, run, ask.launch)
    _check_fits(tables, run, session, ask)
    live = run.live
    ahead = live is not None and _ahead_of_copy(tables, live.fence, ask.last)
    if live is not None and session.id in live.rank_of and not ahead:
        # Ignore a fence of another epoch, even a larger one. It came from another clock.
        last = ask.last if ask.last is not None and ask.last.epoch == live.fence.epoch else None
        if last is None or last < live.fence:
            if live.store is not None or not live.served:
                return generations.joined(tables, run, session)
            _end_without_store(tables, run, live)
        elif last > live.fence:
            raise Refused(ErrorCode.MALFORMED, f"generation {last} does not exist yet")
    member = session.member or _enter(tables, run, session, ask)
    rival = _rank_rival(tables, run, member, ask.rank_hint)
    _note_later_generation(tables, run, member, ask)
    if (ending := _ending(tables, run, member, ask)) is not None:
        generations.end(tables, run, ending)
        rival = _rank_rival(tables, run, member, ask.rank_hint)  # A successor may hold it now.
    _park(tables, run, member, request_id, ask, rival)
    drains.notify(tables, run, member)
    elastic.note_join(tables, run, member, ask.reason)
    return None


def finished(tables: Tables, session: Session, ask: msg.Finished) -> msg.Done:
    """Mark the node's work as done. This is also accepted just after the generation has ended."""
    run, member = tables.runs.get(session.run_id), session.member
    if run is None or member is None:
        text = f"node {session.node_id!r} is not a member of run {session.run_id!r}"
        raise Refused(ErrorCode.NOT_A_MEMBER, text)
    generation = run.generation
    if generation is None or generation.fence != ask.fence:
        raise Refused(ErrorCode.STALE_GENERATION, f"generation {ask.fence} is over")
    if session.id not in generation.rank_of:
        raise Refused(ErrorCode.NOT_A_MEMBER, f"this node is not in generation {ask.fence}")
    if member.join is not None:
        raise Refused(
            ErrorCode.STALE_GENERATION,
            f"generation {ask.fence} is over, and this node has asked for the next one",
        )
    generations.finish(tables, run, member)
    return msg.Done()


def leave(tables: Tables, session: Session, ask: msg.Leave) -> msg.Done:
    """Leave in an orderly way. Leaving twice is fine."""
    run, member = tables.runs.get(session.run_id), session.member
    if run is not None and ask.saved:
        saves.end(tables, run, session)
    if run is None or member is None:
        generations.end_waits(tables, run, session, "it left")
        return msg.Done()
    rank = generations.group_rank(run, session)
    if ask.kind == "finished" and rank is not None:
        generations.finish(tables, run, member)
    verb = {"finished": "finished", "failed": "failed", "drained": "was drained"}[ask.kind]
    text = f"{words.node(member, rank)} {verb}"
    if ask.exit_code is not None:
        text += f" with exit code {ask.exit_code}"
    if ask.detail:
        text += f": {words.without_other_runs(ask.detail)}"
    tables.report(
        "node_left", run=run.id, node=member.node_id, fence=run.fence, kind=ask.kind, reason=text
    )
    ended = msg.Ended(kind=ask.kind, reason=text, node_id=member.node_id, exit_code=ask.exit_code)
    member.on_trial |= member.came_late and ask.unproven  # Its data or a flag may be wrong.
    generations.depart(tables, run, member, ended)
    return msg.Done()


def _take_over_from_spares(tables: Tables, run: Run, session: Session, ask: msg.Join) -> None:
    """If only spares are waiting, let a new node start its job as if it had come first."""
    if ask.launch is None or ask.launch.spare or ask.last is not None or session.member is not None:
        return
    if not run.spares or not run.forming or not run.joins or run.counts.awaited_prior:
        return
    admitted = (m for m in run.joins.values() if not m.successor or m.order > run.due_order)
    if not all(map(roster.is_unused_spare, admitted)):
        return
    for member, refusal in launches.foreign_spares(tables, run, ask.launch, ask.policy):
        generations.refuse_join(tables, run, member, refusal.reply())
        generations.turn_away(tables, run, member)
    run.outcome = run.outcome or (Reason.ABANDONED, "only spares waited, and a node began its job")
    _abandon_job(tables, run)


def _resize(tables: Tables, run: Run, session: Session, ask: msg.Join) -> None:
    """Begin the job again with other settings, once all of its survivors ask for them.

    Until then they are refused but keep their places, so no standby goes on without them.
    """
    member = session.member
    if member is None or member.kind is not Kind.AWAITED_PRIOR or not (run.forming or run.live):
        return
    has_no_rank_yet = run.live is not None and session.id in run.live.unanswered
    if has_no_rank_yet or launches.same_policy(run.policy, ask.policy):
        return
    member.wants = ask.policy
    generations.end(tables, run, _rejoined(tables, run, member, ask.reason))
    survivors = (m for m in run.members.values() if m.kind is Kind.AWAITED_PRIOR)
    agreed = all(launches.same_policy(m.wants, ask.policy) for m in survivors)
    if not agreed or run.counts.ready_prior or run.leaving:
        return
    settings = ", ".join(f"{name}={getattr(ask.policy, name)}" for name in launches.MUST_AGREE)
    text = f"the nodes of the job changed its settings to {settings}"
    refusal = Refused(ErrorCode.POLICY_MISMATCH, f"run {run.id!r}: {text}").reply()
    for other in [m for m in run.members.values() if not m.successor]:
        generations.refuse_join(tables, run, other, refusal)  # This also frees the rank hints.
        if other.seat is None:
            generations.turn_away(tables, run, other)
        else:
            refused_nodes.admitted(tables, other.session)
    run.outcome = (Reason.RESIZED, text)
    _abandon_job(tables, run)
    _begin_job(tables, run, session, ask)
    _mark_due(tables, run)
    admit_successors(tables, run)


def _abandon_job(tables: Tables, run: Run) -> None:
    """End a forming run, so that the next join begins a new job."""
    history.emptied(tables, run)
    move(tables, run, Cause.EMPTIED)
    tcpstore.close_unused(tables, run)
    tables.touch(run)


def _follows_failed_job(run: Run, session: Session, ask: msg.Join) -> bool:
    """Return True if a new node comes from a host of a job that has too few nodes left.

    It may be its host's next trial, so it must not revive that job.
    """
    if session.member is not None or ask.last is not None or (ask.launch and ask.launch.spare):
        return False
    stops = run.forming and run.policy is not None and run.policy.below_min == "stop"
    if not stops or not run.departed or generations.possible_world(run):
        return False
    return any(seat.name == session.name for seat in run.seats)


def _defer(tables: Tables, run: Run, session: Session, request_id: int, ask: msg.Join) -> None:
    """Park a successor's join without applying its policy, launch or rank hint to this job."""
    member = session.member or _enter(tables, run, session, ask)
    if ask.expected_nodes or (ask.allocation and ask.allocation.nodes):
        if (other := run.list_holder) is not None and other.deferred is not None:
            other.deferred = _without_lists(other.deferred)
        run.list_holder = member
    member.successor, member.deferred = True, ask
    run.successors[member.node_id] = member
    bare = msg.Join(policy=ask.policy, timeout_ms=ask.timeout_ms)
    _park(tables, run, member, request_id, bare, None)
    text = (
        f"an earlier job of run {run.id!r} is still ending on other nodes; "
        "this node waits for them and then starts the next job"
    )
    tables.push(session, msg.Notice(message=text))


def _without_lists(ask: msg.Join) -> msg.Join:
    allocation = ask.allocation and replace(ask.allocation, nodes="")
    return replace(ask, expected_nodes=[], allocation=allocation)


def admit_successors(tables: Tables, run: Run) -> bool:
    """Once the job is over, replay a portion of the deferred joins. Return True if more are due."""
    if run.successors and run.live is None and not _next_due(run):
        survivors = run.counts.ready_prior + run.counts.awaited_prior
        if run.forming and (survivors or generations.possible_world(run)):
            return False
        _mark_due(tables, run)
        if run.forming and all(member.successor for member in run.joins.values()):
            _abandon_job(tables, run)
    if _next_due(run) is None:
        return False
    # Each join touches the run, so it is settled again in this step.
    left = 0 if run.portion_at == tables.t else tables.settings.answers_per_step
    run.portion_at = tables.t
    # A run without a job has no members that wait, so the portion ends only once a job has begun.
    while (member := _next_due(run)) and (left > 0 or not (run.forming or run.live)):
        generations.turn_away(tables, run, member)
        policy, finishing = run.policy, run.live is not None and run.live.finished
        _replay(tables, member)
        # A join may look at every member if it is refused, begins a job, or meets one that is
        # ending or elastic.
        looks = finishing or run.elastic_launches
        plain = member.session.member is not None and run.policy is policy and not looks
        left -= 1 if plain else 1 + len(run.members) // MEMBERS_PER_REPLAY
    return member is not None


def _mark_due(tables: Tables, run: Run) -> None:
    run.due_order, run.portion_at = run.arrivals, None
    tables.save("run", run.id)


def _next_due(run: Run) -> Member | None:
    first = next(iter(run.successors.values()), None)
    return first if first is not None and first.order <= run.due_order else None


def _replay(tables: Tables, member: Member) -> None:
    """Repeat a deferred join. It keeps its own deadline."""
    session, pending = member.session, member.join
    if pending is None or member.deferred is None:
        return
    try:
        join(tables, session, pending.request_id, replace(member.deferred, timeout_ms=None))
    except Refused as refused:
        tables.answer(session, pending.request_id, refused.reply(), keep=refused.recorded)
    if session.member is not None and session.member.join is not None:
        session.member.join.timeout_s = pending.timeout_s


def _check_open(tables: Tables, run: Run, session: Session, ask: msg.Join) -> None:
    # Using the keys of a closed run does not extend this time.
    if run.phase is Phase.CLOSED and tables.t - run.phase_at < tables.settings.run_keep_s:
        ago_s = tables.t - run.phase_at
        left_s = tables.settings.run_keep_s - ago_s
        when = f"{words.seconds(ago_s)} ago"
        if run.phase_at == tables.started_at and tables.marks is not None:  # It was restored.
            when = f"before the server's start {when}"
        text = f"{run.reason} {when}; it refuses joins for another {words.seconds(left_s)}"
        raise Refused(ErrorCode.RUN_CLOSED, text)
    if run.stopping:
        launches.await_stop(tables, run, session, ask)
    if ask.launch is not None and _is_of_closed_job(run, session, ask):
        raise Refused(
            ErrorCode.RUN_CLOSED,
            f"this node's job in run {run.id!r} was closed, but the run takes new jobs again",
            "Start the job again if it should go on.",
        )


def _is_of_closed_job(run: Run, session: Session, ask: msg.Join) -> bool:
    """An agent misses the close if it is stopping its workers, or has no connection just then."""
    if session.member is not None and session.member.order <= run.closed_order:
        return True
    known = ask.last or ask.stood_by_for
    return known is not None and run.closed_fence is not None and known <= run.closed_fence


def _check_fits(tables: Tables, run: Run, session: Session, ask: msg.Join) -> None:
    """Refuse a node whose settings or command do not fit the job."""
    try:
        _check_policy(tables, run, session, ask)
        launches.check_exclusive(tables, run, session, ask.launch)
    except Refused as mismatch:
        raise launches.put_off(tables, run, session, ask, mismatch) from None
    if run.elastic_launches:
        elastic.check_script(tables, run, session, ask)


def _check_policy(tables: Tables, run: Run, session: Session, ask: msg.Join) -> None:
    """The first join of a job sets the policy, and later joins must agree with it."""
    policy = ask.policy
    if run.phase in (Phase.ENDED, Phase.CLOSED) or run.policy is None:
        _begin_job(tables, run, session, ask)
        return
    if policy == run.policy:
        return
    fixed = run.policy
    wrong = [name for name in launches.MUST_AGREE if getattr(fixed, name) != getattr(policy, name)]
    if wrong:
        values = "; ".join(
            f"{name}: the run has {getattr(fixed, name)!r} (from {run.policy_from}), "
            f"{words.node(session)} asks for {getattr(policy, name)!r}"
            for name in wrong
        )
        tables.report(
            "policy_mismatch", level="warning", run=run.id, node=session.node_id,
            first=run.policy_from, reason=values,
        )  # fmt: skip
        raise Refused(ErrorCode.POLICY_MISMATCH, f"run {run.id!r}: {values}")
    differs = [name for name in _MAY_DIFFER if getattr(fixed, name) != getattr(policy, name)]
    if differs and session.member is None:
        text = "; ".join(
            f"{name.removesuffix('_ms')}: the run keeps {_setting(fixed, name)} from its "
            f"first node and ignores {_setting(policy, name)}"
            for name in differs
        )
        tables.push(session, msg.Notice(message=text))


def _setting(policy: msg.Policy, name: str) -> str:
    value = getattr(policy, name)
    if value is None:
        return "the default"
    return words.seconds(value / 1000) if name.endswith("_ms") else repr(value)


def _check_possible(policy: msg.Policy) -> None:
    if policy.worker_store not in tcpstore.WORKER_STORES:
        raise Refused(
            ErrorCode.MALFORMED,
            f"worker_store is {policy.worker_store!r}; this server supports "
            f"{' and '.join(map(repr, tcpstore.WORKER_STORES))}",
            "Choose one of them with --rdzv-conf=worker_store=…, or update the server.",
        )
    if policy.min_nodes > policy.max_nodes or not seats(policy, policy.max_nodes):
        raise Refused(
            ErrorCode.MALFORMED,
            f"no world size from {policy.min_nodes} to {policy.max_nodes} nodes is a multiple of "
            f"node_unit {policy.node_unit}",
            "Change --nnodes or node_unit.",
        )


def _begin_job(tables: Tables, run: Run, session: Session, ask: msg.Join) -> None:
    policy = ask.policy
    run.policy, run.policy_from = policy, words.node(session)
    roster.recount_domains(run)
    keys.claim(tables, run, session, ask)
    run.formed = run.renewals = run.announced = 0
    run.forming_at = run.renewed_at = tables.t
    run.min_met_at = run.newcomer_at = run.beyond_copy = None
    run.elastic_launches = ()
    run.seen.clear()
    run.departed.clear()
    run.expected.clear()
    tables.save("expected", run.id)
    run.expected_ready = 0
    run.allocation = run.allocated = None
    run.waiting_for = []
    run.scale_ups.clear()
    run.flaps = Flaps()
    run.warned.clear()
    for member in run.members.values():
        member.admitted_at = None
        member.connecting = member.on_trial = member.came_late = False
        if member.seat is not None:
            member.seat = None
            roster.recount(run, member)
            tables.save("session", member.session.id)
    move(tables, run, Cause.JOINED)
    history.started(tables, run, session)
    tables.deadlines.cancel(("forget", run.id, 0))
    tables.report(
        "run_opened", run=run.id, node=session.node_id, min_nodes=policy.min_nodes,
        max_nodes=policy.max_nodes,
    )  # fmt: skip
    if run.id == DEFAULT_RUN_ID:
        text = (
            "run id 'none' is torchrun's default: all jobs without --rdzv-id share it; "
            "give each job its own"
        )
        tables.report(
            "default_run_id", level="warning", run=run.id, node=session.node_id, text=text
        )
        tables.push(session, msg.Notice(message=text))


def _enter(tables: Tables, run: Run, session: Session, ask: msg.Join) -> Member:
    if len(run.members) >= limits.MEMBERS_PER_RUN_MAX:
        raise Refused(
            ErrorCode.LIMIT_EXCEEDED,
            f"run {run.id!r} already has {limits.MEMBERS_PER_RUN_MAX} members",
        )
    run.arrivals += 1
    member = Member(session, run.arrivals)
    member.first_on_host = run.first_agents.note(session, fresh=ask.last is None)
    if not run.formed:  # Now, because all other runs wait while a world forms.
        member.sort_key = name_key(member.name, member.node_id)
    session.member = member
    roster.enter(run, member)
    silence.joined(tables, session)
    tables.save("run", run.id)
    tables.save("session", session.id)
    return member


def _rank_rival(tables: Tables, run: Run, member: Member, hint: int | None) -> Member | None:
    """Return the member that holds this rank hint and may be going. Refuse if it stays."""
    holder = None if hint is None else run.hints.get(hint)
    if holder is None or holder is member or member.drain is not None:
        return None
    may_wait = len(holder.heirs) < HEIRS_MAX or member.rival is holder
    if may_wait and holder.may_be_going(tables.t):
        return holder
    if member.join is None and member.seat is None:
        tables.save_hints(member)
        generations.turn_away(tables, run, member)
    raise duplicate_rank(run, member, holder, hint)


def _end_without_store(tables: Tables, run: Run, generation: Generation) -> None:
    """End a generation whose store was lost in a restart, since no worker can start in it."""
    text = f"the workers' store of generation {generation.fence} was lost when the server restarted"
    generations.end(tables, run, msg.Ended(kind="server_restarted", reason=text))


def duplicate_rank(run: Run, member: Member, holder: Member, hint: int | None) -> Refused:
    return Refused(
        ErrorCode.DUPLICATE_RANK,
        f"run {run.id!r}: {words.node(member)} asks for rank hint {hint}, which "
        f"{words.node(holder)} already has",
    )


def _ahead_of_copy(tables: Tables, live: msg.Fence, last: msg.Fence | None) -> bool:
    """Return True if a node knows a later generation from before this start.

    The state was then restored from an old copy, and the run has to form again in a new epoch.
    """
    return last is not None and last > live and last.epoch < tables.identity.fresh_epoch


def _note_later_generation(tables: Tables, run: Run, member: Member, ask: msg.Join) -> None:
    """A participant of an old copy may have stood by since, while others had its place."""
    beside = None if member.seat is None else ask.stands_by_for or ask.stood_by_for
    for known in (ask.last, beside):
        newest = run.beyond_copy or run.fence
        if newest is not None and _ahead_of_copy(tables, newest, known):
            run.beyond_copy = known


def _ending(tables: Tables, run: Run, member: Member, ask: msg.Join) -> msg.Ended | None:
    """Say why a join ends the live generation, if it does."""
    if run.live is None:
        return None
    if member.session.id in run.live.rank_of:
        return _rejoined(tables, run, member, ask.reason)
    if not _ahead_of_copy(tables, run.live.fence, ask.last):
        return None
    if any(one.seat is not None and one.session.seen_since_start for one in run.members.values()):
        return None
    # As a standby of that generation, it would take its own training state for outdated.
    text = f"the server has an old backup, and {words.node(member)} knows a later generation"
    return msg.Ended(kind="server_restarted", reason=text)


def _rejoined(tables: Tables, run: Run, member: Member, reason: str) -> msg.Ended:
    if run.drains_announced:
        return drains.ending(run)
    who = words.node(member, member.seat)
    if run.announced and run.live is not None and not reason:
        new = [words.node(m) for m in run.joins.values() if m.ready]
        count = len(run.live.participants)
        text = f"{words.names(new)} joined: scale-up from {count} to {count + run.announced} nodes"
        return msg.Ended(kind="scale_up", reason=text, node_id=member.node_id)
    text = f"{who} rejoined: {reason}" if reason else f"{who} rejoined to restart its workers"
    # Workers often die of a broken collective before the failed node is declared lost.
    gone = [m for m in run.members.values() if m.seat is not None and m.session.suspect]
    if gone:
        since_s = tables.t - min(m.session.dropped_at or tables.t for m in gone)
        names = words.names([words.node(m, m.seat) for m in gone])
        text += f"; the connection of {names} closed {words.seconds(since_s)} ago"
    return msg.Ended(kind="rejoined", reason=text, node_id=member.node_id)


def _park(
    tables: Tables, run: Run, member: Member, request_id: int, ask: msg.Join, rival: Member | None
) -> None:
    session = member.session
    since = tables.t
    warmed_up = member.kind is Kind.WARMING and ask.workers == "ready"
    if member.join is not None:
        if warmed_up:  # Its wait for the others begins only now.
            del run.joins[member.node_id]
        else:
            since = member.join.since
        refusal = Refused(ErrorCode.SUPERSEDED, "a newer join from this node replaced this one")
        tables.answer(session, member.join.request_id, refusal.reply(), keep=True)
    elif run.live is None:
        _renew_join_timeouts(tables, run, member)
    member.finished = member.gave_up = False
    run.outcome = None
    member.wants = None
    member.join = PendingJoin(request_id, since, ask.address, ask.last, launches.shared(ask.launch))
    member.join.workers, member.join.warmed_up = ask.workers, warmed_up
    if ask.timeout_ms is not None:
        member.join.timeout_s = ask.timeout_ms / 1000
        tables.deadlines.set(("wait", session.id, request_id), tables.t + member.join.timeout_s)
    tables.save_hints(member)
    roster.take_hint(run, member, ask.rank_hint, rival)
    if run.live is not None:
        run.newcomer_last_at = tables.t
    run.joins[member.node_id], run.progress_sent = member, None
    if ask.stood_by or roster.is_unused_spare(member):
        member.join.stood_by = ask.stood_by
        run.spares[member.node_id] = member
    _remember(tables, run, member.node_id, ask.expected_nodes or elastic.companions(run, ask))
    missing.note_allocation(run, member, ask.allocation)
    if ask.last is None:
        refused_nodes.admitted(tables, session)
    refused_nodes.authenticated(tables, session)
    session.park(request_id, msg.Join)
    roster.recount(run, member)
    tables.touch(run)
    tables.report(
        "node_joined", run=run.id, node=member.node_id, fence=run.fence, name=member.name,
        peer=session.peer_host, client=session.client,
    )  # fmt: skip


def _remember(tables: Tables, run: Run, node_id: str, expected: list[str]) -> None:
    """Add to the bounded sets of nodes that the run has seen and that it expects."""
    run.seen[node_id] = None
    if len(run.seen) > limits.MEMBERS_PER_RUN_MAX:
        del run.seen[next(iter(run.seen))]
    for name in expected:
        if name not in run.expected and len(run.expected) < limits.EXPECTED_NODES_MAX:
            run.expected[name] = None
            run.expected_ready += name in run.ready_names
            tables.save("expected", run.id)


def _renew_join_timeouts(tables: Tables, run: Run, member: Member) -> None:
    """Restart the timeout of all waiting joins when a node arrives for the first time.

    This happens at most `max_nodes` times, so that short-lived nodes cannot extend it forever.
    """
    policy = run.policy
    if policy is not None and member.node_id not in run.seen and run.renewals < policy.max_nodes:
        run.renewals += 1
        run.renewed_at = tables.t
