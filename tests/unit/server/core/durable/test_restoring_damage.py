"""Damaged records are refused or set aside, and a new epoch keeps what is intact."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rdzv_proto import messages as msg
from rdzv_server.core.coordinator import Coordinator
from rdzv_server.core.durable import restoring
from rdzv_server.core.durable.restoring import UnreadableError, changed, set_aside
from rdzv_server.core.rules.keys import RETURN_S
from rdzv_server.core.settings import Settings
from rdzv_server.core.state.records import key_bytes, pack
from rdzv_server.core.state.runs import Phase
from rdzv_server.core.state.tables import Tables
from tests.invariants import core as invariants
from tests.lab import EPOCH, RUN, Lab, identity

# --- records that do not fit ------------------------------------------------------------------


def resumed(records: dict[bytes, bytes], epoch: int = EPOCH) -> Coordinator:
    core = Coordinator(Settings(), identity(epoch), durable=True)
    core.resume(1.0, records)
    return core


def test_an_empty_storage_has_no_epoch(lab: Lab) -> None:
    assert restoring.epoch_of({}) is None
    assert restoring.epoch_of(lab.stored) == EPOCH


def test_a_corrupt_meta_record_is_named() -> None:
    with pytest.raises(UnreadableError, match="meta"):
        restoring.epoch_of({key_bytes(("meta",)): b"\xc1"})


@pytest.mark.parametrize(
    "raw", [b"", b"run", b"run\0", b"run\0\xc1", b"\xff\0\x90", b"run\0" + b"\x91" * 5000]
)
def test_a_record_with_an_invalid_name_is_refused(lab: Lab, raw: bytes) -> None:
    with pytest.raises(UnreadableError, match="name"):
        resumed({**lab.stored, raw: b"\x01"})
    with pytest.raises(UnreadableError, match="name"):
        repaired({**lab.stored, raw: b"\x01"})


def test_a_record_with_invalid_utf8_is_refused_and_named(lab: Lab) -> None:
    """The decoder raises UnicodeDecodeError here instead of its own error."""
    name = key_bytes(("run", RUN))
    lab.world("a", "b")
    text = lab.run().policy_from.encode()
    made = lab.stored[name].replace(text, b"\xff" * len(text), 1)
    assert made != lab.stored[name]
    with pytest.raises(UnreadableError, match="record"):
        resumed({**lab.stored, name: made})
    with pytest.raises(UnreadableError, match="record"):
        restoring.in_new_epoch({**lab.stored, name: made}, EPOCH)


def test_a_record_of_a_kind_that_is_not_known_is_refused_and_named(lab: Lab) -> None:
    """S27: a later version wrote it, and it is never silently skipped."""
    with pytest.raises(UnreadableError, match="lease2"):
        resumed({**lab.stored, key_bytes(("lease2", RUN)): pack(1)})


@pytest.mark.parametrize(
    "kind", ["run", "session", "generation", "end", "barrier", "decision", "key", "reply", "revision"]
)  # fmt: skip
def test_a_record_that_cannot_be_read_is_refused_and_never_skipped(lab: Lab, kind: str) -> None:
    a, b = lab.world("a", "b")
    a.set("k")
    a.meet()
    b.meet()
    raw = next(r for r in lab.stored if r.startswith(kind.encode() + b"\0"))
    with pytest.raises(UnreadableError):
        resumed({**lab.stored, raw: b"\xc1"})


def test_orphaned_records_are_refused(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.set("k")
    a.meet()
    b.meet()
    session = a.resume_proof.session
    for missing in (
        ("run", RUN),
        ("generation", RUN),
        ("session", session),
        ("barrier", RUN, 1, "b"),
    ):
        records = dict(lab.stored)
        del records[key_bytes(missing)]
        with pytest.raises(UnreadableError):
            resumed(records)


@given(st.data())
@settings(max_examples=60)
def test_a_damaged_record_is_either_refused_or_restored(data: st.DataObject) -> None:
    lab = Lab()
    a, b = lab.world("a", "b")
    a.set("k")
    a.meet(payload=b"p")
    b.meet()
    a.worker(0)
    raw = data.draw(st.sampled_from(sorted(lab.stored)))
    record = bytearray(lab.stored[raw])
    at = data.draw(st.integers(0, len(record) - 1))
    record[at] = data.draw(st.integers(0, 255))
    try:
        core = resumed({**lab.stored, raw: bytes(record)})
    except UnreadableError:
        return
    assert core.tables.identity.epoch == EPOCH


# --- a new epoch, after a repair --------------------------------------------------------------


def repaired(records: dict[bytes, bytes], epoch: int = EPOCH + 5) -> dict[bytes, bytes]:
    return changed(records, restoring.in_new_epoch(records, epoch))


def eventful(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.set("of the generation")
    a.ask(msg.KvSet(key="of the run", value=b"v"))
    a.meet()
    b.meet()
    lab.node("a", incarnation=2)
    closed = lab.world("c", run="closed")[0]
    closed.ask(msg.CloseRun(run="closed"))


def test_in_a_new_epoch_no_session_and_no_generation_goes_on(lab: Lab) -> None:
    eventful(lab)
    records = repaired(lab.stored)
    epoch = restoring.epoch_of(records)
    assert epoch == EPOCH + 5
    core = resumed(records, epoch)
    assert (core.tables.sessions, dict(core.tables.fenced), core.tables.stores) == ({}, {}, {})
    assert {r.id: r.phase for r in core.tables.runs.values()} == {
        RUN: Phase.ENDED, "closed": Phase.CLOSED,
    }  # fmt: skip
    run = core.tables.runs[RUN]
    assert run.generation is None
    assert run.number == 1
    assert run.kv.names() == ["of the run"]


def test_a_new_epoch_is_higher_regardless_of_the_clock(lab: Lab) -> None:
    assert restoring.epoch_of(repaired(lab.stored, epoch=3)) == EPOCH + 1


@pytest.mark.parametrize("missing", ["run", "meta", "session", "generation", "barrier", "revision"])
def test_a_new_epoch_can_begin_though_some_records_are_missing(lab: Lab, missing: str) -> None:
    """A repair may drop any record."""
    eventful(lab)
    whole = {r: d for r, d in lab.stored.items() if not r.startswith(missing.encode() + b"\0")}
    records = repaired(whole)
    core = resumed(records, EPOCH + 5)
    assert not core.tables.sessions


# --- setting records aside ----------------------------------------------------------------------


@pytest.fixture
def records() -> dict[bytes, bytes]:
    lab = Lab()
    for run in ("one", "two"):
        a, b = lab.world("a", "b", run=run)
        a.ask(msg.KvSet(key="of the run", value=run.encode()))
        a.set("of the generation")
        a.meet()
        b.meet()
    return lab.stored


def started(records: dict[bytes, bytes]) -> Tables:
    after = changed(records, set_aside(records, EPOCH + 5)[0])
    assert restoring.epoch_of(after) == EPOCH + 5
    core = resumed(after, EPOCH + 5)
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


def test_a_record_that_is_set_aside_is_named_and_kept(records: dict[bytes, bytes]) -> None:
    changes, (reason,) = set_aside(records | {key_bytes(("run", "one")): b"\xc1"}, EPOCH + 5)
    assert "('run', 'one')" in reason
    kept = [data for raw, data in changes.items() if raw.startswith(b"aside")]
    assert b"\xc1" in kept
    assert records[key_bytes(("key", "one", 0, "of the run"))] in kept


def test_records_of_a_later_version_are_left_alone(records: dict[bytes, bytes]) -> None:
    with pytest.raises(restoring.UnknownKindError):
        set_aside(records | {key_bytes(("lease2", "one")): b"\x01"}, EPOCH + 5)


@pytest.mark.parametrize("first", ["survivor", "standby", "reconnect", "early job", "job", "write"])
def test_b19_after_a_repair_the_keys_go_only_if_the_old_job_does_not_show_up(first: str) -> None:
    old, lab = Lab(), Lab(epoch=EPOCH + 5)
    before, _ = old.world("a", "b")
    before.ask(msg.KvSet(key="old", value=b""))
    lab.stored = repaired(repaired(old.stored, EPOCH + 4))
    lab.restart()
    if first == "reconnect":
        assert lab.node("a", hello=False).hello(before.resume_proof).refused
        survivor = lab.node("a", lease_s=60)
        lab.restart()
        survivor.resume()
    lab.advance(1 if first == "early job" else RETURN_S + 1)
    node, other = lab.nodes("c", "d")
    if first == "write":
        node.ask(msg.KvSet(key="new", value=b""))
    last = before.live_fence() if first == "survivor" else None
    node.join(last=last, stood_by=int(first == "standby"))
    other.join()
    assert lab.run().kv.names() == {"job": [], "write": ["new"]}.get(first, ["old"])


@pytest.mark.parametrize("does", ["nothing", "write", "join"])
@pytest.mark.parametrize("stays", [True, False])
def test_b19_after_a_repair_the_keys_last_as_long_as_a_node_that_never_forms_again(
    does: str, stays: bool
) -> None:
    old, lab = Lab(), Lab(epoch=EPOCH + 5)
    before, _ = old.world("a", "b")
    before.ask(msg.KvSet(key="old", value=b""))
    lab.stored = repaired(old.stored)
    lab.restart()
    lab.advance(RETURN_S + 1)
    assert lab.node("a", hello=False).hello(before.resume_proof).refused
    survivor = lab.node("a", lease_s=60)
    if does == "write":
        survivor.ask(msg.KvSet(key="old", value=b""))
    elif does == "join":
        survivor.join(last=before.live_fence())
    lab.advance(RETURN_S + 1)
    if not stays:
        survivor.ask(msg.Leave(kind="failed"))
        survivor.lose()
        lab.advance(RETURN_S + 1)
    lab.node("c").join()
    assert lab.run().kv.names() == (["old"] if stays else [])


def test_a_repaired_run_is_kept_while_its_nodes_are_too_busy_to_join() -> None:
    old, lab = Lab(), Lab(epoch=EPOCH + 5)
    old.world("a", "b")[0].ask(msg.KvSet(key="old", value=b""))
    lab.stored = repaired(old.stored)
    lab.restart()
    keep_s = lab.settings.run_keep_s
    lab.node("a", lease_s=1.5 * keep_s)
    lab.advance(keep_s + 1)
    assert lab.run().kv.names() == ["old"]
    lab.advance(keep_s)
    assert lab.reported("run_forgotten")
