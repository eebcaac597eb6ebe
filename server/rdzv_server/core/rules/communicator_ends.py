"""The ways in which an attempt at a communicator fails, and the messages that explain it.

NCCL cannot notice that a rank is not coming, so its root and the other ranks wait forever. The
server therefore reports every failure at once to all ranks that hold an id or wait for one.
"""

from collections.abc import Sequence
from itertools import islice

from rdzv_proto.bounds import cut
from rdzv_proto.errors import ErrorCode
from rdzv_proto.limits import NAME_CHARS_MAX, TEXT_CHARS_MAX
from rdzv_proto.messages import CommunicatorStatus, Error, NcclIds, NcclRevoked
from rdzv_server.core.rules import words
from rdzv_server.core.state.communicators import Attempt, AttemptState, IdWait
from rdzv_server.core.state.keys import Waiter
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Run
from rdzv_server.core.state.sessions import Role, Session
from rdzv_server.core.state.tables import Tables

SHOWN_MAX = 256
"""A status reply lists at most this many communicators, the active ones first."""

RANKS_COMPARED_MAX = 32
"""The process of an absent minter is guessed from this many ranks. Every waiting rank gets that
guess when it times out, so comparing all of them would take quadratic time.
"""

CLEANUPS_PER_MINTER = 16
"""A minter in a timeout's error counts as this many in `Tables.cleaned_up`. Describing one takes up
to 40 µs, so a tick spends 5 ms on them.
"""

RESENT_MAX = 32
"""Repeating this many revocations costs about as much as a hello. A process rarely creates more
than a few communicators at a time.
"""

REASON_CHARS_SHARED, REASON_CHARS_MIN = 64 << 10, 64
"""Each failed attempt stores its reason, and all runs wait for that commit. So attempts that fail
together share this many characters. Up to 64 get the longest text in full.
"""


def save(tables: Tables, run_id: str, generation: Generation) -> None:
    """Mark the records of the parts that have changed."""
    changed = generation.communicators.changed
    tables.save_all((kind, run_id, *rest) for kind, *rest in changed)
    changed.clear()


def expire_wait(tables: Tables, session: Session, request_id: int) -> bool:
    """Fail a wait for ids that has timed out. Returns False if the request is not such a wait."""
    run = tables.runs.get(session.run_id)
    generation = None if run is None else run.generation
    dropped = (
        None
        if generation is None
        else generation.communicators.drop(Waiter(session.id, request_id))
    )
    if run is None or generation is None or dropped is None:
        return False
    attempt, wait = dropped
    tables.cleaned_up += CLEANUPS_PER_MINTER * min(attempt.shape.n_ids, words.NAMES_SHOWN_MAX)
    refusal = timeout_error(tables, run, generation, attempt, wait)
    tables.answer(session, request_id, refusal.reply(), keep=False)
    return True


def expire_attempt(tables: Tables, run: Run, serial: int) -> None:
    """Fail an attempt whose ranks did not all become ready in time."""
    generation = run.generation
    attempt = None if generation is None else generation.communicators.by_serial(serial)
    if generation is None or attempt is None or attempt.state is not AttemptState.PUBLISHED:
        return
    tables.cleaned_up += len(attempt.ranks)
    text = f"not all ranks were ready within {words.seconds(attempt.init_timeout_s)}; "
    fail(tables, run, generation, attempt, ErrorCode.ID_TIMEOUT, text + _progress(attempt))


def session_gone(tables: Tables, run: Run, session: Session, why: str) -> None:
    """Fail the attempts that depend on a lost process, and free its ranks in the others."""
    generation = run.generation
    if generation is None:
        return
    active = generation.communicators.active()
    tables.note_search(len(active))
    attempts = [one for one in active if session.id in one.of_session]
    if not attempts:
        return
    tables.cleaned_up += sum(len(attempt.of_session[session.id]) for attempt in attempts)
    why = _shared(why, len(attempts))
    gone = f"{process_name(session)}: {why}"
    waiters = {Waiter(session.id, request_id) for request_id in session.parked}
    for attempt in attempts:
        numbers = attempt.of_session[session.id]
        who = f"rank {numbers[0]} ({process_name(session)})"
        if attempt.state is AttemptState.PUBLISHED:
            text = f"{who} was lost before all ranks were ready: {why}"
            fail(tables, run, generation, attempt, ErrorCode.ID_FAILED, text, but=session.id)
        elif any(attempt.shape.slots(number) for number in numbers):
            text = f"{who}, which mints, was lost before all ids were published: {why}"
            fail(tables, run, generation, attempt, ErrorCode.MINTER_LOST, text, but=session.id)
        else:
            for waiter in attempt.waits.keys() & waiters:
                generation.communicators.drop(waiter)
                tables.deadlines.cancel(("wait", *waiter))
            generation.communicators.release(attempt, session.id, gone)


def generation_over(tables: Tables, run: Run, generation: Generation, text: str) -> None:
    """Fail all active attempts, because no id may outlive its generation."""
    attempts = list(generation.communicators.active())
    text = _shared(text, len(attempts))
    for attempt in attempts:
        fail(tables, run, generation, attempt, ErrorCode.STALE_GENERATION, text, quiet=True)


