"""Requests for NCCL unique ids: get, put, ready and fail.

The server never mints an id. It passes the id from an elected rank to one communicator, once. NCCL
would hang if ranks disagreed, an id were reused or a root were unreachable, so these cases are
refused here.
"""

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.rules import communicator_ends, waits, words
from rdzv_server.core.rules.communicator_ends import communicator_name, process_name, rank_name
from rdzv_server.core.state import communicators
from rdzv_server.core.state.communicators import Attempt, AttemptState, IdWait, Rank, Shape
from rdzv_server.core.state.keys import Waiter
from rdzv_server.core.state.records import StoredSeen
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Run
from rdzv_server.core.state.sessions import Session
from rdzv_server.core.state.tables import Tables

Requests = msg.NcclGet | msg.NcclPut | msg.NcclReady | msg.NcclFail

WHERE_CHARS_MAX = 200
"""A fingerprint outlives its run and counts against no quota, so the text beside it is short."""


def handle(tables: Tables, session: Session, request_id: int, ask: Requests) -> msg.AnyReply | None:
    """Handle a request. Returns None if it waits."""
    run, generation = waits.generation_of(tables, session, ask.fence)
    if generation.ended is not None:  # After a successful end, only its keys still work.
        raise Refused(ErrorCode.STALE_GENERATION, waits.stale_text(run, ask.fence))
    try:
        if _needs_room(generation, ask):
            generation.communicators.reserve(ask.group)
        match ask:
            case msg.NcclGet():
                return _get(tables, run, generation, session, request_id, ask)
            case msg.NcclPut():
                return _put(tables, run, generation, session, ask)
            case msg.NcclReady():
                return _ready(tables, run, generation, session, ask)
            case msg.NcclFail():
                return _fail_by_rank(tables, run, generation, session, ask)
    finally:  # A refusal can also move a rank to the next attempt.
        communicator_ends.save(tables, run.id, generation)


def _needs_room(generation: Generation, ask: Requests) -> bool:
    """A rank that is in an attempt may always finish it, since that frees memory."""
    if isinstance(ask, msg.NcclGet):
        return True
    attempt = generation.communicators.find(ask.group, ask.attempt)
    return attempt is not None and ask.rank not in attempt.ranks


def _get(
    tables: Tables,
    run: Run,
    generation: Generation,
    session: Session,
    request_id: int,
    ask: msg.NcclGet,
) -> msg.AnyReply | None:
    """Ask a rank to mint, give it the ids, or let it wait for them."""
    ids = generation.communicators
    shape = Shape.of(ask.nranks, ask.n_ids, ask.minter)
    if ask.rank >= ask.nranks:
        raise Refused(
            ErrorCode.DUPLICATE_RANK,
            f"rank {ask.rank} is not among the ranks 0 to {ask.nranks - 1} of communicator "
            f"{ask.group!r}",
        )
    number = _attempt_number(generation, ask)
    _check_kept(generation, ask.group, number)
    attempt = ids.find(ask.group, number)
    if attempt is not None and attempt.state.over:
        raise communicator_ends.refuse_late(tables, generation, attempt, ask.rank, session)
    who = process_name(session)
    by = f"rank {ask.rank} ({who})"
    if attempt is None:
        timeout_s = ask.init_timeout_ms / 1000
        attempt = Attempt(ask.group, number, 0, shape, by, tables.t, timeout_s, since=tables.t)
        ids.open(attempt)
    _check_agreement(attempt, shape, ask, who)
    rank = ids.enter(attempt, ask.rank, Rank(session.id, who, _host_of(session), tables.t))
    if ask.version and not attempt.version:
        attempt.version, attempt.version_by = ask.version, by
    mint = [i for i in shape.slots(ask.rank) if not attempt.digests[i]]
    if mint:
        if rank.mint_asked_at is None:
            rank.mint_asked_at = tables.t
        if attempt.state is AttemptState.OPEN:
            ids.minting(attempt, tables.t)
        return msg.NcclIds(attempt=number, mint=mint, version=attempt.version)
    if rank.ready:
        raise Refused(
            ErrorCode.ALREADY_USED,
            f"rank {ask.rank} of communicator {ask.group!r} is already ready in attempt {number}; "
            f"the next one needs a new id",
        )
    if attempt.state is AttemptState.PUBLISHED:
        _check_reachable(tables, run, generation, attempt)
        ids.fetch(attempt, ask.rank)
        return _ids_reply(attempt)
    wait = IdWait(Waiter(session.id, request_id), ask.rank, ask.timeout_ms / 1000)
    if ask.timeout_ms == 0:
        raise communicator_ends.timeout_error(tables, run, generation, attempt, wait)
    waits.park(session, request_id, msg.NcclGet)
    ids.wait(attempt, wait)
    tables.deadlines.set(("wait", *wait.waiter), tables.t + wait.timeout_s)
    return None


