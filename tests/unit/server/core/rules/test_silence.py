"""A server that hears nobody blames its own network (L7)."""

from collections import Counter
from collections.abc import Iterator

import pytest

from rdzv.session.heartbeat import INTERVAL_S_MAX
from rdzv_proto.auth import EVERYTHING
from rdzv_proto.messages import CloseRun
from rdzv_server.core import events
from rdzv_server.core.rules import silence
from rdzv_server.core.rules.silence import CUT_OFF_S_MAX, OUT_OF_REACH_S, VISIT_S, out_of_reach
from rdzv_server.core.rules.status import server_status
from rdzv_server.core.settings import Settings
from rdzv_server.core.state.sessions import Session
from rdzv_server.core.state.tables import Tables
from tests.lab import RUN, Lab, Node, beat_all, policy


@pytest.fixture
def nodes(lab: Lab) -> list[Node]:
    """A job on three hosts, with a lease of 5 s."""
    made = [lab.node(f"n{n}", peer=f"10.0.1.{n}", rules=policy(2, 3)) for n in range(3)]
    return [node.join() for node in made]


def test_l7_a_job_outlives_an_outage_of_the_servers_network(lab: Lab, nodes: list[Node]) -> None:
    lab.advance(25)
    assert lab.status().phase == "live"
    assert len(lab.reported("all_nodes_silent")) == 1
    nodes[0].resume()
    beat_all(lab, nodes[:1], 4)
    beat_all(lab, [nodes[0], nodes[1].resume(), nodes[2].resume()], 10)
    assert not lab.reported("generation_ended")


@pytest.mark.parametrize("still_sends", [False, True])
def test_l7_requests_that_waited_in_the_server_do_not_hide_an_outage(
    lab: Lab, nodes: list[Node], still_sends: bool
) -> None:
    tenant = lab.node("tenant", run="other", peer="10.0.2.1", lease_s=3600, rules=policy(1)).join()
    for number in range(1, 50):
        lab.advance(0.5)
        lab.core.note_old_input(tenant.wire.conn, 0.0 if still_sends else 0.5 * number)
        tenant.beat()
    assert bool(lab.reported("generation_ended")) == still_sends
    lab.advance(2)
    beat_all(lab, [tenant], 10)
    assert lab.reported("generation_ended")


@pytest.mark.parametrize("age_s", [0.0, 2.0])
def test_requests_that_wait_in_the_server_do_not_hide_that_its_proxy_has_died(
    lab: Lab, age_s: float
) -> None:
    tenant, tables = lab.node("tenant", peer="10.0.2.1", rules=policy(1)).join(), lab.core.tables
    other = lab.node("other", peer="10.0.2.2", run="other", rules=policy(1)).join()
    lab.advance(2)
    for node in (tenant, other):
        lab.core.note_old_input(node.wire.conn, age_s)
        node.beat()
    assert not silence.deserted(tables), "they may just be busy"
    other.lose()
    assert silence.deserted(tables)
    assert silence.none_connected(tables)
    beat_all(lab, [tenant], 4)
    assert not silence.deserted(tables)


def test_a_node_that_was_cut_for_not_reading_does_not_hide_that_the_proxy_has_died(
    lab: Lab,
) -> None:
    tenant = lab.node("tenant", peer="10.0.2.1", lease_s=3600, rules=policy(1)).join()
    assert not silence.deserted(lab.core.tables)
    lab.handle(events.SocketClosed(tenant.wire.conn))
    assert silence.deserted(lab.core.tables)
    assert silence.none_connected(lab.core.tables)


@pytest.mark.parametrize("comes", [True, False])
def test_a_join_times_out_only_when_the_missing_nodes_could_have_come(
    lab: Lab, comes: bool
) -> None:
    rules = policy(3, join_timeout_s=20)
    nodes = [lab.node(f"n{n}", peer=f"10.0.1.{n}", rules=rules).join() for n in range(2)]
    lab.advance(25)
    beat_all(lab, [node.resume() for node in nodes], 3)
    assert not lab.reported("join_timeout")
    if comes:
        assert lab.node("late", rules=rules).join().joined is not None
    else:
        beat_all(lab, nodes, 4)
        assert lab.reported("join_timeout")


