"""The invariants of one run."""

from rdzv_proto.limits import REJOIN_S
from rdzv_server.core.rules.quorum import seats
from rdzv_server.core.rules.roster import is_unused_spare, kind_of, spares_resume
from rdzv_server.core.state.clock import TICK_S
from rdzv_server.core.state.runs import Generation, Phase, Run
from rdzv_server.core.state.sessions import Kind
from rdzv_server.core.state.tables import Tables
from tests.invariants.history import check_history
from tests.invariants.placement import check_leftovers
from tests.invariants.quotas import check_quotas


def check_run(tables: Tables, run: Run) -> None:
    """Check everything but deadlines, which `core.check_times` covers."""
    _check_members(tables, run)
    _check_joins(run)
    check_leftovers(run)
    _check_drains(run)
    _check_phase(run)
    assert not (run.announced and run.flaps.holds(tables.t)), "L11: a held newcomer is announced"
    _check_keys(tables, run)
    if run.generation is not None:
        _check_generation(tables, run, run.generation)
        _check_generation_waits(tables, run.generation)
        _check_answers(tables, run, run.generation)
    check_quotas(run)
    check_history(tables, run)


def _check_members(tables: Tables, run: Run) -> None:
    tally = [0] * len(Kind)
    nodes, run_id, joins = tables.nodes, run.id, run.joins
    for node_id, member in run.members.items():
        session, kind, join = member.session, member.kind, member.join
        assert session.member is member, "a member's session knows another member"
        assert nodes.get((run_id, node_id)) is session, "S5: a member without a session"
        assert kind is kind_of(member), f"{node_id} is {kind_of(member)}, not {kind}"
        tally[kind] += 1
        assert (join is not None) == (node_id in joins), f"{node_id}: joins disagree"
        assert join is None or not member.finished, f"{node_id} finished and joins"
        assert not member.successor or run.live or run.forming, f"{node_id} follows no job"
        assert join is None or member.successor == bool(member.deferred), "a join stays deferred"
        assert join is None or member.wants is None, f"{node_id} joins and wants other settings"
    successors = {node_id: m for node_id, m in run.members.items() if m.successor}
    assert successors == run.successors, "the index of successors is wrong"
    first = [m.name for m in run.members.values() if m.first_on_host]
    assert len(first) == len(set(first)), "a host has two first agents"
    ready = {name for m in run.members.values() if m.ready for name in (m.name, m.node_id)}
    assert ready == run.ready_names.keys(), "the tally of ready names is wrong"
    assert run.expected_ready == len(ready & run.expected.keys()), "expected nodes are miscounted"
    awaited = (Kind.AWAITED_PRIOR, Kind.AWAITED_NEW)
    suspects = {
        m.node_id: m for m in run.members.values() if m.session.suspect and m.kind in awaited
    }
    assert suspects == run.suspects, "the index of suspects is wrong"
    assert tally == run.tally, f"tally {run.tally} should be {tally}"
    for hint, holder in run.hints.items():
        assert holder.hint == hint, "a rank hint without its holder"
        assert run.members.get(holder.node_id) is holder, "a rank hint of a node that is gone"
    for member in run.members.values():
        if member.hint is not None and member.rival is None:
            assert run.hints.get(member.hint) is member, "two hold one rank hint"
        assert all(heir.rival is member for heir in member.heirs), "an heir of somebody else"
        assert member.rival is None or member in member.rival.heirs, "an heir that is not listed"


def _check_drains(run: Run) -> None:
    """A drained node is no candidate (S36), and one that must leave now is announced."""
    live, urgent = run.live, 0
    for member in run.members.values():
        drains = [run.drains[name] for name in (member.node_id, member.name) if name in run.drains]
        right = member.drain in drains if drains else member.drain is None
        assert right, f"S36: {member.node_id} has the wrong drain"
        assert not (drains and member.ready), f"S36: {member.node_id} is drained and counts"
        assert not drains or member.hint is None, "a drained node holds a rank hint"
        assert drains or member.drained_hint is None, "an undrained node lacks its rank hint"
        if live is not None and not live.finished and member.session.id in live.rank_of:
            urgent += any(drain.now for drain in drains)
    assert run.drains_announced == urgent, f"S36: {urgent} must leave, which is not announced"


def _check_joins(run: Run) -> None:
    since = float("-inf")
    for member in run.joins.values():
        assert member.join is not None, "a joining member without a join"
        assert member.join.since >= since, "joins are out of order"
        since = member.join.since
        assert member.join.request_id in member.session.parked, "a join that is not parked"


def _check_phase(run: Run) -> None:
    assert (run.live is not None) == (run.phase is Phase.LIVE), "phase and generation disagree"
    if run.phase in (Phase.ENDED, Phase.CLOSED):
        assert not run.joins, f"joins wait in phase {run.phase.name}"
    if run.phase in (Phase.FORMING, Phase.LAST_CALL):
        assert run.policy is not None, "a forming run without a policy"
        enough = seats(run.policy, run.counts.ready - run.domains.leftovers.ready) > 0
        if not run.formed and not spares_resume(run):
            enough &= any(m.ready and not is_unused_spare(m) for m in run.joins.values())
        assert enough == (run.phase is Phase.LAST_CALL), "L1: the phase does not match the minimum"
        assert any(not m.finished for m in run.members.values()), "an empty run is forming"
    if run.announced:
        live, policy = run.live, run.policy
        assert live is not None, "newcomers announced without a live generation"
        assert policy is not None, "newcomers announced without a policy"
        assert not live.finished, "newcomers announced to a run that is finishing"
        world = len(live.participants)
        assert world + run.announced <= policy.max_nodes, "B29: a surplus standby is counted"


