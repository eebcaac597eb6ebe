"""No bad record keeps a server from starting, and what is good beside it is kept."""

import pytest

from rdzv_proto.messages import KvSet
from rdzv_server.core.coordinator import Coordinator
from rdzv_server.core.durable import restoring
from rdzv_server.core.durable.restoring import changed, set_aside
from rdzv_server.core.settings import Settings
from rdzv_server.core.state.records import key_bytes
from rdzv_server.core.state.tables import Tables
from tests.invariants import core as invariants
from tests.lab import EPOCH, Lab, identity, policy


@pytest.fixture
def records() -> dict[bytes, bytes]:
    lab = Lab()
    for run in ("one", "two"):
        a, b = lab.world("a", "b", rules=policy(2), run=run)
        a.ask(KvSet(key="of the run", value=run.encode()))
        a.set("of the generation")
        a.meet()
        b.meet()
    return lab.stored


def started(records: dict[bytes, bytes]) -> Tables:
    after = changed(records, set_aside(records, EPOCH + 5)[0])
    assert restoring.epoch_of(after) == EPOCH + 5
    core = Coordinator(Settings(), identity(EPOCH + 5), durable=True)
    core.resume(1.0, after)
    invariants.check(core.tables)
    return core.tables


@pytest.mark.parametrize("bad", [b"\xc1", b"\x90", b"\x81\x90\x90", None])
def test_one_bad_or_missing_record_costs_at_most_the_keys_of_its_own_run(
    records: dict[bytes, bytes], bad: bytes | None
) -> None:
    for raw in records:
        other = "two" if b"one" in raw else "one"
        assert started(changed(records, {raw: bad})).runs[other].kv.names() == ["of the run"]


@pytest.mark.parametrize("raw", [b"", b"run\0\x90", b"run\0\x91\x90", b"\xff\0\x90"])
def test_a_record_with_a_bad_name_is_set_aside(records: dict[bytes, bytes], raw: bytes) -> None:
    assert set(started(records | {raw: b"\x01"}).runs) == {"one", "two"}


def test_what_is_set_aside_is_named_and_stays_in_the_storage(records: dict[bytes, bytes]) -> None:
    changes, (reason,) = set_aside(records | {key_bytes(("run", "one")): b"\xc1"}, EPOCH + 5)
    assert "('run', 'one')" in reason
    kept = [data for raw, data in changes.items() if raw.startswith(b"aside")]
    assert b"\xc1" in kept
    assert records[key_bytes(("key", "one", 0, "of the run"))] in kept


def test_records_of_a_later_version_are_left_alone(records: dict[bytes, bytes]) -> None:
    with pytest.raises(restoring.UnknownKindError):
        set_aside(records | {key_bytes(("lease2", "one")): b"\x01"}, EPOCH + 5)
