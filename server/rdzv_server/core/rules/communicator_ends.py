"""What happens to the unique ids of a generation's communicators: handed out, spent, failed.

NCCL itself cannot tell a rank that another one is not coming: a root waits for ever, and so do the
ranks. So whatever goes wrong is told here, to all who hold an id or wait for one, at once. The server
never mints; it carries what an elected rank minted, to one communicator, once. Requests are in
`requests`.

How communicators, their ranks and what is missing are told, in errors and to tools.
"""

from collections.abc import Sequence
from itertools import islice

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import CommunicatorStatus, Error, NcclIds, NcclRevoked
from rdzv_server.core.rules import words
from rdzv_server.core.state.communicators import Attempt, AttemptState, IdWait
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Run
from rdzv_server.core.state.sessions import Role, Session
from rdzv_server.core.state.tables import Tables


def expire_wait(tables: Tables, session: Session, request_id: int) -> bool:
    """A wait's time is up: say whose id it waited for. False if it is none of these waits."""
    run = tables.runs.get(session.run_id)
    generation = None if run is None else run.generation
    dropped = (
        None if generation is None else generation.communicators.drop((session.id, request_id))
    )
    if run is None or generation is None or dropped is None:
        return False
    refusal = no_id(tables, run, generation, *dropped)
    tables.answer(session, request_id, refusal.reply(), keep=False)
    return True


def expire_attempt(tables: Tables, run: Run, serial: int) -> None:
    """The ids are there for long and not all ranks are ready."""
    generation = run.generation
    record = None if generation is None else generation.communicators.by_serial(serial)
    if generation is None or record is None or record.state is not AttemptState.PUBLISHED:
        return
    text = f"not all ranks got ready within {words.seconds(record.init_timeout_s)}; "
    fail(tables, run, generation, record, ErrorCode.ID_TIMEOUT, text + three_lists(record))


def session_gone(tables: Tables, run: Run, session: Session, why: str) -> None:
    """A process is lost. Its ids lead nowhere, and those who hold them would wait for ever (S21)."""
    generation = run.generation
    if generation is None:
        return
    for record in list(generation.communicators.of_session(session.id)):
        numbers = record.of_session[session.id]
        who = f"rank {numbers[0]} ({process(session)})"
        if record.state is AttemptState.PUBLISHED:
            text = f"{who} was lost before all ranks were ready: {why}"
            fail(tables, run, generation, record, ErrorCode.ID_FAILED, text, but=session.id)
        elif any(record.shape.slots(number) for number in numbers):
            text = f"{who}, which mints, was lost before all ids were there: {why}"
            fail(tables, run, generation, record, ErrorCode.MINTER_LOST, text, but=session.id)
        else:
            for waiter in [w for w in record.waits if w[0] == session.id]:
                generation.communicators.drop(waiter)
                tables.deadlines.cancel(("wait", *waiter))
            generation.communicators.release(record, session.id, why)
            tables.save("nccl", run.id, record.group)


def generation_over(tables: Tables, run: Run, generation: Generation, text: str) -> None:
    """Nothing of a generation's ids survives it (S11, S20)."""
    for record in generation.communicators.active():
        fail(tables, run, generation, record, ErrorCode.STALE_GENERATION, text, quiet=True)


def resend_revocations(tables: Tables, session: Session) -> None:
    """A push may have been lost while its session had no connection: tell it again."""
    run = tables.runs.get(session.run_id)
    generation = None if run is None else run.generation
    for record in [] if generation is None else generation.communicators.records():
        if generation is not None and session.id in record.revoked:
            tables.push(session, _revocation(generation, record))