def _check_generation(tables: Tables, run: Run, generation: Generation) -> None:
    participants, policy = generation.participants, run.policy
    ranks, sessions, finished = generation.rank_of, tables.sessions, generation.finished
    assert len(ranks) == len(participants), f"S1: ranks are {sorted(ranks.values())}"
    for rank, participant in enumerate(participants):
        assert ranks[participant.session_id] == rank, "S1: table and ranks disagree"
    assert generation.fence.generation <= run.number, "S2: a fence from the future"
    if generation.live:
        assert policy is not None, "a live run without a policy"
        served = generation.store is not None and generation.store.port > 0
        lost = generation.served and generation.store is None  # a restart closed it
        assert (served or lost) == (policy.worker_store == "server"), "the workers' store is wrong"
        assert seats(policy, len(participants)) == len(participants), "S1: a world of wrong size"
        for participant in participants:
            here = participant.session_id in sessions or participant.session_id in finished
            assert here, f"S9: {participant.node_id} is gone and the generation lives"
        assert len(finished) < len(participants), "all finished, but it is still live"


def _check_answers(tables: Tables, run: Run, generation: Generation) -> None:
    """All seats are given at once, and the answers follow without a pause."""
    for member in run.members.values() if generation.live else ():
        rank = generation.rank_of.get(member.session.id)
        assert member.seat == rank, f"S1: {member.node_id} has seat {member.seat} and rank {rank}"
    for session_id, join in generation.unanswered.items():
        assert generation.live, "L3: a join waits for the answer of a generation that has ended"
        assert join.request_id in tables.sessions[session_id].parked, "a join that is not parked"
        assert session_id not in generation.finished, "a node has finished, and its join waits"
        due_at = tables.deadlines.next()
        assert due_at is not None, "L3: nothing will answer the remaining joins"
        assert due_at <= tables.t, "L3: the remaining joins are not answered at once"


def check_last_call(tables: Tables, run: Run) -> None:
    """The last call starts when the minimum is met and is never extended (L1).

    It stands still while the storage fails, because no world could be announced then.
    A run that waits for the port of its store is bounded by the join timeout instead.
    """
    policy = run.policy
    if run.phase is not Phase.LAST_CALL or policy is None or run.store is not None:
        return
    patience_s = policy.last_call_timeout_ms / 1000
    stood_by = any(m.join and m.join.stood_by for m in run.joins.values())
    returning = (run.counts.awaited_prior or run.leaving) if run.formed else stood_by
    if returning or run.beyond_copy:
        patience_s = max(patience_s, REJOIN_S)
    if not any(m.has_state and m.ready for m in run.members.values()):
        patience_s = max([patience_s, *(until - run.phase_at for until in run.saving.values())])
        if run.counts.warming and (run.trained_until or 0.0) > run.forming_at:
            patience_s = max(patience_s, REJOIN_S)
    assert run.min_met_at is not None, "a last call without a start"
    moved_s = max(0.0, run.min_met_at - run.phase_at)
    assert moved_s <= tables.read_only_s + TICK_S, f"L1: it was extended by {moved_s:.1f} s"
    lasts_s = tables.t - run.phase_at - moved_s - (tables.read_only_s - run.read_only_s)
    assert lasts_s <= patience_s + TICK_S, f"L1: the last call lasts {lasts_s:.1f} s"


def _check_keys(tables: Tables, run: Run) -> None:
    """Counters match their digits (S23), and no request waits for a key that exists (S24)."""
    spaces = [run.kv] if run.generation is None else [run.kv, run.generation.kv]
    for space in spaces:
        for key, entry in space.entries():
            counted = entry.number is None or entry.value == b"%d" % entry.number
            assert counted, f"S23: {key!r} is {entry.value!r}, and {entry.number} was counted"
        due = {wait.waiter for wait in space.due} if tables.waking.get(run.id) is space else ()
        for wait in space.waits():
            patient = space.find(wait.key) is None or wait.waiter in due
            assert patient, f"S24: {wait.waiter} waits for a key that is there"


def _check_generation_waits(tables: Tables, generation: Generation) -> None:
    if not generation.usable:
        assert not generation.kv.waiters(), "S11: waits in a dead generation"
        assert not len(generation.kv), "S11: keys of a dead generation"
    if not generation.live:
        assert not generation.communicators.active(), "S20: unique ids of a dead generation"
    for session_id, request_id in generation.kv.waiters() + generation.communicators.waiters():
        session = tables.sessions.get(session_id)
        assert session is not None, "L3: a wait of a removed session"
        assert request_id in session.parked, "L3: a wait that is not parked"
