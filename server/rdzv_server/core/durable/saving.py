"""Turns state into records, and works out what a step must write.

Rules mark the records that may have changed (`Tables.save`). At the end of the step, each marked
record is built from the current state, or removed if its subject is gone. A needless mark is
therefore harmless. The tests catch a missing one by comparing the storage with `image`.
"""

import math
from collections.abc import Iterable, Iterator
from itertools import islice

from msgspec.structs import replace

from rdzv_proto import codec
from rdzv_proto.messages import Join
from rdzv_server.core.durable import contents
from rdzv_server.core.state import records
from rdzv_server.core.state.communicators import Attempt, AttemptState, Group
from rdzv_server.core.state.records import OF_RUN, Key, pack, pack_generation
from rdzv_server.core.state.runs import Generation, Phase, Run, keys_of_run
from rdzv_server.core.state.sessions import Session
from rdzv_server.core.state.tables import ANY_RUN, Marks, Tables

_COMPARED = frozenset(
    ("meta", "run", "expected", "session", "generation", "end", "barrier", "revision", "history")
).union(records.NCCL, ["acknowledged"])
"""These kinds are often marked without a change, so they are compared before a write."""

DEFERRED_PER_STEP = 64
"""A write takes along this many deletions more than it has records. So they cannot pile up,
and one node's write does not pay for the heartbeats of ten thousand others.
"""

SWEEP_S = 0.1
"""The leftovers of departed runs get that bonus only this often. Otherwise the start of a large job
would do and pay for 64 deletions of a stranger with each write.
"""

BYTES_PER_DEFERRED = 1024
"""It takes along one more for this many of its bytes. The deletion of a large reply may wait behind
300,000 small ones, and a run can store only 300 MB more until those are gone.
"""


class Saves:
    """Tracks what is stored, so that only changes are written."""

    def __init__(self) -> None:
        self._written: dict[Key, int] = {}
        """Hashes of small records, so that unchanged ones are not written again."""
        self._contents = contents.Contents()
        self._swept_at = -math.inf

    def changes(self, tables: Tables, marks: Marks) -> dict[bytes, bytes | None]:
        """Consume the marks and return the records to write. None deletes a record."""
        changes: dict[bytes, bytes | None] = {}
        for key in marks.pending:
            self._add(tables, key, changes)
        if changes and (marks.deferred or marks.acknowledged):
            writers = dict.fromkeys(_run_of(tables, key) for key in marks.pending)
            writers.pop(ANY_RUN, None)
            size = sum(map(len, filter(None, changes.values())))
            earned = len(changes) + size // BYTES_PER_DEFERRED
            for key in _take(marks.acknowledged, writers, earned):
                self._add(tables, key, changes)
            count = earned + DEFERRED_PER_STEP
            count -= self._delete(tables, _take(marks.deferred, writers, count), changes)
            count = max(count if self._sweeps(tables.t) else 0, earned)
            self._delete(tables, _take(marks.deferred, [ANY_RUN], count), changes)
        marks.pending.clear()
        return changes

    def _delete(self, tables: Tables, keys: list[Key], changes: dict[bytes, bytes | None]) -> int:
        """Delete replies and return their number. Then only the acknowledgement stops a replay."""
        gone = [key for key in keys if record_of(tables, key) is None]  # An id may be in use again.
        for key in (*gone, *dict.fromkeys(("acknowledged", key[1]) for key in gone)):
            self._add(tables, key, changes)
        return len(keys)

    def _sweeps(self, t: float) -> bool:
        if is_due := t >= self._swept_at + SWEEP_S:
            self._swept_at = t
        return is_due

    def remember(self, key: Key, record: bytes) -> None:
        """Take note of a record that was loaded from the storage."""
        if key[0] in _COMPARED:
            self._written[key] = hash(record)
        elif key[0] == "reply":
            self._contents.add(key, record)

    def _add(self, tables: Tables, key: Key, changes: dict[bytes, bytes | None]) -> None:
        """Add a record unless it is known to be unchanged."""
        record = record_of(tables, key)
        if key[0] == "session" and record is None:
            self._add(tables, ("acknowledged", key[1]), changes)
        if key[0] in _COMPARED:
            if record is None:
                if self._written.pop(key, None) is None:
                    return
            elif self._written.get(key) == hash(record):
                return
            else:
                self._written[key] = hash(record)
        elif key[0] == "reply":
            self._contents.remove(key, changes)
            if record is not None and self._contents.add(key, record):
                changes.update(_content(tables, key, record))
        changes[records.key_bytes(key)] = record


def _take(queues: dict[str, dict[Key, None]], runs: Iterable[str], count: int) -> list[Key]:
    """Remove the oldest marks of these runs, and `count` at most."""
    taken: list[Key] = []
    for run_id in runs:
        queue = queues.get(run_id, {})
        for key in list(islice(queue, count - len(taken))):
            del queue[key]
            if not queue:
                del queues[run_id]
            taken.append(key)
    return taken


