"""A step writes exactly the records that it changed."""

from typing import Any

import pytest
from msgspec.structs import replace

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.durable import saving
from rdzv_server.core.durable.saving import image, record_of
from rdzv_server.core.events import Effect, Persist, Received
from rdzv_server.core.rules import generations, replies
from rdzv_server.core.settings import Settings
from rdzv_server.core.state import tables
from rdzv_server.core.state.records import (
    Key,
    StoredRun,
    StoredSession,
    key_bytes,
    key_of,
    pack,
    unpack,
)
from rdzv_server.core.state.runs import keys_of_run
from rdzv_server.core.state.tables import ANY_RUN, Marks
from tests.lab import RUN, Lab, beat_all, expect, policy


class RecordingLab(Lab):
    """Records what each step writes."""

    def __init__(self, settings: Settings | None = None) -> None:
        self.written: list[dict[bytes, bytes | None]] = []
        super().__init__(settings)

    def apply(self, effects: list[Effect]) -> None:
        self.written += [e.changes for e in effects if isinstance(e, Persist)]
        super().apply(effects)

    def since(self) -> list[dict[bytes, bytes | None]]:
        """Return the writes since the last call."""
        written, self.written = self.written, []
        return written

    def kinds(self) -> set[str]:
        return {str(key_of(raw)[0]) for changes in self.since() for raw in changes}


@pytest.fixture
def lab() -> RecordingLab:
    return RecordingLab()


def changes_of(lab: Lab) -> dict[bytes, bytes | None]:
    return lab.core._saves.changes(lab.core.tables, marks_of(lab))


def marks_of(lab: Lab) -> Marks:
    return expect(Marks, lab.core.tables.marks)


# --- how much is written ----------------------------------------------------------------------


def test_time_and_heartbeats_write_nothing(lab: RecordingLab) -> None:
    nodes = lab.world("a", "b")
    lab.since()
    beat_all(lab, nodes, 60)
    assert lab.since() == []