def test_a_slow_commit_after_an_outage_leaves_the_missing_nodes_their_time(lab: Lab) -> None:
    rules = policy(3, join_timeout_s=20)
    nodes = [lab.node(f"n{n}", peer=f"10.0.1.{n}", rules=rules).join() for n in range(2)]
    lab.advance(40)
    nodes = [node.resume() for node in nodes]
    lab.handle(events.StorageTrouble("a commit is slow"))
    beat_all(lab, nodes, 7)
    lab.handle(events.StorageTrouble(""))
    beat_all(lab, nodes, 3)
    assert not lab.reported("join_timeout")
    beat_all(lab, nodes, 4)
    assert lab.reported("join_timeout")


def test_silent_neighbours_with_a_short_lease_do_not_put_off_a_joins_timeout(lab: Lab) -> None:
    waiting = lab.node("a", lease_s=15, rules=policy(2, join_timeout_s=10)).join()
    for n in range(2):
        lab.node(f"n{n}", run="other", lease_s=1.5, rules=policy(2)).join()
    for _ in range(3):
        lab.advance(4)
        waiting.beat()
    assert lab.reported("all_nodes_silent")
    assert lab.reported("join_timeout")


def test_l2_a_node_that_died_meanwhile_is_lost_a_lease_later(lab: Lab, nodes: list[Node]) -> None:
    lab.advance(25)
    beat_all(lab, [node.resume() for node in nodes[:2]], 6)
    assert nodes[0].ended.node_id == "n2"


def test_l2_one_session_of_any_run_shows_that_the_network_works(
    lab: Lab, nodes: list[Node]
) -> None:
    beat_all(lab, [lab.node("other", run="other")], 6)
    assert len(lab.reported("node_lost")) == len(nodes)


def test_l2_nodes_that_never_return_are_lost_in_the_end(lab: Lab, nodes: list[Node]) -> None:
    lab.advance(CUT_OFF_S_MAX + 6)
    assert len(lab.reported("node_lost")) == len(nodes)
    assert lab.core.tables.silence.since is None, "the alert must end"


def test_l7_the_first_node_to_return_from_a_short_outage_does_not_doom_the_rest(
    lab: Lab, nodes: list[Node]
) -> None:
    lab.advance(4.5)
    beat_all(lab, [nodes[0].resume()], 3)
    assert not lab.reported("node_lost")


def test_l7_a_quiet_session_with_a_long_lease_proves_nothing(lab: Lab, nodes: list[Node]) -> None:
    lab.node("other", run="other", lease_s=600)
    lab.advance(25)
    assert not lab.reported("node_lost")


