"""Moves a run forward: forms generations, times out joins and announces newcomers.

`settle` runs at the end of a step, once for each run that the step touched or whose deadline
passed. It calls `quorum.decide` and acts on the answer.
"""

from rdzv_proto.auth import ALL_RUNS
from rdzv_proto.errors import ErrorCode
from rdzv_proto.limits import REJOIN_S
from rdzv_proto.messages import Notice, Policy
from rdzv_server.core.rules import (
    drains,
    elastic,
    generations,
    history,
    keys,
    launches,
    membership,
    missing,
    refused_nodes,
    roster,
    silence,
    tcpstore,
    words,
)
from rdzv_server.core.rules.phases import Cause, move
from rdzv_server.core.rules.quorum import ONLY_SPARES, decide, left_over, seats
from rdzv_server.core.rules.views import missing_names, progress, push_view
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Participant, Phase, Run
from rdzv_server.core.state.sessions import Member, Session
from rdzv_server.core.state.tables import Tables

RUNS_NAMED_MAX = 3
"""A join timeout names up to this many other forming runs, in case the run id has a typo."""

NAMED_IN_TIMEOUT_MAX = 256
"""In larger runs, a join's own timeout only counts nodes. Naming them would take N² steps."""


REQUEUE_S = 1.0
"""A join with its own timeout outlasts the run's many times. It wakes the run only this often."""

LISTEN_S = 1.0
"""A heartbeat settles no run. So a run looks this often whether a silent node has spoken again."""

RETURN_S = 5.0
"""Nodes that found the server read-only or cut off try again within this time."""

HURRY_S = 0.2
"""When a timeout cuts the last call short, this leaves time to open the store's port."""

_ONLY_FINISHED = (
    "Look for the first error in the output of the nodes that had not finished, and restart the "
    "job. If a collective failed there, a node that finished may have ended too early."
)


def settle(tables: Tables, run: Run) -> None:
    """Do everything that is due for a run, and set its next deadline."""
    _settle_rivals(tables, run)
    elastic.settle(tables, run)
    ends_at: float | None = None
    if run.forming:
        _refuse_if_too_few_left(tables, run)
    wake = [tables.t] if membership.admit_successors(tables, run) else []
    if run.contested:
        wake.append(tables.t + LISTEN_S)
    if run.forming:
        ends_at = _try_to_form(tables, run)
        # The wait can be over while the store's port is still being opened. That event will settle
        # the run again. A deadline in the past would fire nonstop and starve the others.
        if ends_at is not None and ends_at > tables.t:
            wake.append(ends_at)
    if run.live is not None:
        wake += _settle_live(tables, run, run.live)
    _end_if_empty(tables, run)
    if not run.forming:
        tcpstore.close_unused(tables, run)
    run.ends_at = ends_at
    missing.warn_of_similar_runs(tables, run)
    progress(tables, run, ends_at)
    if run.progress_at is not None:
        wake.append(run.progress_at)
    if wake:
        tables.deadlines.set(("run", run.id, 0), min(wake))
    else:
        tables.deadlines.cancel(("run", run.id, 0))


def _settle_live(tables: Tables, run: Run, live: Generation) -> list[float]:
    """Answer the participants and deal with newcomers. Return the times at which to look again."""
    generations.answer_joins(tables, live)
    wake = [tables.t] if live.unanswered else []
    if (refusals := launches.refusals(tables, run)) is None:
        wake.append(tables.t + LISTEN_S)
    for member, refusal in refusals or ():
        generations.refuse_join(tables, run, member, refusal.reply())
    drains.announce(tables, run)
    if (announce_at := _announce(tables, run)) is not None:
        wake.append(announce_at)
    elif not run.announced and refusals is not None:
        _warn_of_duplicate_agents(tables, run)
    return wake


