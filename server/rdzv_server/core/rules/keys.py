"""Reads and writes of keys.

A request with a fence uses the keys of that generation, and one without uses those of the run. A
read of missing keys is parked, and its handler returns None. It ends with the write that completes
it, at its deadline or with its generation, whichever comes first.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.rules import waits, words
from rdzv_server.core.rules.waits import generation_of
from rdzv_server.core.state.keys import Entry, KeySpace, KeyWait, Read, Waiter, keys_of
from rdzv_server.core.state.records import OF_GENERATION, OF_RUN
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Run, keys_of_values
from rdzv_server.core.state.sessions import Role, Session
from rdzv_server.core.state.tables import Tables

MultiRead = msg.KvWait | msg.KvMultiGet
"""Requests for several keys that may wait for them."""

Query = msg.KvCheck | msg.KvCount | msg.KvList
"""Requests that are answered at once and change nothing."""

_REPLY_BYTES_MAX = limits.FRAME_BYTES_MAX_CLIENT - limits.FRAME_BYTES_MAX_CONTROL

KEYS_PER_CLEANUP = 8
"""This many keys of a timeout count as one in `Tables.cleaned_up`. So a tick ends after one wait
for the most keys, which takes a few milliseconds.
"""

RETURN_S = 10.0
"""A job's nodes retry every two seconds, so they have reached a repaired server by this time."""


# --- reads --------------------------------------------------------------------------------------


def get(tables: Tables, session: Session, request_id: int, ask: msg.KvGet) -> msg.KvValue | None:
    run, space = _space_to_read(tables, session, ask.fence, make=ask.timeout_ms > 0)
    entry = space.find(ask.key)
    if entry is not None:
        return msg.KvValue(value=entry.value, revision=entry.revision)
    _wait(tables, session, request_id, ask, run, space)
    return None


def read(tables: Tables, session: Session, request_id: int, ask: MultiRead) -> msg.AnyReply | None:
    """Answer as soon as all keys exist."""
    run, space = _space_to_read(tables, session, ask.fence, make=ask.timeout_ms > 0)
    entries = space.get(ask.keys)
    if entries is not None:
        return _found(ask, entries)
    _wait(tables, session, request_id, ask, run, space)
    return None


def query(tables: Tables, session: Session, _request_id: int, ask: Query) -> msg.AnyReply:
    if ask.fence is None and session.run_id not in tables.runs:
        space = Run(session.run_id, 0).kv  # A query must not create the run.
    else:
        _, space = _space_to_read(tables, session, ask.fence, make=False)
    match ask:
        case msg.KvCheck():
            return msg.KvMissing(keys=space.missing(ask.keys))
        case msg.KvCount():
            return msg.KvNumber(value=space.count(ask.prefix))
        case msg.KvList():
            return _page(space, ask)


def expire_wait(tables: Tables, session: Session, request_id: int) -> None:
    """Fail a wait that has timed out, and name the missing keys."""
    run = tables.runs.get(session.run_id)
    if run is None:
        return
    generation = run.generation
    spaces: list[tuple[KeySpace, msg.Fence | None]] = [(run.kv, None)]
    if generation is not None:
        spaces.append((generation.kv, generation.fence))
    for space, fence in spaces:
        wait = space.drop(Waiter(session.id, request_id))
        if wait is None:
            continue
        tables.cleaned_up += len(keys_of(wait.ask)) // KEYS_PER_CLEANUP
        if missing := space.missing(keys_of(wait.ask)):
            refusal = _timeout(run, fence, missing, wait.ask.timeout_ms / 1000)
            tables.answer(session, request_id, refusal.reply(), keep=False)
        else:  # Its keys came in time, and it was still due.
            _answer_woken(tables, space, (wait,))


def wake_more(tables: Tables, run_id: str) -> None:
    """Check the next portion of the waits that a write has left due."""
    space = tables.waking[run_id]
    _answer_woken(tables, space, space.check_due())
    if not space.due:
        del tables.waking[run_id]