def _mixed(lab: Lab, lease_s: int) -> tuple[list[Node], list[Node]]:
    """Two nodes with the default lease, and a job that sends a heartbeat every second."""
    usual = [lab.node(name, rules=policy(2), lease_s=15).join() for name in "ab"]
    return usual, [lab.node(f"x{n}", run="other", lease_s=lease_s) for n in range(lease_s // 3)]


@pytest.mark.parametrize("lease_s", [45, 60, 600])
def test_l7_the_last_heartbeats_of_long_leases_do_not_hide_a_one_way_outage(
    lab: Lab, lease_s: int
) -> None:
    _, slow = _mixed(lab, lease_s)
    for node in slow:
        lab.advance(1)
        node.beat()
    lab.advance(60)
    assert not lab.reported("node_lost")
    assert out_of_reach(lab.core.tables)


@pytest.mark.parametrize(("middle_s", "long_s"), [(20, 60), (30, 120), (60, 300)])
def test_l7_a_one_way_outage_also_spares_the_leases_in_between(
    lab: Lab, middle_s: int, long_s: int
) -> None:
    _, slow = _mixed(lab, long_s)
    for name in "xy":
        lab.node(name, run="middle", rules=policy(2), lease_s=middle_s).join()
    for node in slow:
        lab.advance(1)
        node.beat()
    lab.advance(2 * middle_s)
    assert not lab.reported("node_lost")


@pytest.mark.parametrize("more_s", [-0.004, 0, 0.004])
def test_l10_expiries_in_one_step_share_their_walk_through_the_sessions(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, more_s: float
) -> None:
    for n in range(50):
        lab.node(f"n{n}", lease_s=20 + n * more_s)
        lab.advance(0.005)
    lab.advance(19)
    walks: Counter[float] = Counter()
    witnesses = silence._witnesses

    def walk(tables: Tables) -> Iterator[Session]:
        walks[tables.t] += 1
        return witnesses(tables)

    monkeypatch.setattr(silence, "_witnesses", walk)
    for _ in range(20):
        lab.stall(0.1)
    assert not lab.core.tables.sessions
    assert max(walks.values()) <= 8  # A regular check and a doubting one take four each.


@pytest.mark.parametrize("lease_s", [60, 600])
def test_l2_further_heartbeats_of_long_leases_show_that_the_network_works(
    lab: Lab, lease_s: int
) -> None:
    usual, slow = _mixed(lab, lease_s)
    for node in slow + slow[:15]:
        lab.advance(1)
        node.beat()
        assert not out_of_reach(lab.core.tables)
    beat_all(lab, slow, 15)
    assert len(lab.reported("node_lost")) == len(usual)


def test_l2_a_busy_client_with_a_long_lease_shows_at_once_that_the_network_works(lab: Lab) -> None:
    usual, _ = _mixed(lab, 0)
    beat_all(lab, [lab.node("busy", run="other", lease_s=600)], 17)
    assert not lab.reported("all_nodes_silent")
    assert len(lab.reported("node_lost")) == len(usual)


@pytest.mark.parametrize("was_alive", [False, True])
def test_l7_a_connection_that_was_given_up_during_an_outage_is_no_death(
    lab: Lab, was_alive: bool
) -> None:
    usual, _ = _mixed(lab, 0)
    slow, other = (lab.node(n, run="other", rules=policy(2), lease_s=60).join() for n in "xy")
    lab.advance(25)
    beat_all(lab, [other, *(node.resume() for node in usual)], 1)
    if was_alive:
        slow.beat()
    slow.lose()
    lab.advance(5)
    assert bool(lab.reported("node_lost")) is was_alive


def test_l2_silent_neighbours_do_not_keep_the_dead_node_of_a_job_with_a_long_lease(
    lab: Lab,
) -> None:
    alive, _ = (lab.node(name, rules=policy(1, 2), lease_s=60).join() for name in "ab")
    for second in range(1, 63):
        if second == 22:
            for name in "xy":
                lab.node(name, run="other", rules=policy(2), lease_s=15).join()
        lab.advance(1)
        if second % 20 == 0:
            alive.beat()
    assert lab.reported("all_nodes_silent")
    assert "b" in [one.node for one in lab.reported("node_lost")]


def test_l2_the_silence_of_one_run_does_not_keep_the_dead_node_of_another(lab: Lab) -> None:
    a, b = (lab.node(n, rules=policy(2), lease_s=15).join() for n in "ab")
    for n in range(2):
        lab.node(f"x{n}", run="other", peer=f"10.0.2.{n}", lease_s=2)
    lab.advance(1)
    b.lose()
    lab.advance(2)
    assert lab.reported("all_nodes_silent")
    assert a.ended.node_id == "b"
    assert not [one for one in lab.reported("connection_lost") if one.node == "a"]


@pytest.mark.parametrize("peer", ["10.0.0.1", "127.0.0.1"])
def test_l7_a_key_client_on_the_servers_host_proves_nothing(
    lab: Lab, nodes: list[Node], peer: str
) -> None:
    lab.advance(10)
    beat_all(lab, [lab.node("tool", run="other", peer=peer)], 20)
    assert not lab.reported("node_lost")


def _silent_job(lease_s: float, silent_s: int, *, restarts: bool = False) -> Lab:
    lab = Lab(Settings(leader="10.0.0.1:29500"), durable=True)
    for n in range(2):
        lab.node(f"n{n}", peer=f"10.0.1.{n}", rules=policy(2), lease_s=lease_s).join()
    if restarts:
        lab.restart()
    for _ in range(silent_s // 5):
        lab.advance(5)
    assert lab.reported("all_nodes_silent")
    assert not lab.reported("node_lost")
    return lab


def test_l2_the_wait_for_the_network_never_shortens_a_lease() -> None:
    lab = _silent_job(900, 895)
    lab.advance(10)
    assert lab.reported("node_lost")


def test_l2_the_next_job_does_not_renew_the_long_lease_of_a_vanished_one() -> None:
    lab = _silent_job(3600, 2700)
    others = [lab.node("next", run="other", peer="10.0.1.9", lease_s=60).join()]
    beat_all(lab, others, 895)
    assert not lab.reported("node_lost")
    beat_all(lab, others, 10)
    assert lab.reported("node_lost")


def test_l2_a_leader_that_nobody_reaches_gives_up_even_on_a_long_lease() -> None:
    """It steps down long before an hour is over, and its successor would begin anew."""
    lab = _silent_job(3600, 300, restarts=True)
    for _ in range(6):
        lab.advance(5)
    assert lab.reported("node_lost")


def _new_leader() -> tuple[Lab, list[Node]]:
    lab = Lab(Settings(leader="10.0.0.1:29500"), durable=True)
    nodes = lab.world("a", "b", rules=policy(2))
    lab.restart()
    return lab, nodes


def test_l7_a_job_outlives_a_new_leader_that_no_node_reaches() -> None:
    lab, nodes = _new_leader()
    lab.advance(100)
    assert server_status(lab.core.tables, EVERYTHING).cut_off_ms == pytest.approx(95_000, abs=1000)
    assert out_of_reach(lab.core.tables)
    beat_all(lab, [node.resume() for node in nodes], 10)
    assert not lab.reported("node_lost")
    assert not server_status(lab.core.tables, EVERYTHING).cut_off_ms


@pytest.mark.parametrize("share", [tenths / 10 for tenths in range(15)])
def test_l7_whenever_the_first_node_reaches_a_leader_the_rest_have_time(share: float) -> None:
    lab, (first, second) = _new_leader()
    lease_s = next(iter(lab.core.tables.sessions.values())).lease_s
    lab.advance(share * lease_s)
    beat_all(lab, [first.resume()], int(lease_s / 2))
    assert not lab.reported("node_lost")
    beat_all(lab, [first], int(lease_s))
    assert [one.node for one in lab.reported("node_lost")] == [second.node_id]


def test_l7_a_leader_that_is_cut_off_also_spares_the_nodes_that_had_yet_to_return() -> None:
    lab = Lab(Settings(leader="10.0.0.1:29500"), durable=True)
    *early, _ = lab.world("a", "b", "c", rules=policy(3))
    lab.restart()
    for node in early:
        node.resume()
    lab.advance(100)
    assert lab.reported("all_nodes_silent")
    assert not lab.reported("node_lost")


def test_l10_the_pauses_of_one_run_do_not_keep_a_node_that_died_during_a_restart() -> None:
    lab = Lab(durable=True)
    alive, _ = (lab.node(name, rules=policy(1, 2), lease_s=15).join() for name in "ab")
    lab.restart()
    alive.resume()
    for visit in range(10):
        pair = [lab.node(name, run=f"run{visit}", rules=policy(2), lease_s=2) for name in "xy"]
        beat_all(lab, [alive, *(node.join() for node in pair)], 1)
        lab.advance(1.8)
    assert lab.reported("all_nodes_silent")
    assert "b" in [one.node for one in lab.reported("node_lost")]


def test_a_new_leader_gives_nodes_their_whole_lease_to_find_it() -> None:
    lab = Lab(Settings(leader="10.0.0.1:29500"), durable=True)
    lab.node("a", rules=policy(1), lease_s=60).join()
    lab.restart()
    lab.advance(55)
    assert not out_of_reach(lab.core.tables)
    lab.advance(10)
    assert out_of_reach(lab.core.tables)


def test_l2_nodes_that_died_with_the_server_are_lost_in_the_end() -> None:
    lab, nodes = _new_leader()
    lab.advance(CUT_OFF_S_MAX + 7)
    assert len(lab.reported("node_lost")) == len(nodes)
    assert not out_of_reach(lab.core.tables)


def test_l2_one_node_that_returns_shows_that_the_others_are_dead() -> None:
    lab, nodes = _new_leader()
    beat_all(lab, [nodes[0].resume()], 6)
    assert [one.node for one in lab.reported("node_lost")] == ["b"]


def test_l2_the_nodes_of_a_closed_run_are_not_waited_for() -> None:
    lab, _ = _new_leader()
    lab.send(lab.admin(), 2, CloseRun(run=RUN))
    lab.advance(6)
    assert not lab.core.tables.sessions


def test_a_short_outage_is_no_reason_to_step_down(lab: Lab, nodes: list[Node]) -> None:
    lab.advance(OUT_OF_REACH_S)
    assert not out_of_reach(lab.core.tables)
    lab.advance(5)
    assert out_of_reach(lab.core.tables)


def test_a_long_lease_delays_a_failover_but_cannot_prevent_it(lab: Lab, nodes: list[Node]) -> None:
    lab.node("other", run="other", lease_s=600)
    lab.advance(100)
    assert not out_of_reach(lab.core.tables)
    lab.advance(30)
    assert out_of_reach(lab.core.tables)


@pytest.mark.parametrize(("lease_s", "masks"), [(300, False), (3600, False), (600, True)])
def test_silent_neighbours_cause_no_failover_while_a_long_lease_beats(
    lab: Lab, lease_s: float, masks: bool
) -> None:
    older = [
        lab.node(f"m{number}", run="masks", lease_s=3600, rules=policy(1)).join()
        for number in range(228 * masks)
    ]
    healthy = lab.node("a", lease_s=lease_s, rules=policy(1)).join()
    for second in range(140):
        if not silence.cut_off_s(lab.core.tables) and second % 5 == 0:
            for name in "xy":
                lab.node(name, run=f"other{second}", lease_s=3, rules=policy(2)).join()
        if second % INTERVAL_S_MAX == 20:
            healthy.beat()
        for _ in range(2):
            if older:
                older.pop().beat()
            lab.advance(0.5)
        assert not out_of_reach(lab.core.tables)
    assert lab.reported("all_nodes_silent")


@pytest.mark.parametrize(("stall_s", "lost"), [(1, 1), (28, 0)])
def test_s32_a_connection_that_was_given_up_during_a_stall_is_no_death(
    lab: Lab, nodes: list[Node], stall_s: float, lost: int
) -> None:
    lab.stall(stall_s)
    nodes[2].lose()
    beat_all(lab, nodes[:2], 3)
    assert len(lab.reported("node_lost")) == lost


@pytest.mark.parametrize(("names", "steps_down"), [("ab", True), ("aa", False)])
@pytest.mark.parametrize("proxy", ["10.0.0.9", "10.0.0.1"], ids=["remote", "local"])
def test_l7_a_server_tells_the_hosts_behind_a_proxy_by_their_names(
    names: str, steps_down: bool, proxy: str
) -> None:
    lab = Lab()
    for n, name in enumerate(names):
        lab.node(name, node_id=f"n{n}", peer=proxy, rules=policy(2)).join()
    lab.advance(25)
    assert out_of_reach(lab.core.tables) is steps_down
    assert bool(lab.reported("node_lost")) is not steps_down


def test_l7_a_job_outlives_a_link_that_flaps(lab: Lab, nodes: list[Node]) -> None:
    lab.advance(20)
    beat_all(lab, [nodes[0].resume()], 1)
    lab.advance(20)
    beat_all(lab, [node.resume() for node in nodes], 10)
    assert not lab.reported("node_lost")


def test_l2_a_client_that_comes_and_goes_cannot_keep_dead_nodes_forever(
    lab: Lab, nodes: list[Node]
) -> None:
    for visit in range(7):
        lab.advance(50)
        short = lab.node("short", run=f"run{visit}", rules=policy(1)).join()
        beat_all(lab, [short], 1)
        short.leave()
        short.lose()
    lab.advance(10)
    assert len(lab.reported("node_lost")) == len(nodes)


@pytest.mark.parametrize("after_s", [2, 12])
def test_l7_an_operators_command_does_not_keep_a_leader_from_stepping_down(after_s: int) -> None:
    lab, _ = _new_leader()
    lab.advance(after_s)
    lab.node("tool", run="other", peer="10.0.2.1").lose()
    lab.advance(30)
    assert out_of_reach(lab.core.tables)
    assert not lab.reported("node_lost")


def test_l2_a_client_that_stays_shows_that_the_nodes_are_dead() -> None:
    lab, nodes = _new_leader()
    lab.advance(20)
    beat_all(lab, [lab.node("new", run="other", peer="10.0.2.1")], VISIT_S + 8)
    assert len(lab.reported("node_lost")) == len(nodes)


def test_the_first_clients_of_a_leader_without_jobs_are_not_cut_off() -> None:
    lab = Lab(Settings(leader="10.0.0.1:29500"))
    beat_all(lab, [lab.node(f"n{n}", peer=f"10.0.1.{n}") for n in range(2)], 2 * VISIT_S)
    assert not lab.reported("all_nodes_silent")


def test_the_more_sessions_a_run_leaves_behind_the_rarer_is_the_walk_through_them(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(silence, "CHECK_S_PER_ABSENT", 0.1)

    def checks_in_10_s() -> int:
        times = set()
        for _ in range(20):
            lab.advance(0.5)
            times.add(lab.core.tables.silence.checked_at)
        return len(times)

    nodes = lab.world(*(f"n{n}" for n in range(50)), lease_s=600)
    assert checks_in_10_s() >= 15
    for node in nodes:
        node.lose()
    assert checks_in_10_s() <= 3
    assert len(lab.core.tables.sessions) == 50


def test_the_join_of_a_new_node_ends_a_silence_at_once(lab: Lab, nodes: list[Node]) -> None:
    lab.advance(OUT_OF_REACH_S + 5)
    lab.node("other", run="other", lease_s=900, peer="10.0.2.1").join()
    assert silence.cut_off_s(lab.core.tables) == 0


def test_l2_short_jobs_do_not_keep_nodes_that_died_with_the_server() -> None:
    lab, nodes = _new_leader()
    for number in range(round(CUT_OFF_S_MAX / 4) + 5):
        (visitor,) = lab.world("visitor", run=f"short{number}")
        lab.advance(1)
        visitor.leave()
        lab.advance(3)
    assert len(lab.reported("node_lost")) == len(nodes)


def test_l2_the_worker_of_a_finished_job_is_not_waited_for() -> None:
    lab = Lab(Settings(leader="10.0.0.1:29500"), durable=True)
    (node,) = lab.world("a")
    node.worker()
    node.leave()
    lab.restart()
    lab.advance(100)
    assert not lab.reported("all_nodes_silent")


@pytest.mark.parametrize("peer", ["10.0.0.9", "10.0.0.1"], ids=["remote", "local"])
def test_l2_a_job_that_returns_with_another_size_outlasts_its_dead_nodes(peer: str) -> None:
    lab, nodes = _new_leader()
    lab.advance(6)
    again = lab.node("c", rules=policy(1), peer=peer).join()
    assert again.joined is None
    for _ in range(round(VISIT_S) + 8):
        beat_all(lab, [again if again.joined else again.join()], 1)
    assert len(lab.reported("node_lost")) == len(nodes)
    assert again.rank == 0


def test_l7_a_local_client_that_has_stopped_joining_proves_nothing() -> None:
    lab, nodes = _new_leader()
    notebook = lab.node("c", rules=policy(1), peer="10.0.0.1").join()
    beat_all(lab, [notebook, *(node.resume() for node in nodes)], 60)
    beat_all(lab, [notebook], 30)
    assert not lab.reported("node_lost")
