"""Rules that keys, barriers and NCCL ids share: checking the fence, and parking a request.

A parked request is an entry in a table and an id in `Session.parked`. It ends when its condition is
met, its deadline passes, its generation ends or its session ends.
"""

from msgspec.structs import replace

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import AnyRequest, Error, Fence, Join
from rdzv_server.core.events import Send
from rdzv_server.core.state.keys import Waiter
from rdzv_server.core.state.records import OF_GENERATION
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Phase, Run, keys_of_values
from rdzv_server.core.state.sessions import Role, Session
from rdzv_server.core.state.tables import Tables


def usable_generation(run: Run, fence: Fence) -> Generation:
    """Return the generation that the fence names, or refuse if it no longer answers requests."""
    generation = run.generation
    if generation is None or generation.fence != fence or not generation.usable:
        raise Refused(ErrorCode.STALE_GENERATION, stale_text(run, fence))
    return generation


def generation_of(tables: Tables, session: Session, fence: Fence) -> tuple[Run, Generation]:
    """Return the run and generation of a request, or refuse if the session is not part of them."""
    run = tables.runs.get(session.run_id)
    if run is None:
        raise Refused(ErrorCode.STALE_GENERATION, f"run {session.run_id!r} is over")
    generation = run.generation
    if generation is None or generation.ended is not None or generation.fence != fence:
        generation = usable_generation(run, fence)
    if session.id not in generation.rank_of and not (
        session.role is Role.WORKER and session.fence == fence
    ):
        raise Refused(
            ErrorCode.NOT_A_MEMBER,
            f"node {session.node_id!r} is not in generation {fence} of run {run.id!r}",
        )
    return run, generation


def park(session: Session, request_id: int, kind: type[AnyRequest]) -> None:
    """Mark a new request as waiting. A retry never gets here; see `check_retry`."""
    if len(session.parked) >= limits.PARKED_PER_SESSION_MAX:
        raise Refused(
            ErrorCode.LIMIT_EXCEEDED,
            f"this session already has {limits.PARKED_PER_SESSION_MAX} waiting requests",
        )
    if session.parked and session.account.parked >= limits.PARKED_PER_RUN_MAX:
        raise Refused(
            ErrorCode.LIMIT_EXCEEDED,
            f"run {session.run_id!r} already has {limits.PARKED_PER_RUN_MAX} waiting requests",
            "Let each process wait for fewer keys, barriers or ids at a time.",
        )
    session.park(request_id, kind)


def check_retry(
    tables: Tables, conn: int, session: Session, request_id: int, message: AnyRequest
) -> None:
    """Keep a parked request when it is retried, and refuse a different request that reuses its id.

    The refusal bypasses `Tables.answer`, which would unpark the original request.
    """
    kind = session.parked[request_id]
    if type(message) is not kind:
        text = f"request id {request_id} belongs to a {kind.op} that is still waiting"
        tables.effects.append(Send(conn, request_id, Refused(ErrorCode.MALFORMED, text).reply()))
    elif isinstance(message, Join) and (member := session.member) and member.join is not None:
        member.join.address = message.address  # The node may have reconnected from another one.
        if member.deferred is not None:
            member.deferred = replace(member.deferred, address=message.address)


def fail_for_generation(tables: Tables, run: Run, generation: Generation) -> None:
    """Fail the key waits and barriers of a generation that has ended, and delete its keys."""
    refusal = Refused(ErrorCode.STALE_GENERATION, stale_text(run, generation.fence)).reply()
    waiting = []
    for session_id, request_id in generation.kv.waiters():
        generation.kv.drop(Waiter(session_id, request_id))
        session = tables.sessions.get(session_id)
        if session is not None:
            waiting.append((session, request_id))
    tables.release(waiting, refusal, keep=False)
    for barrier in generation.barriers.waiting():
        tables.close_round(barrier)
        waiting = [(a.session, a.request_id) for a in barrier.take()]
        tables.release(waiting, refusal, keep=True)
        tables.save("barrier", run.id, OF_GENERATION, barrier.name)
    tables.save_all(keys_of_values(run.id, OF_GENERATION, generation.kv))
    generation.kv.clear()


def fail_for_session(tables: Tables, session: Session, answer: Error) -> None:
    """Fail a session's parked requests. Withdraw it from barriers and communicators first."""
    run = tables.runs.get(session.run_id)
    for request_id in list(session.parked):
        if run is not None:
            run.kv.drop(Waiter(session.id, request_id))
            if run.generation is not None:
                run.generation.kv.drop(Waiter(session.id, request_id))
                run.generation.communicators.drop(Waiter(session.id, request_id))
        tables.answer(session, request_id, answer, keep=False)


def stale_text(run: Run, fence: Fence) -> str:
    """Explain why a fence is stale."""
    generation = run.generation
    if generation is None or (run.phase is Phase.ENDED and not run.members):
        return f"generation {fence} of run {run.id!r} is over"
    if generation.fence == fence and generation.ended is not None:
        return f"generation {fence} of run {run.id!r} ended: {generation.ended.reason}"
    return f"generation {fence} of run {run.id!r} is over; the latest is {generation.fence}"
