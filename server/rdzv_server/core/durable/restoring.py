"""Rebuilds the state from the stored records after a restart.

No client is connected yet, so every session starts as a suspect. It has a full lease to come back,
or longer if there are thousands. Waiting requests are not stored, because clients repeat them.
Records that make no sense raise `UnreadableError`.
"""

from collections.abc import Iterator, Mapping
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from rdzv_proto import codec, limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import DrainStatus, Error, HistoryEntry, Released
from rdzv_server.core.durable import contents
from rdzv_server.core.durable.saving import Saves, run_record
from rdzv_server.core.rules import communicator_ends, history, roster
from rdzv_server.core.rules.leases import RECOVERY_S_PER_NODE
from rdzv_server.core.settings import Identity, Settings
from rdzv_server.core.state import records
from rdzv_server.core.state.barriers import BarrierRounds, RoundResult, Terms
from rdzv_server.core.state.communicators import Attempt, AttemptState, Group, Shape
from rdzv_server.core.state.keys import Entry, KeySpace
from rdzv_server.core.state.paged import Paged
from rdzv_server.core.state.quotas import text_bytes
from rdzv_server.core.state.records import OF_RUN, Key, unpack
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Phase, Run, Seat
from rdzv_server.core.state.sessions import Member, Role, Session
from rdzv_server.core.state.tables import Tables

Changes = dict[bytes, bytes | None]
_ByKind = dict[str, list[tuple[Key, bytes]]]

KINDS = frozenset(
    (
        "drain", "expected", "acknowledged",
        "meta", "fenced", "tomb", "run", "generation", "end", "session", "reply", "key", "revision",
        "barrier", "decision", "seen", "lost", "aside", "content", "history", *records.NCCL,
    )
)  # fmt: skip


