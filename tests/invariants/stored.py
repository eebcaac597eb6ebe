"""Checks that the stored records are the whole state, and that a restart brings it back."""

from collections.abc import Iterable, Mapping

from msgspec import structs

from rdzv_server.core.coordinator import Coordinator
from rdzv_server.core.durable import contents
from rdzv_server.core.durable.saving import image, record_of
from rdzv_server.core.settings import Settings
from rdzv_server.core.state.records import Key, StoredSession, key_bytes, pack, unpack
from rdzv_server.core.state.tables import ANY_RUN, Tables
from tests.invariants import core


def save(stored: dict[bytes, bytes], changes: Mapping[bytes, bytes | None]) -> None:
    for key, record in changes.items():
        if record is None:
            stored.pop(key, None)
        else:
            stored[key] = record


def check_stored(tables: Tables, stored: Mapping[bytes, bytes]) -> None:
    """Check that the stored and deferred changes add up to an image of the whole state."""
    assert tables.marks is not None
    assert not tables.marks.pending, "a marked record was not written"
    _check_equal(_with_changes(tables, stored, _deferred(tables)), image(tables))
    assert tables.marks.deferred.keys() <= {ANY_RUN, *tables.accounts}, "no write will take these"
    assert tables.marks.acknowledged.keys() <= tables.accounts.keys(), "no write will take these"


def _deferred(tables: Tables) -> list[Key]:
    assert tables.marks is not None
    queues = *tables.marks.acknowledged.values(), *tables.marks.deferred.values()
    return [key for keys in queues for key in keys]


def _with_changes(
    tables: Tables, stored: Mapping[bytes, bytes], keys: Iterable[Key]
) -> dict[bytes, bytes]:
    now = _with_new_seats(tables, stored)
    for key in keys:
        record = record_of(tables, key)
        save(now, {key_bytes(key): record})
        old = stored.get(key_bytes(key), b"")
        if old.startswith(contents.POINTER) and old not in now.values():
            now.pop(key_bytes(contents.target(old)), None)
    return now


def _with_new_seats(tables: Tables, stored: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Until a participant is answered, only the generation's record has its seat."""
    found = dict(stored)
    for live in filter(None, (run.live for run in tables.runs.values())):
        for session_id in live.unanswered:
            key = key_bytes(("session", session_id))
            record = unpack(found[key], StoredSession)
            assert record.member is not None
            member = structs.replace(record.member, seat=live.rank_of[session_id])
            found[key] = pack(structs.replace(record, member=member))
    return found


def _check_equal(found: Mapping[bytes, bytes], wanted: Mapping[bytes, bytes]) -> None:
    if found != wanted:
        keys = sorted(k for k in {*found, *wanted} if found.get(k) != wanted.get(k))
        wrong = [(key, found.get(key), wanted.get(key)) for key in keys[:4]]
        raise AssertionError(f"the records differ from the state: {wrong}")


def check_restored(tables: Tables, stored: Mapping[bytes, bytes], settings: Settings) -> None:
    """Check that a server restored from these records would store the same records."""
    assert tables.marks is not None
    again = Coordinator(settings, tables.identity, durable=True)
    again.resume(1.0, stored)
    core.check(again.tables)
    members = (member for run in tables.runs.values() for member in run.members.values())
    if not any(member.rival for member in members):  # Waiting for a hint is not stored.
        orphans = (key for key in _deferred(tables) if key[1] not in tables.sessions)
        found, wanted = image(again.tables), _with_changes(tables, stored, orphans)
        meta = key_bytes(("meta",))
        assert found.pop(meta)[:3] == wanted.pop(meta)[:3]
        # A restart fails every communicator attempt that was in progress.
        found, wanted = (
            {k: v for k, v in d.items() if not k.startswith(b"nccl")} for d in (found, wanted)
        )
        _check_equal(found, wanted)
