"""Mutants of barriers."""

from typing import Any

from msgspec.structs import replace

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Error, Released
from rdzv_server.core import coordinator
from rdzv_server.core.rules import barriers, waits
from rdzv_server.core.state.barriers import Arrival, BarrierRounds, Terms
from rdzv_server.core.state.keys import Waiter
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Run
from rdzv_server.core.state.tables import Tables
from tests.mutants.mutant import Patch, mutant


def _release_of_those_here(barrier: BarrierRounds) -> Released:
    here = barrier.arrivals
    ranks = [] if barrier.terms is None else list(barrier.terms.ranks())
    return Released(
        round=barrier.round,
        payloads=[here[rank].payload if rank in here else None for rank in ranks],
    )


@mutant("S13", seed=1)
def arrival_counted_twice(patch: Patch) -> None:
    """A repeated arrival of one member counts as another one's."""
    enter, twice = BarrierRounds.enter, set()
    request = coordinator.Coordinator.request

    def entering(barrier: BarrierRounds, arrival: Arrival) -> None:
        if arrival.member in barrier.arrivals:
            twice.add((id(barrier), barrier.round))
        enter(barrier, arrival)

    def complete(barrier: BarrierRounds) -> bool:
        extra = (id(barrier), barrier.round) in twice
        return barrier.terms is not None and len(barrier.arrivals) + extra >= barrier.terms.needed

    def unguarded(core: Any, conn: int, request_id: int, message: Any, *more: Any) -> Any:
        connection = core.tables.connections.get(conn)
        session = None if connection is None else connection.session
        if session is not None and message.op == "barrier":
            session.unpark(request_id)
        return request(core, conn, request_id, message, *more)

    patch(BarrierRounds, "enter", entering)
    patch(BarrierRounds, "complete", property(complete))
    patch(barriers, "_release", _release_of_those_here)
    patch(coordinator.Coordinator, "request", unguarded)


@mutant("S13", seed=0)
def released_early(patch: Patch) -> None:
    """A round is released with one member too few."""

    def complete(barrier: BarrierRounds) -> bool:
        terms = barrier.terms
        return terms is not None and len(barrier.arrivals) >= max(1, terms.needed - 1)

    patch(BarrierRounds, "complete", property(complete))
    patch(barriers, "_release", _release_of_those_here)


@mutant("S17", seed=1)
def decision_not_kept(patch: Patch) -> None:
    """A member that arrives after a round has failed opens the next one alone."""
    decide = BarrierRounds.decide

    def deciding(barrier: BarrierRounds, reply: Released | Error) -> list[Arrival]:
        arrivals = decide(barrier, reply)
        barrier.forget_oldest()
        return arrivals

    patch(BarrierRounds, "decide", deciding)


@mutant("S14", seed=1)
def decisions_mixed(patch: Patch) -> None:
    """The last member to come is released from a round that failed for the others."""
    decide = barriers._decide

    def deciding(tables: Tables, barrier: BarrierRounds, reply: Released | Error) -> None:
        if isinstance(reply, Error) and len(barrier.arrivals) > 1:
            *_, lucky = barrier.arrivals.values()
            barrier.withdraw(lucky.member)
            tables.release(
                [(lucky.session, lucky.request_id)], _release_of_those_here(barrier), keep=True
            )
        decide(tables, barrier, reply)

    patch(barriers, "_decide", deciding)


@mutant("S15", seed=1)
def round_skipped(patch: Patch) -> None:
    """A failure counts as two rounds."""
    decide = BarrierRounds.decide

    def deciding(barrier: BarrierRounds, reply: Released | Error) -> list[Arrival]:
        arrivals = decide(barrier, reply)
        barrier.round += isinstance(reply, Error)
        return arrivals

    patch(BarrierRounds, "decide", deciding)


@mutant("S17", seed=11)
def barrier_timeout_restarts(patch: Patch) -> None:
    """Each arrival restarts the timeout of its round."""
    enter = barriers._enter

    def entering(
        tables: Tables,
        run: Run,
        generation: Generation | None,
        barrier: BarrierRounds,
        arrival: Any,
    ) -> None:
        enter(tables, run, generation, barrier, arrival)
        tables.deadlines.set(("round", barrier.serial, 0), tables.t + barrier.timeout_s)

    patch(barriers, "_enter", entering)


@mutant("L5", seed=11)
def no_deadline(patch: Patch) -> None:
    """A round has no time limit."""
    patch(barriers, "expire_round", lambda tables, serial: None)


@mutant("S9", seed=0)
def lost_member_fails_no_round(patch: Patch) -> None:
    """The rounds of a generation that ended go on."""

    def over(tables: Tables, run: Run, generation: Generation) -> None:
        text = waits.stale_text(run, generation.fence)
        refusal = Refused(ErrorCode.STALE_GENERATION, text).reply()
        for session_id, request_id in generation.kv.waiters():
            generation.kv.drop(Waiter(session_id, request_id))
            session = tables.sessions.get(session_id)
            if session is not None:
                tables.answer(session, request_id, refusal, keep=False)
        generation.kv.clear()

    patch(waits, "fail_for_generation", over)


@mutant("S9", seed=1)
def finished_member_fails_no_round(patch: Patch) -> None:
    """A round waits for a node whose work is done."""
    patch(barriers, "_break", lambda tables, generation, barrier, rank: None)


@mutant("S16", seed=0)
def stranger_counts(patch: Patch) -> None:
    """A round counts a node that is not one of its members."""
    patch(Terms, "includes", lambda terms, member: True)


@mutant("S25", seed=0)
def decisions_escape_quota(patch: Patch) -> None:
    """Kept decisions count against no quota."""
    patch(BarrierRounds, "keep", lambda barrier, decision: barrier.decisions.append(decision))


@mutant("S13", scenario="barrier_twice")
def barrier_counts_a_member_twice(patch: Patch) -> None:
    """A member's second call takes the place of a missing member."""
    enter = BarrierRounds.enter

    def entering(barrier: BarrierRounds, arrival: Arrival) -> None:
        again = arrival.member in barrier.arrivals
        enter(barrier, arrival)
        for rank in barrier.missing(again):
            barrier.arrivals[rank] = arrival

    patch(BarrierRounds, "enter", entering)


@mutant("S17", scenario="barrier_timeout")
def missed_decision_not_sent(patch: Patch) -> None:
    """A late member does not get the decision that it missed."""
    patch(BarrierRounds, "owed", lambda *_: None)


@mutant("S14", scenario="barrier_vote")
def one_vote_is_enough(patch: Patch) -> None:
    """A round commits if any member votes yes."""
    release = barriers._release

    def releasing(barrier: BarrierRounds) -> Released:
        reply = release(barrier)
        if reply.committed is False and any(a.vote for a in barrier.arrivals.values()):
            return replace(reply, committed=True, against=[])
        return reply

    patch(barriers, "_release", releasing)