def _run_of(tables: Tables, key: Key) -> str:
    match key:
        case ("session" | "reply" | "acknowledged", int(number), *_) if number in tables.sessions:
            return tables.sessions[number].run_id
        case (_, str(run_id), *_):
            return run_id
        case _:
            return ANY_RUN


def _content(tables: Tables, key: Key, pointer: bytes) -> dict[bytes, bytes]:
    """Build the content record that a reply points to."""
    reply = tables.sessions[int(key[1])].replies[int(key[2])]
    return {records.key_bytes(contents.target(pointer)): codec.encode_tail(reply)}


def by_run(
    tables: Tables, changes: dict[bytes, bytes | None]
) -> dict[str, dict[bytes, bytes | None]]:
    """Sort the records that a step writes by their run. Deletions follow from earlier writes."""
    found: dict[str, dict[bytes, bytes | None]] = {}
    run = ""
    for name, record in reversed(changes.items()):
        if record is None:
            continue
        if (key := records.key_of(name))[0] != "content":  # That belongs to the reply after it.
            run = _run_of(tables, key)
        if run != ANY_RUN:
            found.setdefault(run, {})[name] = record
    return found


def image(tables: Tables) -> dict[bytes, bytes]:
    """Build all records of the current state."""
    found = {}
    pointers = contents.Contents()
    for key in _keys(tables):
        record = record_of(tables, key)
        if record is not None:
            found[records.key_bytes(key)] = record
            if key[0] == "reply" and pointers.add(key, record):
                found.update(_content(tables, key, record))
    return found


def record_of(tables: Tables, key: Key) -> bytes | None:
    """Build one record, or return None if its subject does not exist."""
    match key:  # The most frequent records come first.
        case ("session", int(number)):
            session = tables.sessions.get(number)
            return None if session is None else pack(_session(session))
        case ("reply", int(number), int(request_id)):
            session = tables.sessions.get(number)
            return None if session is None else _reply(session, request_id)
        case ("acknowledged", int(number)):
            session = tables.sessions.get(number)
            return pack(session.acknowledged) if session and session.acknowledged else None
        case ("fenced", int(number)):
            return pack(tables.fenced[number]) if number in tables.fenced else None
        case ("lost", str(run_id), str(node_id)):
            lost = tables.lost.get((run_id, node_id))
            return None if lost is None else pack(lost)
        case ("seen", int(number)):
            seen = tables.ids_seen.by_number.get(number)
            return None if seen is None else pack(seen)
        case ("history", str(run_id), int(number)):
            entry = tables.histories.find(run_id, number)
            return None if entry is None else pack(entry)
        case ("tomb", str(run_id)):
            return pack(tables.tombstones[run_id]) if run_id in tables.tombstones else None
        case ("drain", str(run_id), str(node)):
            drain = tables.runs[run_id].drains.get(node) if run_id in tables.runs else None
            return None if drain is None else pack(drain)
        case (_, str(run_id), *rest):
            run = tables.runs.get(run_id)
            return None if run is None else _of_run(run, str(key[0]), rest)
        case ("meta",):
            return pack(
                records.StoredMeta(
                    tables.identity.epoch,
                    tables.sessions_reserved,
                    tables.generation_floor,
                    tables.later_epoch,
                )
            )
        case _:
            raise AssertionError(f"no such record: {key}")


def _keys(tables: Tables) -> Iterator[Key]:
    yield ("meta",)
    for session in tables.sessions.values():
        yield ("session", session.id)
        yield ("acknowledged", session.id)
        for request_id in session.replies:
            yield ("reply", session.id, request_id)
    yield from (("fenced", number) for number in tables.fenced)
    yield from (("lost", *key) for key in tables.lost)
    yield from (("seen", number) for number in tables.ids_seen.by_number)
    yield from (("tomb", run_id) for run_id in tables.tombstones)
    yield from tables.histories.record_keys()
    for run in tables.runs.values():
        yield from keys_of_run(run)


def _of_run(run: Run, kind: str, rest: list[str | int]) -> bytes | None:
    generation = run.generation
    if kind == "run":
        return pack(run_record(run))
    if kind == "expected":
        return pack(list(run.expected)) if run.expected else None
    if kind in ("generation", "end"):
        if generation is None:
            return None
        return pack(_end(generation)) if kind == "end" else pack_generation(_generation(generation))
    if kind in records.NCCL:
        group = None if generation is None else generation.communicators.groups.get(str(rest[0]))
        return None if group is None else _of_group(group, kind, [int(n) for n in rest[1:]])
    owner = run if rest[0] == OF_RUN else generation
    return None if owner is None else _of_space(owner, kind, rest)


