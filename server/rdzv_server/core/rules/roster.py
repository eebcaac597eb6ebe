"""Keeps a run's member counts and rank hints up to date, so that reading them is O(1)."""

from collections.abc import Iterable, Sequence

from rdzv_proto.messages import Policy
from rdzv_server.core.rules import saves
from rdzv_server.core.rules.quorum import Candidate, Roster, seats
from rdzv_server.core.state.domains import Domains
from rdzv_server.core.state.runs import Run
from rdzv_server.core.state.sessions import READY, Kind, Member


def kind_of(member: Member) -> Kind:
    if member.finished or member.gave_up or member.successor or member.rival is not None:
        return Kind.ASIDE
    if member.drain is not None:
        if member.seat is None or member.join is not None:
            return Kind.ASIDE
        return Kind.LEAVES_NOW if member.drain.now else Kind.LEAVES_NEXT
    if member.join is not None and member.join.workers == "starting":
        return Kind.WARMING
    if member.join is not None and not member.session.suspect:
        return Kind.READY_NEW if member.seat is None else Kind.READY_PRIOR
    return Kind.AWAITED_NEW if member.seat is None else Kind.AWAITED_PRIOR


def enter(run: Run, member: Member) -> None:
    run.members[member.node_id] = member
    member.drain = run.drain_of(member)
    if member.successor:
        run.successors[member.node_id] = member
    member.kind = kind_of(member)
    _count(run, member, 1)
    _note_suspect(run, member)


def recount(run: Run, member: Member) -> None:
    """Update the counts after a member has changed."""
    kind = kind_of(member)
    if kind is not member.kind:
        _count(run, member, -1)
        member.kind = kind
        _count(run, member, 1)
    _note_suspect(run, member)


def _note_suspect(run: Run, member: Member) -> None:
    if member.session.suspect and member.kind in (Kind.AWAITED_PRIOR, Kind.AWAITED_NEW):
        run.suspects[member.node_id] = member
    else:
        run.suspects.pop(member.node_id, None)
    if member.heirs and not member.session.suspect:
        run.contested[member.node_id] = member


def seated(run: Run, members: Sequence[Member], others: Iterable[Member]) -> None:
    """Recount the run after these members formed a world. This is faster than one by one."""
    kind = Kind.AWAITED_PRIOR
    for member in members:
        member.kind = kind
    run.tally[:] = [0] * len(Kind)
    run.tally[kind] = len(members)
    run.ready_names.clear()
    run.expected_ready = 0
    for member in others:
        member.kind = kind_of(member)
        _count(run, member, 1)
    recount_domains(run)


def recount_domains(run: Run) -> None:
    """Count from scratch, for a new policy or a new world."""
    unit = 1 if run.policy is None else run.policy.node_unit
    run.domains = Domains(unit)
    if unit > 1:
        for member in run.members.values():
            run.domains.count(member.session.domain, member.kind, 1)


def _count(run: Run, member: Member, change: int) -> None:
    run.tally[member.kind] += change
    run.domains.count(member.session.domain, member.kind, change)
    if member.kind in READY:
        for name in (member.name, member.node_id):
            before = run.ready_names.pop(name, 0)
            if after := before + change:
                run.ready_names[name] = after
            if name in run.expected:
                run.expected_ready += bool(after) - bool(before)


def leave(run: Run, member: Member) -> None:
    release_hint(run, member)
    _count(run, member, -1)
    del run.members[member.node_id]
    run.successors.pop(member.node_id, None)
    run.stopping.pop(member.node_id, None)
    run.spares.pop(member.node_id, None)
    run.suspects.pop(member.node_id, None)
    run.joins.pop(member.node_id, None)


def take_hint(run: Run, member: Member, hint: int | None, rival: Member | None) -> None:
    """Record a join's rank hint. If a rival holds it, it takes effect once the rival is gone."""
    if member.drain is None and hint is not None and run.hints.get(hint) is member:
        return  # Releasing it would pass it on.
    release_hint(run, member)
    if member.drain is not None:  # Its replacement may ask for the same hint.
        member.drained_hint = hint
        return
    member.hint, member.rival = hint, rival
    if rival is not None:
        rival.heirs += (member,)
        _note_suspect(run, rival)
    elif hint is not None:
        run.hints[hint] = member


def release_hint(run: Run, member: Member) -> None:
    """Give up a member's rank hint, and pass it to the first member that waits for it."""
    if (rival := member.rival) is not None:
        rival.heirs = tuple(one for one in rival.heirs if one is not member)
    member.rival = member.drained_hint = None
    hint, member.hint = member.hint, None
    if hint is None or run.hints.get(hint) is not member:
        return
    del run.hints[hint]
    if member.heirs:
        heir = member.heirs[0]
        take_hint(run, heir, hint, None)
        heir.heirs, member.heirs = member.heirs, ()
        for other in heir.heirs:
            other.rival = heir
        recount(run, heir)


