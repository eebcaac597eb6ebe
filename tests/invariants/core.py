"""The invariants of the core. The tests and the simulator check them after every step.

`check` examines one state, and `Monitor` also compares it with earlier ones. A violation raises an
AssertionError with the code from docs/guarantees.md and the trace of the run. Where a function
takes `only`, that is the one run that the step touched, and the others are skipped.
"""

from collections import Counter, deque
from collections.abc import Iterable

from rdzv_proto.messages import Ended, Error, Fence, Joined, Released
from rdzv_server.core.events import Close, Effect, Release, Send
from rdzv_server.core.rules.leases import RETURN_ROUND_TRIPS
from rdzv_server.core.rules.quorum import seats
from rdzv_server.core.state.barriers import RoundResult
from rdzv_server.core.state.clock import TICK_S
from rdzv_server.core.state.runs import Generation, Run
from rdzv_server.core.state.sessions import Session
from rdzv_server.core.state.tables import Tables
from rdzv_server.core.state.tcpstore import SHARED, StoreStage
from tests.invariants.communicators import check_attempt, check_secrets, check_slots
from tests.invariants.placement import check_new_world
from tests.invariants.quotas import check_accounts
from tests.invariants.runs import check_last_call, check_run

OVERDUE_S = 3 * TICK_S
"""A deadline fires by the next tick, and an expiry takes one tick more."""


def check(tables: Tables, only: str | None = None) -> None:
    check_times(tables)
    parked = _check_sessions(tables, only)
    held = _check_rounds(tables, only) + sum(map(_waits_of, _runs(tables, only)))
    # The checks of the waits show that each one is parked in its session. If the counts are equal,
    # no request is parked without a wait that will answer it.
    assert parked == held, f"L3: {parked} requests wait, {held} of them for something"
    _check_stores(tables)
    check_slots(tables)
    for run in _runs(tables, only):
        try:
            check_run(tables, run)
            for attempt in (
                [] if run.generation is None else run.generation.communicators.attempts()
            ):
                check_attempt(tables, attempt)
        except AssertionError as error:
            raise AssertionError(f"run {run.id!r}: {error}; its trace:\n{run.trace}") from error
    check_accounts(tables, only)


def check_times(tables: Tables) -> None:
    """Check that nothing is overdue. This is enough if only time has passed."""
    t = tables.t
    for session in tables.sessions.values():
        if t - session.heard_at > session.lease_s + OVERDUE_S and not tables.read_only:
            # Each stall restarts the final poll of the sockets.
            past_s = t - max(_over_at(tables, session), tables.stall_ended_at)
            assert past_s <= OVERDUE_S, f"L2: {session.node_id} is lost, unnoticed"
    for _, _, barrier in tables.rounds.values():
        lasts_s = t - barrier.began_at
        assert lasts_s <= barrier.timeout_s + OVERDUE_S, f"S17: a round lasts {lasts_s:.1f} s"
    for run in tables.runs.values():
        check_last_call(tables, run)


def _runs(tables: Tables, only: str | None) -> Iterable[Run]:
    if only is None:
        return tables.runs.values()
    run = tables.runs.get(only)
    return () if run is None else (run,)


def check_effects(tables: Tables, effects: list[Effect], only: str | None = None) -> None:
    """Check that assignments are current (S4, S8) and that no unique id leaks (S20, S22)."""
    check_secrets(tables, effects, only)
    ended: set[int] = set()
    for effect in effects:
        if isinstance(effect, Close):
            assert effect.conn not in ended, "a connection is closed twice"
            ended.add(effect.conn)
        elif isinstance(effect, Send):
            assert effect.conn not in ended, "something is sent on a connection after its end"
        if isinstance(effect, Release):
            assert not isinstance(effect.message, Joined), "S1: one rank for many nodes"
        if not isinstance(effect, Send) or not isinstance(effect.message, Joined):
            continue
        connection = tables.connections.get(effect.conn)
        session = None if connection is None else connection.session
        assert session is not None, "S4: an assignment without a session"
        live = tables.runs[session.run_id].live
        joined = effect.message
        assert live is not None, (
            f"S8: {session.node_id} is assigned to {joined.fence}, which has ended"
        )
        assert live.fence == joined.fence, (
            f"S8: {joined.fence} is assigned while {live.fence} is live"
        )
        rank = live.rank_of.get(session.id)
        assert rank == joined.group_rank, f"S4: {session.node_id} is sent a rank it does not have"


_ByRound = dict[tuple[str, int], Released | Error]
_Kept = dict[str, deque[RoundResult]]
"""The decisions that each barrier keeps, by its name."""


