"""Arrivals at barriers, and the ways in which a round ends.

A barrier is for the nodes of a generation, for its workers, or for a count of arbitrary clients of
a run, such as shell scripts. A round has one result for all members: it is released, times out,
loses a member, or fails because the members disagree on its terms. A refused arrival changes
nothing for the others. When a generation ends, `waits` fails its open rounds.
"""

import re
from functools import lru_cache
from itertools import chain, groupby

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import PRINTABLE, AnyReply, Barrier, Error, Released
from rdzv_server.core.rules import waits, words
from rdzv_server.core.state.barriers import Arrival, BarrierRounds, Barriers, RoundResult, Terms
from rdzv_server.core.state.quotas import has_content
from rdzv_server.core.state.records import OF_GENERATION, OF_RUN
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Run
from rdzv_server.core.state.sessions import Role, Session
from rdzv_server.core.state.tables import Tables

_PRINTABLE = re.compile(PRINTABLE)

REPLIES_MOVED_PER_STEP = 4_096
"""An evicted decision leaves a record for each arrival that has not acknowledged it. A step evicts
no further decision after this many, since other runs wait for its commit.
"""


def arrive(tables: Tables, session: Session, request_id: int, ask: Barrier) -> AnyReply | None:
    """Handle an arrival. Returns None if the decision on the open round answers it."""
    session.account.check_room_for_reply(session.run_id)
    run, generation, terms, member = _resolve(tables, session, ask)
    barrier = _barriers(run, generation).find(ask.name) or _new(tables, run, generation, ask.name)
    if terms.of != "count":
        known = _known_decision(barrier, member, ask.round)
        if known is not None:
            tables.save("barrier", run.id, _scope_of(generation), barrier.name)
            _trim_history(tables, run, generation, barrier)
            return known
    elif ask.round not in (None, barrier.round):
        raise _bad_round(barrier, ask.round)
    else:
        _reset_if_abandoned(tables, barrier)
    if opens := not barrier.arrivals:  # The first arrival sets the terms and the timeout for all.
        barrier.terms, barrier.began_at = terms, tables.t
        barrier.timeout_s = ask.timeout_ms / 1000
    arrival = Arrival(member, session, request_id, ask.payload, ask.vote)
    try:
        _enter(tables, run, generation, barrier, arrival)
    except Refused:
        if not barrier.arrivals:
            barrier.terms = None
        raise
    if barrier.terms is not terms and barrier.terms != terms:
        who = caller_name(session, member, terms)
        text = f"{title(barrier)}: {who} expects {terms}, but the others expect {barrier.terms}"
        _fail(tables, barrier, ErrorCode.BARRIER_MISMATCH, text)
    elif generation is not None and generation.finished and opens:
        _break_if_finished(tables, generation, barrier)
    elif generation is None and barrier.complete:
        _withdraw_disconnected(barrier)
    if barrier.complete:
        _decide(tables, barrier, _release(barrier))
    if opens or not barrier.arrivals:
        _trim_history(tables, run, generation, barrier)
    return None


def expire_round(tables: Tables, serial: int) -> None:
    """Fail a round that has timed out, and name the missing members."""
    place = tables.rounds.get(serial)
    if place is None:
        return
    run, generation, barrier = place
    terms = barrier.terms
    assert terms is not None, "a deadline for a round that is not open"
    tables.cleaned_up += len(barrier.arrivals) + len(terms.members or ())
    text = (
        f"{title(barrier)}: {len(barrier.arrivals)} of {terms.needed} arrived within "
        f"{words.seconds(tables.t - barrier.began_at)}."
    )
    if terms.of == "count":
        text += f" Here: {words.names([words.node(a.session) for a in barrier.arrivals.values()])}."
    else:
        missing = describe(tables, run, generation, barrier)
        text += f" Missing: {missing}."
    _fail(tables, barrier, ErrorCode.BARRIER_TIMEOUT, text)
    _trim_history(tables, run, generation, barrier)


def withdraw_session(tables: Tables, run: Run, session: Session, why: str) -> None:
    """Withdraw an ended session from `count` rounds, and break other rounds that it is in."""
    tables.note_search(len(run.barriers))
    for barrier in run.barriers.waiting():
        if session.id in barrier.arrivals:
            barrier.withdraw(session.id)
            if not barrier.arrivals:
                tables.close_round(barrier)
                barrier.take()
    generation = run.generation
    if generation is None or not session.parked:
        return
    member = generation.rank_of.get(session.id, session.rank)
    broken = []
    tables.note_search(len(generation.barriers))
    for barrier in generation.barriers.waiting():
        arrival = barrier.arrivals.get(member)
        if arrival is not None and arrival.session is session and barrier.terms is not None:
            who = caller_name(session, arrival.member, barrier.terms)
            text = f"{title(barrier)}: {who} was lost: {why}"
            _fail(tables, barrier, ErrorCode.BARRIER_BROKEN, text)
            broken.append(barrier)
    _trim_history(tables, run, generation, *broken)