def _space_to_read(
    tables: Tables, session: Session, fence: msg.Fence | None, *, make: bool
) -> tuple[Run, KeySpace]:
    """Find the key space for a read.

    Only waits and writes create a run, so that a plain read reports a misspelled run id.
    """
    if fence is not None:
        run, generation = waits.generation_of(tables, session, fence)
        return run, generation.kv
    if not make and session.run_id not in tables.runs:
        raise Refused(
            ErrorCode.UNKNOWN_RUN, f"there is no run {session.run_id!r}, so it has no keys"
        )
    run = tables.use_run(session.run_id)
    if not run.members:
        drop_old(tables, run)
    return run, run.kv


def _wait(
    tables: Tables, session: Session, request_id: int, ask: Read, run: Run, space: KeySpace
) -> None:
    """Park a read, or refuse it if its timeout is 0."""
    if ask.timeout_ms == 0:
        raise _timeout(run, ask.fence, space.missing(keys_of(ask)), 0.0)
    waits.park(session, request_id, type(ask))
    waiter = Waiter(session.id, request_id)
    try:
        space.wait(waiter, ask)
    except Refused:
        session.unpark(request_id)
        raise
    tables.deadlines.set(("wait", *waiter), tables.t + ask.timeout_ms / 1000)


def _page(space: KeySpace, ask: msg.KvList) -> msg.KvPage:
    found = space.page(ask.prefix, ask.after, limits.KEYS_PER_PAGE_MAX + 1)
    entries: list[msg.KvEntry] = []
    room = limits.PAGE_BYTES_MAX
    for key, entry in found[: limits.KEYS_PER_PAGE_MAX]:
        if ask.values:
            room -= len(entry.value)
            if room < 0 and entries:
                break
        entries.append(
            msg.KvEntry(
                key=key,
                revision=entry.revision,
                value_bytes=len(entry.value),
                value=entry.value if ask.values else None,
            )
        )
    return msg.KvPage(entries=entries, more=len(entries) < len(found), revision=space.revision)


def _answer_woken(tables: Tables, space: KeySpace, woken: Iterable[KeyWait]) -> None:
    sent: Counter[int] = Counter()
    for wait in woken:
        entries = space.get(keys_of(wait.ask))
        session = tables.sessions.get(wait.waiter[0])
        if session is not None and entries is not None:
            try:
                reply = _found(wait.ask, entries)
                if not isinstance(wait.ask, msg.KvWait):
                    sent[session.id] += sum(len(entry.value) for entry in entries)
                    _check_sent(session, sent[session.id])
            except Refused as refused:
                reply = refused.reply()
            tables.answer(session, wait.waiter[1], reply, keep=False)


def _check_sent(session: Session, value_bytes: int) -> None:
    """One small write can end a thousand waits for large values, so their sum is limited too."""
    if value_bytes > _REPLY_BYTES_MAX:
        raise Refused(
            ErrorCode.LIMIT_EXCEEDED,
            f"the waits of {words.node(session)} that ended together ask for more than "
            f"{_REPLY_BYTES_MAX} bytes",
            "Ask again: the keys are there now.",
        )


def _found(ask: Read, entries: list[Entry]) -> msg.AnyReply:
    match ask:
        case msg.KvGet():
            return msg.KvValue(value=entries[0].value, revision=entries[0].revision)
        case msg.KvWait():
            return msg.Done()
        case msg.KvMultiGet():
            values = [entry.value for entry in entries]
            if sum(map(len, values)) > _REPLY_BYTES_MAX:
                raise Refused(
                    ErrorCode.LIMIT_EXCEEDED,
                    f"the {len(values)} values together exceed {_REPLY_BYTES_MAX} bytes",
                )
            return msg.KvValues(values=values)