def expected_missing(run: Run) -> list[str]:
    """Return the names in `expected_nodes` that match no ready member."""
    return [name for name in run.expected if name not in run.ready_names]


def is_unused_spare(member: Member) -> bool:
    """Return True if the member waits with `spare=yes` and has never been in a world."""
    join = member.join
    return join is not None and join.last is None and join.launch is not None and join.launch.spare


def early_spares(run: Run) -> int:
    """Count the ready spares of a job that has not started yet."""
    if run.formed or not run.spares:
        return 0
    return sum(m.ready and is_unused_spare(m) for m in run.spares.values())


def _gives_way(member: Member) -> bool:
    """Return True if the first world takes this member only for lack of others."""
    return is_unused_spare(member) or bool(member.join and member.join.stood_by)


def _returning(run: Run) -> int:
    """Count the participants that are not back yet, of a world that only its standbys remember."""
    if run.generation is not None and run.generation.finished:
        return 0  # This server saw the job finish, so nobody is coming back.
    sizes = [m.join.stood_by for m in run.spares.values() if m.join and m.ready and _gives_way(m)]
    return max(0, max(sizes, default=0) - (run.counts.ready - len(sizes)))


def _is_behind(run: Run, member: Member) -> bool:
    """Return True if the state is an old copy, and this member was not in the newest generation."""
    return run.beyond_copy is not None and not (member.join and member.join.last == run.beyond_copy)


def _missing_from_copy(run: Run) -> int:
    """Count the nodes of the newest generation whose places others would take now.

    Its size is unknown, so that of the copy's generation stands in.
    """
    if run.beyond_copy is None:
        return 0
    back = sum(not _is_behind(run, member) for member in run.joins.values())
    return max(0, len(run.seats) - back) if back < len(run.joins) else 0


def spares_resume(run: Run) -> bool:
    """Return True if the last job lost all nodes unfinished, and a spare has its script."""
    last = run.generation
    if run.formed or last is None or last.finished or (last.ended and last.ended.kind == "closed"):
        return False
    scripts = {launch.script for launch in last.launches}
    joins = (m.join for m in run.spares.values() if m.ready)
    return any(join and join.launch and join.launch.script in scripts for join in joins)


def min_met(run: Run, policy: Policy) -> bool:
    """Return True if the ready nodes could form a world. Spares alone never start a new job."""
    if len(run.joins) < policy.min_nodes:
        return False
    ready = run.counts.ready
    enough = seats(policy, ready - run.domains.leftovers.ready) > 0
    return enough and (ready > early_spares(run) or spares_resume(run))


def _awaited_are_gone(run: Run, now: float) -> bool:
    """Return True if every awaited node has disconnected, and the network is not to blame."""
    return 0 < run.counts.awaited == len(run.suspects) and all(
        member.session.recover_until <= now for member in run.suspects.values()
    )


def _only_suspects_have_state(run: Run) -> bool:
    """A world without them would go back to the checkpoint, and outdate what they bring back."""
    return any(one.has_state for one in run.suspects.values()) and not saves.state_is_ready(run)


def _all_overdue(run: Run, now: float) -> bool:
    ready = (m.session for m in run.joins.values() if m.kind in READY)
    return all(now - session.heard_at > session.lease_s / 2 for session in ready)


def roster_of(run: Run, now: float, joins_end_at: float, *, read_only: bool) -> Roster:
    """A `read_only` server has not told the survivors, so it must not go on without one."""
    tally, spares, has_spares = run.counts, early_spares(run), bool(run.spares) and not run.formed
    enough = run.policy is not None and tally.ready >= run.policy.min_nodes
    missing = len(run.expected) - run.expected_ready
    missing_from_copy = _missing_from_copy(run) if enough else 0
    are_gone = run.elastic and not read_only and _awaited_are_gone(run, now)
    return Roster(
        tally=tally,
        candidates=lambda: [
            Candidate(
                m.node_id,
                m.name,
                m.order,
                None if _is_behind(run, m) else m.seat,
                m.hint,
                (has_spares and _gives_way(m)) or _is_behind(run, m),
                m.session.domain,
                m.sort_key,
            )
            for m in run.joins.values()
            if m.kind in READY
        ],
        first=run.formed == 0,
        min_met_at=run.min_met_at,
        joins_end_at=joins_end_at,
        expected_missing=missing if run.expected and enough else None,
        last=run.seats,
        newcomers_held=run.flaps.holds(now),
        spares=spares,
        spares_resume=spares_resume(run),
        leaving=run.leaving,
        returning=_returning(run) if has_spares else missing_from_copy,
        leftovers=run.domains.leftovers,
        skip_awaited=are_gone and not _only_suspects_have_state(run),
        unheard=enough and run.elastic and not tally.ready_prior and _all_overdue(run, now),
        saving_until=saves.awaited_until(run) if enough else 0.0,
    )