def node_finished(tables: Tables, run: Run, generation: Generation, rank: int | None) -> None:
    """Break the rounds that need a node that has just finished."""
    waiting = generation.barriers.waiting()
    for barrier in waiting:
        terms = barrier.terms
        if rank is not None and terms is not None and terms.of == "nodes" and terms.includes(rank):
            _break(tables, generation, barrier, rank)
    _trim_history(tables, run, generation, *waiting)


# --- arrivals -----------------------------------------------------------------------------------


def _resolve(
    tables: Tables, session: Session, ask: Barrier
) -> tuple[Run, Generation | None, Terms, int]:
    """Validate an arrival and return its run, generation, terms and member number."""
    if ask.of == "count":
        if ask.fence is not None or ask.members or not ask.count:
            raise Refused(
                ErrorCode.MALFORMED,
                "a count barrier needs a count, and takes no fence or members",
            )
        return tables.use_run(session.run_id), None, Terms("count", ask.count), session.id
    if ask.fence is None:
        raise Refused(ErrorCode.MALFORMED, f"a barrier of {ask.of} needs a generation")
    run, generation = waits.generation_of(tables, session, ask.fence)
    of_nodes = ask.of == "nodes"
    if session.role is not (Role.NODE if of_nodes else Role.WORKER):
        raise Refused(
            ErrorCode.NOT_A_MEMBER,
            f"a {session.role.value} cannot take part in a barrier of {ask.of}",
        )
    member = generation.rank_of[session.id] if of_nodes else session.rank
    world = len(generation.participants) if of_nodes else ask.count
    if ask.members:
        if of_nodes and max(ask.members) >= world:
            raise Refused(
                ErrorCode.MALFORMED,
                f"group rank {max(ask.members)} is outside the world of {world}",
                f"Give `members` only group ranks from 0 to {world - 1}. They count nodes.",
            )
        members = tuple(rank for rank, _ in groupby(sorted(ask.members)))
        terms = Terms(ask.of, len(members), members)
    elif world:
        terms = _all_of(ask.of, world)
    else:
        raise Refused(ErrorCode.MALFORMED, "a barrier of workers needs their count or their ranks")
    if not terms.includes(member):
        where, who = _scope_name(run, generation), caller_name(session, member, terms)
        text = f"barrier {ask.name!r} of {where}: {who} is not one of {terms}"
        raise Refused(ErrorCode.NOT_A_MEMBER, text)
    return run, generation, terms, member


@lru_cache(maxsize=256)
def _all_of(of: str, needed: int) -> Terms:
    """Return shared terms for the common case, so that arrivals can compare them by identity."""
    return Terms(of, needed)


def _known_decision(barrier: BarrierRounds, member: int, number: int | None) -> AnyReply | None:
    """The recorded decision if the caller's round is over, or None if it is the open one."""
    if number is None:
        decision = barrier.owed(member)
        if decision is None:
            return None
    elif number == barrier.round:
        return None
    else:
        decision = barrier.decision(number)
        if decision is None or not decision.terms.includes(member):
            raise _bad_round(barrier, number)
    barrier.note_had((member,), max(barrier.had.get(str(member), 0), decision.round))
    return decision.reply


def _barriers(run: Run, generation: Generation | None) -> Barriers:
    return run.barriers if generation is None else generation.barriers


def _new(tables: Tables, run: Run, generation: Generation | None, name: str) -> BarrierRounds:
    if not _PRINTABLE.match(name):
        raise Refused(ErrorCode.MALFORMED, f"control characters in the name of a barrier: {name!r}")
    barrier = BarrierRounds(name, _scope_name(run, generation))
    gone = _barriers(run, generation).make_room(barrier.where)
    _barriers(run, generation).add(barrier)
    scope = _scope_of(generation)
    tables.save("barrier", run.id, scope, name)
    if gone is not None:
        tables.save("barrier", run.id, scope, gone.name)
        for decision in gone.decisions:
            _evicted(tables, run, scope, gone.name, decision)
    return barrier


def _trim_history(
    tables: Tables, run: Run, generation: Generation | None, *changed: BarrierRounds
) -> None:
    """Evict what one step allows. The next rounds of these barriers evict the rest."""
    scope, moved = _scope_of(generation), 0
    for barrier, decision in chain.from_iterable(map(_barriers(run, generation).trim, changed)):
        tables.save("barrier", run.id, scope, barrier.name)
        moved += _evicted(tables, run, scope, barrier.name, decision)
        if moved >= REPLIES_MOVED_PER_STEP:
            return