def _put(
    tables: Tables, run: Run, generation: Generation, session: Session, ask: msg.NcclPut
) -> msg.AnyReply:
    """Accept an id from its minter, and publish the ids if it was the last one."""
    attempt = _find_attempt(generation, ask.group, ask.attempt)
    if ask.index >= attempt.shape.n_ids:
        raise Refused(
            ErrorCode.MALFORMED,
            f"communicator {attempt.group!r} has the ids 0 to {attempt.shape.n_ids - 1}, not "
            f"{ask.index}",
        )
    communicators.check(ask.id)
    digest = communicators.digest(ask.id)
    if attempt.digests[ask.index] == digest:
        return msg.Done()
    name = communicator_name(run, generation, attempt)
    minter = attempt.shape.minter_of(ask.index)
    if attempt.digests[ask.index]:
        raise Refused(
            ErrorCode.DUPLICATE_ID,
            f"{name}: id {ask.index} was already provided by "
            f"{rank_name(attempt, minter)}; the first one counts, so the id of rank {ask.rank} "
            "is refused",
        )
    if attempt.state.over:
        raise communicator_ends.refuse_late(tables, generation, attempt, ask.rank, session)
    holder = attempt.ranks.get(minter)
    if ask.rank != minter or holder is None or holder.session_id != session.id:
        raise Refused(
            ErrorCode.ID_MISMATCH,
            f"{name}: id {ask.index} is minted by "
            f"{rank_name(attempt, minter)}, not by rank {ask.rank} "
            f"({process_name(session)})",
            "Put an id only after the server has asked this rank to mint it.",
        )
    seen = tables.ids_seen.find(digest)
    if seen is not None:
        place = seen.where if seen.run == run.id else "another run"
        raise Refused(
            ErrorCode.DUPLICATE_ID,
            f"{name}: the id of rank {ask.rank} was offered "
            f"before, for {place}; a second use would hang",
        )
    root = communicators.root_of(ask.id)
    _check_loopback(name, attempt, str(root) if root.loopback else "")
    where = name.encode("ascii", "backslashreplace").decode()
    tables.remember_id(StoredSeen(digest, run.id, where[:WHERE_CHARS_MAX]))
    if generation.communicators.put(attempt, ask.index, ask.id, tables.t):
        _check_reachable(tables, run, generation, attempt)
        _published(tables, run, generation, attempt)
    return msg.Done()


def _ready(
    tables: Tables, run: Run, generation: Generation, session: Session, ask: msg.NcclReady
) -> msg.AnyReply:
    attempt = _find_attempt(generation, ask.group, ask.attempt)
    if attempt.state is AttemptState.FAILED:
        raise communicator_ends.refuse_late(tables, generation, attempt, ask.rank, session)
    rank = _own_rank(attempt, session, ask.rank)
    if attempt.state is AttemptState.SPENT:
        return msg.Done()
    if not rank.fetched:
        raise Refused(
            ErrorCode.MALFORMED,
            f"rank {ask.rank} of communicator {attempt.group!r} reported ready before it fetched "
            f"ids",
        )
    if generation.communicators.ready(attempt, ask.rank):
        tables.deadlines.cancel(("nccl", run.id, attempt.serial))
        took_s = round(tables.t - attempt.since, 3)
        generation.communicators.close(attempt, AttemptState.SPENT, tables.t)
        tables.report(
            "nccl_ready", run=run.id, fence=generation.fence, group=attempt.group,
            attempt=attempt.number, ranks=attempt.shape.nranks, took_s=took_s,
        )  # fmt: skip
    return msg.Done()


def _fail_by_rank(
    tables: Tables, run: Run, generation: Generation, session: Session, ask: msg.NcclFail
) -> msg.AnyReply:
    attempt = _find_attempt(generation, ask.group, ask.attempt)
    generation.communicators.confirm(attempt, session.id)
    if attempt.state.over:
        return msg.Done()
    rank = _own_rank(attempt, session, ask.rank)
    generation.communicators.finish(attempt, ask.rank)
    reason = ask.reason or "no reason given"
    if attempt.state is AttemptState.PUBLISHED:
        code, what = ErrorCode.ID_FAILED, "could not create its communicator"
    else:
        code, what = ErrorCode.MINT_FAILED, "could not mint its id"
        if not attempt.shape.slots(ask.rank):
            what = "gave up before the ids were published"
    text = f"rank {ask.rank} ({rank.who}) {what}: {reason}"
    alone = len(attempt.of_session[session.id]) == 1
    communicator_ends.fail(
        tables, run, generation, attempt, code, text, but=session.id if alone else 0
    )
    return msg.Done()