def forget(tables: Tables, run: Run) -> None:
    """Drop an ended or closed run after its keep time, unless it is still in use."""
    if run.phase not in (Phase.ENDED, Phase.CLOSED):
        return
    awaits_rejoin = run.kv_in_doubt and run.id in tables.accounts  # Its nodes may be busy.
    if run.members or run.has_waiters or awaits_rejoin:
        tables.deadlines.set(("forget", run.id, 0), tables.t + tables.settings.run_keep_s)
    elif tables.read_only:  # Its clients cannot come in.
        tables.deadlines.set(("forget", run.id, 0), tables.t + RETURN_S)
    elif tables.t < tables.runs_kept_until:
        tables.deadlines.set(("forget", run.id, 0), tables.runs_kept_until)
    else:
        tables.report("run_forgotten", run=run.id, fence=run.fence)
        tables.forget_run(run)


def time_out_join(tables: Tables, session: Session) -> None:
    """Handle a join's own timeout. Form now if there are enough nodes, or else refuse the join."""
    run, member = tables.runs[session.run_id], session.member
    assert member is not None, "a join without a member"
    if run.live is not None and session.id in run.live.unanswered:
        generations.answer_join(tables, run.live, session)
        return
    join, policy = member.join, run.policy
    assert join is not None, "a deadline without its join"
    assert policy is not None, "a join without a policy"
    tables.touch(run)
    # A newcomer in a hurry must not push out survivors who are on their way back.
    # Nor may any node while the storage fails, because the survivors have not been told.
    has_right = member.seat is not None and not tables.read_only
    may_hurry = member.ready and (has_right or not run.counts.awaited_prior)
    if run.min_met_at is not None and may_hurry and not join.hurried:
        join.hurried = True
        run.min_met_at -= max(REJOIN_S, policy.last_call_timeout_ms / 1000)
        tables.deadlines.set(("wait", session.id, join.request_id), tables.t + HURRY_S)
        return
    waited_s = join.timeout_s or 0.0
    if run.live is not None:
        text = (
            f"run {run.id!r}: {words.node(member)} stood by for {words.seconds(waited_s)}, and "
            f"generation {run.live.fence} continued with {len(run.live.participants)} of max "
            f"{policy.max_nodes} nodes"
        )
        if run.flaps.holds(tables.t):
            text += f"; {run.flaps.explain(tables.t)}"
    elif _names_known(run) > NAMED_IN_TIMEOUT_MAX:
        text = f"run {run.id!r}: no generation within {words.seconds(waited_s)}: {run.reason}"
    else:
        text = _timeout_text(tables, run, "" if run.min_met_at is None else run.reason, waited_s)
    member.gave_up = True
    if member.seat is None:
        generations.note_flap(tables, run, member)
        member.admitted_at = None
    _time_out(tables, run, [member], text)


def _names_known(run: Run) -> int:
    return max(len(run.members), len(run.expected), len(missing.listed(run)), len(run.seats))


def _try_to_form(tables: Tables, run: Run) -> float | None:
    """Act on the quorum decision. Return when the current wait ends, if there is one."""
    policy = run.policy
    assert policy is not None, "a forming run without a policy"
    _pause_waits(tables, run)
    _note_min(tables, run, policy)
    ends_at = _joins_end_at(run)
    nodes = roster.roster_of(run, tables.t, ends_at, read_only=bool(tables.read_only))
    decision = decide(tables.t, nodes, policy)
    obstacle = "" if decision.participants is None else tcpstore.obstacle(tables, run)
    run.reason = obstacle or decision.reason
    if decision.participants is not None and not obstacle:
        run.kv_in_doubt = False  # The keys now belong to the job of this generation.
        keys.drop_if_resubmitted(tables, run)
        generations.form(tables, run, decision.participants, decision.reason)
        return None
    if ends_at <= tables.t and _kept_nodes_out(tables, ends_at):
        if silence.is_outage(tables):  # A slow commit may follow, and needs the whole `RETURN_S`.
            run.renewed_at = max(run.renewed_at, tables.t - policy.join_timeout_ms / 1000)
        ends_at = tables.t + REQUEUE_S
    elif ends_at <= tables.t and not tcpstore.being_opened(run):
        _refuse_late(tables, run, policy, obstacle)
        _note_min(tables, run, policy)
        ends_at = _joins_end_at(run)
    for at in (decision.retry_at, tcpstore.retry_at(run) if obstacle else None):
        if at is not None:
            ends_at = min(ends_at, at)
    if tables.read_only:  # A paused wait may have the same millisecond left each time.
        ends_at = max(ends_at, tables.t + REQUEUE_S)
    return ends_at if run.joins else None