class Monitor:
    """Checks invariants over time, for example that fences grow and generations end once."""

    def __init__(self) -> None:
        self._fences: dict[str, Fence] = {}
        self._digests: dict[tuple[str, Fence], bytes] = {}
        self._ends: dict[tuple[str, Fence], Ended] = {}
        self._decisions: dict[tuple[str, Fence], tuple[_ByRound, _Kept]] = {}
        """By generation: all decisions so far, and those that were kept at the last check."""
        self._attempts: dict[int, int] = {}
        self._members: set[int] = set()
        """Sessions that are, or were, members."""
        self._holders: dict[tuple[str, str], list[bytes]] = {}
        """The incarnations of each node, oldest first."""
        self._places: dict[str, tuple[int, dict[int, int]]] = {}
        """The number and the ranks of each run's last generation."""

    def check(self, tables: Tables, only: str | None = None) -> None:
        check(tables, only)
        attempts, members = self._attempts, self._members
        for session in tables.sessions.values():
            if session.attempt != attempts.get(session.id):
                self._check_attempt(session)
            if session.member is not None and session.id not in members:
                self._check_holder(session)
        for run in _runs(tables, only):
            generation = run.generation
            if generation is None:
                continue
            key = (run.id, generation.fence)
            last = self._fences.setdefault(run.id, generation.fence)
            assert generation.fence >= last, f"S2: fence of {run.id!r} fell from {last}"
            if generation.fence != last or run.id not in self._places:
                self._check_places(run, generation)
            self._drop_places(run)
            self._fences[run.id] = generation.fence
            digest = self._digests.setdefault(key, generation.digest)
            assert digest == generation.digest, f"S3: the table of {key} changed"
            self._check_decisions(run.id, generation)
            if generation.ended is not None:
                if key not in self._ends:
                    _check_end(tables, generation, generation.ended)
                ended = self._ends.setdefault(key, generation.ended)
                assert ended == generation.ended, f"S9: {key} has two reasons for its end"
            else:
                assert key not in self._ends, f"S9: {key} lives again"

    def _check_attempt(self, session: Session) -> None:
        late = session.attempt < self._attempts.get(session.id, session.attempt)
        assert not late, f"S5: {session.node_id}: a late attempt displaced a newer one"
        self._attempts[session.id] = session.attempt

    def _check_holder(self, session: Session) -> None:
        self._members.add(session.id)
        holders = self._holders.setdefault((session.run_id, session.node_id), [])
        if holders[-1:] != [session.incarnation]:
            back = session.incarnation in holders
            assert not back, f"S5: {session.node_id}: a fenced process is back"
            holders.append(session.incarnation)

    def _drop_places(self, run: Run) -> None:
        """A node that leaves and returns is a newcomer, even in the same session."""
        number, ranks = self._places[run.id]
        here = {member.session.id for member in run.members.values()}
        if not ranks.keys() <= here:
            self._places[run.id] = number, {s: rank for s, rank in ranks.items() if s in here}

    def _check_places(self, run: Run, generation: Generation) -> None:
        """Without rank hints, survivors keep their order and newcomers follow by arrival (L8)."""
        number, ranks = self._places.get(run.id, (0, {}))
        self._places[run.id] = (generation.fence.generation, generation.rank_of)
        members = [run.members.get(p.node_id) for p in generation.participants]
        if generation.live and all(m and m.session.seen_since_start for m in members):
            check_new_world(run, generation)
        if run.flaps.holds(generation.formed_at) and generation.fence.generation == number + 1:
            _check_newcomers_needed(run, generation, ranks)
        if (
            run.hints
            or run.formed < 2
            or generation.fence.generation != number + 1
            or None in members
        ):
            return
        stay = [ranks[p.session_id] for p in generation.participants if p.session_id in ranks]
        first = generation.participants[0].session_id
        assert not stay or first in ranks, f"rank 0 of {run.id!r} is a newcomer"
        if any(m.session.domain for m in run.members.values()):
            return  # Domains come before both orders.
        assert stay == sorted(stay), f"survivors of {run.id!r} changed their order: {stay}"
        new = [m.order for m in members if m is not None and m.session.id not in ranks]
        left = [m.order for m in run.joins.values() if m.ready and m.session.id not in ranks]
        assert not new or not left or max(new) < min(left), (
            f"L8: {run.id!r}: a later newcomer got in"
        )

    def _check_decisions(self, run_id: str, generation: Generation) -> None:
        known, looked_at = self._decisions.setdefault((run_id, generation.fence), ({}, {}))
        for barrier in generation.barriers.all():
            if looked_at.get(barrier.name) == barrier.decisions:
                continue
            looked_at[barrier.name] = barrier.decisions.copy()
            for decision in barrier.decisions:
                key = (barrier.name, decision.round)
                first = known.setdefault(key, decision.reply)
                assert first is decision.reply, (
                    f"S14: {run_id} {generation.fence}: {key} has two decisions"
                )


def _check_newcomers_needed(run: Run, generation: Generation, before: dict[int, int]) -> None:
    """A world that formed during a hold has newcomers only if the survivors were too few."""
    survivors = len(generation.rank_of.keys() & before.keys())
    sizes = Counter(p.domain for p in generation.participants if p.session_id in before).values()
    policy = run.policy
    if generation.live and policy and seats(policy, sum(n - n % policy.node_unit for n in sizes)):
        assert survivors == len(generation.rank_of), f"L11: {run.id!r} took in a held newcomer"