def _shared(reason: str, attempts: int) -> str:
    return cut(reason, max(REASON_CHARS_MIN, REASON_CHARS_SHARED // max(1, attempts)))


def resend_revocations(tables: Tables, session: Session) -> None:
    """Repeat the newest revocations that a session may have missed while it was disconnected.

    All runs share the time for hellos. So the rest follow with heartbeats, which its run pays for.
    """
    run = tables.runs.get(session.run_id)
    generation = None if run is None else run.generation
    if generation is not None and (revoked := generation.communicators.revoked.get(session.id)):
        generation.communicators.due[session.id] = revoked.copy()
        resend_next(tables, session)


def resend_next(tables: Tables, session: Session) -> None:
    """Repeat the next portion of the revocations that are due."""
    run = tables.runs.get(session.run_id)
    if run is not None and (generation := run.generation) and generation.communicators.due:
        for attempt in generation.communicators.take_due(session.id, RESENT_MAX):
            tables.push(session, _revocation(generation, attempt))


def fail(
    tables: Tables,
    run: Run,
    generation: Generation,
    attempt: Attempt,
    code: ErrorCode,
    text: str,
    *,
    but: int = 0,
    quiet: bool = False,
) -> None:
    """Fail an attempt. Waiting ranks get an error, and ranks that hold ids get a revocation.

    The session `but` gets none, because it knows already or is gone. `quiet` omits the revocations
    and the log line, because the end of a generation is announced anyway.
    """
    where = communicator_name(run, generation, attempt)
    why = Refused(code, text if quiet else cut(f"{where}: {text}", TEXT_CHARS_MAX))
    holders = {r.session_id for r in attempt.ranks.values() if r.fetched} - {but}
    tables.deadlines.cancel(("nccl", run.id, attempt.serial))
    waits = generation.communicators.close(attempt, AttemptState.FAILED, tables.t, why)
    for wait in waits:
        generation.communicators.finish(attempt, wait.rank)
    answer(tables, waits, why.reply())
    if quiet:
        save(tables, run.id, generation)
        return
    tables.report(
        "nccl_failed", level="warning", run=run.id, fence=generation.fence, group=attempt.group,
        attempt=attempt.number, code=code.name, told=len(waits) + len(holders), reason=text,
    )  # fmt: skip
    revoked = [tables.sessions[i] for i in sorted(holders) if i in tables.sessions]
    for number, rank in attempt.ranks.items():
        if rank.session_id in holders:
            generation.communicators.finish(attempt, number)
    generation.communicators.revoke(attempt, [session.id for session in revoked])
    save(tables, run.id, generation)
    tables.broadcast(revoked, _revocation(generation, attempt))


def refuse_late(
    tables: Tables, generation: Generation, attempt: Attempt, number: int, session: Session
) -> Refused:
    """Move a rank past an attempt that has ended, and return the refusal for it."""
    generation.communicators.confirm(attempt, session.id)
    generation.communicators.finish(attempt, number)
    age = words.seconds(tables.t - attempt.since)
    if attempt.failure is not None:
        why = attempt.failure
        return Refused(why.code, f"{why.message} ({age} ago)", why.action)
    return Refused(
        ErrorCode.ALREADY_USED,
        f"attempt {attempt.number} of communicator {attempt.group!r} is spent: all "
        f"{attempt.shape.nranks} ranks were ready {age} ago",
    )


def _revocation(generation: Generation, attempt: Attempt) -> NcclRevoked:
    why = attempt.failure
    return NcclRevoked(
        fence=generation.fence,
        group=attempt.group,
        attempt=attempt.number,
        code=ErrorCode.ID_FAILED if why is None else why.code,
        message="" if why is None else why.message,
    )


def timeout_error(
    tables: Tables, run: Run, generation: Generation, attempt: Attempt, wait: IdWait
) -> Refused:
    """Build the timeout error, which names the minters and their state."""
    state = _minters(tables, run, generation, attempt)
    return Refused(
        ErrorCode.ID_TIMEOUT,
        f"{communicator_name(run, generation, attempt)}: rank {wait.rank} got no id within "
        f"{words.seconds(wait.timeout_s)}: {state}",
    )


def answer(tables: Tables, waits: Sequence[IdWait], reply: NcclIds | Error) -> None:
    """Answer waiting ranks. The reply is not recorded, so a rank that misses it asks again."""
    waiting = [
        (tables.sessions[session_id], request_id)
        for session_id, request_id in (wait.waiter for wait in waits)
        if session_id in tables.sessions
    ]
    tables.release(waiting, reply, keep=False)


# --- messages -----------------------------------------------------------------------------------


def process_name(session: Session) -> str:
    if not session.process_name:
        worker = f"worker {session.rank} of {session.node_id}"
        session.process_name = worker if session.role is Role.WORKER else words.node(session)
    return session.process_name


def communicator_name(run: Run, generation: Generation, attempt: Attempt) -> str:
    return (
        f"{words.place(run.id, generation.fence)}: communicator {attempt.group!r}"
        f"{f' attempt {attempt.number}' if attempt.number else ''}"
    )


def rank_name(attempt: Attempt, number: int) -> str:
    known = attempt.ranks.get(number)
    return f"rank {number}" if known is None else f"rank {number} ({known.who})"


def _minters(tables: Tables, run: Run, generation: Generation, attempt: Attempt) -> str:
    """Describe the ranks that have not minted yet."""
    indices = attempt.to_mint
    minters = list(dict.fromkeys(attempt.shape.minter_of(i) for i in indices))
    shown = [_minter(tables, run, generation, attempt, n) for n in minters[: words.NAMES_SHOWN_MAX]]
    more = attempt.unminted - len(shown) if attempt.shape.minter is None else 0
    return "; ".join(shown) + (f"; and {more} more" if more > 0 else "")


def _progress(attempt: Attempt) -> str:
    """List the ranks that fetched, that never asked and that are not ready."""
    fetched = [n for n, at in sorted(attempt.ranks.items()) if at.fetched]
    parts = [
        f"fetched: {_ranks(attempt, fetched, len(fetched))}",
        f"never asked: {_ranks(attempt, *attempt.without('asked'))}",
        f"not ready: {_ranks(attempt, *attempt.without('ready'))}",
    ]
    return "; ".join(parts)


def show(tables: Tables, run: Run) -> list[CommunicatorStatus]:
    """Describe the communicators of a run's generation, without their ids."""
    generation = run.generation
    attempts = [] if generation is None else generation.communicators.attempts()
    attempts.sort(key=lambda r: (r.state.over, -r.serial))
    return [_status(tables, attempt) for attempt in attempts[:SHOWN_MAX]]


def _status(tables: Tables, attempt: Attempt) -> CommunicatorStatus:
    nranks = attempt.shape.nranks
    spent = attempt.state is AttemptState.SPENT
    fetched, ready = attempt.count("fetched"), attempt.count("ready")
    flag = "ready" if fetched == nranks else "fetched"
    if attempt.state in (AttemptState.OPEN, AttemptState.MINTING):
        flag = "asked"
    missing = [] if spent else attempt.without(flag)[0]
    first = attempt.shape.minter_of(attempt.to_mint[0] if attempt.to_mint else 0)
    return CommunicatorStatus(
        name=attempt.group,
        via="broker",
        state=attempt.state.value,
        attempt=attempt.number,
        minter=rank_name(attempt, first),
        fetched=fetched,
        ready=ready,
        needed=nranks,
        missing=[cut(_missing(attempt, n), NAME_CHARS_MAX) for n in missing],
        age_ms=max(0, round((tables.t - attempt.opened_at) * 1000)),
        reason="" if attempt.failure is None else attempt.failure.message,
    )


def _missing(attempt: Attempt, number: int) -> str:
    gone = attempt.gone.get(number)
    return rank_name(attempt, number) if gone is None else f"rank {number} (lost: {gone})"


def _ranks(attempt: Attempt, numbers: list[int], count: int) -> str:
    names = [_missing(attempt, n) for n in numbers[: words.NAMES_SHOWN_MAX]]
    more = count - len(names)
    return (", ".join(names) or "none") + (f" and {more} more" if more > 0 else "")


def _minter(tables: Tables, run: Run, generation: Generation, attempt: Attempt, number: int) -> str:
    known = attempt.ranks.get(number)
    if known is None:
        likely = _guess_process(tables, run, generation, attempt, number)
        if likely is None:
            return f"{_missing(attempt, number)}, which mints, has not asked yet"
        name = process_name(likely)
        return f"rank {number} ({name}), which mints, has not asked yet; {_health(tables, likely)}"
    ago = ""
    if known.mint_asked_at is not None:
        ago = f" {words.seconds(tables.t - known.mint_asked_at)} ago"
    session = tables.sessions.get(known.session_id)
    health = "it is gone" if session is None else _health(tables, session)
    return f"{rank_name(attempt, number)} was told to mint{ago} and has not; {health}"


def _health(tables: Tables, session: Session) -> str:
    state = "its connection is closed" if session.suspect else "it is alive"
    return f"{state}, {words.heard(session, tables.t)}"


def _guess_process(
    tables: Tables, run: Run, generation: Generation, attempt: Attempt, number: int
) -> Session | None:
    """Guess the process of a rank, if the known ranks equal their ranks in the generation."""
    roles = set()
    for at, known in islice(attempt.ranks.items(), RANKS_COMPARED_MAX):
        session = tables.sessions.get(known.session_id)
        if session is None:
            return None
        roles.add(session.role)
        is_worker = session.role is Role.WORKER
        if at != (session.rank if is_worker else generation.rank_of.get(session.id)):
            return None
    if roles == {Role.NODE} and number < len(generation.participants):
        return tables.sessions.get(generation.participants[number].session_id)
    if roles == {Role.WORKER}:
        return run.worker(number, generation.fence)
    return None