def _kept_nodes_out(tables: Tables, ends_at: float) -> bool:
    """Return True if the server itself may be the reason that nodes are missing.

    `ends_at` has moved with each failure of the storage. So the gaps between failures add up, and a
    commit that hangs every few seconds cannot put the timeout off for good.
    """
    if tables.read_only or silence.is_outage(tables):
        return True
    return tables.t < max(min(tables.writable_at, ends_at), tables.silence.ended_at) + RETURN_S


def _note_min(tables: Tables, run: Run, policy: Policy) -> None:
    """Start the last call when the minimum is met, and cancel it when it no longer is."""
    if not roster.min_met(run, policy):
        if run.phase is Phase.LAST_CALL:
            run.min_met_at = None
            move(tables, run, Cause.MIN_UNMET)
    elif run.phase is Phase.FORMING:
        run.min_met_at = tables.t
        move(tables, run, Cause.MIN_MET)


def _pause_waits(tables: Tables, run: Run) -> None:
    """Stop the clocks of the last call and of the join timeout while the storage fails.

    New nodes cannot come in then, and survivors cannot learn that their generation has ended.
    """
    paused_s, run.read_only_s = tables.read_only_s - run.read_only_s, tables.read_only_s
    if not paused_s:
        return
    if run.min_met_at is not None:
        run.min_met_at += paused_s
    if (first := next(iter(run.joins.values()), None)) is not None and first.join is not None:
        run.renewed_at = min(tables.t, max(first.join.since, run.renewed_at) + paused_s)


def _joins_end_at(run: Run) -> float:
    """Return when the oldest join times out. `run.joins` is ordered by age."""
    policy = run.policy
    first = next(iter(run.joins.values()), None)
    if policy is None or first is None or first.join is None:
        return float("inf")
    least_s = 0.0 if first.join.timeout_s is None else REQUEUE_S
    return max(first.join.since, run.renewed_at) + max(policy.join_timeout_ms / 1000, least_s)


def _refuse_late(tables: Tables, run: Run, policy: Policy, obstacle: str) -> None:
    """Refuse the joins that have reached the run's join timeout."""
    timeout_s = policy.join_timeout_ms / 1000
    late = []
    for member in list(run.joins.values()):
        join = member.join
        if join is None or max(join.since, run.renewed_at) + timeout_s > tables.t:
            continue
        if join.timeout_s is None:
            late.append(member)
        else:  # It has its own deadline, so it only moves to the back of the queue.
            join.since = tables.t
            run.joins[member.node_id] = run.joins.pop(member.node_id)
    if late:
        _time_out(tables, run, late, _timeout_text(tables, run, obstacle, timeout_s))


def _time_out(tables: Tables, run: Run, late: list[Member], text: str) -> None:
    if run.drains:
        text = f"{text.removesuffix('.')}{'' if text.endswith('?') else '.'} {drains.advice(run)}"
    refusal = Refused(ErrorCode.JOIN_TIMEOUT, text).reply()
    history.timed_out(run, words.without_other_runs(text))
    for member in late:
        generations.refuse_join(tables, run, member, refusal)
    tables.report(
        "join_timeout", level="warning", run=run.id, fence=run.fence, nodes=len(late), reason=text
    )