def _check_end(tables: Tables, generation: Generation, ended: Ended) -> None:
    """Check that the node named in the reason could have ended the generation."""
    who = ended.node_id
    ends = [p.session_id for p in generation.participants if p.node_id == who]
    if ended.kind in ("scale_up", "rejoined"):
        assert ends, f"S12: {generation.fence} was ended by {who}, who is not in it"
    if ended.kind in ("lost", "replaced"):
        gone = not any(session_id in tables.sessions for session_id in ends)
        assert gone, (
            f"S9: {generation.fence} ended because {who} was {ended.kind}, who is still there"
        )


def _check_sessions(tables: Tables, only: str | None) -> int:
    """Return the number of parked requests."""
    connections, sessions = tables.connections, tables.sessions
    for connection in connections.values():
        session = connection.session
        if session is not None and (only is None or session.run_id == only):
            assert session.connection is connection, "S6: a stale connection holds a session"
            assert sessions.get(session.id) is session, "a connection of a removed session"
    parked = 0
    for session in sessions.values():
        if only is not None and session.run_id != only:
            continue
        parked += len(session.parked)
        held = session.connection
        agree = (held is None) == (session.dropped_at is not None)
        assert agree or tables.shutting_down, "suspicion and connection disagree"
        spared = held is not None and session.recover_until > tables.t
        assert not spared, f"L2: {session.node_id} is back and keeps its time to recover"
        assert held is None or held.id in connections, "a session on a closed connection"
    for (run_id, node_id), session in tables.nodes.items():
        right = session.run_id == run_id and session.node_id == node_id
        assert right, "S5: the node index is wrong"
        assert sessions.get(session.id) is session, "S5: a removed session is indexed"
    return parked


def _over_at(tables: Tables, session: Session) -> float:
    """Return the time by which a silent session must have expired (L2)."""
    heard = max(session.heard_at, session.stored_again_at) + session.lease_s
    if session.dropped_at is None:
        return max(heard, tables.crowded_until)
    run = tables.runs.get(session.run_id)
    own_ms = run and run.policy and run.policy.reconnect_grace_ms
    base_s = max(tables.settings.reconnect_grace_s, min((own_ms or 0) / 1000, session.lease_s))
    grace = max(session.dropped_at, tables.accepting.caught_up_at) + base_s
    grace += min(RETURN_ROUND_TRIPS * session.round_trip_s, session.lease_s)
    return max(heard, grace, session.recover_until)


def _check_rounds(tables: Tables, only: str | None) -> int:
    """Return the number of arrivals in open rounds."""
    sessions, waiting = tables.sessions, 0
    for serial, (run, generation, barrier) in tables.rounds.items():
        if only is not None and run.id != only:
            continue
        terms, arrivals = barrier.terms, barrier.arrivals
        waiting += len(arrivals)
        assert barrier.serial == serial, "L5: a barrier round with another's deadline"
        assert terms is not None, "an open barrier round without terms"
        assert arrivals, "an open barrier round without arrivals"
        assert len(arrivals) < terms.needed, "S13: a complete round is still open"
        assert generation is None or generation.usable, "S11: a barrier round of a dead generation"
        if generation is not None and generation.finished and terms.of == "nodes":
            done = any(terms.includes(generation.rank_of[one]) for one in generation.finished)
            assert not done, "S9: a round waits for a node whose work is done"
        nodes = None if generation is None or terms.of != "nodes" else generation.rank_of
        for member, arrival in arrivals.items():
            session = arrival.session
            here = sessions.get(session.id) is session
            assert here, "S13: an arrival of a removed session"
            assert arrival.request_id in session.parked, "L3: an arrival that is not parked"
            assert terms.includes(member), "S16: a non-member is counted"
            if nodes is not None:
                assert nodes[session.id] == member, "S13: counted under another rank"
        assert run.id in tables.runs, "a barrier round of a forgotten run"
        number = barrier.round - len(barrier.decisions)
        for decision in barrier.decisions:
            assert decision.round == number, "S15: rounds are not numbered one by one"
            number += 1
    return waiting


def _waits_of(run: Run) -> int:
    """Count the waiting requests of a run, except for arrivals at barriers."""
    waits = len(run.joins) + len(run.kv.waiters())
    if run.generation is not None:
        waits += len(run.generation.unanswered)
        waits += len(run.generation.kv.waiters()) + len(run.generation.communicators.waiters())
    return waits


def _check_stores(tables: Tables) -> None:
    for listener, store in tables.stores.items():
        assert store.listener == listener, "a store under another number"
        if store.listener == SHARED:
            assert store.clients, "a store at the main port without clients"
            continue
        run = tables.runs.get(store.run_id)
        if store.stage is StoreStage.CLOSING:
            assert store.clients, "a closing store without clients"
        elif store.fence is None:
            assert run is not None, "a waiting store without its run"
            assert run.store is store, "a store waits for a generation that is not forming"
        else:
            live = None if run is None else run.live
            assert live is not None, f"S11: the store of {store.fence} takes clients after its end"
            assert live.store is store, f"S11: the store of {store.fence} is not its own"
    for conn, client in tables.store_clients.items():
        assert client.store.clients.get(conn) is client, "a client that its store does not know"
        assert tables.stores.get(client.store.listener) is client.store, "a client without a store"