def _host_of(session: Session) -> str:
    """Return the address of a process, or an empty string if it is on the server's host."""
    return "" if session.is_local else session.peer_host


def _check_agreement(attempt: Attempt, shape: Shape, ask: msg.NcclGet, who: str) -> None:
    """Refuse a rank that disagrees with the earlier ones. They are not affected."""
    if shape != attempt.shape:
        raise Refused(
            ErrorCode.ID_MISMATCH,
            f"communicator {attempt.group!r}: rank {ask.rank} ({who}) says {shape}; {attempt.by}, "
            f"which came first, says {attempt.shape}",
        )
    if ask.version and attempt.version and ask.version != attempt.version:
        raise Refused(
            ErrorCode.NCCL_VERSION_MISMATCH,
            f"communicator {attempt.group!r}: rank {ask.rank} ({who}) has NCCL "
            f"{version_text(ask.version)}, {attempt.version_by} has "
            f"{version_text(attempt.version)}",
        )


def _published(tables: Tables, run: Run, generation: Generation, attempt: Attempt) -> None:
    tables.deadlines.set(("nccl", run.id, attempt.serial), tables.t + attempt.init_timeout_s)
    tables.report(
        "nccl_published", run=run.id, fence=generation.fence, group=attempt.group,
        attempt=attempt.number, ranks=attempt.shape.nranks, waiting=len(attempt.waits),
        after_s=round(tables.t - attempt.opened_at, 3),
        roots=words.names([communicators.show(raw) for raw in attempt.ids]),
    )  # fmt: skip
    waiting = list(attempt.waits.values())
    for wait in waiting:
        generation.communicators.drop(wait.waiter)
        generation.communicators.fetch(attempt, wait.rank)
    communicator_ends.answer(tables, waiting, _ids_reply(attempt))


def _check_loopback(name: str, attempt: Attempt, root: str) -> None:
    if root and len(attempt.hosts) > 1:
        raise Refused(
            ErrorCode.UNROUTABLE_ROOT,
            f"{name}: the unique id's root is at {root}, which "
            f"only its own host can reach; the ranks are on {len(attempt.hosts)} hosts",
        )


def _check_reachable(tables: Tables, run: Run, generation: Generation, attempt: Attempt) -> None:
    """Fail the attempt if a rank on another host appeared after a loopback root was accepted."""
    name = communicator_name(run, generation, attempt)
    try:
        _check_loopback(name, attempt, attempt.loopback)
    except Refused as refused:
        text = refused.message.removeprefix(f"{name}: ")  # `fail` adds the name itself.
        communicator_ends.fail(tables, run, generation, attempt, refused.code, text)
        raise


def _attempt_number(generation: Generation, ask: msg.NcclGet) -> int:
    ids = generation.communicators
    number = ids.attempt_of(ask.group, ask.rank) if ask.attempt is None else ask.attempt
    if number >= limits.GENERATION_MAX:  # the number of the next one would not fit a message
        text = f"communicator {ask.group!r}: attempts must stay below {limits.GENERATION_MAX}"
        raise Refused(ErrorCode.LIMIT_EXCEEDED, text)
    return number


def _check_kept(generation: Generation, group: str, number: int) -> None:
    if generation.communicators.forgotten(group, number):
        text = f"attempt {number} of communicator {group!r} ended long ago"
        raise Refused(ErrorCode.ALREADY_USED, text)


def _find_attempt(generation: Generation, group: str, number: int) -> Attempt:
    attempt = generation.communicators.find(group, number)
    if attempt is None:
        _check_kept(generation, group, number)
        text = f"no rank has asked for the ids of communicator {group!r}, attempt {number}"
        raise Refused(ErrorCode.MALFORMED, text)
    return attempt


def _own_rank(attempt: Attempt, session: Session, number: int) -> Rank:
    rank = attempt.ranks.get(number)
    if rank is None or rank.session_id != session.id:
        holder = "unclaimed" if rank is None else rank.who
        raise Refused(
            ErrorCode.DUPLICATE_RANK,
            f"rank {number} of communicator {attempt.group!r} is {holder}, not "
            f"{process_name(session)}",
        )
    return rank


def _ids_reply(attempt: Attempt) -> msg.NcclIds:
    return msg.NcclIds(attempt=attempt.number, ids=list(attempt.ids), version=attempt.version)


def version_text(code: int) -> str:
    """Format an NCCL version code: 22809 becomes `2.28.9`."""
    major = 1000 if code < 10_000 else 10_000  # before 2.9: 2.8.4 is 2804
    return f"{code // major}.{code % major // 100}.{code % 100}"