def _timeout_text(tables: Tables, run: Run, obstacle: str, waited_s: float) -> str:
    policy = run.policy
    assert policy is not None, "a join without a policy"
    here = [words.node(m) for m in run.joins.values() if m.ready]
    if 0 < roster.early_spares(run) == len(here) and not roster.spares_resume(run):
        obstacle = ONLY_SPARES
    elif run.domains.leftovers.ready:
        obstacle = obstacle or run.reason
    if not here and run.successors:
        return (
            f"run {run.id!r}: the previous job did not stop within {words.seconds(waited_s)}. "
            f"Missing: {words.names(missing_names(run))}."
        )
    if obstacle:
        return (
            f"run {run.id!r}: no generation could form within "
            f"{words.seconds(waited_s)}: {obstacle}. "
            f"Joined: {words.names(here)}."
        )
    text = (
        f"run {run.id!r}: only {len(here)} of min {policy.min_nodes} nodes joined within "
        f"{words.seconds(waited_s)}. Joined: {words.names(here)}."
    )
    if policy.node_unit > 1:
        text += f" The number of nodes must be a multiple of node_unit={policy.node_unit}."
    if absent := missing_names(run):
        text += f" Missing: {words.names(absent)}."
    if run.counts.warming:
        text += " Some were still starting their workers; if those need longer, raise join_timeout."
    if refused := refused_nodes.summary(tables, run.id):
        text += f" Refused: {refused}."
    if run.generation is not None and run.generation.ended is not None and run.formed:
        text += f" The last generation ended: {run.generation.ended.reason}."
    others = [r for r in tables.runs.values() if r is not run and r.joins and r.live is None]
    # Every waiting node gets this text, so all of them must be allowed to see other runs.
    if others and all(m.session.grant.run == ALL_RUNS for m in run.joins.values()):
        named = ", ".join(
            f"{r.id!r} ({words.nodes(len(r.joins))})" for r in others[:RUNS_NAMED_MAX]
        )
        text += f"{words.OTHER_RUNS}{named}; is the run id right?"
    return text


def _refuse_if_too_few_left(tables: Tables, run: Run) -> None:
    """Fail the waiting joins if too few nodes are left after others failed or finished."""
    policy = run.policy
    if not run.departed or policy is None or generations.possible_world(run):
        return
    text = (
        f"run {run.id!r} cannot continue: {words.names(run.departed)}; "
        f"{run.counts.possible} of min {policy.min_nodes} nodes are left"
        f"{left_over(policy, run.domains.leftovers.possible)}"
    )
    if run.drains:
        text += f". {drains.advice(run)}"
    finished = 0 if run.generation is None else len(run.generation.finished)
    action = _ONLY_FINISHED if len(run.departed) <= finished else ""
    for member in list(run.joins.values()):
        if member.order <= run.departed_order and not member.successor:
            member.gave_up = True
            run.failure = run.failure or text
            refusal = Refused(ErrorCode.RUN_FAILED, run.failure, action).reply()
            generations.refuse_join(tables, run, member, refusal)


def _settle_rivals(tables: Tables, run: Run) -> None:
    """Refuse joins that wait for the rank hint of a node that has since been heard."""
    silent = {}
    while run.contested:
        node_id, rival = run.contested.popitem()
        if not rival.may_be_going(tables.t):
            for member in rival.heirs:
                refusal = membership.duplicate_rank(run, member, rival, member.hint)
                generations.refuse_join(tables, run, member, refusal.reply())
        elif rival.heirs and not rival.session.suspect:
            silent[node_id] = rival
    run.contested.update(silent)


def _announce(tables: Tables, run: Run) -> float | None:
    """Announce newcomers to the participants in batches. Return when to check again."""
    generation, policy = run.live, run.policy
    assert generation is not None, "a live run without a generation"
    assert policy is not None, "a live run without a policy"
    world = len(generation.participants)
    staying = world - run.leaving
    size = seats(policy, staying + run.counts.ready_new - run.domains.leftovers.grown)
    admissible = max(0, size - world)
    if generation.finished:
        admissible = 0  # The job is nearly done, so a restart is not worth it.
    if run.loses_a_node and not run.announced:
        admissible = 0  # A change comes anyway, and a resubmission must not stop with the old job.
    if admissible == 0 or run.flaps.holds(tables.t):
        run.newcomer_at = None
        _set_announced(tables, run, 0)
        return run.flaps.held_until if admissible else None
    if run.newcomer_at is None:
        run.newcomer_at = tables.t
    if run.participant_away and not run.announced:
        return None
    delay = _scale_up_delay(tables, run)
    longest = max(tables.settings.scale_up_wait_s_max, delay)
    at = min(run.newcomer_last_at + delay, run.newcomer_at + longest)
    if run.announced or size == seats(policy, policy.max_nodes) or at <= tables.t:
        _set_announced(tables, run, admissible)
        return None
    return at


