"""Tests of opening, resuming, expiring and fencing sessions."""

import pytest

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core import events
from rdzv_server.core.events import AcceptBacklog, Lost, PeerActive, StorageTrouble
from rdzv_server.core.rules import leases
from rdzv_server.core.rules.sessions import RELAPSE_S
from rdzv_server.core.settings import Settings
from rdzv_server.core.state import tables
from rdzv_server.core.state.disconnects import BURST_S
from rdzv_server.core.state.sessions import QUEUED_S
from tests.lab import EPOCH, RUN, Lab, Node, beat_all, code, expect, policy, refused, some

GRACE_S = 1.0


# --- opening and resuming -------------------------------------------------------------------------


@pytest.mark.parametrize(("asked_s", "given_ms"), [(5, 5000), (0.001, 200), (1e6, 3_600_000)])
def test_a_hello_opens_a_session_with_a_clamped_lease(asked_s: float, given_ms: int) -> None:
    welcome = some(Lab().node("a", lease_s=asked_s).welcome)
    assert (welcome.epoch, welcome.lease_ms, len(welcome.token)) == (EPOCH, given_ms, 16)
    assert not welcome.resumed


def test_s23_a_resumed_session_goes_on_where_it_was(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    wire = a.wire
    a.lose()
    lab.advance(0.3)
    a.resume()
    assert a.welcome is not None
    assert a.welcome.resumed
    assert some(a.welcome.view).fence == b.live_fence()
    lab.advance(3)
    assert lab.run().live is not None
    assert wire is not a.wire


def test_s5_the_same_incarnation_is_welcomed_again_without_proof(lab: Lab) -> None:
    """Its first welcome may have been lost; it can never fence itself (KAFKA-20985)."""
    a = lab.node("a")
    first, second = some(a.welcome), some(a.hello().welcome)
    assert a.refused is None
    assert (second.session, second.token) == (first.session, first.token)
    assert not lab.reported("node_superseded")


def test_s5_a_late_connection_attempt_does_not_displace_a_newer_one(lab: Lab) -> None:
    a = lab.node("a").hello()
    newer = a.wire
    a.attempt = 0  # the next hello carries attempt 1 again
    a.hello()
    assert code(a.refused) is ErrorCode.SUPERSEDED
    assert not newer.closed


def test_s5_a_new_incarnation_fences_the_old_one_permanently(lab: Lab) -> None:
    old = lab.node("n2", incarnation=1)
    proof = old.resume_proof
    new = lab.node("n2", incarnation=2)
    assert new.welcome is not None
    assert old.wire.closed
    assert some(old.wire.goodbye).code == ErrorCode.FENCED
    assert code(old.hello(proof).refused) is ErrorCode.FENCED
    assert code(old.hello().refused) is ErrorCode.FENCED, "live twins must not ping-pong"
    assert not new.wire.closed


def test_t5_only_the_same_process_in_the_same_role_resumes_a_session(lab: Lab) -> None:
    (a,) = lab.world("a")
    _, worker = a.worker()
    assert isinstance(worker, msg.Welcome)
    stolen = msg.Resume(worker.epoch, worker.session, worker.token)
    assert code(a.hello(stolen).refused) is ErrorCode.UNAUTHENTICATED
    twin = lab.node("a", incarnation=2, hello=False)
    assert code(twin.hello(a.resume_proof).refused) is ErrorCode.UNAUTHENTICATED
    assert a.resume().refused is None


def test_s6_closing_a_fenced_connection_does_not_affect_its_replacement(lab: Lab) -> None:
    old = lab.node("n2")
    new, _ = lab.world("n2", "a", incarnation=2)
    fence = new.live_fence()
    lab.handle(Lost(old.wire.conn))
    lab.advance(GRACE_S + 0.5)
    assert some(lab.run().live).fence == fence


def test_s6_closing_an_old_connection_does_not_affect_its_session(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    old = a.wire
    a.resume()
    assert old.closed, "the older connection is cut"
    lab.handle(Lost(old.conn))
    lab.advance(GRACE_S + 0.5)
    assert lab.run().live is not None


def test_a_guessed_or_foreign_session_token_is_refused(lab: Lab) -> None:
    a = lab.node("a")
    guess = lab.node("a", hello=False).hello(msg.Resume(EPOCH, a.session.id, b"x" * 16))
    thief = lab.node("b").hello(a.resume_proof)
    assert code(guess.refused) is code(thief.refused) is ErrorCode.UNAUTHENTICATED
    assert not a.wire.closed


def test_s29_a_session_of_an_earlier_epoch_is_refused() -> None:
    proof = Lab(epoch=1).node("a").resume_proof
    lab = Lab(epoch=2)
    a = lab.node("a", hello=False).hello(proof)
    assert code(a.refused) is ErrorCode.UNKNOWN_EPOCH
    assert "i2" in some(a.refused).message


def test_a_lost_process_cannot_resume_but_can_open_a_new_session(lab: Lab) -> None:
    a = lab.node("a", lease_s=1)
    proof = a.resume_proof
    a.lose()
    lab.advance(GRACE_S + 0.3)
    assert code(a.hello(proof).refused) is ErrorCode.SESSION_LOST
    assert a.hello().welcome is not None
    assert a.refused is None


# --- suspicion and loss ---------------------------------------------------------------------------


def test_l2_a_closed_connection_is_a_loss_after_the_grace_and_not_before(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.lose()
    lab.advance(GRACE_S - 0.1)
    assert lab.run().live is not None
    assert lab.members()["a"].state == "suspect"
    lab.advance(0.25)
    assert b.ended.kind == "lost"
    assert b.waiting > 0
    assert "its connection closed" in b.ended.reason


def test_l2_silence_is_a_loss_one_lease_later(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    began = lab.now
    while b.view.ended is None:
        b.beat()
        lab.advance(0.1)
    assert 5.0 <= lab.now - began <= 5.35
    assert b.ended.kind == "lost"
    assert "silent for longer than its lease of 5.0 s" in b.ended.reason
    assert a.wire.closed, "a silent peer is cut"


def test_any_request_renews_the_lease(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    for _ in range(12):
        a.set("k")
        b.beat()
        lab.advance(1)
    assert lab.run().live is not None


def about_to_expire(lab: Lab) -> tuple[Node, Node]:
    """Return two nodes. The first one is between the two phases of its expiry."""
    a, b = lab.world("a", "b")
    due = lab.now + 5.0
    while lab.now < due - 0.1:
        b.beat()
        lab.advance(0.1)
    lab.now = due + 0.01
    lab.tick()
    assert a.session.expiring_since == lab.core.tables.t
    return a, b


def test_s33_a_heartbeat_that_is_unread_at_the_deadline_still_counts(lab: Lab) -> None:
    a, b = about_to_expire(lab)
    a.beat()
    b.beat()
    lab.advance(0.5)
    assert lab.run().live is not None
    assert not lab.reported("node_lost")


def test_l10_other_runs_are_served_during_a_mass_expiry() -> None:
    lab = Lab(due_per_step=3)
    doomed = lab.world(*(f"node{i}" for i in range(8)), rules=policy(8))
    (other,) = lab.world("other", run="other")
    for node in doomed:
        node.lose()
    left: dict[int, float] = {}
    while len(lab.core.tables.sessions) > 1:
        left.setdefault(len(lab.core.tables.sessions) - 1, lab.now)
        assert isinstance(other.ask(msg.Heartbeat()), msg.Alive)
        due = lab.core.next_deadline()
        assert due is not None
        lab.now = max(lab.now, min(due, lab.now + 0.1))
        lab.tick()
    assert list(left) == [8, 5, 2], "three at a time"
    assert lab.now - left[5] < 0.01, "the rest follows at once"
    assert lab.run("other").live is not None
    assert len(lab.reported("node_lost")) == 8


@pytest.mark.parametrize("stall_s", [0.3, 3.0, 60.0])
def test_s32_a_server_stall_expires_no_session(lab: Lab, stall_s: float) -> None:
    nodes = lab.world("a", "b", "c")
    for _ in range(20):
        beat_all(lab, nodes, 1.0, every=0.5)
        lab.stall(stall_s)
        beat_all(lab, nodes, 0.2, every=0.1)
    assert lab.run().live is not None
    assert not lab.reported("node_lost")
    assert lab.core.tables.clock.stalls == 20
    assert len(lab.reported("server_stalled")) == 20


@pytest.mark.parametrize("first", ["tick", "another's heartbeat"])
def test_s32_a_stall_during_an_expiry_adds_one_more_poll(lab: Lab, first: str) -> None:
    """After a stall, the timer can fire before the waiting heartbeat is read."""
    a, b = about_to_expire(lab)
    lab.now += 8.0
    if first != "tick":
        b.beat()
    for _ in range(2):  # two timers that are due at once
        lab.tick()
    a.beat()
    b.beat()
    lab.advance(0.5)
    assert lab.run().live is not None
    assert not lab.reported("node_lost")
    beat_all(lab, [b], 6, every=0.1)
    assert lab.reported("node_lost"), "it gets only one more poll"


def test_sessions_expire_although_the_server_stalls_before_each_round_through_them(
    lab: Lab,
) -> None:
    lab.core.due_per_step = 2
    for node in [lab.node(f"n{n}", run=f"run{n}") for n in range(20)]:
        node.lose()
    for _ in range(200):
        lab.now += 1.0
        for _ in range(3):
            lab.tick()
            lab.now += 0.01
    assert not lab.core.tables.sessions


def test_s32_a_crowd_gets_time_to_replace_its_connections_after_a_long_stall(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rdzv_server.core.rules.leases.RECOVERY_S_PER_NODE", 5.0)
    nodes = lab.world("a", "b", "c", "d")
    lab.stall(10)
    beat_all(lab, nodes[:1], 18)
    assert lab.run().live is not None
    beat_all(lab, nodes[:1], 4)
    assert lab.run().live is None


def test_s32_a_grace_that_runs_during_a_stall_is_not_shortened(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    a.lose()
    lab.advance(0.5)
    lab.stall(30)
    lab.advance(0.2)
    assert lab.run().live is not None
    a.resume()
    lab.advance(2)
    assert lab.run().live is not None


def test_a_mass_disconnect_extends_the_grace_to_the_lease(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c", "d")
    for node in nodes[:3]:
        node.lose()
        nodes[3].beat()
    lab.advance(GRACE_S + 1)
    assert lab.run().live is not None, "three of four disconnects at once are a network fault"
    assert lab.reported("connections_lost_together")
    for node in nodes[:3]:
        node.resume()
    beat_all(lab, nodes, 8)
    assert lab.run().live is not None


def test_a_mass_disconnect_still_ends_with_the_lease(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c", "d")
    for node in nodes[:3]:
        node.lose()
    beat_all(lab, nodes[3:], 6)
    assert nodes[3].ended.kind == "lost"


def test_l7_a_large_world_gets_more_time_to_return(monkeypatch: pytest.MonkeyPatch) -> None:
    recovery_s = 300 * leases.RECOVERY_S_PER_NODE
    assert recovery_s > 0.5
    monkeypatch.setattr(leases, "RECOVERY_S_PER_NODE", recovery_s / 30)  # 30 stand in for 300.
    lab = Lab(Settings(reconnect_grace_s=0.1))
    nodes = lab.world(*(f"n{i}" for i in range(30)), lease_s=0.3)
    lab.advance(0.2)  # The last heartbeats were a while ago.
    for node in nodes:
        node.lose()
    lab.advance(recovery_s - 0.05)
    assert lab.run().live is not None
    lab.advance(0.2)
    assert lab.run().live is None


@pytest.mark.parametrize("small_first", [False, True])
def test_b32_small_runs_get_their_lease_if_most_of_the_server_disconnects(
    lab: Lab, small_first: bool
) -> None:
    sizes = {"one": "a", "two": "ab", "four": "abcd"}
    nodes = [node for run, names in sizes.items() for node in lab.world(*names, run=run)]
    for node in nodes if small_first else reversed(nodes):
        node.lose()
    lab.advance(3)
    assert all(lab.run(run).live is not None for run in sizes)
    assert {report.run for report in lab.reported("connections_lost_together")} == set(sizes)
    lab.advance(nodes[0].session.lease_s)
    assert all(lab.run(run).live is None for run in sizes)


def test_b32_a_run_that_a_fault_hits_in_two_waves_gets_its_lease(lab: Lab) -> None:
    large = lab.world(*"abcd", run="large")
    small = [node for run in "wxyz" for node in lab.world("a", run=run)]
    for node in (*large[:2], *small[:3]):
        node.lose()
    lab.advance(0.15)
    for node in (*large[2:], small[3]):
        node.lose()
    lab.advance(3)
    assert lab.run("large").live is not None


@pytest.mark.parametrize(("back_for_s", "spared"), [(0.3, True), (RELAPSE_S + 1, False)])
@pytest.mark.parametrize("size", [2, 8])
def test_b32_a_second_fault_is_survived_although_few_nodes_were_back(
    lab: Lab, size: int, back_for_s: float, spared: bool
) -> None:
    first, *_ = lab.world(*"abcdefgh"[:size])
    lab.restart()
    beat_all(lab, [first.resume()], back_for_s)
    first.lose()
    lab.advance(3)
    assert (lab.run().live is not None) is spared


@pytest.mark.parametrize("gone_by", ["not reading", "a restart"])
def test_b32_clients_without_a_socket_do_not_hide_a_fault(lab: Lab, gone_by: str) -> None:
    for number in range(8):
        ghost = lab.node(f"g{number}", run="neighbour", lease_s=3600).join()
        if gone_by == "not reading":
            lab.handle(events.SocketClosed(ghost.wire.conn))
    if gone_by == "a restart":
        lab.restart()
    for node in [node for run in "xy" for node in lab.world(*"ab", run=run)]:
        node.lose()
    lab.advance(3)
    assert all(lab.run(run).live is not None for run in "xy")


@pytest.mark.parametrize(
    "queue", ["waits", "waits long", "has ended", "waits on a lost connection"]
)
def test_b32_connections_whose_end_waits_behind_requests_do_not_hide_a_fault(
    lab: Lab, queue: str
) -> None:
    nodes = [node for run in "xy" for node in lab.world(*"ab", run=run)]
    others = lab.world(*"stuv", run="neighbour")
    for node in others:
        lab.core.note_old_input(node.wire.conn, 0.0)
    if queue == "has ended":
        beat_all(lab, nodes + others, QUEUED_S + 1)
    elif queue == "waits long":
        beat_all(lab, nodes, QUEUED_S + 1)
    elif queue == "waits on a lost connection":  # It must not be subtracted twice.
        lab.world(*"klmn", run="healthy")
        for node in others:
            lab.handle(events.SocketClosed(node.wire.conn))
            lab.core.note_old_input(node.wire.conn, 0.0)
    for node in nodes:
        node.lose()
    lab.advance(1.5 if queue == "waits long" else 3)  # The neighbour's lease is 5 s.
    assert (lab.run("x").live is not None) == (queue in ("waits", "waits long"))


def test_b32_a_queue_that_shows_just_after_a_fault_does_not_hide_it(lab: Lab) -> None:
    nodes = [node for run in "xy" for node in lab.world(*"ab", run=run)]
    others = lab.world(*"stuv", run="neighbour")
    for node in nodes:
        node.lose()
    for node in others:
        lab.core.note_old_input(node.wire.conn, 0.0)
    lab.advance(3)
    assert all(lab.run(run).live is not None for run in "xy")


@pytest.mark.parametrize("closes_last", [False, True])
def test_b32_disconnects_that_wait_for_their_turn_do_not_hide_a_fault(
    lab: Lab, closes_last: bool
) -> None:
    nodes = [node for run in "xy" for node in lab.world(*"ab", run=run)]
    others = lab.world(*"stuvw", run="neighbour")
    for node in nodes + others if closes_last else others + nodes:
        lab.handle(events.SocketClosed(node.wire.conn))
        if node in nodes:
            node.lose()
    lab.advance(0.5)
    for node in others:
        node.lose()
    lab.advance(2.5)
    assert all(lab.run(run).live is not None for run in "xy")


@pytest.mark.parametrize("closes_last", [False, True])
def test_b32_the_connections_of_a_finished_job_do_not_hide_a_fault(
    lab: Lab, closes_last: bool
) -> None:
    nodes = [node for run in "xy" for node in lab.world(*"ab", run=run)]
    done = lab.world(*"stuvw", run="neighbour")
    for node in done:
        node.ask(msg.Finished(fence=node.assignment.fence))
    for node in nodes + done if closes_last else done + nodes:
        node.lose()
    lab.advance(3)
    assert all(lab.run(run).live is not None for run in "xy")


@pytest.mark.parametrize("last_first", [False, True])
def test_b32_finished_nodes_show_that_the_network_failed_and_not_the_last_node(
    lab: Lab, last_first: bool
) -> None:
    last, *done = nodes = lab.world(*"abcd")
    for node in done:
        node.finish()
    for node in nodes if last_first else reversed(nodes):
        node.lose()
    lab.advance(3)
    assert all(node.resume().refused is None for node in nodes)
    last.finish()
    assert last.ended.kind == "finished"


@pytest.mark.parametrize("first", [False, True])
@pytest.mark.parametrize("nodes_return", [False, True])
def test_b32_workers_and_clients_without_a_place_get_the_lease_with_their_nodes(
    lab: Lab, first: bool, nodes_return: bool
) -> None:
    healthy = lab.world(*"uvwxyz", run="healthy")
    nodes, client = lab.world(*"abc"), lab.node("keys")
    worker, _ = nodes[0].worker(lease_ms=5_000)
    wires = [*(node.wires[-1] for node in nodes), worker, client.wires[-1]]
    for wire in reversed(wires) if first else wires:
        lab.lose(wire)
    back = [node.resume() for node in nodes if nodes_return]
    beat_all(lab, healthy + back, 3)
    assert lab.core.tables.workers
    assert (RUN, "keys") in lab.core.tables.nodes
    beat_all(lab, healthy + back, 3)
    assert not lab.core.tables.workers
    assert (RUN, "keys") not in lab.core.tables.nodes


@pytest.mark.parametrize("size", [2, 4])
def test_b32_a_small_run_gets_its_lease_if_its_closes_are_spread_among_those_of_a_large_one(
    lab: Lab, size: int
) -> None:
    crowd, small = lab.world(*(f"n{n}" for n in range(120)), run="large"), lab.world(*"abcd"[:size])
    for number, node in enumerate(small):
        node.lose()
        for other in crowd[number::size]:
            other.lose()
            lab.advance(0.003)
        lab.advance(0.02)
    lab.advance(2)
    assert lab.run().live is not None
    assert lab.run("large").live is not None


def test_b32_nodes_that_were_back_between_two_faults_get_their_lease_again(lab: Lab) -> None:
    nodes = lab.world(*"abcdefgh")
    for node in nodes:
        node.lose()
    lab.advance(2)
    nodes[0].resume()
    lab.advance(0.6)
    nodes[0].lose()
    lab.advance(2)
    assert lab.run().live is not None


@pytest.mark.parametrize(("dropped", "survives"), [(3, True), (1, False)])
def test_b32_nodes_that_have_long_been_away_neither_hide_a_fault_nor_feign_one(
    lab: Lab, dropped: int, survives: bool
) -> None:
    for node in lab.world(*"abcdefgh", run="gone", lease_s=600):
        node.lose()
    lab.advance(2)
    for node in [lab.world("a", run=run)[0] for run in "xyz"][:dropped]:
        node.lose()
    lab.advance(2)
    assert (lab.run("x").live is not None) is survives


def test_b32_the_first_nodes_of_a_fault_get_their_lease_too(lab: Lab) -> None:
    first, *others = lab.world(*"abcdefgh")
    first.lose()
    lab.advance(0.15)
    for node in others:
        node.lose()
    lab.advance(3)
    assert lab.run().live is not None


def test_clients_that_write_a_key_and_close_in_quick_succession_get_only_their_grace(
    lab: Lab,
) -> None:
    for number in range(10):
        client = lab.node("w", run=f"sweep-{number}")
        client.ask(msg.KvAdd(key="n", delta=1))
        assert client.session.replies
        client.lose()
    lab.advance(1.5)
    assert not lab.core.tables.nodes


def test_b32_clients_without_a_place_help_to_show_that_the_network_failed(lab: Lab) -> None:
    nodes, (waiting, *idle) = lab.world("a", "b"), lab.nodes(*"wxyz", run="keys")
    assert waiting.ask(msg.KvWait(fence=None, keys=["k"], timeout_ms=60_000)) is None
    for node in (*nodes, waiting, *idle):
        node.lose()
    lab.advance(3)
    assert all(node.resume().refused is None for node in (*nodes, waiting))
    assert lab.run().live is not None
    assert len(lab.core.tables.nodes) == 3, "an idle client loses nothing with its session"


def test_l2_a_worker_that_dies_after_a_fault_of_the_network_gets_only_its_grace(lab: Lab) -> None:
    nodes = lab.world(*"abc")
    worker, _ = nodes[0].worker()
    for node in nodes:
        node.lose()
    beat_all(lab, [node.resume() for node in nodes], 1)
    lab.lose(worker)
    beat_all(lab, nodes, 2)
    assert not lab.core.tables.workers


def test_the_nodes_of_a_finished_job_may_all_exit_at_once(lab: Lab) -> None:
    nodes = lab.world(*"abcd")
    for node in nodes:
        node.finish()
    for node in nodes:
        node.lose()
    lab.advance(1.5)
    assert not lab.run().members
    assert not lab.reported("connections_lost_together")


def test_l2_the_end_of_a_large_run_keeps_no_survivor_of_another_waiting(lab: Lab) -> None:
    large, (_, dead) = lab.world(*"abcd", run="large"), lab.world("a", "b")
    for node in (*large, dead):
        node.lose()
    lab.advance(1.5)
    assert lab.run().live is None


def test_l2_small_runs_that_die_beside_a_healthy_majority_get_only_their_grace(lab: Lab) -> None:
    lab.world(*"abc", run="healthy")
    for node in [lab.world("a", run=run)[0] for run in "xyz"]:
        node.lose()
    lab.advance(1.5)
    assert all(lab.run(run).live is None for run in "xyz")


@pytest.mark.parametrize(("names", "gap_s"), [("abc", 0), ("abcd", BURST_S + 0.05)])
def test_few_or_gradual_disconnects_are_dead_nodes(lab: Lab, names: str, gap_s: float) -> None:
    *dead, survivor = lab.world(*names)
    for node in dead:
        node.lose()
        lab.advance(gap_s)
    lab.advance(GRACE_S + 0.01)
    assert survivor.ended.kind == "lost"


# --- the accept backlog ---------------------------------------------------------------------------


def test_l10_a_node_that_may_wait_in_the_backlog_is_not_lost_by_its_grace(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.lose()
    lab.handle(AcceptBacklog(True))
    beat_all(lab, [b], GRACE_S + 2)
    assert lab.run().live is not None
    a.resume()
    lab.handle(AcceptBacklog(False))
    beat_all(lab, [a, b], 3)
    assert lab.run().live is not None


def test_l10_when_the_backlog_is_empty_a_node_has_its_usual_grace(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.lose()
    lab.handle(AcceptBacklog(True))
    beat_all(lab, [b], 2)
    lab.handle(AcceptBacklog(False))
    beat_all(lab, [b], GRACE_S - 0.2)
    assert lab.run().live is not None
    beat_all(lab, [b], 0.4)
    assert b.ended.kind == "lost"


def test_l10_a_flood_of_connections_does_not_keep_a_silent_node_alive(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.lose()
    lab.handle(AcceptBacklog(True))
    beat_all(lab, [b], 5.5)
    assert b.view.ended is not None


def test_l10_a_backlog_that_comes_and_goes_does_not_keep_a_dead_node_alive(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.lose()
    for behind in (True, False) * 8:
        lab.handle(AcceptBacklog(behind))
        beat_all(lab, [b], 0.5)
    assert b.ended.kind == "lost"


def test_bursts_of_connections_do_not_lengthen_the_grace(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.lose()
    for _ in range(3):
        lab.handle(AcceptBacklog(True))
        lab.advance(0.01)
        lab.handle(AcceptBacklog(False))
        beat_all(lab, [b], 0.4)
    assert b.ended.kind == "lost"


def test_a_node_that_dies_long_after_a_backlog_has_its_usual_grace(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    lab.handle(AcceptBacklog(True))
    lab.handle(AcceptBacklog(False))
    beat_all(lab, [a, b], 30)
    a.lose()
    lab.advance(GRACE_S + 0.3)
    assert b.view.ended is not None


# --- connections without a session ----------------------------------------------------------------


def test_a_connection_without_a_hello_is_closed(lab: Lab) -> None:
    wire = lab.connect()
    lab.advance(4.9)
    assert not wire.closed
    lab.advance(0.3)
    assert wire.closed


def test_only_idle_admin_connections_are_closed(lab: Lab) -> None:
    idle, busy = lab.admin(), lab.admin()
    for i in range(70):
        lab.advance(1)
        lab.send(busy, 10 + i, msg.Status())
    assert idle.closed
    assert not busy.closed


# --- workers --------------------------------------------------------------------------------------


def test_a_worker_attaches_and_leaves_without_affecting_the_generation(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    wire, reply = a.worker()
    assert isinstance(reply, msg.Welcome)
    assert some(reply.view).fence == a.live_fence()
    lab.lose(wire)
    beat_all(lab, [a, b], 8)
    assert lab.run().live is not None


def test_a_worker_learns_that_its_generation_ended(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    wire, _ = a.worker()
    b.leave("drained")
    assert some(wire.last(msg.ViewChanged)).view.ended is not None


def test_a_worker_needs_the_token_of_its_node_and_a_live_generation(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    for token in (b"x" * 32, b.assignment.worker_token):
        refused(a.worker(token=token)[1], ErrorCode.UNAUTHENTICATED)
    b.leave("drained")
    refused(a.worker()[1], ErrorCode.STALE_GENERATION)


def test_a_worker_of_an_earlier_epoch_is_refused(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    refused(a.worker(token=b"x" * 32, fence=msg.Fence(1, 1))[1], ErrorCode.UNKNOWN_EPOCH)


def test_a_worker_that_resumes_in_another_epoch_hears_that_first(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    b.leave("drained")
    proof = msg.Resume(lab.core.tables.identity.epoch + 1, 1, b"x" * 16)
    refused(a.worker(resume=proof)[1], ErrorCode.UNKNOWN_EPOCH)


def test_s28_sessions_outlive_a_storage_failure_by_one_lease(lab: Lab) -> None:
    a, b, c = (lab.node(name, lease_s=2) for name in "abc")
    lab.handle(StorageTrouble("no space"))
    b.lose()
    for _ in range(10):  # c stays silent, as if its hello could not be answered.
        lab.advance(1.0)
        a.beat()
    assert {"b", "c"} <= _living(lab)
    lab.handle(StorageTrouble(""))
    lab.advance(1.0)
    a.beat()
    c.beat()
    assert "b" in _living(lab)
    lab.advance(1.5)
    a.beat()
    assert _living(lab) == {"a", "c"}


@pytest.mark.parametrize("heard", [True, False])
def test_a_node_that_was_heard_after_a_storage_failure_gets_only_its_grace(
    lab: Lab, heard: bool
) -> None:
    *_, dead = (lab.node(name, lease_s=15) for name in "abc")
    for reason in ("it hangs", ""):
        lab.handle(StorageTrouble(reason))
        lab.advance(0.1)
    if heard:
        dead.beat()
    dead.lose()
    lab.advance(2)
    assert ("c" in _living(lab)) is not heard


def test_a_disk_that_hangs_again_and_again_keeps_no_dead_node_alive(lab: Lab) -> None:
    alive, _ = (lab.node(name, lease_s=3) for name in ("alive", "dead"))
    for reason in ("it hangs", "") * 5:
        lab.handle(StorageTrouble(reason))
        lab.advance(0.2 if reason else 1.0)
        alive.beat()
    assert _living(lab) == {"alive"}


def test_s28_tools_are_answered_at_once_during_a_storage_failure(lab: Lab) -> None:
    lab.world("a", "b")
    lab.handle(StorageTrouble("no space"))
    wire = lab.connect()
    assert isinstance(lab.core.request(wire.conn, 1, msg.HelloAdmin()), msg.Welcome)
    reply = expect(msg.ServerStatus, lab.core.request(wire.conn, 2, msg.Status()))
    assert reply.read_only == "no space"
    assert lab.core.request(wire.conn, 3, msg.CloseRun(run=RUN)) is None, "a change must wait"


def _living(lab: Lab) -> set[str]:
    return {session.node_id for session in lab.core.tables.sessions.values()}


def test_a_worker_resumes_its_session_with_proof(lab: Lab) -> None:
    (a,) = lab.world("a")
    wire, welcome = a.worker()
    assert isinstance(welcome, msg.Welcome)
    lab.lose(wire)
    proof = msg.Resume(welcome.epoch, welcome.session, welcome.token)
    again = expect(msg.Welcome, a.worker(attempt=1, resume=proof)[1])
    assert (again.resumed, again.session) == (True, welcome.session)
    _, stranger = a.worker(attempt=1, resume=proof, incarnation=b"s" * 16)
    refused(stranger, ErrorCode.UNAUTHENTICATED)


def test_a_worker_of_a_forgotten_run_is_refused() -> None:
    lab = Lab(Settings(run_keep_s=1))
    (a,) = lab.world("a")
    a.leave("finished")
    lab.advance(2)
    _, reply = a.worker()
    assert code(reply) is ErrorCode.UNKNOWN_RUN


def test_reading_replies_renews_the_lease(lab: Lab) -> None:
    a = lab.node("a", lease_s=2).join()
    for _ in range(5):
        lab.advance(1)
        lab.handle(PeerActive(a.wire.conn))
    assert "a" in lab.members()
    lab.handle(PeerActive(9_999))  # gone meanwhile
    lab.advance(2.2)
    assert "a" not in lab.members()


@pytest.mark.parametrize("forgotten", [False, True])
@pytest.mark.parametrize("last_request", ["hello", "join", "leave"])
def test_s5_a_lost_process_is_fenced_once_replaced(last_request: str, forgotten: bool) -> None:
    lab = Lab(Settings(run_keep_s=1 if forgotten else 600))
    old = lab.node("a", rules=policy(1))
    if last_request != "hello":
        old.join()
    if last_request == "leave":
        old.leave("finished")
    lab.advance(old.lease_s + 2)
    assert not forgotten or RUN not in lab.core.tables.runs
    new = lab.node("a", rules=policy(1), incarnation=2).join()
    assert code(old.resume().refused) is ErrorCode.FENCED
    assert code(old.hello().refused) is ErrorCode.FENCED
    new.beat()
    assert not new.wire.closed


def test_a_process_with_a_token_from_after_the_backup_gets_a_new_session(lab: Lab) -> None:
    node = lab.node("a")
    lab.restart(fresh_epoch=EPOCH + 1)
    later = msg.Resume(EPOCH, node.resume_proof.session, bytes(16))
    assert code(node.hello(later).refused) is ErrorCode.SESSION_LOST


def test_s5_fencing_survives_server_restarts(lab: Lab) -> None:
    old = lab.node("a", rules=policy(1)).join()
    lab.advance(old.lease_s + 1)
    lab.restart()
    new = lab.node("a", rules=policy(1), incarnation=2).join()
    lab.restart()
    new.resume()
    assert code(old.hello().refused) is ErrorCode.FENCED


@pytest.mark.parametrize("left", [False, True])
def test_a_lost_process_may_return_if_it_was_not_replaced(lab: Lab, left: bool) -> None:
    old = lab.node("a", rules=policy(1)).join()
    if left:
        old.leave("drained")
    lab.advance(old.lease_s + 1)
    assert old.hello().refused is None
    assert not lab.core.tables.lost
    lab.node("a", rules=policy(1), incarnation=2)
    assert code(old.hello().refused) is ErrorCode.FENCED


def test_the_oldest_lost_process_is_forgotten_first(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tables, "FENCED_KEPT_MAX", 1)
    for name in ("a", "b"):
        lab.advance(lab.node(name, rules=policy(1)).join().lease_s + 1)
    assert [node_id for _, node_id in lab.core.tables.lost] == ["b"]


def test_l11_a_node_that_drops_between_two_mass_disconnects_is_spared_too(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c", "d")
    for node in nodes[:3]:
        node.lose()  # three of four, which counts as a network fault
    for node in nodes[:3]:
        node.resume()
    for node in nodes[3:] + nodes[:2]:  # d drops first, while the others are connected
        node.lose()
    lab.advance(GRACE_S + 0.5)
    assert set(lab.members()) == {"a", "b", "c", "d"}


@pytest.mark.parametrize("trouble", ["restart", "network"])
def test_a_node_that_has_returned_has_only_the_usual_grace(lab: Lab, trouble: str) -> None:
    a, b, c = lab.world("a", "b", "c")
    if trouble == "restart":
        lab.restart()
    else:
        for node in (a, b, c):
            node.lose()
    a.resume()
    b.resume()
    lab.advance(0.5)
    b.lose()
    lab.advance(lab.settings.reconnect_grace_s + 0.1)
    assert a.ended_kind == "lost"
    assert set(lab.members()) == {"a", "c"}, "c is not back yet and still has time"


@pytest.mark.parametrize("round_trip_ms", [0, 500, 10**9])
def test_a_slow_link_extends_the_grace_by_at_most_a_lease(lab: Lab, round_trip_ms: int) -> None:
    node = lab.node("far").hello()
    node.ask(msg.Heartbeat(round_trip_ms=round_trip_ms))
    (session,) = lab.core.tables.sessions.values()
    node.lose()
    lab.advance(0.9 + min(4 * round_trip_ms / 1000, session.lease_s))
    assert lab.core.tables.sessions
    lab.advance(0.3)
    assert not lab.core.tables.sessions


def test_a_claimed_round_trip_is_capped(lab: Lab) -> None:
    node = lab.node("far", lease_s=3_600)
    lab.advance(1)
    node.ask(msg.Heartbeat(round_trip_ms=3_600_000))
    node.lose()
    lab.advance(9.2)
    assert not lab.core.tables.sessions