def test_reads_write_nothing(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    a.set("k")
    admin = lab.admin()
    lab.since()
    a.get("k")
    a.ask(msg.KvGet(key="missing"))
    a.ask(msg.KvList(fence=a.live_fence()))
    a.ask(msg.Members(run=RUN))
    a.get("nowhere", timeout_s=1)
    lab.advance(2)
    lab.send(admin, 5, msg.ListRuns())
    lab.send(admin, 6, msg.Status())
    assert lab.since() == []


def test_a_write_to_a_key_writes_the_key_its_space_and_the_reply(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    lab.since()
    a.set("k", b"v")
    assert [len(changes) for changes in lab.since()] == [3]
    a.set("k", b"w")
    assert lab.kinds() == {"key", "revision", "reply"}


def test_a_repeated_request_writes_nothing(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    a.add("n", request_id=50)
    before = len(lab.stored)
    lab.since()
    a.add("n", request_id=50)
    assert lab.since() == []
    assert len(lab.stored) == before


def test_a_connection_that_breaks_and_comes_back_writes_nothing(lab: RecordingLab) -> None:
    a, b = lab.world("a", "b")
    lab.since()
    a.lose()
    lab.advance(0.5)
    a.resume()
    b.resume()
    assert lab.since() == []


def test_an_arrival_at_an_open_round_writes_at_most_its_barrier(lab: RecordingLab) -> None:
    a, b = lab.world("a", "b")
    lab.since()
    a.meet()
    assert lab.kinds() == {"barrier"}
    b.meet()
    assert lab.kinds() == {"barrier", "decision"}


def test_a_decision_is_written_once_for_all_and_not_with_each_reply(lab: RecordingLab) -> None:
    nodes = lab.world(*"abcdefgh", rules=policy(8))
    lab.since()
    for node in nodes:
        node.meet(payload=b"x" * 1000)
    assert sum(len(d or b"") for changes in lab.since() for d in changes.values()) < 12_000


def test_session_ids_are_reserved_in_blocks(lab: RecordingLab) -> None:
    lab.node("first")
    lab.since()
    for n in range(100):
        lab.node(f"n{n}")
    assert not any(key_bytes(("meta",)) in changes for changes in lab.since())


def test_the_write_comes_first_among_the_effects(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    ask = msg.KvAdd(fence=a.live_fence(), key="n", delta=1)
    effects = lab.core.handle(lab.now, Received(a.wire.conn, 60, ask))
    assert isinstance(effects[0], Persist)
    assert len(effects) == 2
    lab.apply(effects)


def test_a_heartbeat_after_a_refusal_is_answered_at_once(lab: RecordingLab) -> None:
    """On the fast path, an earlier request must not make a heartbeat wait for the disk (S28)."""
    (a,) = lab.world("a")
    a.set("n", b"no number")
    core, conn = lab.core, a.wire.conn
    core.begin(lab.now)
    ask = msg.KvAdd(fence=a.live_fence(), key="n", delta=1)
    reply = core.request(conn, 60, ask)
    if reply is None:
        lab.apply(core.outcome())
    assert core.request(conn, 61, msg.Heartbeat()) == msg.Alive()
    assert core.outcome() == []


def test_the_fast_path_stores_a_recorded_reply_before_sending_it(lab: RecordingLab) -> None:
    """A retry must get the same refusal, even after a crash (S23, S26)."""
    (a,) = lab.world("a")
    a.set("n", b"no number")
    core, session = lab.core, a.resume_proof.session
    core.begin(lab.now)
    reply = core.request(a.wire.conn, 60, msg.KvAdd(fence=a.live_fence(), key="n", delta=1))
    if reply is None:
        effects = core.outcome()
        assert isinstance(effects[0], Persist)
        lab.apply(effects)
    assert key_bytes(("reply", session, 60)) in lab.stored


def test_a_server_without_storage_keeps_no_marks() -> None:
    lab = Lab(durable=False)
    (a,) = lab.world("a")
    a.set("k")
    a.leave()
    assert lab.core.tables.marks is None
    assert lab.stored == {}


# --- marks ------------------------------------------------------------------------------------


def test_changes_are_returned_once(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    state = lab.core.tables
    lab.run().reason = "unlike"
    lab.run().formed += 1
    state.save("run", RUN)
    state.save("run", RUN)
    first = changes_of(lab)
    assert list(first) == [key_bytes(("run", RUN))]
    state.save("run", RUN)
    assert changes_of(lab) == {}
    assert a.joined is not None


def test_a_record_is_built_at_the_end_of_the_step(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    state = lab.core.tables
    state.save("session", a.resume_proof.session)
    state.sessions[a.resume_proof.session].client = "changed after the mark"
    record = changes_of(lab)[key_bytes(("session", a.resume_proof.session))]
    assert record is not None
    assert unpack(record, StoredSession).client == "changed after the mark"


def test_a_removed_session_is_deleted_once(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    state = lab.core.tables
    number = a.resume_proof.session
    session = state.sessions.pop(number)
    state.save("session", number)
    assert changes_of(lab) == {key_bytes(("session", number)): None}
    state.save("session", number)
    assert changes_of(lab) == {}
    state.sessions[number] = session
    state.save("session", number)
    assert list(changes_of(lab)) == [key_bytes(("session", number))]


def test_a_record_that_never_existed_is_not_deleted(lab: RecordingLab) -> None:
    state = lab.core.tables
    state.save("session", 4_000)
    state.save("run", "never")
    state.save("barrier", "never", 0, "b")
    assert changes_of(lab) == {}


def test_a_deferred_change_waits_for_the_next_write(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    a.set("k")
    (raw,) = [r for r in lab.stored if r.startswith(b"reply\0")]
    _, session, request = key_of(raw)
    lab.since()
    a.ask(msg.Heartbeat(acknowledged=int(request)))
    lab.advance(5)
    assert lab.since() == []
    assert raw in lab.stored
    a.set("l")
    (changes,) = lab.since()
    assert changes[raw] is None
    assert raw not in lab.stored
    assert unpack(lab.stored[key_bytes(("acknowledged", session))], int) == request
    assert not marks_of(lab).deferred
    assert not marks_of(lab).acknowledged


def test_a_record_that_is_pending_and_deferred_is_written_once(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    marks, state = marks_of(lab), lab.core.tables
    a.session.acknowledged += 1
    state.save_acknowledgement(a.session)
    state.save("acknowledged", a.session.id)
    assert list(changes_of(lab)) == [key_bytes(("acknowledged", a.session.id))]
    assert not marks.acknowledged


@pytest.mark.parametrize("restarted", [False, True])
def test_a_mark_without_a_change_writes_nothing(lab: Lab, restarted: bool) -> None:
    lab.world("a")
    if restarted:
        lab.restart()
    lab.core.tables.save_all(map(key_of, lab.stored))
    assert changes_of(lab) == {}
    assert not marks_of(lab).pending


def test_an_unknown_kind_of_key_is_an_internal_error(lab: RecordingLab) -> None:
    lab.world("a")
    keys: list[Key] = [("nothing",), ("nothing", 3), ("nothing", RUN, 0, "x")]
    for key in keys:
        with pytest.raises(AssertionError, match="no such record"):
            record_of(lab.core.tables, key)


# --- what is in the records -------------------------------------------------------------------


def everything(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.set("k")
    a.ask(msg.KvSet(key="k", value=b"v"))
    a.meet()
    b.meet()
    a.worker(0)
    lab.node("a", incarnation=2)
    c = lab.world("c", run="closed")[0]
    c.ask(msg.CloseRun(run="closed"))


def test_the_storage_equals_the_image_record_by_record(lab: RecordingLab) -> None:
    everything(lab)
    found = image(lab.core.tables)
    assert found == lab.stored
    for raw, record in found.items():
        assert record_of(lab.core.tables, key_of(raw)) == record
    assert {key_bytes(key) for key in keys_of_run(lab.run())} >= {
        raw
        for raw in found
        if key_of(raw)[1:2] == (RUN,) and key_of(raw)[0] not in ("tomb", "history")
    }


def test_a_run_in_its_last_call_is_stored_as_forming(lab: RecordingLab) -> None:
    a, b = lab.nodes("a", "b", rules=policy(2, 3))
    a.join()
    b.join()
    assert lab.status().phase == "last_call"
    assert unpack(lab.stored[key_bytes(("run", RUN))], StoredRun).phase == "forming"


def test_assignments_and_decisions_are_not_stored_as_replies(lab: RecordingLab) -> None:
    a, b = lab.world("a", "b")
    a.meet()
    b.meet()
    assert a.joined is not None
    assert isinstance(a.wire.got[-1][1], msg.Released)
    assert not [raw for raw in lab.stored if raw.startswith(b"reply\0")]


def test_a_replaced_generation_leaves_no_record(lab: RecordingLab) -> None:
    a, b = lab.world("a", "b")
    a.set("old")
    a.meet("old")
    b.meet("old")
    a.join()
    b.join()
    names = {key_of(raw) for raw in lab.stored}
    assert not [key for key in names if "old" in key]
    assert ("generation", RUN) in names


def test_keys_of_a_generation_go_when_it_ends_and_not_when_it_is_replaced(
    lab: RecordingLab,
) -> None:
    a, b = lab.world("a", "b", rules=policy(1, 2))
    a.set("k")
    raw = key_bytes(("key", RUN, 1, "k"))
    assert raw in lab.stored
    b.leave("failed")
    assert raw not in lab.stored


def test_a_delete_removes_the_record_and_writes_no_value(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    a.set("k")
    lab.since()
    a.ask(msg.KvDelete(fence=a.live_fence(), keys=["k", "never"]))
    (changes,) = lab.since()
    assert changes[key_bytes(("key", RUN, 1, "k"))] is None
    assert changes.get(key_bytes(("key", RUN, 1, "never"))) is None


def test_a_forgotten_run_leaves_only_its_number_and_its_last_processes() -> None:
    lab = RecordingLab(Settings(run_keep_s=2, history_keep_s=5))
    (a,) = lab.world("a")
    a.set("k")
    a.ask(msg.KvSet(key="k", value=b"v"))
    a.leave()
    lab.advance(10)
    assert {key_of(raw) for raw in lab.stored} == {("meta",), ("tomb", RUN), ("lost", RUN, "a")}
    lab.node("b", rules=policy(1)).join()
    assert key_bytes(("tomb", RUN)) not in lab.stored


def test_an_evicted_barrier_loses_its_records(
    lab: RecordingLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "BARRIER_NAMES_MAX", 2)
    (a,) = lab.world("a")
    for name in ("one", "two", "three"):
        a.meet(name)
    names = {key_of(raw)[3] for raw in lab.stored if raw.startswith((b"barrier", b"decision"))}
    assert names == {"two", "three"}


@pytest.mark.parametrize("used_again_for", ["", "a payload", "an error"])
def test_an_evicted_decision_stores_only_its_own_reply(
    lab: RecordingLab, used_again_for: str
) -> None:
    a, b = lab.world("a", "b")

    def meet(name: str, **more: Any) -> None:
        b.meet(name)
        a.meet(name, **more)

    meet("small", request_id=1000)
    if used_again_for:
        a.ask(msg.Heartbeat(settled=1000))
    if used_again_for == "a payload":
        meet("large", request_id=1000, payload=bytes(1 << 15))
    elif used_again_for == "an error":
        a.meet("alone", request_id=1000, timeout_ms=0)
        lab.advance(0.1)
        assert isinstance(a.session.replies[1000], msg.Error)
    for _ in range(limits.BARRIER_ROUNDS_KEPT):
        meet("small")
    assert (key_bytes(("reply", a.session.id, 1000)) in lab.stored) == (not used_again_for)


def test_only_as_many_decisions_are_stored_as_are_kept(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    for _ in range(20):
        a.meet()
    kept = [key_of(raw)[4] for raw in lab.stored if raw.startswith(b"decision")]
    assert sorted(map(int, kept)) == list(range(13, 21))


def test_the_replies_of_a_lost_session_are_deleted(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    a.set("k")
    a.lose()
    lab.advance(3)
    assert not [raw for raw in lab.stored if raw.startswith((b"reply", b"session"))]


def test_a_superseded_process_is_stored(lab: RecordingLab) -> None:
    a = lab.node("a")
    lab.node("a", incarnation=2)
    assert key_bytes(("fenced", a.resume_proof.session)) in lab.stored
    assert key_bytes(("session", a.resume_proof.session)) not in lab.stored


def test_an_evicted_fence_loses_its_record(
    lab: RecordingLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tables, "FENCED_KEPT_MAX", 2)
    for incarnation in range(1, 6):
        lab.node("a", incarnation=incarnation)
    assert len([raw for raw in lab.stored if raw.startswith(b"fenced")]) == 2


def test_no_record_changes_because_the_clock_does(lab: RecordingLab) -> None:
    """Two servers that see the same events at different times store the same bytes."""
    other = RecordingLab()
    other.advance(500)
    other.core.tables.clock.set_wall(other.now, lab.now)  # Only the history reads this clock.
    for one in (lab, other):
        everything(one)
    assert lab.stored == other.stored


def test_large_and_immutable_records_are_not_hashed() -> None:
    """They are marked only when they change, so a comparison would save nothing."""
    kinds = {"key", "decision", "reply", "fenced", "tomb"}
    assert not kinds & saving._COMPARED


def test_joins_that_only_wait_write_their_members_once(lab: RecordingLab) -> None:
    a = lab.node("a", rules=policy(2)).join()
    lab.since()
    a.ask(msg.Join(policy=a.rules), a.join_id)
    lab.advance(5)
    assert lab.since() == []


def test_a_write_that_changes_no_key_stores_only_its_reply(lab: RecordingLab) -> None:
    node = lab.node("a")
    node.ask(msg.KvSet(key="k", value=b"v"))
    lab.since()
    node.ask(msg.KvDelete(keys=["x", "y"]))
    node.ask(msg.KvCas(key="k", value=b"w"))
    assert lab.kinds() == {"reply"}


def test_l10_a_small_write_takes_along_only_a_few_acknowledgements(lab: RecordingLab) -> None:
    nodes = lab.world(*"abcdefghij")
    for node in nodes:
        node.ask(msg.Heartbeat(acknowledged=node.join_id))
    for left in (7, 4, 1, 0):  # It has three records itself.
        nodes[0].set("k")
        assert len(marks_of(lab).acknowledged.get(RUN, ())) == left


def test_l10_a_write_takes_along_only_a_part_of_the_deletions(
    lab: RecordingLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saving, "DEFERRED_PER_STEP", 2)
    (node,) = lab.world("a")
    lab.core.tables.save_later(RUN, (("reply", 10**6, number) for number in range(10)))
    node.set("k")
    assert len(marks_of(lab).deferred[RUN]) == 5
    node.set("l")
    assert not marks_of(lab).deferred


def test_l10_a_write_of_many_small_keys_takes_no_record_of_a_session_along(
    lab: RecordingLab,
) -> None:
    nodes = lab.world(*(letter * 100 for letter in "abcdefghij"))
    for node in nodes:
        node.add("n")
        node.ask(msg.Heartbeat(acknowledged=next(node.ids)))
    lab.since()
    nodes[0].ask(msg.KvMultiSet(keys=[str(n) for n in range(30)], values=[b""] * 30))
    assert lab.kinds() == {"key", "revision", "reply", "acknowledged"}


def test_large_replies_do_not_pile_up_behind_the_deletions_of_small_ones(
    lab: RecordingLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saving, "DEFERRED_PER_STEP", 2)
    (node,) = lab.world("a")
    node.ask(msg.KvSet(key="k", value=bytes(1 << 15)))
    for _ in range(100):
        node.add("n")
    for number in range(8):
        node.ask(msg.Heartbeat(acknowledged=next(node.ids)))
        old, new = (bytes([one]) * (1 << 15) for one in (number, number + 1))
        node.ask(msg.KvCas(key="k", expected=old, value=new))
    stored = {name: record for changes in lab.since() for name, record in changes.items()}
    assert sum(key_of(name)[0] == "content" for name in stored if stored[name]) == 1


def test_acknowledged_replies_do_not_pile_up_behind_the_records_of_sessions(
    lab: RecordingLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saving, "DEFERRED_PER_STEP", 0)
    writer, *others = lab.world(*(letter * 100 for letter in "abcdefghij"))
    for _ in range(10):
        for node in (*others, writer):
            node.ask(msg.Heartbeat(acknowledged=next(node.ids)))
        writer.ask(msg.KvAdd(key="n", delta=1))
        assert sum(key_of(name)[0] == "reply" for name in lab.stored) == 1


def test_a_run_cannot_keep_its_leftovers_stored_by_means_of_heartbeats(
    lab: RecordingLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saving, "DEFERRED_PER_STEP", 0)
    writer, *others = lab.world(*"abcdefghij")
    leftovers = marks_of(lab).deferred.setdefault(ANY_RUN, {})
    leftovers.update(dict.fromkeys(("reply", 10**6, number) for number in range(20)))
    for _ in range(10):
        for node in others:
            node.ask(msg.Heartbeat(acknowledged=next(node.ids)))
        writer.ask(msg.KvAdd(key="n", delta=1))
    assert ANY_RUN not in marks_of(lab).deferred


@pytest.mark.parametrize("writes", range(4))
def test_the_state_loads_with_any_part_of_the_deferred_changes(
    lab: RecordingLab, writes: int
) -> None:
    stays, goes = lab.world("a", "b")
    for _ in range(200):
        goes.add("n")
    for node in (stays, goes):
        node.ask(
            msg.Barrier(
                fence=node.live_fence(), name="gather", payload=bytes(2_000), timeout_ms=1_000
            )
        )
    goes.ask(msg.Heartbeat(acknowledged=next(goes.ids)))
    lab.node("b", incarnation=2)
    for _ in range(writes):
        stays.ask(msg.KvAdd(key="n", delta=1))
    for _ in range(2):
        lab.restart()
        stays.resume()
    assert "a" in lab.run().members


def test_a_write_takes_along_no_record_of_another_run(lab: RecordingLab) -> None:
    (a,), (other,) = lab.world("a"), lab.world("b", run="other")
    other.set("k")
    other.ask(msg.Heartbeat(acknowledged=other.join_id + 1))
    lab.since()
    a.set("k")
    (changes,) = lab.since()
    assert ("acknowledged", other.session.id) in marks_of(lab).acknowledged["other"]
    assert "other" not in saving.by_run(lab.core.tables, changes)


def test_the_leftovers_of_a_departed_run_at_most_double_a_burst_of_writes(
    lab: RecordingLab,
) -> None:
    (a,), (other,) = lab.world("a"), lab.world("b", run="other")
    for _ in range(500):
        other.add("n")
    other.ask(msg.Heartbeat(acknowledged=next(other.ids)))
    other.lose()
    lab.advance(5)
    a.add("n")
    lab.since()
    for _ in range(5):
        a.add("n")
    records = [one for changes in lab.since() for one in changes.values()]
    assert 0 < records.count(None) <= len(records) / 2
    left = len(marks_of(lab).deferred[""])
    a.ask(msg.Heartbeat(acknowledged=next(a.ids)))
    a.add("n")
    assert len(marks_of(lab).deferred[""]) < left, "a run's own deletions must not starve them"


def test_a_session_that_ends_deletes_no_reply_that_was_never_stored(lab: RecordingLab) -> None:
    (node,) = lab.world("a")
    node.ask(msg.Barrier(fence=node.live_fence(), name="b", timeout_ms=1_000))
    node.lose()
    lab.advance(5)
    assert not lab.core.tables.sessions
    assert "reply" not in lab.kinds()


def test_an_old_decision_does_not_hide_a_stored_reply_under_the_same_id(lab: RecordingLab) -> None:
    (node,) = lab.world("a")
    node.ask(msg.Barrier(fence=node.live_fence(), name="b", timeout_ms=1_000), 50)
    node.ask(msg.Heartbeat(settled=50), 51)
    reply = node.add("n", request_id=50)
    lab.restart()
    assert node.resume().add("n", request_id=50) == reply


@pytest.mark.parametrize("hints", [False, True])
def test_a_drain_does_not_rewrite_the_sessions_of_its_host(
    lab: RecordingLab, monkeypatch: pytest.MonkeyPatch, hints: bool
) -> None:
    """A host may have thousands. Their heartbeats change their records for free."""
    monkeypatch.setattr(saving, "DEFERRED_PER_STEP", 0)
    lab.world("a")
    for number in range(10):
        hint = number if hints else None
        standby = lab.node("b", node_id=f"b{number}", rules=policy(1), hint=hint).join()
    for session in lab.core.tables.sessions.values():
        replies.acknowledge(lab.core.tables, session, 1)
    lab.since()
    lab.send(lab.admin(), 2, msg.Drain(run=RUN, nodes=[standby.session.name]))
    assert sum(key_of(name)[0] == "session" for step in lab.since() for name in step) < 5


def test_a_successor_is_stored_without_the_long_texts_of_its_join(lab: RecordingLab) -> None:
    fast, _ = lab.world("a", "b")
    fast.leave()
    rules = replace(policy(2), owner="o" * 1000)
    successor = lab.node("a", node_id="a2", rules=rules).join(reason="r" * 1000)
    assert lab.run().successors
    assert len(lab.stored[key_bytes(("session", successor.session.id))]) < 1000


def test_a_refused_join_marks_its_session_only_for_a_rank_hint(lab: RecordingLab) -> None:
    """Thousands may time out in one step."""
    plain, hinted = lab.node("a", rules=policy(3)), lab.node("b", rules=policy(3), hint=0)
    for node in (plain, hinted):
        node.join()
    generations.refuse_joins(lab.core.tables, lab.run(), ErrorCode.JOIN_TIMEOUT, "too late")
    assert [key[1] for key in marks_of(lab).pending if key[0] == "session"] == [hinted.session.id]


def test_a_deferred_deletion_does_not_rewrite_a_reply_whose_id_is_in_use_again(
    lab: RecordingLab,
) -> None:
    (node,) = lab.world("a")
    node.ask(msg.KvSet(key="k", value=bytes(1 << 15)))
    node.ask(msg.KvCas(key="k", expected=b"other", value=b""))
    lab.core.tables.save_later(RUN, node.session.reply_keys(node.session.replies))
    lab.since()
    node.set("small")
    assert "content" not in {key_of(name)[0] for step in lab.since() for name in step}


def test_t6_a_reply_is_not_deleted_before_its_acknowledgement_is_stored(lab: RecordingLab) -> None:
    nodes = lab.world(*"abcdefghij")
    for node in nodes:
        node.add("n", request_id=50)
    for node in nodes:
        node.ask(msg.Heartbeat(acknowledged=50))
    lab.since()
    nodes[0].add("n", request_id=51)
    assert "session" not in lab.kinds()  # A small write must not pay for those.
    for node in nodes:
        assert key_bytes(("reply", node.session.id, 50)) not in lab.stored
        assert unpack(lab.stored[key_bytes(("acknowledged", node.session.id))], int) == 50


def test_t6_the_acknowledgement_in_an_older_servers_session_still_counts(lab: RecordingLab) -> None:
    (a,) = lab.world("a")
    name = key_bytes(("session", a.session.id))
    lab.stored[name] = pack(replace(unpack(lab.stored[name], StoredSession), acknowledged=50))
    for _ in range(2):
        lab.restart()
        a.resume()
        assert a.session.acknowledged == 50