def _timeout(run: Run, fence: msg.Fence | None, missing: Iterable[str], waited_s: float) -> Refused:
    shown = words.names([repr(key[:64]) for key in dict.fromkeys(missing)])
    where = words.place(run.id, fence)
    text = f"{where}: no client set {shown} within {words.seconds(waited_s)}"
    return Refused(ErrorCode.WAIT_TIMEOUT, text if waited_s else f"{where} has no key {shown}")


# --- writes -------------------------------------------------------------------------------------


def put(tables: Tables, session: Session, _request_id: int, ask: msg.KvSet) -> msg.Done:
    fence = ask.fence
    space = (
        _of_run(tables, session) if fence is None else generation_of(tables, session, fence)[1].kv
    )
    woken = space.put(ask.key, ask.value)
    if woken or space.due or tables.marks is not None:
        _written(tables, session, fence, space, (ask.key,), woken)
    return msg.Done(revision=space.revision)


def add(tables: Tables, session: Session, _request_id: int, ask: msg.KvAdd) -> msg.KvNumber:
    fence = ask.fence
    space = (
        _of_run(tables, session) if fence is None else generation_of(tables, session, fence)[1].kv
    )
    total, woken = space.add(ask.key, ask.delta)
    if woken or space.due or tables.marks is not None:
        _written(tables, session, fence, space, (ask.key,), woken)
    return msg.KvNumber(value=total, revision=space.revision)


def multi_set(tables: Tables, session: Session, _request_id: int, ask: msg.KvMultiSet) -> msg.Done:
    space = _space_to_write(tables, session, ask.fence)
    if len(ask.keys) != len(ask.values):
        raise Refused(ErrorCode.MALFORMED, f"{len(ask.keys)} keys and {len(ask.values)} values")
    woken = space.set(ask.keys, ask.values)
    _written(tables, session, ask.fence, space, ask.keys, woken)
    return msg.Done(revision=space.revision)


def compare_and_set(
    tables: Tables, session: Session, _request_id: int, ask: msg.KvCas
) -> msg.KvSwapped:
    """Set a key if it has the expected value or revision. Otherwise return what it holds."""
    session.account.check_room_for_reply(session.run_id)
    space = _space_to_write(tables, session, ask.fence)
    reply, woken = _compare_and_set(space, ask)
    _written(tables, session, ask.fence, space, (ask.key,) if reply.swapped else (), woken)
    return reply


def append(tables: Tables, session: Session, _request_id: int, ask: msg.KvAppend) -> msg.KvNumber:
    space = _space_to_write(tables, session, ask.fence)
    length, woken = space.append(ask.key, ask.value)
    _written(tables, session, ask.fence, space, (ask.key,), woken)
    return msg.KvNumber(value=length, revision=space.revision)


def delete(tables: Tables, session: Session, _request_id: int, ask: msg.KvDelete) -> msg.KvNumber:
    """Delete keys and return how many existed."""
    space = _space_to_write(tables, session, ask.fence)
    there = [key for key in ask.keys if space.find(key) is not None]
    found = space.delete(there)
    _written(tables, session, ask.fence, space, there, ())
    return msg.KvNumber(value=found, revision=space.revision)


def _space_to_write(tables: Tables, session: Session, fence: msg.Fence | None) -> KeySpace:
    """Find the key space for a write. `put` and `add` inline this, because they are hot."""
    return (
        _of_run(tables, session) if fence is None else generation_of(tables, session, fence)[1].kv
    )


def _of_run(tables: Tables, session: Session) -> KeySpace:
    """Return the run's own keys for a write. An outsider first clears those of an ended job."""
    run = tables.use_run(session.run_id)
    of_the_job = session.member is not None or (session.role is Role.WORKER and bool(run.members))
    if not of_the_job:
        claim(tables, run, session)
    return run.kv


