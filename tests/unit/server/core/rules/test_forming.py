"""Tests of forming: quorum, last call, timeouts, newcomers, standbys and the end of a run."""

import pytest
from msgspec.structs import replace

from rdzv_proto import limits
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import CloseRun, Policy, ShowHistory
from rdzv_server.core.events import StorageTrouble
from rdzv_server.core.rules import forming, generations
from rdzv_server.core.rules.views import PROGRESS_S
from rdzv_server.core.settings import Settings
from tests.lab import RUN, Lab, Node, beat_all, policy, some


def worlds(*nodes: Node) -> set[int]:
    return {n.assignment.world_size for n in nodes if n.joined is not None}


# --- the first world ------------------------------------------------------------------------------


def test_l1_the_world_forms_with_the_join_that_fills_it(lab: Lab) -> None:
    nodes = [lab.node(f"n{i}", rules=policy(2, 4)).join() for i in range(4)]
    assert worlds(*nodes) == {4}
    assert lab.run().number == 1


def test_l1_the_first_last_call_starts_when_min_is_met(lab: Lab) -> None:
    a = lab.node("a", rules=policy(2, 4)).join()
    lab.advance(1.5)
    b = lab.node("b", rules=policy(2, 4)).join()
    lab.advance(1.0)
    c = lab.node("c", rules=policy(2, 4)).join()
    lab.advance(0.9)
    assert c.answer is None
    lab.advance(0.2)
    assert worlds(a, b, c) == {3}


def test_the_last_call_restarts_after_the_run_fell_below_min(lab: Lab) -> None:
    lab.node("a", rules=policy(2, 4)).join()
    b = lab.node("b", rules=policy(2, 4)).join()
    lab.advance(1.5)
    b.leave("drained")
    c = lab.node("c", rules=policy(2, 4)).join()
    lab.advance(1.5)
    assert c.answer is None
    lab.advance(0.7)
    assert c.joined is not None


def test_the_first_last_call_ends_when_the_expected_nodes_are_in(lab: Lab) -> None:
    expected = ("n1", "n2", "n3")
    nodes = [lab.node(n, rules=policy(2, 8), expected=expected).join() for n in ("n1", "n2")]
    lab.advance(1)
    assert some(nodes[0].progress).waiting_for == ["n3"]
    nodes.append(lab.node("n3", rules=policy(2, 8), expected=expected).join())
    assert worlds(*nodes) == {3}


def test_s7_a_disconnected_join_does_not_count_for_quorum(lab: Lab) -> None:
    x = lab.node("x", rules=policy(3)).join()
    lab.node("a", rules=policy(3)).join()
    x.lose()
    b = lab.node("b", rules=policy(3)).join()
    assert b.answer is None
    lab.advance(1.3)
    c = lab.node("c", rules=policy(3)).join()
    assert worlds(b, c) == {3}
    assert {p.node_id for p in some(lab.run().live).participants} == {"a", "b", "c"}


def test_a_join_counts_again_when_its_connection_is_back_in_time(lab: Lab) -> None:
    x = lab.node("x").join()
    x.lose()
    a = lab.node("a").join()
    assert a.answer is None
    x.resume()
    assert a.joined is not None, "the join itself was held, only its connection was gone"


# --- deadlines ------------------------------------------------------------------------------------


def test_l3_a_join_timeout_names_the_present_and_missing_nodes(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(2, join_timeout_s=12))
    b.lose()
    lab.advance(1.3)
    a.join()
    beat_all(lab, [a], 11)
    assert a.answer is None
    beat_all(lab, [a], 2)
    text = a.refusal(ErrorCode.JOIN_TIMEOUT)
    assert "only 1 of min 2 nodes joined within 12 s" in text
    assert "Joined: a." in text
    assert "Missing: b." in text
    assert "b (group rank 1) was lost" in text