def _scale_up_delay(tables: Tables, run: Run) -> float:
    """Double the delay with each recent scale-up, so that a trickle of pods causes few restarts."""
    while run.scale_ups and run.scale_ups[0] < tables.t - generations.SCALE_UP_MEMORY_S:
        run.scale_ups.popleft()
    base = tables.settings.scale_up_delay_s
    most = 0.0 if run.policy is None else run.policy.last_call_timeout_ms / 1000
    return max(base, min(base * 2.0 ** len(run.scale_ups), most))


def _set_announced(tables: Tables, run: Run, count: int) -> None:
    if count == run.announced:
        return
    history.announcing(tables, run)
    run.announced = count
    generation = run.live
    if generation is not None and count:
        ready = [m for m in run.joins.values() if m.ready]
        for member in ready[:count]:  # Agents restart for it, even if it never gets a rank.
            if not (generation.elastic and member.warm):
                member.admitted_at, member.read_only_s = tables.t, tables.read_only_s
        new = [words.node(m) for m in ready]
        wants = "wants" if len(new) == 1 else "want"
        run.reason = f"{words.names(new)} {wants} to join: the participants are asked to rejoin"
        tables.report(
            "newcomers_announced", run=run.id, fence=generation.fence, count=count,
            nodes=words.names(new),
        )  # fmt: skip
    push_view(tables, run)


def _warn_of_duplicate_agents(tables: Tables, run: Run) -> None:
    """Warn once if nodes stand by while one host has two agents, which is usually a mistake."""
    generation = run.live
    if generation is None or generation.finished or not run.joins or "same_node" in run.warned:
        return
    standbys = [m for m in run.joins.values() if m.ready and not roster.is_unused_spare(m)]
    compared, generation.compared = generation.compared, {m.order for m in standbys}
    if generation.compared <= compared:
        return
    by_name: dict[str, str] = {}
    agents: list[Participant | Member] = [*generation.participants, *standbys]
    for agent in agents:
        known = run.members.get(agent.node_id)
        if known is not None and known.may_be_going(tables.t):
            continue  # The other is probably its successor.
        other = by_name.setdefault(agent.name, agent.node_id)
        if other != agent.node_id:
            run.warned.add("same_node")
            text = (
                f"two agents of run {run.id!r} come from node {agent.name} ({other} and "
                f"{agent.node_id}), and {words.nodes(len(standbys))} must stand by: the world of "
                f"{len(generation.participants)} is full. Is the launcher started once "
                "per node?"
            )
            tables.report(
                "agents_share_a_node", level="warning", run=run.id, node=agent.node_id,
                fence=generation.fence, text=text,
            )  # fmt: skip
            for member in standbys:
                tables.push(member.session, Notice(message=text))
            return


def _end_if_empty(tables: Tables, run: Run) -> None:
    """End a forming run that has no unfinished member, and schedule an empty run for removal."""
    if run.forming:
        if run.joins or any(not m.finished for m in run.members.values()):
            return
        last = run.generation.ended if run.generation is not None and run.formed else None
        cause = history.emptied(tables, run)
        run.reason = cause if last is None or run.broke_meanwhile else last.reason
        move(tables, run, Cause.EMPTIED)
        tables.report("run_ended", run=run.id, fence=run.fence, reason=run.reason)
    if run.phase in (Phase.ENDED, Phase.CLOSED) and not run.members:
        kept_from = max(run.phase_at, run.used_at)
        tables.deadlines.set(("forget", run.id, 0), kept_from + tables.settings.run_keep_s)