_DECODE_ERRORS = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""Decoding arbitrary bytes can raise these."""


class UnreadableError(Exception):
    """This server cannot understand the stored records."""


class UnknownKindError(UnreadableError):
    """A record of a kind that only a later version can have written."""


def epoch_of(stored: Mapping[bytes, bytes]) -> int | None:
    """Return the epoch of the records, or None if no server has written any."""
    data = stored.get(records.key_bytes(("meta",)))
    return None if data is None else _unpack(("meta",), data, records.StoredMeta).epoch


def restore(tables: Tables, saves: Saves, stored: Mapping[bytes, bytes]) -> None:
    """Fill the empty tables of a server that has the same epoch as the records."""
    by_kind: _ByKind = {}
    for raw, data in sorted(stored.items()):
        key = _known_key(raw)
        by_kind.setdefault(str(key[0]), []).append((key, data))
        saves.remember(key, data)
    try:
        _fill(tables, by_kind)
    except (
        LookupError, TypeError, ValueError, AssertionError, codec.MalformedError, Refused,
    ) as error:  # fmt: skip
        raise UnreadableError(f"the records do not fit together: {error!r}") from None
    for session in tables.sessions.values():  # Or each restart would renew the run's quota.
        if len(session.replies) >= limits.REPLIES_FREE:
            session.count_replies()


def _known_key(raw: bytes) -> Key:
    """Decode and validate the key of a record."""
    try:
        key = records.key_of(raw)
    except _DECODE_ERRORS:
        raise UnreadableError(f"record {raw[:64]!r} has an invalid name") from None
    if not key or key[0] not in KINDS:
        raise UnknownKindError(f"record {key!r} is of an unknown kind")
    if (len(key) == 1) != (key[0] == "meta") or not {str, int}.issuperset(map(type, key)):
        raise UnreadableError(f"record {raw[:64]!r} has an invalid name")
    return key


def _fill(tables: Tables, by_kind: _ByKind) -> None:
    for _, meta in _rows(by_kind, "meta", records.StoredMeta):
        tables.session_last = tables.sessions_reserved = meta.sessions_reserved
        tables.generation_floor = meta.generation_floor
        tables.later_epoch = meta.later_epoch
    _past(tables, by_kind)
    for key, data in by_kind.get("tomb", []):
        tables.tombstones[str(key[1])] = _unpack(key, data, int)
    for key, data in by_kind.get("run", []):
        _run(tables, str(key[1]), _unpack(key, data, records.StoredRun))
    for key, names in _rows(by_kind, "expected", list[str]):
        tables.runs[str(key[1])].expected = dict.fromkeys(names)
    for key, drain in _rows(by_kind, "drain", DrainStatus):
        tables.runs[str(key[1])].drains[str(key[2])] = drain
    for key, data in by_kind.get("generation", []):
        run = tables.runs[str(key[1])]
        run.generation = _generation(tables, run, _unpack(key, data, records.StoredGeneration))
        run.allocation = run.generation.allocation if run.formed else None
    for key, end in _rows(by_kind, "end", records.StoredEnd):
        generation = _generation_of(tables, str(key[1]))
        generation.finished, generation.ended = set(end.finished), end.ended
        generation.elastic = end.elastic
    _sessions(tables, by_kind.get("session", []))
    _acknowledgements(tables, by_kind)
    _replies(tables, by_kind)
    _spaces(tables, by_kind)
    _communicators(tables, by_kind)
    _histories(tables, by_kind)
    for run in tables.runs.values():
        if (live := run.live) is not None:
            absent = [
                s for s in live.rank_of if s not in tables.sessions and s not in live.finished
            ]
            assert not absent, f"participants without a session: {absent}"
        run.first_agents.restore(run.members.values(), run.arrivals)
        tables.touch(run)
        if run.phase in (Phase.ENDED, Phase.CLOSED):
            tables.deadlines.set(("forget", run.id, 0), tables.t + tables.settings.run_keep_s)


def _past(tables: Tables, by_kind: _ByKind) -> None:
    """Restore what outlives runs: fenced and lost processes, and used ids."""
    for key, old in _rows(by_kind, "fenced", records.StoredFenced):
        tables.fenced.add(old.run, int(key[1]), old)
        tables.superseded.add((old.run, old.node_id, old.incarnation))
    for key, data in by_kind.get("lost", []):
        run_id, node_id = str(key[1]), str(key[2])
        tables.lost.add(run_id, (run_id, node_id), _unpack(key, data, records.StoredLost))
    for key, data in by_kind.get("seen", []):
        tables.ids_seen.enter(int(key[1]), _unpack(key, data, records.StoredSeen))


def _histories(tables: Tables, by_kind: _ByKind) -> None:
    histories = tables.histories
    for key, entry in _rows(by_kind, "history", HistoryEntry):
        assert key[1:] == (str(key[1]), entry.number), f"entry {entry.number} is stored as {key}"
        histories.put(str(key[1]), entry)
    histories.of_run = dict(sorted(histories.of_run.items(), key=lambda row: row[1].newest.at_ms))
    history.resumed(tables)


def _run(tables: Tables, run_id: str, record: records.StoredRun) -> None:
    run = tables.runs[run_id] = Run(run_id, record.number, phase_at=tables.t)
    run.phase = Phase(record.phase)
    run.policy, run.policy_from = record.policy, record.policy_from
    roster.recount_domains(run)
    run.expected = dict.fromkeys(record.expected)
    tables.save("expected", run_id)
    run.last_ended = record.last_ended
    run.formed, run.arrivals = record.formed, record.arrivals
    run.departed, run.departed_order = list(record.departed), record.departed_order
    run.due_order, run.portion_at = record.due_order, tables.t
    run.reason, run.kv_over = record.reason, record.kv_over
    run.kv_in_doubt = record.kv_in_doubt
    run.kv_abandoned = record.kv_abandoned
    run.closed_fence, run.closed_order = record.closed_fence, record.closed_order
    run.elastic_launches = record.elastic_launches
    run.trained_until = tables.t if record.formed else None
    run.forming_at = run.renewed_at = run.used_at = tables.t
    run.trace.add(tables.t, "the server resumed this run after a restart")


def _generation(tables: Tables, run: Run, record: records.StoredGeneration) -> Generation:
    participants = tuple(record.participants)
    return Generation(
        fence=record.fence,
        participants=participants,
        rank_of={p.session_id: rank for rank, p in enumerate(participants)},
        digest=record.digest,
        reason=record.reason,
        master=record.master,
        master_reason=record.master_reason,
        formed_at=tables.t,
        kv=KeySpace(run.quota),
        seats=tuple(Seat(p.node_id, p.name, p.domain) for p in participants),
        served=record.served,
        store_port=record.store_port,
        launches=record.launches,
        allocation=record.allocation,
    )


def _sessions(tables: Tables, rows: list[tuple[Key, bytes]]) -> None:
    recovery_s = len(rows) * RECOVERY_S_PER_NODE
    members: list[tuple[Run, Session, records.StoredMember]] = []
    for key, data in rows:
        record = _unpack(key, data, records.StoredSession)
        session = Session(
            id=int(key[1]), role=Role(record.role), run_id=record.run, node_id=record.node_id,
            name=record.name, incarnation=record.incarnation, lease_s=record.lease_s,
            opened_at=tables.t, client=record.client, acknowledged=record.acknowledged,
            fence=record.fence, rank=record.rank, token_hash=record.token_hash,
            worker_hashes=tuple(record.worker_hashes), domain=record.domain,
        )  # fmt: skip
        session.first_host, session.saving_ms = record.first_host, record.saving_ms
        session.heard_at = session.dropped_at = tables.t
        session.recover_until = tables.t + max(session.lease_s, recovery_s)
        tables.add_session(session)
        if session.role is Role.NODE:
            tables.nodes[(record.run, record.node_id)] = session
        else:
            tables.workers[(record.run, record.node_id, record.incarnation)] = session
            if record.run in tables.runs:
                tables.runs[record.run].add_worker(session)
        if record.member is not None:
            members.append((tables.runs[record.run], session, record.member))
        tables.deadlines.set(("session", session.id, 0), session.recover_until)
    tables.silence.disconnects.note_restored(one.id for one in tables.nodes.values())
    for session in filter(attrgetter("saving_ms"), tables.sessions.values()):
        if (run := tables.runs.get(session.run_id)) is not None:
            run.saving[session.id] = tables.t + session.saving_ms / 1000
    for run, session, part in sorted(members, key=lambda row: row[2].order):
        member = session.member = Member(session, part.order)
        member.seat, member.finished = part.seat, part.finished
        if (live := run.live) is not None and (rank := live.rank_of.get(session.id)) != part.seat:
            member.seat = rank  # The server stopped before it had answered this node's join.
            tables.save("session", session.id)
        member.has_state = part.has_state and member.seat is not None
        member.successor, member.first_on_host = part.successor, part.first_on_host
        member.deferred, member.listed_as = part.deferred, part.listed_as
        member.was_undrained = part.was_undrained
        member.on_trial, member.came_late = part.on_trial, part.came_late
        if part.stopping:
            member.stopping_since, run.stopping[member.node_id] = tables.t, member
        roster.enter(run, member)
        # A member that waited for another's hint asks for it again.
        taken = member.drain is None and part.hint in run.hints
        roster.take_hint(run, member, None if taken else part.hint, None)
        roster.recount(run, member)
        run.seen[member.node_id] = None


def _acknowledgements(tables: Tables, by_kind: _ByKind) -> None:
    for session in tables.sessions.values():
        if session.acknowledged:  # An older server stored it with the session.
            tables.save_all((kind, session.id) for kind in ("session", "acknowledged"))
    for key, up_to in _rows(by_kind, "acknowledged", int):
        if key[1] in tables.sessions:
            tables.sessions[int(key[1])].acknowledged = up_to
        else:
            tables.save(*key)


def _replies(tables: Tables, by_kind: _ByKind) -> None:
    shared = {key: codec.decode_tail(data) for key, data in by_kind.get("content", [])}
    for key, data in by_kind.get("reply", []):
        if key[1] not in tables.sessions:  # Its deletion was deferred, and its session's was not.
            tables.save(*key)
            continue
        is_pointer = data.startswith(contents.POINTER)
        reply = shared[contents.target(data)] if is_pointer else codec.decode_tail(data)
        session, request_id = tables.sessions[int(key[1])], int(key[2])
        session.record(request_id, reply)  # type: ignore[arg-type]
        if not is_pointer and contents.pointer_of(session, request_id):
            tables.save(*key)  # an older server stored a copy for each request


def _spaces(tables: Tables, by_kind: _ByKind) -> None:
    for key, entry in _rows(by_kind, "key", records.StoredEntry):
        _owner(tables, key).kv.restore(str(key[3]), Entry(entry.value, entry.revision))
    for key, data in by_kind.get("revision", []):
        _owner(tables, key).kv.revision = _unpack(key, data, int)
    for key, record in _rows(by_kind, "barrier", records.StoredBarrier):
        name = str(key[3])
        # Older servers stored every session of a run's barrier.
        had = {} if key[2] == OF_RUN else {str(rank): n for rank, n in record.had.items()}
        if had != record.had:
            tables.save(*key)
        _owner(tables, key).barriers.add(
            BarrierRounds(name, record.where, round=record.round, had=had)
        )
    for key, data in by_kind.get("decision", []):
        barrier = _owner(tables, key).barriers.find(str(key[3]))
        assert barrier is not None, f"a decision without a barrier: {key}"
        _decision(tables, barrier, int(key[4]), _unpack(key, data, records.StoredDecision))


def _decision(
    tables: Tables, barrier: BarrierRounds, number: int, record: records.StoredDecision
) -> None:
    reply = codec.decode_tail(record.reply)
    assert isinstance(reply, Released | Error), f"not a barrier decision: {reply!r}"
    members = None if record.members is None else tuple(record.members)
    answered = tuple((session, request) for session, request in record.answered)
    terms = Terms(record.of, record.needed, members)
    barrier.keep(RoundResult(number, terms, reply, answered))
    for session_id, request_id in answered:
        session = tables.sessions.get(session_id)
        if session is None or request_id in session.replies:  # A client may use an id twice.
            continue
        if request_id > session.acknowledged:
            session.record(request_id, reply, apart=True)


def _communicators(tables: Tables, by_kind: _ByKind) -> None:
    """Put the parts of each communicator together into the one record that older servers wrote."""
    groups = {key[1:]: one for key, one in _rows(by_kind, "nccl", records.StoredGroup)}
    attempts = {key[1:]: one for key, one in _rows(by_kind, "nccl_attempt", records.StoredAttempt)}
    for key, attempt in attempts.items():
        groups[key[:-1]].attempts.append(attempt)
    nexts = {key: list(record.next.items()) for key, record in groups.items()}
    for key, page in _rows(by_kind, "nccl_next", dict[int, int]):
        nexts[key[1:-1]].extend(page.items())
    for key, page in _rows(by_kind, "nccl_holders", dict[int, int]):
        attempts[key[1:-1]].holders.extend((rank, session, "") for rank, session in page.items())
    for key, page in _rows(by_kind, "nccl_revoked", dict[int, int]):
        attempts[key[1:-1]].revoked.extend(page)
    for (run_id, name), record in groups.items():
        generation = _generation_of(tables, str(run_id))
        group = _group(tables, str(name), record, Paged(nexts[run_id, name]))
        generation.communicators.restore(str(name), group)
        communicator_ends.save(tables, str(run_id), generation)
    for kind in records.NCCL:
        for key, _ in by_kind.get(kind, []):
            assert all(isinstance(number, int) for number in key[3:]), f"a bad number in {key}"
            tables.save(*key)


def _group(tables: Tables, name: str, record: records.StoredGroup, nexts: Paged) -> Group:
    """Restore a communicator. Ids are not stored, so an unfinished attempt has failed.

    Ranks that hold its ids learn this when they resume, and the others when they ask again.
    """
    group = Group(next=nexts, floor=record.floor)
    for old in record.attempts:
        shape = Shape(old.nranks, old.n_ids, old.minter)
        attempt = Attempt(name, old.attempt, 0, shape, old.by, tables.t, 0.0, since=tables.t)
        attempt.state = (
            AttemptState.SPENT if old.state == AttemptState.SPENT.value else AttemptState.FAILED
        )
        attempt.digests = [b""] * shape.n_ids  # a retried put must get the attempt's result
        attempt.revoked = Paged((session, 0) for session in old.revoked)
        attempt.texts_bytes = text_bytes(old.message)
        if old.code:
            attempt.failure = Refused(ErrorCode(old.code), old.message)
        elif attempt.state is AttemptState.FAILED:
            text = "the server was restarted before all ranks were ready, so the ids are lost"
            attempt.failure = Refused(
                ErrorCode.ID_FAILED, f"attempt {old.attempt} of communicator {name!r}: {text}"
            )
            attempt.revoked = Paged((session, 0) for _, session, _ in old.holders)
            for number, _, _ in old.holders:
                group.next.put(number, max(group.next.get(number, 0), old.attempt + 1))
        group.attempts[old.attempt] = attempt
    return group


def _rows[T](by_kind: _ByKind, kind: str, of: type[T]) -> Iterator[tuple[Key, T]]:
    return ((key, _unpack(key, data, of)) for key, data in by_kind.get(kind, []))


def _owner(tables: Tables, key: Key) -> Run | Generation:
    run_id, scope = str(key[1]), key[2]
    return tables.runs[run_id] if scope == OF_RUN else _generation_of(tables, run_id)


def _generation_of(tables: Tables, run_id: str) -> Generation:
    generation = tables.runs[run_id].generation
    assert generation is not None, f"run {run_id!r} has no generation"
    return generation


def _unpack[T](key: Key, data: bytes, kind: type[T]) -> T:
    try:
        return unpack(data, kind)
    except _DECODE_ERRORS as error:
        raise UnreadableError(f"record {key}: {error}") from None


# --- starting a new epoch -----------------------------------------------------------------------


def in_new_epoch(stored: Mapping[bytes, bytes], epoch: int) -> Changes:
    """Return the changes that end all sessions and generations, for when records may be missing.

    Closed runs stay closed, runs keep their keys, drains and history, and no fence is used twice.
    """
    changes = _owners_of_keys(stored)
    stored = changed(stored, changes)
    keys = {raw: _known_key(raw) for raw in stored}
    runs = {key[1] for key in keys.values() if key[0] == "run"}
    for raw, data in stored.items():
        key = keys[raw]
        match key:
            case ("run", _):
                run = _unpack(key, data, records.StoredRun)
                if run.phase != Phase.CLOSED.value:
                    if run.formed and run.phase != Phase.ENDED.value:
                        run = replace(run, kv_in_doubt=True)
                    changes[raw] = records.pack(replace(run, phase=Phase.ENDED.value, formed=0))
            case (("tomb" | "seen"), _) | ("history", _, _):
                pass
            case (("key" | "revision"), run_id, 0, *_) | ("drain", run_id, _) if run_id in runs:
                pass
            case _:
                changes[raw] = None
    meta_key = records.key_bytes(("meta",))
    reserved = floor = 0
    if meta_key in stored:
        meta = _unpack(("meta",), stored[meta_key], records.StoredMeta)
        epoch, reserved = max(epoch, meta.epoch + 1, meta.later_epoch + 1), meta.sessions_reserved
        floor = meta.generation_floor
    changes[meta_key] = records.pack(records.StoredMeta(epoch, reserved, floor))
    return changes


def _owners_of_keys(stored: Mapping[bytes, bytes]) -> Changes:
    """Give the keys of each run a run record and a revision counter that is not behind them."""
    revisions: dict[str, int] = {}
    for raw, data in stored.items():
        match key := _known_key(raw):
            case ("key", str(run_id), 0, _):
                revision = _unpack(key, data, records.StoredEntry).revision
                revisions[run_id] = max(revision, revisions.get(run_id, 0))
            case _:
                pass
    changes: Changes = {}
    for run_id, revision in revisions.items():
        if (raw := records.key_bytes(("run", run_id))) not in stored:
            # The job may have finished, so the next one with this id must not inherit its keys.
            run = Run(run_id, 0, phase=Phase.ENDED, kv_abandoned=True)
            changes[raw] = records.pack(run_record(run))
        key = ("revision", run_id, OF_RUN)
        raw = records.key_bytes(key)
        if raw not in stored or _unpack(key, stored[raw], int) < revision:
            changes[raw] = records.pack(revision)
    return changes


def set_aside(stored: Mapping[bytes, bytes], epoch: int) -> tuple[Changes, list[str]]:
    """Return the changes that let a server start despite bad records, and the errors found.

    A bad record may have held a generation's number or members. The server therefore starts a new
    epoch, as after a repair, so that no fence is issued twice. Bad records that a new epoch would
    keep move to the kind `aside` for inspection, and the next new epoch removes them.

    Raises `UnknownKindError` if a later version wrote the records. Those must not be touched.
    """
    bad: dict[bytes, bytes] = {}
    reasons = []
    for group in _groups(stored):
        try:
            trial = Tables(Settings(), Identity("", "", epoch, b""))
            restore(trial, Saves(), changed(group, in_new_epoch(group, epoch)))
        except UnreadableError as error:
            reasons.append(str(error))
            bad |= group
    changes: Changes = dict.fromkeys(bad)
    changes |= in_new_epoch(changed(stored, changes), epoch)
    for raw, data in bad.items():
        changes[records.key_bytes(("aside", raw.decode("latin-1")))] = data
    return changes, reasons


def changed(stored: Mapping[bytes, bytes], changes: Changes) -> dict[bytes, bytes]:
    """Return the records with the changes applied."""
    return {raw: data for raw, data in {**stored, **changes}.items() if data is not None}


def _groups(stored: Mapping[bytes, bytes]) -> list[dict[bytes, bytes]]:
    """A run is restored together with its keys. All other records of a new epoch stand alone."""
    groups: dict[str | bytes, dict[bytes, bytes]] = {}
    for raw, data in stored.items():
        try:
            key = _known_key(raw)
        except UnknownKindError:
            raise
        except UnreadableError:
            key = ()
        of_run = key and key[0] in ("run", "key", "revision", "drain")
        groups.setdefault(str(key[1]) if of_run else raw, {})[raw] = data
    return list(groups.values())