def _evicted(tables: Tables, run: Run, scope: int, name: str, decision: RoundResult) -> int:
    """Move a decision's record to the sessions that may still retry, and return their number."""
    moved = 0
    tables.save("decision", run.id, scope, name, decision.round)
    tables.cleaned_up += len(decision.answered)
    for session_id, request_id in decision.answered:
        session = tables.sessions.get(session_id)
        if session is None or request_id not in session.transient:
            continue
        # A client may have used the id again, for a large reply. An error may have lost its text.
        reply = session.replies.get(request_id)
        if reply is decision.reply or (type(reply) is Error and not has_content(reply)):
            session.transient.discard(request_id)
            tables.save("reply", session_id, request_id)
            moved += 1
    return moved


def _scope_of(generation: Generation | None) -> int:
    return OF_RUN if generation is None else OF_GENERATION


def _enter(
    tables: Tables,
    run: Run,
    generation: Generation | None,
    barrier: BarrierRounds,
    arrival: Arrival,
) -> None:
    """Park an arrival in the open round, or refuse it without changing anything."""
    if barrier.arrivals and barrier.terms and not barrier.terms.includes(arrival.member):
        text = f"{title(barrier)}: {words.node(arrival.session)} is not one of {barrier.terms}"
        raise Refused(ErrorCode.NOT_A_MEMBER, text)
    old = barrier.arrivals.get(arrival.member)
    if old is not None and old.session is not arrival.session and not old.session.suspect:
        raise Refused(
            ErrorCode.DUPLICATE_RANK,
            f"{title(barrier)}: rank {arrival.member} has already arrived from another process on "
            f"{words.node(old.session)}",
        )
    grown = len(arrival.payload or b"")
    if old is not None:
        grown -= len(old.payload or b"")
    if barrier.payload_bytes + grown > limits.BARRIER_PAYLOADS_BYTES_MAX:
        raise Refused(
            ErrorCode.LIMIT_EXCEEDED,
            f"{title(barrier)}: the payloads together would exceed "
            f"{limits.BARRIER_PAYLOADS_BYTES_MAX} bytes",
        )
    if barrier.usage.open_bytes + grown >= limits.BARRIER_OPEN_BYTES_MAX:
        raise Refused(
            ErrorCode.LIMIT_EXCEEDED,
            f"{title(barrier)}: the open rounds would take more than "
            f"{limits.BARRIER_OPEN_BYTES_MAX} bytes of the server's memory",
            "Use fewer barriers at a time, or smaller payloads.",
        )
    waits.park(arrival.session, arrival.request_id, Barrier)
    if old is not None:
        refusal = Refused(ErrorCode.SUPERSEDED, "a newer arrival of this member took its place")
        tables.answer(old.session, old.request_id, refusal.reply(), keep=True)
    barrier.enter(arrival)
    if len(barrier.arrivals) == 1 and old is None:
        tables.open_round(run, generation, barrier)


# --- how a round ends ---------------------------------------------------------------------------


def _reset_if_abandoned(tables: Tables, barrier: BarrierRounds) -> None:
    """Empty a count round with no connected client, so that a retry gets its own deadline."""
    if barrier.arrivals and all(a.session.suspect for a in barrier.arrivals.values()):
        _withdraw_disconnected(barrier)
        tables.close_round(barrier)
        barrier.take()


def _withdraw_disconnected(barrier: BarrierRounds) -> None:
    """Do not count clients that may be dead, or a retried command would meet its own last try.

    A client that resumes sends its unanswered request again, and so arrives again.
    """
    for arrival in [a for a in barrier.arrivals.values() if a.session.suspect]:
        barrier.withdraw(arrival.member)
        arrival.session.unpark(arrival.request_id)


def _release(barrier: BarrierRounds) -> Released:
    terms = barrier.terms
    assert terms is not None, "a release of a round that is not open"
    arrivals = barrier.arrivals.values()
    if terms.members is None and all(a.payload is None and a.vote is None for a in arrivals):
        return Released(round=barrier.round)
    order = list(terms.ranks()) or list(barrier.arrivals)
    here = [barrier.arrivals[member] for member in order]
    votes = [arrival.vote for arrival in here]
    names = list(range(len(order))) if terms.of == "count" else order
    voted = any(vote is not None for vote in votes)
    return Released(
        round=barrier.round,
        members=order if terms.members is not None else [],
        payloads=[a.payload for a in here] if any(a.payload is not None for a in here) else [],
        committed=all(votes) if voted else None,
        against=[i for i, vote in zip(names, votes, strict=True) if not vote] if voted else [],
    )