def fail(
    tables: Tables,
    run: Run,
    generation: Generation,
    record: Attempt,
    code: ErrorCode,
    text: str,
    *,
    but: int = 0,
    quiet: bool = False,
) -> None:
    """The attempt is over. Who waits gets an error, who holds ids gets a push (S21).

    Args:
        text: what happened, to whom.
        but: a session that knows, or is gone.
        quiet: the end of the generation is told to everybody anyhow.
    """
    where = communicator_name(run, generation, record)
    why = Refused(code, text if quiet else f"{where}: {text}")
    tables.save("nccl", run.id, record.group)
    holders = {r.session_id for r in record.ranks.values() if r.fetched} - {but}
    tables.deadlines.cancel(("nccl", run.id, record.serial))
    waits = generation.communicators.close(record, AttemptState.FAILED, tables.t, why)
    for wait in waits:
        generation.communicators.finish(record, wait.rank)
    answer(tables, waits, why.reply())
    if quiet:
        return
    tables.report(
        "nccl_failed", level="warning", run=run.id, fence=generation.fence, group=record.group,
        attempt=record.attempt, code=code.name, told=len(waits) + len(holders), reason=text,
    )  # fmt: skip
    told = [tables.sessions[i] for i in sorted(holders) if i in tables.sessions]
    for number, rank in record.ranks.items():
        if rank.session_id in holders:
            generation.communicators.finish(record, number)
    record.revoked = {session.id for session in told}
    tables.broadcast(told, _revocation(generation, record))


def over(
    tables: Tables, generation: Generation, record: Attempt, number: int, session: Session
) -> Refused:
    """What somebody is told who comes to an attempt that is over."""
    record.revoked.discard(session.id)
    generation.communicators.finish(record, number)
    age = words.seconds(tables.t - record.since)
    if record.failure is not None:
        why = record.failure
        return Refused(why.code, f"{why.message} ({age} ago)", why.action)
    return Refused(
        ErrorCode.ALREADY_USED,
        f"attempt {record.attempt} of communicator {record.group!r} is spent: all "
        f"{record.shape.nranks} ranks were ready {age} ago",
    )


def _revocation(generation: Generation, record: Attempt) -> NcclRevoked:
    why = record.failure
    return NcclRevoked(
        fence=generation.fence,
        group=record.group,
        attempt=record.attempt,
        code=ErrorCode.ID_FAILED if why is None else why.code,
        message="" if why is None else why.message,
    )


def no_id(
    tables: Tables, run: Run, generation: Generation, record: Attempt, wait: IdWait
) -> Refused:
    """A rank's patience is at its end: who owes it the id, and how that process is."""
    state = minters(tables, run, generation, record)
    return Refused(
        ErrorCode.ID_TIMEOUT,
        f"{communicator_name(run, generation, record)}: rank {wait.rank} has no id within "
        f"{words.seconds(wait.timeout_s)}: {state}",
    )


def ids_of(record: Attempt) -> NcclIds:
    """The ids, for a rank that asked for them."""
    return NcclIds(attempt=record.attempt, ids=list(record.ids), version=record.version)


def answer(tables: Tables, waits: Sequence[IdWait], reply: NcclIds | Error) -> None:
    """Give all who waited the same answer. It is not recorded: one who missed it asks again."""
    waiting = [
        (tables.sessions[session_id], request_id)
        for session_id, request_id in (wait.waiter for wait in waits)
        if session_id in tables.sessions
    ]
    tables.release(waiting, reply, keep=False)


SHOWN_MAX = 256
"""Communicators in one answer; those in the making come first."""

RANKS_COMPARED_MAX = 32
"""Ranks from which the process of an absent minter is guessed. Every waiting rank gets that guess when it times
out, so comparing all of them would take quadratic time."""


def process(session: Session) -> str:
    """The process that has a rank in a communicator."""
    if session.role is Role.WORKER:
        return f"worker {session.rank} of {session.node_id}"
    return words.node(session)


def communicator_name(run: Run, generation: Generation, record: Attempt) -> str:
    """What it is about."""
    return (
        f"{words.place(run.id, generation.fence)}: communicator {record.group!r}"
        f"{f' attempt {record.attempt}' if record.attempt else ''}"
    )


def version(code: int) -> str:
    """`2.28.9` for NCCL's 22809."""
    major = 1000 if code < 10_000 else 10_000  # before 2.9: 2.8.4 is 2804
    return f"{code // major}.{code % major // 100}.{code % 100}"


