"""The history names the cause of each change and its cost, and outlives runs and servers."""

import pytest

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import EVERYTHING
from rdzv_proto.bounds import fit
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.durable import restoring
from rdzv_server.core.events import Authenticated, AuthFailed, CertificateRefused, StorageTrouble
from rdzv_server.core.rules import history
from rdzv_server.core.settings import Settings
from rdzv_server.core.state import history as limits_of
from rdzv_server.core.state.refused_nodes import HOSTS_MAX
from tests.lab import EPOCH, RUN, Lab, Node, beat_all, code, expect, policy, some

TORCHRUN = msg.Launch(script="train.py")


def entries(lab: Lab, run: str = RUN) -> list[msg.HistoryEntry]:
    return expect(msg.HistoryPage, lab.send(lab.admin(), 2, msg.ShowHistory(run=run))).entries


def story(lab: Lab) -> list[tuple[str, str]]:
    return [(entry.event, entry.code) for entry in reversed(entries(lab))]


def up(node: Node) -> None:
    expect(msg.Done, node.ask(msg.WorkersUp(fence=node.live_fence())))


def observed(lab: Lab) -> dict[str, float]:
    return {phase: round(h.sum_s, 1) for phase, h in lab.core.tables.totals.restarts.items()}


def test_s40_a_restart_has_its_cause_and_the_time_of_each_phase(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c", rules=policy(2, 3), lease_s=99)
    c.lose()
    lab.advance(3)
    a.join(launch=TORCHRUN)
    lab.advance(16)
    assert history.waiting_s(lab.core.tables, lab.run()) == pytest.approx(18, abs=0.01)
    b.join(launch=TORCHRUN)
    up(b)
    up(b)
    lab.advance(7)
    assert entries(lab)[0].workers_up_ms is None
    up(a)
    lab.advance(1)
    up(a)
    entry = entries(lab)[0]
    assert (entry.code, entry.node, entry.removed, entry.nodes) == ("NodeLost", "c", ["c"], 2)
    assert (entry.held_by, entry.last_node, entry.last_up) == ("stopping", "b", "a")
    times = (entry.noticed_ms, entry.median_ms, entry.gathered_ms, entry.workers_up_ms)
    assert times == pytest.approx((1_000, 2_000, 18_000, 7_000), abs=5)
    assert observed(lab) == {"noticed": 1, "gathered": 18, "workers_up": 7, "total": 26}
    assert history.waiting_s(lab.core.tables, lab.run()) == 0


def test_a_run_whose_joins_have_timed_out_no_longer_counts_as_waiting(lab: Lab) -> None:
    lab.node("a", rules=policy(2, join_timeout_s=5), lease_s=99).join()
    lab.advance(4)
    assert history.waiting_s(lab.core.tables, lab.run()) > 0
    lab.advance(2)
    assert history.waiting_s(lab.core.tables, lab.run()) == 0
    lab.restart()
    lab.advance(2)
    assert history.waiting_s(lab.core.tables, lab.run()) == 0


def test_a_silent_node_is_noticed_after_its_lease(lab: Lab) -> None:
    a, _ = lab.world("a", "b", rules=policy(1, 2))
    beat_all(lab, [a], 6)
    a.join()
    assert (entries(lab)[0].code, entries(lab)[0].noticed_ms // 100) == ("NodeSilent", 50)
    assert observed(lab)["total"] == 6, "library clients have no workers to wait for"


@pytest.mark.parametrize(("elastic", "gathered_ms"), [(False, 3_000), (True, 0)])
def test_a_scale_up_costs_time_from_its_announcement_unless_it_is_a_pause(
    lab: Lab, elastic: bool, gathered_ms: int
) -> None:
    (a,) = lab.world("a", rules=policy(1, 2), lease_s=99)
    a.ask(msg.WorkersUp(fence=a.live_fence(), elastic=elastic))
    workers = "ready" if elastic else "ordinary"
    lab.node("b", rules=a.rules).join(workers=workers)
    lab.advance(3)
    a.join(workers=workers)
    entry = entries(lab)[0]
    assert (entry.code, entry.node, entry.added) == ("NodesAdded", "b", ["b"])
    assert (entry.pause, entry.gathered_ms) == (elastic, gathered_ms)


def test_a_node_that_is_lost_during_a_restart_did_not_cause_it(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(1, 2))
    a.join()
    lab.advance(1)
    b.lose()
    lab.advance(1.1)
    entry = entries(lab)[0]
    assert (entry.code, entry.node) == ("WorkersRestarted", "a")
    assert (entry.held_by, entry.last_node) == ("leaving", "b")


def test_a_wait_in_vain_is_not_blamed_on_the_node_that_came_last(lab: Lab) -> None:
    a, _ = lab.world("a", "b", rules=policy(1, 3, join_timeout_s=3), lease_s=99)
    a.join()
    lab.advance(4)
    held = [(entry.held_by, entry.last_node) for entry in entries(lab)]
    assert held == [("stopping", "b"), ("last_call", "")]


@pytest.mark.parametrize(("max_nodes", "held_by"), [(2, "undrain"), (3, "last_call")])
def test_a_wait_for_an_undrain_is_no_last_call(lab: Lab, max_nodes: int, held_by: str) -> None:
    rules, wire = policy(2, max_nodes), lab.admin()
    lab.node("a", rules=rules, lease_s=99).join()
    lab.send(wire, 2, msg.Drain(run=RUN, nodes=["b"], force=True))
    lab.node("b", rules=rules, lease_s=99).join()
    lab.advance(9)
    lab.send(wire, 3, msg.Undrain(run=RUN, nodes=["b"]))
    lab.advance(9)
    assert (entries(lab)[-1].nodes, entries(lab)[-1].held_by) == (2, held_by)


def test_s40_a_failed_start_keeps_its_first_timeout(lab: Lab) -> None:
    nodes = lab.nodes("a", "b", rules=policy(3))
    for number, node in enumerate(nodes, 1):
        node.join(timeout_ms=1_000 * number)
    for node in nodes:
        lab.advance(1.1)
        node.leave("drained")
    assert "only 1 of min 3" in nodes[1].refusal()
    assert story(lab) == [("start", "Started"), ("end", "JoinTimeout")]
    assert "only 2 of min 3" in entries(lab)[0].reason
    assert "only 2 of min 3" in lab.status().reason


def test_a_cancelled_start_keeps_how_far_it_got(lab: Lab) -> None:
    for node in [node.join() for node in lab.nodes("a", "b", rules=policy(3))]:
        node.leave("drained")
    assert entries(lab)[0].code == "Abandoned"
    assert "2 of min 3" in entries(lab)[0].reason


def test_a_failure_that_ends_the_job_is_no_restart_and_a_later_close_keeps_it(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    b.leave("failed", exit_code=7)
    a.join().leave("drained")
    lab.send(lab.admin(), 2, msg.CloseRun(run=RUN))
    assert story(lab) == [("start", "Started"), ("end", "NodeFailed"), ("action", "Closed")]
    assert "b (group rank 1) failed with exit code 7" in entries(lab)[1].reason


def test_a_job_that_its_survivors_finish_has_finished(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    b.leave("drained")
    a.leave("finished")
    assert story(lab) == [("start", "Started"), ("end", "Finished")]


def test_a_job_has_failed_if_its_last_workers_cannot_restart(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    b.leave("finished")
    a.join().leave("drained")
    assert story(lab) == [("start", "Started"), ("end", "NodeFailed")]


def test_a_job_is_only_stopped_if_a_node_leaves_and_the_others_cannot_restart(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.join()
    b.leave("drained")
    a.leave("drained")
    assert story(lab) == [("start", "Started"), ("end", "NodeLeft")]


def test_s40_a_gathering_includes_the_time_without_a_server(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.join()
    lab.restart(after_s=4)
    a.resume().join()
    b.resume().join()
    assert entries(lab)[0].gathered_ms == 4_000


def test_a_wall_clock_that_is_set_back_gives_no_negative_time(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.join()
    lab.core.tables.clock.set_wall(lab.now, lab.now - 50)
    b.join()
    assert (entries(lab)[0].gathered_ms, observed(lab)["gathered"]) == (0, 0)


@pytest.mark.parametrize("restarted", [False, True])
def test_s40_a_history_outlives_its_run_for_the_keep_time(restarted: bool) -> None:
    lab = Lab(Settings(run_keep_s=1, history_keep_s=10))
    lab.world("a")[0].leave()
    before = entries(lab)
    lab.advance(8)
    if restarted:
        lab.restart()
    assert not lab.core.tables.runs
    assert entries(lab) == before
    lab.advance(2.1)
    assert code(lab.send(lab.admin(), 2, msg.ShowHistory(run=RUN))) is ErrorCode.UNKNOWN_RUN


def test_a_run_id_that_is_used_again_keeps_its_history() -> None:
    lab = Lab(Settings(run_keep_s=1, history_keep_s=3))
    lab.world("a")[0].leave()
    lab.advance(2)
    lab.world("b")
    lab.advance(4)
    assert [event for event, _ in story(lab)] == ["start", "end", "start"]


def test_a_repair_keeps_the_history_and_ends_its_job(lab: Lab) -> None:
    lab.world("a")
    repaired = Lab(epoch=EPOCH + 1)
    repaired.stored = restoring.changed(lab.stored, restoring.in_new_epoch(lab.stored, EPOCH + 1))
    repaired.restart()
    assert story(repaired) == [("start", "Started"), ("end", "StateLost")]


def test_state_without_a_history_gets_one_at_its_next_change(lab: Lab) -> None:
    (a,) = lab.world("a")
    lab.stored = {key: data for key, data in lab.stored.items() if not key.startswith(b"history")}
    lab.restart()
    assert story(lab) == []
    a.resume().join()
    assert story(lab) == [("restart", "WorkersRestarted")]


def test_s40_a_run_that_restarts_without_end_evicts_only_its_own_entries(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("ENTRIES_PER_RUN_MAX", 8), ("ENTRIES_MAX", 12), ("HISTORIES_MAX", 4)):
        monkeypatch.setattr(limits_of, name, value)

    def flood(run: str) -> dict[str, int]:
        (node,) = lab.world("a", run=run)
        for _ in range(12):
            node.join()
        assert entries(lab, run)[0].number == 13
        return {name: len(entries(lab, name)) for name in lab.core.tables.runs}

    assert flood("first") == {"first": 8}
    assert flood("second") == {"first": 8, "second": 4}
    assert flood("third") == {"first": 5, "second": 4, "third": 3}, "each gets an even share"


def test_the_oldest_forgotten_run_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits_of, "HISTORIES_MAX", 3)
    lab = Lab(Settings(run_keep_s=0.1))
    lab.world("a", run="live")
    for run in ("z", "y"):
        lab.world("a", run=run)[0].leave()
        lab.advance(0.2)
    lab.restart()
    lab.world("a", run="new")
    assert set(lab.core.tables.histories.of_run) == {"live", "y", "new"}


def test_a_history_comes_in_pages(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HISTORY_PER_PAGE_MAX", 2)
    lab.world("a")[0].join().join().join()
    asks = (msg.ShowHistory(run=RUN, before=before) for before in (0, 3))
    pages = [expect(msg.HistoryPage, lab.send(lab.admin(), 2, ask)) for ask in asks]
    assert [([e.number for e in p.entries], p.more) for p in pages] == [
        ([4, 3], True),
        ([2, 1], False),
    ]


def test_actions_are_recorded_with_their_token_and_a_drain_with_its_cost(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(1, 2))
    wire = lab.connect()
    lab.handle(Authenticated(wire.conn, EVERYTHING, key="c0ffee"))
    lab.send(wire, 1, msg.HelloAdmin(user="ana@login"))
    lab.send(wire, 2, msg.Drain(run=RUN, nodes=["b"], now=True))
    for node in (a, b):
        lab.advance(1)
        node.join()
    assert (entries(lab)[0].gathered_ms, entries(lab)[0].last_node) == (2_000, "b")
    for ask in (msg.Undrain(run=RUN, nodes=["b"]), msg.CloseRun(run=RUN), msg.ReopenRun(run=RUN)):
        lab.send(wire, 3, ask)
    assert story(lab)[1:] == [
        ("action", "NodeDrained"), ("restart", "NodeDrained"), ("action", "NodeUndrained"),
        ("end", "Closed"), ("action", "Reopened"),
    ]  # fmt: skip
    assert all("by ana@login at 10.0.0.9 (token c0ffee)" in e.reason for e in entries(lab)[:-1])


def test_a_failure_during_a_planned_change_is_named_and_is_the_cause_of_the_end(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c", rules=policy(2, 3))
    lab.send(lab.admin(), 2, msg.Drain(run=RUN, nodes=["c"], now=True))
    c.join()
    b.leave("failed")
    a.join().leave("failed")
    c.leave("failed")
    assert story(lab)[-2:] == [("restart", "NodeDrained"), ("end", "NodeFailed")]
    assert "; meanwhile b" in entries(lab)[1].reason
    assert lab.status().reason.startswith("b ")


@pytest.mark.parametrize("own", [True, False], ids=["its process", "a stranger with its name"])
def test_a_node_whose_token_was_revoked_does_not_look_dead(lab: Lab, own: bool) -> None:
    _, b = lab.world("a", "b")
    b.lose()
    hello = msg.HelloNode(
        run=RUN, node_id="b", name="b", incarnation=b.incarnation if own else bytes(16)
    )
    lab.handle(AuthFailed(hello=hello, peer_host=b.peer, reason="wrong token"))
    lab.advance(2)
    assert ("refused for its credentials" in entries(lab)[0].reason) is own
    assert entries(lab)[0].code == ("NodeRefused" if own else "NodeLost")


@pytest.mark.parametrize("own", [True, False], ids=["its process", "a stranger with its name"])
def test_a_refusal_after_the_end_shows_that_a_lost_node_is_alive(lab: Lab, own: bool) -> None:
    (a,) = lab.world("a", rules=policy(1))
    a.lose()
    lab.advance(10)
    assert entries(lab)[0].last_code == "NodeLost"
    hello = msg.HelloNode(
        run=RUN, node_id="a", name="a", incarnation=a.incarnation if own else bytes(16)
    )
    lab.handle(AuthFailed(hello=hello, peer_host=a.peer, reason="wrong token"))
    lab.restart()
    assert entries(lab)[0].last_code == ("NodeRefused" if own else "NodeLost")


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("has_run", [False, True])
def test_an_end_says_how_its_last_node_was_lost(lab: Lab, has_run: bool, is_silent: bool) -> None:
    last, first = lab.nodes("a", "b", rules=policy(2))
    if has_run:
        last.join()
        first.join().lose()
        beat_all(lab, [last], 2)
    last.join()
    (other,) = lab.nodes("c", run="other")
    if not is_silent:
        last.leave("drained")
    beat_all(lab, [other.join()], 10)
    end = entries(lab)[0]
    assert (end.event, end.code) == ("end", "NodeLost" if has_run else "Abandoned")
    assert end.last_code == ("NodeSilent" if is_silent else "")


def test_nodes_that_fall_silent_during_a_planned_change_do_not_look_dead(lab: Lab) -> None:
    _, _, c = lab.world("a", "b", "c", rules=policy(2, 3))
    lab.send(lab.admin(), 2, msg.Drain(run=RUN, nodes=["c"], now=True))
    beat_all(lab, [c.join()], 8)
    c.leave("drained")
    assert story(lab)[-1] == ("end", "NodeSilent")


@pytest.mark.parametrize("restart", [False, True], ids=["a cut", "a restart of the server"])
@pytest.mark.parametrize("refusal", ["its own", "an earlier one", "that of another address"])
def test_a_node_whose_certificate_is_refused_does_not_look_dead(
    lab: Lab, refusal: str, restart: bool
) -> None:
    a, b = lab.node("a"), lab.node("b", peer="10.0.0.2")
    for node in (a, b):
        node.join()
    host = "10.6.6.6" if refusal == "that of another address" else b.peer
    event = CertificateRefused(host, "certificate has expired")
    if refusal == "an earlier one":
        lab.handle(event)
    lab.advance(1)
    if restart:
        lab.restart()
        a.resume()
    else:
        b.lose()
    if refusal != "an earlier one":
        lab.handle(event)
    own = refusal == "its own"
    assert [row.node for row in some(lab.status().diagnosis).refused] == ["b"] * own
    beat_all(lab, [a], 8)
    assert ("certificate has expired" in entries(lab)[0].reason) is own
    assert "did not come back" in entries(lab)[0].reason, "the refusal may be another client's"
    after_restart = "NodeRefused" if own else "NodeSilent"
    assert entries(lab)[0].code == (after_restart if restart else "NodeLost")


def test_refused_certificates_of_many_addresses_take_bounded_memory(lab: Lab) -> None:
    for number in range(HOSTS_MAX + 1):
        lab.core.tables.refused_certificates.add(0.0, f"host-{number}", "unknown ca")
    kept = [lab.core.tables.refused_certificates.since(f"host-{n}", 0.0) for n in (0, 1)]
    assert kept == [None, (0.0, "unknown ca")]


@pytest.mark.parametrize("order", ["exit fail", "exit rejoin fail", "rejoin exit fail"])
def test_a_node_that_exits_with_0_in_mid_training_is_named(lab: Lab, order: str) -> None:
    a, b = lab.world("a", "b")
    for event in order.split():
        if event == "rejoin":
            b.join()
        else:
            a.leave() if event == "exit" else b.leave("failed")
    assert entries(lab)[0].event == "end"
    assert all(one.reason.count("a had already finished") == 1 for one in entries(lab)[:-1])


def test_no_node_is_blamed_for_a_restart_that_waited_for_the_disk(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    lab.handle(StorageTrouble("the disk is full"))
    a.join()
    beat_all(lab, [a, b], 20)
    lab.handle(StorageTrouble(""))
    b.join()
    assert (entries(lab)[0].held_by, entries(lab)[0].last_node) == ("", "")


def test_a_stranger_without_a_name_or_an_address_does_not_break_the_status(lab: Lab) -> None:
    hello = msg.HelloNode(run="any", node_id="a b", name="a b", incarnation=bytes(16))
    lab.handle(AuthFailed(hello=hello, peer_host="", reason="no token"))
    status = expect(msg.ServerStatus, lab.send(lab.admin(), 2, msg.Status()))
    assert fit(status).refused[0].node == "?"


def test_a_node_that_joins_and_finishes_again_and_again_is_named_once(lab: Lab) -> None:
    a, _ = lab.world("a", "b", rules=policy(2, below_min="wait"))
    for _ in range(3):
        a.join()
        a.leave()
    assert entries(lab)[0].reason.count("a had already finished") == 1


def test_an_entry_keeps_no_more_text_than_a_reader_gets(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(2, below_min="wait"))
    a.join(reason="x" * limits.TEXT_CHARS_MAX)
    b.leave()
    entry = some(lab.core.tables.histories.current(RUN))
    assert len(entry.reason) == limits.TEXT_CHARS_MAX
    assert entry.reason.endswith("b had already finished")


def test_a_node_does_not_notice_its_own_departure_first(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    expect(msg.Done, b.ask(msg.Finished(fence=b.live_fence())))
    a.join().leave("failed", exit_code=7)
    assert "exit code 7" in entries(lab)[0].reason
    assert "noticed it first" not in entries(lab)[0].reason