def _compare_and_set(space: KeySpace, ask: msg.KvCas) -> tuple[msg.KvSwapped, Sequence[KeyWait]]:
    entry = space.find(ask.key)
    if ask.revision is not None:
        good = ask.revision == (0 if entry is None else entry.revision)
    else:
        good = ask.expected == (None if entry is None else entry.value)
    if good:
        woken = space.put(ask.key, ask.value)
        return msg.KvSwapped(swapped=True, value=ask.value, revision=space.revision), woken
    if entry is None:
        return msg.KvSwapped(), ()
    return msg.KvSwapped(value=entry.value, revision=entry.revision), ()


def _written(
    tables: Tables,
    session: Session,
    fence: msg.Fence | None,
    space: KeySpace,
    changed: Sequence[str],
    woken: Sequence[KeyWait],
) -> None:
    """Mark changed keys and answer the waits that they complete.

    `put` and `add` skip the call if there is nothing to do, which saves them 2%.
    """
    if tables.marks is not None:
        scope = OF_RUN if fence is None else OF_GENERATION
        for key in changed:
            tables.save("key", session.run_id, scope, key)
        tables.save("revision", session.run_id, scope)
    if woken:
        _answer_woken(tables, space, woken)
    if space.due:
        tables.waking[session.run_id] = space


# --- the end of a job ---------------------------------------------------------------------------


def drop_old(tables: Tables, run: Run) -> None:
    """Delete the keys of a job that finished or was closed.

    This runs before any use after its last node has left, and before the next job joins or writes.
    """
    if run.kv_over:
        run.kv_over = run.kv_abandoned = run.kv_in_doubt = False
        tables.save("run", run.id)
        tables.save_all(keys_of_values(run.id, OF_RUN, run.kv))
        run.kv.clear()


def claim(tables: Tables, run: Run, session: Session, join: msg.Join | None = None) -> None:
    """Drop the keys of an abandoned job, unless this joining or writing process was part of it."""
    is_gone = False
    if run.kv_in_doubt and session.opened_at > _awaited_until(run):
        is_gone = not (join and join.last) and not _has_old_node(tables, run)
        if not is_gone:
            run.returned_at = session.opened_at  # This process now counts as one of the job's.
    if (run.kv_abandoned or is_gone) and not run.kv_over and not (join and join.stood_by):
        _give_up_unless_known(tables, run, [session])
    drop_old(tables, run)


def note_return(tables: Tables, run: Run) -> None:
    """A node resumes its session. If a repair has ended that, it is about to open another."""
    run.returned_at = tables.t


def _awaited_until(run: Run) -> float:
    """After a repair, a session that opens by this time is taken for one of the old job."""
    return max(run.phase_at, run.returned_at) + RETURN_S


def _has_old_node(tables: Tables, run: Run) -> bool:
    until = _awaited_until(run)
    return any(
        one.dropped_at is None or tables.t <= one.dropped_at + RETURN_S
        for one in tables.nodes.values()
        if one.run_id == run.id and one.opened_at <= until
    )


def drop_if_resubmitted(tables: Tables, run: Run) -> None:
    """Drop the keys before a generation of nodes that all came after the last one was gone.

    Dead nodes are kept for up to a lease. A job that is started again meanwhile takes their places,
    so the run never ends.
    """
    gone_at = run.seated_until
    if gone_at is None or not run.formed:
        return
    for member in run.members.values():
        stood_by = member.join is not None and member.join.stood_by
        if member.seat is not None or stood_by or member.session.opened_at <= gone_at:
            return
    _give_up_unless_known(tables, run, [member.session for member in run.members.values()])
    drop_old(tables, run)


def _give_up_unless_known(tables: Tables, run: Run, sessions: Sequence[Session]) -> None:
    last = () if run.generation is None else run.generation.participants
    if {one.incarnation for one in sessions}.isdisjoint(one.incarnation for one in last):
        run.kv_over = True
        if len(run.kv):
            text = "all nodes of the last job are gone, and a new process uses its run id"
            tables.report("keys_dropped", run=run.id, node=sessions[0].node_id, reason=text)