def rank_name(record: Attempt, number: int) -> str:
    """A rank, with its process if it asked."""
    known = record.ranks.get(number)
    return f"rank {number}" if known is None else f"rank {number} ({known.who})"


def minters(tables: Tables, run: Run, generation: Generation, record: Attempt) -> str:
    """Who has not minted yet, and how that process is."""
    indices = record.to_mint
    leaders = list(dict.fromkeys(record.shape.leader(i) for i in indices))
    told = [_minter(tables, run, generation, record, n) for n in leaders[: words.NAMES_SHOWN_MAX]]
    more = record.unminted - len(told) if record.shape.minter is None else 0
    return "; ".join(told) + (f"; and {more} more" if more > 0 else "")


def three_lists(record: Attempt) -> str:
    """Who fetched, who never asked, who never got ready."""
    fetched = [n for n, at in sorted(record.ranks.items()) if at.fetched]
    parts = [
        f"fetched: {_ranks(record, fetched, len(fetched))}",
        f"never asked: {_ranks(record, *record.without('asked'))}",
        f"not ready: {_ranks(record, *record.without('ready'))}",
    ]
    return "; ".join(parts)


def show(tables: Tables, run: Run) -> list[CommunicatorStatus]:
    """The communicators of a run's generation; never an id."""
    generation = run.generation
    records = [] if generation is None else generation.communicators.records()
    records.sort(key=lambda r: (r.state.over, -r.serial))
    return [_status(tables, record) for record in records[:SHOWN_MAX]]


def _status(tables: Tables, record: Attempt) -> CommunicatorStatus:
    nranks = record.shape.nranks
    spent = record.state is AttemptState.SPENT
    fetched, ready = record.count("fetched"), record.count("ready")
    flag = "ready" if fetched == nranks else "fetched"
    if record.state in (AttemptState.OPEN, AttemptState.MINTING):
        flag = "asked"
    missing = [] if spent else record.without(flag)[0]
    first = record.shape.leader(record.to_mint[0] if record.to_mint else 0)
    return CommunicatorStatus(
        name=record.group,
        via="broker",
        state=record.state.value,
        attempt=record.attempt,
        minter=rank_name(record, first),
        fetched=fetched,
        ready=ready,
        needed=nranks,
        missing=[_missing(record, n) for n in missing],
        age_ms=max(0, round((tables.t - record.opened_at) * 1000)),
        reason="" if record.failure is None else record.failure.message,
    )


def _missing(record: Attempt, number: int) -> str:
    gone = record.gone.get(number)
    return rank_name(record, number) if gone is None else f"rank {number} (lost: {gone})"


def _ranks(record: Attempt, numbers: list[int], count: int) -> str:
    names = [_missing(record, n) for n in numbers[: words.NAMES_SHOWN_MAX]]
    more = count - len(names)
    return (", ".join(names) or "none") + (f" and {more} more" if more > 0 else "")


def _minter(tables: Tables, run: Run, generation: Generation, record: Attempt, number: int) -> str:
    known = record.ranks.get(number)
    if known is None:
        likely = _likely(tables, run, generation, record, number)
        if likely is None:
            return f"{_missing(record, number)}, which mints, has not asked yet"
        name = process(likely)
        return f"rank {number} ({name}), which mints, has not asked yet; {_health(tables, likely)}"
    told = ""
    if known.told_at is not None:
        told = f" {words.seconds(tables.t - known.told_at)} ago"
    session = tables.sessions.get(known.session_id)
    health = "it is gone" if session is None else _health(tables, session)
    return f"{rank_name(record, number)} was told to mint{told} and has not; {health}"


def _health(tables: Tables, session: Session) -> str:
    state = "its connection is closed" if session.suspect else "it is alive"
    return f"{state}, {words.heard(session, tables.t)}"


def _likely(
    tables: Tables, run: Run, generation: Generation, record: Attempt, number: int
) -> Session | None:
    """The process that should have a rank, if the others have in the communicator the rank that they
    have in the generation."""
    roles = set()
    for at, known in islice(record.ranks.items(), RANKS_COMPARED_MAX):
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