def test_b04c_the_timeout_names_other_runs_that_wait_on_this_server(lab: Lab) -> None:
    a = lab.node("a", run="x1", rules=policy(2, join_timeout_s=3)).join()
    lab.node("b", run="x2").join()
    beat_all(lab, [a], 4)
    assert "Other runs are waiting for nodes on this server: 'x2' (1 node)" in a.refusal()


@pytest.mark.parametrize("how", ["leave", "close"])
def test_t3_a_node_that_repeats_its_timeout_shows_no_other_run_to_readers(
    lab: Lab, how: str
) -> None:
    a, b = lab.world("a", "b", rules=policy(2, join_timeout_s=3))
    a.join()
    lab.node("c", run="secret").join()
    beat_all(lab, [a, b], 4)
    text = a.refusal()
    if how == "leave":
        a.leave("failed", detail=text)
    else:
        a.ask(CloseRun(run=RUN, detail=text))
    shown = repr((lab.send(lab.admin(), 2, ShowHistory(run=RUN)), lab.status()))
    assert "secret" in text
    assert "only 1 of min 2" in shown
    assert "secret" not in shown


def test_b08_a_new_node_renews_all_join_timeouts(lab: Lab) -> None:
    rules = policy(4, join_timeout_s=10)
    nodes = [lab.node("n0", rules=rules, lease_s=60).join()]
    for i in (1, 2, 3):
        lab.advance(8)
        nodes.append(lab.node(f"n{i}", rules=rules, lease_s=60).join())
    assert worlds(*nodes) == {4}


def test_a_known_node_renews_only_its_own_join_timeout(lab: Lab) -> None:
    rules = policy(3, join_timeout_s=10)
    a = lab.node("a", rules=rules, lease_s=60).join()
    b = lab.node("b", rules=rules, lease_s=60).join()
    lab.advance(6)
    b.leave("drained")
    b.join()
    lab.advance(4.2)
    assert a.code is ErrorCode.JOIN_TIMEOUT
    assert b.answer is None


def test_new_nodes_cannot_renew_join_timeouts_forever(lab: Lab) -> None:
    rules = policy(3, join_timeout_s=10)
    a = lab.node("a", rules=rules, lease_s=1000).join()
    for i in range(20):
        lab.advance(5)
        if a.answer is not None:
            break
        lab.node(f"x{i}", rules=rules).join().leave("drained")
    assert a.code is ErrorCode.JOIN_TIMEOUT
    assert i < 8