def _fail(tables: Tables, barrier: BarrierRounds, code: ErrorCode, text: str) -> None:
    run, generation, _ = tables.rounds[barrier.serial]
    tables.report(
        "barrier_failed", level="warning", run=run.id,
        fence=None if generation is None else generation.fence, barrier=barrier.name,
        round=barrier.round, code=code.name, reason=text,
    )  # fmt: skip
    _decide(tables, barrier, Refused(code, text[: limits.TEXT_CHARS_MAX]).reply())


def _decide(tables: Tables, barrier: BarrierRounds, reply: Released | Error) -> None:
    """Answer all arrivals, and keep the decision for late members."""
    run, generation, _ = tables.rounds[barrier.serial]
    if isinstance(reply, Released):
        tables.totals.rounds_released += 1
    else:
        tables.totals.rounds_failed += 1
    tables.close_round(barrier)
    arrivals = barrier.decide(reply)
    _barriers(run, generation).used(barrier)
    scope = _scope_of(generation)
    tables.save("barrier", run.id, scope, barrier.name)
    tables.save("decision", run.id, scope, barrier.name, barrier.round - 1)
    tables.release([(a.session, a.request_id) for a in arrivals], reply, keep=True)


def _break_if_finished(tables: Tables, generation: Generation, barrier: BarrierRounds) -> None:
    """Check a new round. From then on, `node_finished` checks each node that finishes."""
    terms = barrier.terms
    if terms is None or terms.of != "nodes":
        return
    ranks = (generation.rank_of[session_id] for session_id in generation.finished)
    if (rank := next(filter(terms.includes, ranks), None)) is not None:
        _break(tables, generation, barrier, rank)


def _break(tables: Tables, generation: Generation, barrier: BarrierRounds, rank: int) -> None:
    gone = words.node(generation.participants[rank], rank)
    text = f"{title(barrier)}: {gone} has finished its work and will not come"
    _fail(tables, barrier, ErrorCode.BARRIER_BROKEN, text)


# --- messages -----------------------------------------------------------------------------------


def _scope_name(run: Run, generation: Generation | None) -> str:
    return words.place(run.id, None if generation is None else generation.fence)


def title(barrier: BarrierRounds) -> str:
    return f"barrier {barrier.name!r} of {barrier.where}, round {barrier.round}"


def caller_name(session: Session, member: int, terms: Terms) -> str:
    if terms.of == "workers":
        return f"rank {member} on {words.node(session)}"
    return words.node(session, member if terms.of == "nodes" else None)


def describe(
    tables: Tables, run: Run, generation: Generation | None, barrier: BarrierRounds
) -> str:
    """List the missing members and when the server last heard from them."""
    terms = barrier.terms
    assert terms is not None, "a description of a round that is not open"
    shown = []
    for rank in barrier.missing(words.NAMES_SHOWN_MAX):
        name, state = member_name(tables, run, generation, terms.of, rank)
        shown.append(f"{name}, {state}")
    more = terms.needed - len(barrier.arrivals) - len(shown)
    return "; ".join(shown) + (f"; and {more} more" if more > 0 else "")


def member_name(
    tables: Tables, run: Run, generation: Generation | None, of: str, rank: int
) -> tuple[str, str]:
    """Return the name and the state of a member."""
    session: Session | None = None
    if generation is not None and of == "nodes":
        participant = generation.participants[rank]
        name = words.node(participant, rank)
        session = tables.sessions.get(participant.session_id)
    else:
        fence = None if generation is None else generation.fence
        session = run.worker(rank, fence)
        name = f"rank {rank}" if session is None else f"rank {rank} on {words.node(session)}"
    if session is None:
        return name, "not connected to the server"
    state = "connection lost" if session.suspect else "alive"
    return name, f"{state}, {words.heard(session, tables.t)}"


def _bad_round(barrier: BarrierRounds, number: int | None) -> Refused:
    kept = barrier.decisions[0].round if barrier.decisions else barrier.round
    return Refused(
        ErrorCode.BAD_ROUND,
        f"barrier {barrier.name!r} of {barrier.where}: round {number} is neither the open one "
        f"({barrier.round}) nor a remembered one (these start at {kept})",
    )


def missing_names(
    tables: Tables, run: Run, generation: Generation | None, barrier: BarrierRounds
) -> list[str]:
    """Name the first members that are missing from the open round."""
    of = "count" if barrier.terms is None else barrier.terms.of
    missing = barrier.missing(words.NAMES_SHOWN_MAX)
    return [member_name(tables, run, generation, of, rank)[0] for rank in missing]