def _of_space(owner: Run | Generation, kind: str, rest: list[str | int]) -> bytes | None:
    match kind, rest:
        case "revision", _:
            return pack(owner.kv.revision)
        case "key", [_, str(name)]:
            entry = owner.kv.find(name)
            return None if entry is None else pack(records.StoredEntry(entry.revision, entry.value))
        case "barrier", [_, str(name)]:
            barrier = owner.barriers.find(name)
            if barrier is None:
                return None
            return pack(
                records.StoredBarrier(barrier.where, barrier.round, dict(barrier.had.items()))
            )
        case "decision", [_, str(name), int(number)]:
            barrier = owner.barriers.find(name)
            decision = None if barrier is None else barrier.decision(number)
            if decision is None:
                return None
            terms = decision.terms
            members = None if terms.members is None else list(terms.members)
            reply = codec.encode_tail(decision.reply)
            return pack(
                records.StoredDecision(
                    terms.of, terms.needed, members, reply, list(decision.answered)
                )
            )
        case _:
            raise AssertionError(f"no such record: {kind} {rest}")


def _reply(session: Session, request_id: int) -> bytes | None:
    reply = session.replies.get(request_id)
    if reply is None or request_id in session.transient:
        return None
    return contents.pointer_of(session, request_id) or codec.encode_tail(reply)


def _session(session: Session) -> records.StoredSession:
    """Python takes a slow path for a call with more than 15 keywords."""
    member = session.member
    return records.StoredSession(
        session.role.value,
        session.run_id,
        session.node_id,
        session.name,
        session.incarnation,
        session.token_hash,
        session.lease_s,
        session.client,
        domain=session.domain,
        first_host=session.first_host,
        saving_ms=session.saving_ms,
        acknowledged=0,
        fence=session.fence,
        rank=session.rank,
        worker_hashes=list(session.worker_hashes),
        member=None
        if member is None
        else records.StoredMember(
            member.order,
            member.seat,
            member.stored_hint,
            member.finished,
            member.successor,
            member.first_on_host,
            member.deferred and _deferred(member.deferred),
            member.listed_as,
            member.has_state,
            member.was_undrained,
            member.on_trial,
            member.came_late,
            member.stopping_since is not None,
        ),
    )


def _deferred(ask: Join) -> Join:
    """Keep what tells whether a successor fits a job. The repeated request brings the rest."""
    return Join(policy=replace(ask.policy, owner=""), launch=ask.launch, rank_hint=ask.rank_hint)


def run_record(run: Run) -> records.StoredRun:
    over = run.phase in (Phase.ENDED, Phase.CLOSED)
    return records.StoredRun(
        number=run.number,
        # The last call depends on pending joins, which clients repeat after a restart.
        phase=(Phase.FORMING if run.phase is Phase.LAST_CALL else run.phase).value,
        policy=run.policy,
        policy_from=run.policy_from,
        expected=[],
        last_ended=run.last_ended,
        formed=run.formed,
        departed=list(run.departed),
        departed_order=run.departed_order,
        due_order=run.due_order,
        arrivals=run.arrivals,
        reason=run.reason if over else "",
        kv_over=run.kv_over,
        kv_abandoned=run.kv_abandoned,
        kv_in_doubt=run.kv_in_doubt,
        closed_fence=run.closed_fence,
        closed_order=run.closed_order,
        elastic_launches=run.elastic_launches,
    )


def _generation(generation: Generation) -> records.StoredGeneration:
    return records.StoredGeneration(
        fence=generation.fence,
        participants=list(generation.participants),
        digest=generation.digest,
        reason=generation.reason,
        master=generation.master,
        master_reason=generation.master_reason,
        served=generation.served,
        store_port=generation.store_port,
        launches=generation.launches,
        allocation=generation.allocation,
    )


def _end(generation: Generation) -> records.StoredEnd:
    return records.StoredEnd(sorted(generation.finished), generation.ended, generation.elastic)


def _of_group(group: Group, kind: str, numbers: list[int]) -> bytes | None:
    if kind == "nccl":
        return pack(records.StoredGroup(floor=group.floor, next={}, attempts=[]))
    table = group.next
    if kind != "nccl_next":
        attempt = group.attempts.get(numbers[0])
        if attempt is None or attempt.state is AttemptState.OPEN:
            return None
        if kind == "nccl_attempt":
            return pack(_attempt(attempt))
        table = attempt.holders if kind == "nccl_holders" else attempt.revoked
    page = numbers[-1]
    return pack(table.pages[page]) if 0 <= page < len(table.pages) else None


def _attempt(attempt: Attempt) -> records.StoredAttempt:
    over = attempt.state.over
    why = attempt.failure
    return records.StoredAttempt(
        attempt=attempt.number,
        nranks=attempt.shape.nranks,
        n_ids=attempt.shape.n_ids,
        minter=attempt.shape.minter,
        by=attempt.by,
        state=attempt.state.value if over else "begun",
        code=0 if why is None else int(why.code),
        message="" if why is None else why.message,
        holders=[],
        revoked=[],
    )
