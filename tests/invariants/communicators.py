"""The invariants of NCCL unique ids."""

from functools import lru_cache

import msgspec

from rdzv_proto import limits
from rdzv_proto.messages import NcclIds
from rdzv_server.core.events import Effect, Release, Send
from rdzv_server.core.state import communicators
from rdzv_server.core.state.communicators import Attempt, AttemptState
from rdzv_server.core.state.tables import Tables

_digest = lru_cache(maxsize=64)(communicators.digest)
"""The same few ids are hashed after every step."""


def check_attempt(tables: Tables, attempt: Attempt) -> None:
    state, ids, ranks = attempt.state, attempt.ids, attempt.ranks
    fetched = {n: rank.session_id for n, rank in ranks.items() if rank.fetched and not state.over}
    assert attempt.holders == fetched, f"S21: the stored holders of {_name(attempt)} are wrong"
    if state.over:
        assert not ids, f"S22: {_name(attempt)} is over and its ids are still here"
        assert not attempt.waits, f"L3: a rank waits for {_name(attempt)}, which is over"
        return
    there = 0
    for raw, digest in zip(ids, attempt.digests, strict=True):
        assert bool(raw) == bool(digest), f"S19: {_name(attempt)} has an id without its fingerprint"
        if raw:
            there += 1
            assert len(raw) == limits.NCCL_ID_BYTES, (
                f"S19: an id of {_name(attempt)} has a wrong size"
            )
            assert _digest(raw) == digest, f"S19: an id of {_name(attempt)} was overwritten"
    complete = there == attempt.shape.n_ids
    published = state is AttemptState.PUBLISHED
    assert complete == published, f"S20: {_name(attempt)} is {state.value}, {there} ids"
    assert not (published and attempt.waits), (
        f"S24: a rank waits for {_name(attempt)}, which is published"
    )
    ready = 0
    for number, rank in ranks.items():
        here = rank.session_id in tables.sessions
        assert here or not published, f"S21: {_name(attempt)} lives on without {rank.who}"
        assert complete or not rank.fetched, (
            f"S20: {_name(attempt)}: rank {number} has ids too early"
        )
        assert number in attempt.of_session[rank.session_id], "ranks and sessions disagree"
        ready += rank.ready
    assert attempt.unready == attempt.shape.nranks - ready > 0, (
        f"{_name(attempt)} is spent, unnoticed"
    )


def _name(attempt: Attempt) -> str:
    return f"{attempt.group!r} attempt {attempt.number}"


def check_slots(tables: Tables) -> None:
    """No id is used in two places (S18)."""
    attempts = _active(tables)
    if len(attempts) < 2 and all(len(attempt.digests) < 2 for attempt in attempts):
        return
    seen: set[bytes] = set()
    for attempt in attempts:
        for digest in filter(None, attempt.digests):
            assert digest not in seen, f"S18: an id of {attempt.group!r} is in two slots"
            seen.add(digest)


def check_secrets(tables: Tables, effects: list[Effect], only: str | None = None) -> None:
    """Only the ranks that asked for an id receive it (S20, S22)."""
    active = _active(tables)
    secrets = [form for attempt in active for raw in attempt.ids if raw for form in _forms(raw)]
    for effect in effects:
        message = effect.message if isinstance(effect, Send | Release) else None
        if isinstance(message, NcclIds):
            if message.ids:
                published = (a.ids for a in active if a.state is AttemptState.PUBLISHED)
                assert message.ids in published, "S20: ids of no communicator"
            continue
        if not secrets:
            continue
        encoded = msgspec.msgpack.encode(effect)
        for form in secrets:
            assert form not in encoded, "S22: an id leaks in another message"
    if not secrets:
        return  # this step had no id that it could record
    for session in tables.sessions.values():
        if only is None or session.run_id == only:
            kinds = map(type, session.replies.values())
            assert NcclIds not in kinds, "S22: ids among the recorded replies"


@lru_cache(maxsize=64)
def _forms(raw: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the forms in which an id could leak: raw, as a Python literal and in hex."""
    head = raw[:8]
    return head, repr(head)[2:-1].encode(), head.hex().encode()


def _active(tables: Tables) -> list[Attempt]:
    found: list[Attempt] = []
    for run in tables.runs.values():
        if run.generation is not None:
            found += run.generation.communicators.active()
    return found