def test_seen_and_expected_nodes_are_bounded(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MEMBERS_PER_RUN_MAX", 5)
    monkeypatch.setattr(limits, "EXPECTED_NODES_MAX", 3)
    lab.node("a", rules=policy(3), lease_s=60).join()
    for i in range(20):
        lab.node(f"x{i}", rules=policy(3), expected=(f"e{i}",)).join().leave("drained")
    assert len(lab.run().seen) == 5
    assert list(lab.run().expected) == ["e0", "e1", "e2"]


def test_the_join_timeout_forms_the_world_if_min_is_met(lab: Lab) -> None:
    rules = policy(2, 4, join_timeout_s=3, last_call_s=60)
    a = lab.node("a", rules=rules, lease_s=60).join()
    lab.advance(2.5)
    b = lab.node("b", rules=rules, lease_s=60).join()
    lab.advance(0.4)
    assert b.answer is None
    lab.advance(2.8)
    assert worlds(a, b) == {2}


# --- after a loss ---------------------------------------------------------------------------------


def test_l4_survivors_form_without_the_dead_one_and_without_a_last_call(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c", rules=policy(2, 3))
    c.lose()
    lab.advance(1.2)
    a.join()
    assert a.answer is None, "b lives and has not rejoined yet"
    b.join()
    assert worlds(a, b) == {2}
    assert (a.rank, b.rank) == (0, 1)


def test_l4_a_survivor_that_dies_before_rejoining_blocks_no_other(lab: Lab) -> None:
    a, b, c, d = lab.world("a", "b", "c", "d", rules=policy(2, 4))
    d.lose()
    lab.advance(1.2)
    a.join()
    b.join()
    c.lose()
    lab.advance(1.2)
    assert worlds(a, b) == {2}


def test_a_silent_survivor_is_waited_for_until_its_lease_ends(lab: Lab) -> None:
    a, b, _, d = lab.world("a", "b", "silent", "d", rules=policy(2, 4))
    a.leave("drained")
    b.join()
    d.join()
    beat_all(lab, [b, d], 4)
    assert b.answer is None
    beat_all(lab, [b, d], 2)
    assert worlds(b, d) == {2}


def test_b28_ranks_stay_with_their_nodes_through_ten_losses() -> None:
    lab = Lab(Settings(flap_window_s=0))  # newcomers are lost one after the other
    rules = policy(3, 4)
    world = {n.name: n for n in lab.world("a", "b", "c", "d", rules=rules)}
    for round_ in range(10):
        order = sorted(world.values(), key=lambda n: n.rank)
        victim = order[2]
        victim.lose()
        del world[victim.name]
        lab.advance(1.2)
        for node in world.values():
            node.join()
        survivors = [n for n in order if n is not victim]
        assert [n.rank for n in survivors] == [0, 1, 2]
        new = lab.node(f"new{round_}", rules=rules).join()
        for node in world.values():
            node.join()
        assert [n.rank for n in survivors] == [0, 1, 2]
        assert new.rank == 3
        world[new.name] = new
        for node in world.values():
            node.beat()


def test_b28_the_lowest_survivor_takes_over_rank_0(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c", "d", rules=policy(3, 4))
    nodes[0].lose()
    lab.advance(1.2)
    for node in reversed(nodes[1:]):
        node.join()
    assert [n.rank for n in nodes[1:]] == [0, 1, 2]


# --- newcomers and standbys -----------------------------------------------------------------------


def test_s12_joins_beyond_max_wait_without_error_and_without_deadline(lab: Lab) -> None:
    nodes = lab.world("a", "b", rules=policy(2, join_timeout_s=3))
    spare = lab.node("c", rules=policy(2, join_timeout_s=3)).join()
    beat_all(lab, [*nodes, spare], 20)
    assert spare.answer is None
    assert nodes[0].waiting == nodes[1].waiting == 0
    assert some(spare.progress).standby


def test_b29_a_standby_is_in_the_next_world_when_a_place_is_free(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c", "d")
    spare = lab.node("e", rules=policy(4)).join()
    nodes[1].lose()
    lab.advance(1.2)
    for node in (nodes[0], nodes[2], nodes[3]):
        node.join()
    assert spare.rank == 1, "the vacated place"
    assert worlds(spare) == {4}


def test_b29_a_restart_of_one_node_does_not_cost_another_its_place(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c", "d")
    spare = lab.node("e", rules=policy(4)).join()
    for i in range(8):
        first = nodes[i % 4]
        first.join()
        for node in nodes:
            if node is not first:
                node.join()
        assert [n.rank for n in nodes] == [0, 1, 2, 3]
        assert spare.answer is None


def test_l8_standbys_are_admitted_in_order_of_arrival(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    late, later = lab.node("d").join(), lab.node("c").join()
    b.lose()
    lab.advance(1.2)
    a.join()
    assert late.joined is not None
    assert later.answer is None


def test_l8_s12_a_newcomer_stands_by_and_is_announced_after_a_delay(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(2, 5))
    assert lab.node("c", rules=policy(2, 5)).join().answer is None
    assert lab.members()["c"].state == "standby"
    lab.advance(0.9)
    assert a.waiting == 0
    lab.advance(0.2)
    assert a.waiting == b.waiting == 1
    assert a.view.ended is None


def test_b07b_several_newcomers_cost_one_new_generation(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c", "d", rules=policy(3, 6))
    for name in ("e", "f"):
        nodes.append(lab.node(name, rules=policy(3, 6)).join())
        lab.advance(0.2)
    assert nodes[0].waiting == 2, "reaching max is announced at once"
    for node in nodes[:4]:
        node.join()
    assert worlds(*nodes) == {6}
    assert lab.run().number == 2
    assert nodes[0].view.ended is None or nodes[0].ended.kind == "scale_up"


def test_newcomers_that_trickle_in_are_announced_after_the_longest_wait(lab: Lab) -> None:
    a, *_ = lab.world("a", "b", rules=policy(2, 20))
    for i in range(6):
        lab.node(f"n{i}", rules=policy(2, 20), lease_s=60).join()
        lab.advance(0.9)
        a.beat()
    assert a.waiting > 0


def test_the_announcement_is_withdrawn_when_the_newcomer_leaves(lab: Lab) -> None:
    a, _ = lab.world("a", "b", rules=policy(2, 3))
    new = lab.node("c", rules=policy(2, 3)).join()
    assert a.waiting == 1
    new.leave("drained")
    assert a.waiting == 0
    assert lab.run().live is not None


def test_the_delay_doubles_with_each_scale_up(lab: Lab) -> None:
    rules = policy(1, 20, last_call_s=30)
    nodes = [lab.node("n0", rules=rules, lease_s=600).join()]
    lab.advance(30.1)
    waits = []
    for i in range(1, 5):
        nodes.append(lab.node(f"n{i}", rules=rules, lease_s=600).join())
        began = lab.now
        while not nodes[0].waiting:
            lab.advance(0.1)
        waits.append(lab.now - began)
        for node in nodes[:-1]:
            node.join()
        assert worlds(*nodes) == {i + 1}
    assert [round(wait) for wait in waits] == [1, 2, 4, 8]
    beat_all(lab, nodes, generations.SCALE_UP_MEMORY_S + 100, every=100)
    lab.node("late", rules=rules, lease_s=600).join()
    lab.advance(1.1)
    assert nodes[0].waiting == 1, "old scale-ups add no delay"


def test_newcomers_are_not_announced_once_a_node_has_finished(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=policy(2, 4))
    a.finish()
    new = lab.node("c", rules=policy(2, 4)).join()
    beat_all(lab, [a, b, new], 10)
    assert b.waiting == 0
    b.finish()
    assert new.code is ErrorCode.RUN_FINISHED


def test_a_newcomer_is_not_announced_if_rounding_leaves_no_place(lab: Lab) -> None:
    rules = policy(2, 6, node_unit=2)
    a, b = lab.world("a", "b", rules=rules)
    c = lab.node("c", rules=rules).join()
    beat_all(lab, [a, b, c], 4)
    assert a.waiting == 0
    lab.node("d", rules=rules).join()
    lab.advance(1.2)
    assert a.waiting == 2


def test_b29d_a_surplus_agent_on_the_same_host_causes_one_warning(lab: Lab) -> None:
    rules = policy(2)
    for name, node_id in (("h1", "h1-a"), ("h2", "h2-a")):
        lab.node(name, node_id=node_id, rules=rules).join()
    extra = [
        lab.node(n, node_id=i, rules=rules).join() for n, i in (("h1", "h1-b"), ("h2", "h2-b"))
    ]
    assert len(lab.reported("agents_share_a_node")) == 1
    (text,) = extra[0].notices
    assert text == (
        "two agents of run 'llama' come from node h1 (h1-a and h1-b), and 1 node must stand by: "
        "the world of 2 is full. Is the launcher started once per node?"
    )
    assert lab.status().standbys == 2


def test_b29d_two_participants_on_one_host_cause_a_warning_if_others_stand_by(lab: Lab) -> None:
    rules = policy(2)
    for node_id in ("h1-a", "h1-b"):
        lab.node("h1", node_id=node_id, rules=rules).join()
    spare = lab.node("h2", node_id="h2-a", rules=rules).join()
    assert "come from node h1 (h1-a and h1-b)" in spare.notices[0]


def test_a_disconnected_agent_is_not_called_the_duplicate_of_its_successor(lab: Lab) -> None:
    lab.node("h1", node_id="old", rules=policy(1)).join().lose()
    lab.node("h1", node_id="new", rules=policy(1)).join()
    assert not lab.reported("agents_share_a_node")


def test_agents_may_share_a_host_while_the_world_has_room(lab: Lab) -> None:
    rules = policy(2, 4)
    world = [lab.node("h1", node_id=node_id, rules=rules).join() for node_id in ("a", "b")]
    beat_all(lab, world, 31)
    late = lab.node("h1", node_id="c", rules=rules).join()
    assert lab.status().phase == "live"
    lab.advance(1.2)
    assert not late.notices
    assert not lab.reported("agents_share_a_node")


# --- the end of a run -----------------------------------------------------------------------------


def test_standbys_learn_that_the_run_finished(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    spare = lab.node("c").join()
    a.finish()
    assert spare.answer is None
    b.finish()
    assert "all 2 nodes finished" in spare.refusal(ErrorCode.RUN_FINISHED)


def test_standbys_end_with_a_run_that_failed(lab: Lab) -> None:
    rules = policy(3)
    nodes = lab.world("a", "b", "c", rules=rules)
    nodes[0].leave("failed", exit_code=1)
    spare = lab.node("x", rules=rules).join()
    assert spare.answer is None
    nodes[1].leave("failed", exit_code=1)
    assert spare.code is ErrorCode.RUN_FAILED


def test_b19_a_finished_run_starts_again_at_once_under_the_same_id(lab: Lab) -> None:
    first = lab.world("a", "b")
    for node in first:
        node.finish()
    second = [lab.node(n, rules=policy(3)).join() for n in ("c", "d", "e")]
    assert worlds(*second) == {3}
    assert second[0].live_fence() > first[0].live_fence()


def test_s2_the_fence_of_a_run_only_grows_even_after_it_was_forgotten() -> None:
    lab = Lab(Settings(run_keep_s=5))
    fences = []
    for _ in range(4):
        node = lab.node("a", rules=policy(1)).join()
        fences.append(node.live_fence())
        node.finish()
        node.leave("finished")
        node.lose()
        lab.advance(6)
        assert RUN not in lab.core.tables.runs
    assert fences == sorted(set(fences))


def test_s2_a_forgotten_tombstone_raises_the_floor_for_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rdzv_server.core.state.tables.TOMBSTONES_MAX", 1)
    lab = Lab(Settings(run_keep_s=1))
    for run, generations_ in (("long", 5), ("b", 1), ("c", 1)):
        node = lab.node("a", run=run, rules=policy(1)).join()
        for _ in range(generations_ - 1):
            node.join()
        node.leave("drained")
        lab.advance(2)
    again = lab.node("a", run="long", rules=policy(1)).join()
    assert again.live_fence().generation > 5


def test_a_run_with_a_tombstone_counts_on_without_a_gap() -> None:
    lab = Lab(Settings(run_keep_s=1))
    lab.node("a", rules=policy(1)).join().leave("drained")
    lab.advance(2)
    assert RUN not in lab.core.tables.runs
    lab.core.tables.generation_floor = 5
    lab.core.tables.save("meta")
    assert lab.node("a", rules=policy(1)).join().live_fence().generation == 2


def test_l8_an_ended_run_is_shown_for_its_keep_time_and_then_forgotten() -> None:
    lab = Lab(Settings(run_keep_s=10))
    a = lab.node("a", rules=policy(1)).join()
    a.finish()
    a.leave("finished")
    lab.advance(9)
    assert lab.status().phase == "ended"
    assert lab.status().reason == "its only node finished"
    lab.advance(2)
    assert RUN not in lab.core.tables.runs
    assert lab.reported("run_forgotten")


def test_a_run_whose_nodes_all_died_ends_with_the_reason(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.lose()
    b.lose()
    lab.advance(1.5)
    status = lab.status()
    assert status.phase == "ended"
    assert "was lost" in status.reason


# --- progress -------------------------------------------------------------------------------------


def test_progress_is_pushed_at_most_once_a_second(lab: Lab) -> None:
    rules = policy(5, join_timeout_s=30)
    a = lab.node("a", rules=rules).join()
    lab.advance(PROGRESS_S + 0.1)
    assert a.progress is not None
    assert (a.progress.joined, a.progress.min_nodes) == (1, 5)
    assert a.progress.left_ms == pytest.approx(29_000, abs=300)
    told = len(a.wire.got)
    for i in range(3):
        lab.node(f"b{i}", rules=rules).join()
    assert len(a.wire.got) == told
    lab.advance(PROGRESS_S)
    assert a.progress.joined == 4


def test_progress_names_the_nodes_of_the_last_world_that_are_missing(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    c.lose()
    lab.advance(1.2)
    a.join()
    beat_all(lab, [a, b], 1.2, every=0.4)
    assert a.progress is not None
    assert a.progress.waiting_for == ["b", "c"]
    b.join()
    beat_all(lab, [a, b], 1.2, every=0.4)
    assert a.progress.waiting_for == ["c"]


def test_progress_names_a_node_by_its_explicit_id(lab: Lab) -> None:
    nodes = [lab.node("host", node_id=n, rules=policy(3)) for n in ("trainer-1", "trainer-2")]
    nodes.append(lab.node("host", node_id="host-99-ab", rules=policy(3)))
    for node in nodes:
        node.join()
    for node in nodes[1:]:
        node.lose()
    lab.advance(1.2)
    nodes[0].join()
    lab.advance(1.2)
    assert some(nodes[0].progress).waiting_for == ["host", "trainer-2"]


def test_unchanged_progress_is_not_repeated(lab: Lab) -> None:
    a = lab.node("a", rules=Policy(min_nodes=2, max_nodes=2), lease_s=100).join()
    lab.advance(10)
    count = len(a.wire.got)
    lab.advance(10)
    assert len(a.wire.got) == count


@pytest.mark.parametrize("how", ["swaps", "replaces", "asks again", "reconnects", "stays"])
def test_a_standby_is_told_although_the_run_looks_as_before(lab: Lab, how: str) -> None:
    a, b = lab.world("a", "b", lease_s=100)
    standby = spare = lab.node("spare", lease_s=100).join()
    if how == "stays":
        a.join()
        b.join()
    lab.advance(2 * PROGRESS_S)
    if how == "swaps":
        standby = b.join(workers="starting")
        a.join()
    elif how == "replaces":
        standby = lab.node("new", lease_s=100).join()
        spare.leave("drained")
    elif how == "asks again":
        spare.join()
    elif how == "reconnects":  # The last push may have been lost.
        spare.resume()
    else:
        a.join()
        b.join()
    standby.wire.got.clear()
    lab.advance(PROGRESS_S)
    assert some(standby.progress).stands_by_for == a.live_fence()


# --- joins with their own timeout -----------------------------------------------------------------

THREE = Policy(min_nodes=3, max_nodes=3)
ELASTIC = Policy(min_nodes=1, max_nodes=2)


@pytest.mark.parametrize("of_the_run_ms", [0, 1000, 600_000])
def test_each_join_ends_at_its_own_time(lab: Lab, of_the_run_ms: int) -> None:
    rules = replace(THREE, join_timeout_ms=of_the_run_ms)
    nodes = [
        lab.node("a", rules=rules, lease_s=60).join(timeout_ms=4000),
        lab.node("b", rules=rules, lease_s=60).join(timeout_ms=2000),
    ]
    late = ErrorCode.JOIN_TIMEOUT
    for step_s, codes in [(1.9, [None, None]), (0.2, [None, late]), (2, [late, late])]:
        lab.advance(step_s)
        assert [node.code for node in nodes] == codes
    assert "only 2 of min 3 nodes joined within 2" in str(nodes[1].error)


@pytest.mark.parametrize("worker_store", ["rank0", "server"])
def test_a_timeout_ends_the_last_call(lab: Lab, worker_store: str) -> None:
    a = lab.node("a", rules=replace(ELASTIC, worker_store=worker_store)).join(timeout_ms=2000)
    lab.advance(2.1)
    assert a.rank == 0


def test_a_standby_that_timed_out_is_not_waited_for_and_may_come_again(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=ELASTIC)
    c = lab.node("c", rules=ELASTIC).join(timeout_ms=2000)
    lab.advance(2.1)
    assert "stood by for 2" in str(c.error)
    b.leave("drained")
    assert some(a.join().joined).world_size == 1
    c.join()
    a.join()
    assert c.rank == 1


def test_a_newcomer_with_a_short_timeout_does_not_displace_a_survivor(lab: Lab) -> None:
    a, b = lab.world("a", "b", rules=ELASTIC)
    a.join()
    c = lab.node("c", rules=ELASTIC).join(timeout_ms=0)
    lab.advance(1)
    assert c.code is ErrorCode.JOIN_TIMEOUT
    assert b.join().rank == 1


def test_a_patient_join_does_not_wake_a_run_with_a_tiny_timeout_all_the_time(lab: Lab) -> None:
    lab.node("a", rules=policy(2, join_timeout_s=0.001)).join(timeout_ms=60_000)
    wakes = set()
    for _ in range(20):
        lab.advance(0.1)
        wakes.add(lab.run().ends_at)
    assert len(wakes) <= 3


def test_s28_a_join_does_not_time_out_while_the_server_refuses_the_other_nodes(lab: Lab) -> None:
    a = lab.node("a", rules=policy(2, join_timeout_s=3), lease_s=100).join()
    lab.handle(StorageTrouble("the disk is full"))
    lab.advance(10)
    lab.handle(StorageTrouble(""))
    lab.advance(2)
    assert a.answer is None
    lab.advance(5)
    assert a.code is ErrorCode.JOIN_TIMEOUT


@pytest.mark.parametrize("failing_s", [40, 200])
def test_s28_a_survivor_that_could_not_be_told_keeps_its_place(lab: Lab, failing_s: int) -> None:
    rules = policy(1, 2, join_timeout_s=100)
    a, b = (lab.node(name, rules=rules, lease_s=600).join() for name in "ab")
    lab.handle(StorageTrouble("the disk is full"))
    b.join()
    lab.advance(failing_s)
    lab.handle(StorageTrouble(""))
    lab.advance(limits.REJOIN_S - 1)
    assert lab.run().number == 1
    a.join()
    assert worlds(a, b) == {2}


def test_a_disk_that_hangs_again_and_again_only_slows_the_last_call(lab: Lab) -> None:
    a = lab.node("a", rules=policy(1, 2, last_call_s=5), lease_s=600).join()
    for _ in range(6):
        assert a.answer is None
        for reason in ("it hangs", ""):
            lab.handle(StorageTrouble(reason))
            lab.advance(3 if reason else 0.9)
    lab.advance(1)
    assert worlds(a) == {1}


def test_s28_a_storage_failure_does_not_use_up_the_join_timeout(lab: Lab) -> None:
    a = lab.node("a", rules=policy(2, join_timeout_s=60), lease_s=600).join()
    lab.advance(20)
    lab.handle(StorageTrouble("the disk is full"))
    lab.advance(100)
    lab.handle(StorageTrouble(""))
    lab.advance(39)
    assert a.answer is None
    lab.advance(2)
    assert a.code is ErrorCode.JOIN_TIMEOUT


def test_commits_that_hang_again_and_again_only_delay_the_join_timeout(lab: Lab) -> None:
    a = lab.node("a", rules=policy(2, join_timeout_s=10), lease_s=600).join()
    writable_s = 0
    while a.answer is None and writable_s < 60:
        lab.handle(StorageTrouble("a commit is slow"))
        lab.advance(1)
        lab.handle(StorageTrouble(""))
        lab.advance(2)
        writable_s += 2
    assert a.code is ErrorCode.JOIN_TIMEOUT
    assert 10 + forming.RETURN_S <= writable_s <= 10 + forming.RETURN_S + 3


def test_s28_a_run_is_not_forgotten_while_its_clients_are_kept_out() -> None:
    lab = Lab(Settings(run_keep_s=20))
    lab.world("a")[0].leave("finished")
    lab.handle(StorageTrouble("the disk is full"))
    lab.advance(39)
    lab.handle(StorageTrouble(""))
    lab.handle(StorageTrouble("a commit is slow"))
    lab.advance(1)
    lab.handle(StorageTrouble(""))
    lab.advance(18)
    assert RUN in lab.core.tables.runs
    lab.advance(2)
    assert RUN not in lab.core.tables.runs


def test_s28_a_join_in_a_hurry_pushes_out_no_survivor_that_could_not_be_told(lab: Lab) -> None:
    a, _ = lab.world("a", "b", rules=policy(1, 2))
    lab.handle(StorageTrouble("the disk is full"))
    a.join(timeout_ms=1000)
    lab.advance(3)
    assert a.code is ErrorCode.JOIN_TIMEOUT


@pytest.mark.parametrize("storage_fails", [False, True])
def test_s28_a_node_that_gives_up_on_a_failing_storage_starts_no_hold(
    lab: Lab, storage_fails: bool
) -> None:
    rules = policy(1, 2, last_call_s=0)
    (steady,) = lab.world("a", rules=rules)
    if storage_fails:
        lab.handle(StorageTrouble("the disk is full"))
    for number in range(3):
        impatient = lab.node(f"b{number}", rules=rules).join()
        steady.join()
        impatient.leave("drained")
        steady.join()
    assert lab.run().flaps.holds(lab.now) is not storage_fails


@pytest.mark.parametrize("hangs_again", [False, True])
def test_s28_a_series_of_storage_hangs_starts_no_hold(lab: Lab, hangs_again: bool) -> None:
    rules = policy(1, 2, last_call_s=0)
    (steady,) = lab.world("a", rules=rules)
    for number in range(3):
        lab.handle(StorageTrouble("a commit hangs"))
        impatient = lab.node(f"b{number}", rules=rules).join()
        steady.join()
        lab.handle(StorageTrouble(""))
        lab.advance(0.1)
        if hangs_again:
            lab.handle(StorageTrouble("a commit hangs"))
        impatient.leave("drained")
        steady.join()
    assert not lab.run().flaps.holds(lab.now)


@pytest.mark.parametrize(("hang_s", "is_held"), [(1.0, True), (1.5, False)])
def test_s28_short_storage_hangs_excuse_no_crash_loop(
    lab: Lab, hang_s: float, is_held: bool
) -> None:
    """A neighbour can cause those with large commits."""
    rules = policy(1, 2, last_call_s=0)
    (steady,) = lab.world("a", rules=rules)
    for number in range(3):
        crashing = lab.node(f"b{number}", rules=rules).join()
        steady.join()
        lab.advance(1.25)
        lab.handle(StorageTrouble("a commit hangs"))
        lab.advance(hang_s)
        lab.handle(StorageTrouble(""))
        crashing.leave("drained")
        steady.join()
    assert (lab.run().number, lab.run().flaps.holds(lab.now)) == (7, is_held)
