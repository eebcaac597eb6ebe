"""Draining and undraining nodes. The scenario `drain_by_operator` shows the usual course."""

from typing import Any

import pytest
from msgspec.structs import replace

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import node_id_suffix
from rdzv_proto.errors import ErrorCode
from rdzv_proto.limits import REJOIN_S
from rdzv_server.core.durable import restoring
from rdzv_server.core.settings import Settings
from tests.lab import EPOCH, RUN, Lab, Node, beat_all, expect, policy, refused

RULES = policy(2, 3, join_timeout_s=60)


def drain(lab: Lab, *nodes: str, **more: Any) -> object:
    return lab.send(lab.admin(), 2, msg.Drain(run=RUN, nodes=list(nodes), **more))


def undrain(lab: Lab, *nodes: str, **more: Any) -> object:
    return lab.send(lab.admin(), 2, msg.Undrain(run=RUN, nodes=list(nodes), **more))


def effect(reply: object) -> str:
    return expect(msg.Acted, reply).effect


def rejoin(*nodes: Node) -> list[int | None]:
    for node in nodes:
        node.join()
    return [node.rank if node.joined else None for node in nodes]


@pytest.mark.parametrize("first", [0, 2])
def test_s36_the_first_rejoin_ends_the_generation_and_names_the_drain(lab: Lab, first: int) -> None:
    nodes = lab.world("a", "b", "c", rules=RULES)
    worker, _ = nodes[0].worker()
    assert "now, with 2 nodes" in effect(drain(lab, "c", now=True, detail="bad fan"))
    why = "c (group rank 2) was drained by an operator at 10.0.0.9: bad fan"
    for view in (*(node.view for node in nodes), worker.all(msg.ViewChanged)[-1].view):
        assert (view.waiting, view.ended) == (1, None)
        assert view.reason.startswith(why)
    assert (lab.status().phase, lab.status().changing) == ("live", True)
    nodes[first].join()
    assert nodes[1].ended == msg.Ended(kind="drained", reason=why, node_id="c")


def test_without_now_the_node_leaves_at_the_next_change(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c", rules=RULES)
    drain(lab, "b")
    spare = lab.node("d", rules=RULES).join()
    beat_all(lab, [*nodes, spare], 7)
    assert (nodes[0].waiting, lab.status().changing) == (0, False)
    assert (rejoin(*nodes), spare.rank) == ([0, None, 2], 1)


def test_an_undrain_withdraws_the_announcement_or_lets_the_node_back_in(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c", rules=RULES)
    drain(lab, "c", now=True)
    assert effect(undrain(lab, "c")) == "c can get a rank again"
    assert a.view == msg.View(fence=a.live_fence())
    drain(lab, "c", now=True)
    assert rejoin(a, b, c) == [0, 1, None]
    assert "now, with 3 nodes" in effect(undrain(lab, "c"))
    assert (a.waiting, lab.status().changing) == (1, True)
    assert (rejoin(a, b), c.rank) == ([0, 1], 2)


def test_a_drained_node_that_does_not_stop_is_named_and_then_left_behind(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c", rules=RULES)
    drain(lab, "c", now=True)
    rejoin(a, b)
    beat_all(lab, [a, b, c], REJOIN_S - 1)
    assert lab.status().waiting_for == ["c"]
    beat_all(lab, [a, b, c], 2)
    assert a.assignment.world_size == 2


@pytest.mark.parametrize("now", [False, True])
def test_a_drain_below_the_minimum_needs_force_and_explains_the_timeout(
    lab: Lab, now: bool
) -> None:
    nodes = lab.world("a", "b", rules=policy(2, join_timeout_s=3))
    lab.node("gone", rules=nodes[0].rules).join().lose()
    assert "minimum of 2" in refused(drain(lab, "b", now=now), ErrorCode.DRAIN_REFUSED).message
    assert not lab.run().drains
    assert "waits up to 3.0 s" in effect(drain(lab, "b", now=now, force=True))
    rejoin(*nodes)
    beat_all(lab, nodes, 4)
    assert "Drained until `rdzv undrain`: b." in nodes[0].refusal(ErrorCode.JOIN_TIMEOUT)


def test_the_spare_that_an_earlier_drain_relies_on_cannot_be_drained(lab: Lab) -> None:
    lab.world("a", "b")
    lab.node("spare").join()
    effect(drain(lab, "b"))
    refused(drain(lab, "spare"), ErrorCode.DRAIN_REFUSED)


def test_a_spare_of_another_domain_cannot_complete_a_segment(lab: Lab) -> None:
    rules = policy(2, node_unit=2)
    lab.world("a", "b", rules=rules, domain="rack1")
    lab.node("c", rules=rules, domain="rack2").join()
    refused(drain(lab, "b"), ErrorCode.DRAIN_REFUSED)


def test_a_newcomer_does_not_restart_a_job_that_would_then_be_too_small(lab: Lab) -> None:
    nodes = lab.world("a", "b", rules=RULES)
    drain(lab, "a", "b", force=True)
    beat_all(lab, [*nodes, lab.node("c", rules=RULES).join()], 7)
    assert nodes[0].waiting == 0


def generated(lab: Lab, host: str, number: int) -> Node:
    node = lab.node(host, rules=RULES, incarnation=number, hello=False)
    node.node_id = f"{host}-{number}{node_id_suffix(node.incarnation)}"
    return node.hello().join()


@pytest.mark.parametrize("by_id", [False, True])
def test_s36_a_drained_host_stays_out_under_a_new_node_id(lab: Lab, by_id: bool) -> None:
    a, b, c = (generated(lab, host, 1) for host in "abc")
    drain(lab, c.node_id if by_id else "c")
    c.leave("drained")
    again = generated(lab, "c", 2)
    assert (rejoin(a, b), again.joined, a.waiting) == ([0, 1], None, 0)
    assert "until `rdzv undrain c --run llama`" in again.notices[0]
    undrain(lab, again.node_id)
    assert a.waiting == 1


def test_an_id_drains_only_one_of_the_nodes_of_a_host(lab: Lab) -> None:
    nodes = [generated(lab, "host", number) for number in range(3)]
    drain(lab, nodes[2].node_id)
    assert rejoin(*nodes) == [0, 1, None]


def test_s36_a_restarted_server_announces_the_drain_again(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c", rules=RULES)
    drain(lab, "c", now=True)
    lab.restart()
    for node in nodes:
        assert expect(msg.View, expect(msg.Welcome, node.resume().welcome).view).waiting == 1
    assert rejoin(*nodes) == [0, 1, None]


def test_a_drain_survives_a_repair(lab: Lab) -> None:
    lab.world("a", "b", "c", rules=RULES)
    drain(lab, "c")
    repaired = Lab(epoch=EPOCH + 1)
    repaired.stored = restoring.changed(lab.stored, restoring.set_aside(lab.stored, EPOCH + 1)[0])
    repaired.restart()
    assert list(repaired.run().drains) == ["c"]


def test_a_drain_outlasts_the_job_but_not_the_run() -> None:
    lab = Lab(Settings(run_keep_s=1))
    (a,) = lab.world("a")
    drain(lab, "b", force=True)
    a.leave()
    b = lab.node("b", rules=policy(1)).join()
    assert b.joined is None
    b.leave("drained")
    lab.advance(2)
    assert b.join().rank == 0


def test_a_replacement_may_take_the_rank_hint_of_a_drained_node(lab: Lab) -> None:
    a, b = (lab.node(name, hint=hint).join() for name, hint in (("a", 1), ("b", 0)))
    drain(lab, "b", force=True)
    c = lab.node("c", hint=0).join()
    assert (rejoin(a, b), b.error, c.rank) == ([1, None], None, 0)
    c.leave("drained")
    undrain(lab, "b")
    assert (rejoin(a), b.rank) == ([1], 0)


def test_a_finishing_job_is_not_interrupted(lab: Lab) -> None:
    a, b, _ = lab.world("a", "b", "c", rules=RULES)
    a.finish()
    assert "not interrupted" in effect(drain(lab, "c", now=True))
    assert b.waiting == 0


def test_a_mistyped_name_changes_nothing(lab: Lab) -> None:
    lab.world("a", "b", "c", rules=RULES)
    for reply in (drain(lab, "c", "x"), undrain(lab, "x")):
        assert "does not know x; it has a, b and c" in refused(reply).message
    assert not lab.run().drains


@pytest.mark.parametrize("act", [drain, undrain])
def test_a_dry_run_gets_the_same_answer_and_changes_nothing(lab: Lab, act: Any) -> None:
    lab.world("a", "b", "c", rules=RULES)
    drain(lab, "c", detail="earlier")
    before = dict(lab.stored)
    answer = act(lab, "c", dry_run=True)
    assert lab.stored == before
    assert act(lab, "c") == answer
    assert lab.stored != before


def test_the_drains_of_a_run_are_limited(lab: Lab) -> None:
    lab.world("a")
    effect(drain(lab, *(f"n{n}" for n in range(limits.DRAINS_PER_RUN_MAX)), force=True))
    refused(drain(lab, "more", force=True), ErrorCode.LIMIT_EXCEEDED)


def test_a_second_drain_does_not_take_back_the_urgency(lab: Lab) -> None:
    a, _, _ = lab.world("a", "b", "c", rules=RULES)
    drain(lab, "c", now=True)
    drain(lab, "c", detail="ticket 7")
    assert a.waiting == 1


def test_the_minimum_does_not_rely_on_a_node_that_may_be_dead(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c", rules=RULES)
    lab.restart()
    a.resume()
    b.resume()
    why = "below its minimum of 2 nodes, because it has no connection to c"
    assert why in refused(drain(lab, "b", now=True)).message
    c.resume()
    assert "with 2 nodes" in effect(drain(lab, "b", now=True))


def test_nor_on_a_spare_that_has_fallen_silent(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    spare = lab.node("spare", lease_s=10).join()
    beat_all(lab, [a, b], 6)
    assert "no connection to spare" in refused(drain(lab, "b", now=True)).message
    spare.beat()
    assert "with 2 nodes" in effect(drain(lab, "b", now=True))


def test_a_short_host_name_works_only_if_one_host_has_it(lab: Lab) -> None:
    lab.world("a.east", "a.west", "b.east", rules=RULES)
    assert "a.east and a.west" in refused(drain(lab, "a", now=True, force=True)).message
    drain(lab, "b")
    assert list(lab.run().drains) == ["b.east"]
    undrain(lab, "b")
    assert not lab.run().drains


def test_an_old_drain_does_not_hide_a_host_from_its_short_name(lab: Lab) -> None:
    lab.world("a", "b", "c.east", rules=RULES)
    drain(lab, "c.typo", "down.east", force=True)
    drain(lab, "c", now=True)
    undrain(lab, "down")
    assert list(lab.run().drains) == ["c.typo", "c.east"]


def test_the_generated_id_of_a_departed_node_drains_its_host(lab: Lab) -> None:
    lab.node("a").join()
    node_id = f"b-4711{node_id_suffix(bytes(16))}"
    lab.node("b", node_id=node_id).join().leave("drained")
    drain(lab, node_id)
    assert list(lab.run().drains) == ["b"]


def test_a_node_stays_drained_while_its_replacement_has_its_rank(lab: Lab) -> None:
    a, b = (lab.node(name, hint=hint).join() for name, hint in (("a", 1), ("b", 0)))
    drain(lab, "b", force=True)
    lab.node("c", hint=0).join()
    rejoin(a, b)
    assert "which c has taken" in refused(undrain(lab, "b")).message


def test_the_failure_of_a_drained_standby_does_not_end_the_waiting_job(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    drain(lab, "b", now=True, force=True)
    rejoin(a, b)
    b.leave("failed")
    assert a.answer is None


def test_the_last_holder_of_an_elastic_jobs_state_is_drained_only_by_force(lab: Lab) -> None:
    for name in ("holder", "spare"):
        lab.node(name, rules=policy(1)).join(workers="ready")
    assert "training state" in refused(drain(lab, "holder", now=True)).message
    assert "with 1 node" in effect(drain(lab, "holder", now=True, force=True))


def test_the_last_holder_is_protected_while_the_job_waits_for_a_replacement(lab: Lab) -> None:
    holder, dead = (lab.node(name, rules=policy(2)).join(workers="ready") for name in "ab")
    dead.leave("drained")
    holder.join(workers="ready")
    assert "training state" in refused(drain(lab, "a", now=True)).message


def test_a_spare_is_protected_if_the_last_holder_needs_it_for_a_segment(lab: Lab) -> None:
    for name, rack in zip("abcde", "11122", strict=True):
        node = lab.node(name, rules=policy(2, node_unit=2), domain=rack).join(workers="ready")
        if name == "b":
            node.ask(msg.WorkersUp(fence=node.assignment.fence, elastic=True))
    effect(drain(lab, "a"))
    assert "training state" in refused(drain(lab, "c")).message
    effect(drain(lab, "d"))


def test_a_holder_that_cannot_fill_a_segment_does_not_keep_the_state(lab: Lab) -> None:
    for name, rack in zip("abcd", "1122", strict=True):
        lab.node(name, rules=policy(2, node_unit=2), domain=rack).join(workers="ready")
    assert "training state" in refused(drain(lab, "a", now=True)).message


@pytest.mark.parametrize("restart", ["never", "before it comes", "while it receives", "after that"])
def test_the_holder_is_protected_until_a_newcomer_has_received_the_state(
    lab: Lab, restart: str
) -> None:
    def pass_moment(moment: str, *nodes: Node) -> None:
        if moment == restart:
            lab.restart()
            for node in nodes:
                node.resume()

    rules = policy(1, 2, last_call_s=0)
    old = lab.node("old", rules=rules).join(workers="ready")
    old.ask(msg.WorkersUp(fence=old.assignment.fence, elastic=True))
    pass_moment("before it comes", old)
    new = lab.node("new", rules=rules).join(workers="ready")
    old.join(workers="ready")
    pass_moment("while it receives", old, new)
    assert "still receiving" in refused(drain(lab, "old", now=True)).message
    new.ask(msg.WorkersUp(fence=new.assignment.fence, elastic=True))
    pass_moment("after that", old, new)
    assert "with 1 node" in effect(drain(lab, "old", now=True))


@pytest.mark.parametrize("restarts", [False, True])
def test_a_newcomer_without_the_state_does_not_count_while_the_run_gathers(
    lab: Lab, restarts: bool
) -> None:
    rules = policy(1, 2, last_call_s=0)
    old = lab.node("old", rules=rules).join(workers="ready")
    old.ask(msg.WorkersUp(fence=old.assignment.fence, elastic=True))
    new = lab.node("new", rules=rules).join(workers="ready")
    old.join(workers="ready")
    new.join(workers="ready")
    if restarts:
        lab.restart()
        for node in (old, new):
            node.resume()
    assert lab.run().live is None
    assert "still receiving" in refused(drain(lab, "old", now=True)).message


@pytest.mark.parametrize("warm", [False, True])
def test_a_spare_that_would_restart_an_elastic_job_needs_force(lab: Lab, warm: bool) -> None:
    a, _ = (lab.node(name).join(workers="ready") for name in "ab")
    a.ask(msg.WorkersUp(fence=a.assignment.fence, elastic=True))
    lab.node("spare").join(workers="ready" if warm else "stopped")
    if not warm:
        assert "spare is not known to be elastic" in refused(drain(lab, "a", now=True)).message
    assert "with 2 nodes" in effect(drain(lab, "a", now=True, force=not warm))


@pytest.mark.parametrize(
    ("workers", "when"), [("ready", "now"), ("starting", "when the new workers are ready")]
)
def test_an_undrain_says_when_the_world_grows(lab: Lab, workers: str, when: str) -> None:
    a = lab.node("a", rules=policy(1, 2)).join(workers="ready")
    lab.advance(3)
    a.ask(msg.WorkersUp(fence=a.assignment.fence, elastic=True))
    drain(lab, "b", force=True)
    lab.node("b", rules=policy(1, 2)).join(workers=workers)
    assert effect(undrain(lab, "b")).endswith(f"; the run forms again {when}, with 2 nodes")


@pytest.mark.parametrize("workers", ["stopped", "ordinary"])
def test_an_undrain_says_if_it_restarts_an_elastic_job(lab: Lab, workers: str) -> None:
    a = lab.node("a", rules=policy(1, 2)).join(workers="ready")
    lab.advance(3)
    a.ask(msg.WorkersUp(fence=a.assignment.fence, elastic=True))
    drain(lab, "b", force=True)
    lab.node("b", rules=policy(1, 2)).join(workers=workers)
    assert "all workers restart" in effect(undrain(lab, "b", dry_run=True))


@pytest.mark.parametrize("first_is_broken", [True, False])
def test_a_drain_does_not_rely_on_a_spare_without_its_script(
    lab: Lab, first_is_broken: bool
) -> None:
    fine = msg.Launch(user="ada", script="/a/train.py", arguments=b"")
    for name in "ab":
        lab.node(name).join(launch=fine)
    for name, missing in (("s", first_is_broken), ("t", not first_is_broken)):
        lab.node(name).join(launch=replace(fine, missing=missing))
    if first_is_broken:
        assert "s could not find or start its script" in refused(drain(lab, "a")).message
    assert "2 nodes" in effect(drain(lab, "a", force=first_is_broken))


def test_a_spare_is_not_broken_if_the_job_runs_without_the_same_script(lab: Lab) -> None:
    in_container = msg.Launch(user="ada", script="/image/train.py", arguments=b"", missing=True)
    for name in "abs":
        lab.node(name).join(launch=in_container)
    assert "2 nodes" in effect(drain(lab, "a"))


def test_a_refused_drain_names_the_spare_that_has_yet_to_reconnect(lab: Lab) -> None:
    *_, spare = (lab.node(name).join() for name in "abs")
    spare.lose()
    assert "it has no connection to s" in refused(drain(lab, "a")).message


def test_the_drain_of_a_spare_does_not_leave_an_earlier_drain_with_a_broken_one(lab: Lab) -> None:
    fine = msg.Launch(user="ada", script="/a/train.py", arguments=b"")
    for name in "abstu":
        lab.node(name).join(launch=replace(fine, missing=name == "t"))
    effect(drain(lab, "a"))
    assert "t could not find or start its script" in refused(drain(lab, "s")).message
    effect(drain(lab, "s", force=True))
    assert effect(drain(lab, "u")) == "no workers are interrupted"


def test_a_cold_spare_that_fits_into_no_segment_does_not_block_a_drain(lab: Lab) -> None:
    rules = policy(2, node_unit=2)
    a, _ = (lab.node(name, rules=rules, domain="rack1").join(workers="ready") for name in "ab")
    a.ask(msg.WorkersUp(fence=a.assignment.fence, elastic=True))
    lab.node("cold", rules=rules, domain="rack2").join(workers="stopped")
    lab.node("warm", rules=rules, domain="rack1").join(workers="ready")
    assert "with 2 nodes" in effect(drain(lab, "a", now=True))


@pytest.mark.parametrize("cold_is_first", [False, True])
def test_of_two_spares_the_one_that_gets_the_place_must_be_elastic(
    lab: Lab, cold_is_first: bool
) -> None:
    a, _ = (lab.node(name).join(workers="ready") for name in "ab")
    a.ask(msg.WorkersUp(fence=a.assignment.fence, elastic=True))
    for name, cold in (("s", cold_is_first), ("t", not cold_is_first)):
        lab.node(name).join(workers="stopped" if cold else "ready")
    assert isinstance(drain(lab, "a", now=True), msg.Error if cold_is_first else msg.Acted)


def test_a_node_whose_workers_have_restarted_is_no_holder(lab: Lab) -> None:
    a, b, c = nodes = [lab.node(name, rules=policy(3)).join(workers="ready") for name in "abc"]
    for node in nodes:
        node.ask(msg.WorkersUp(fence=node.assignment.fence, elastic=True))
    c.leave("drained")
    a.join(workers="ready")
    b.join(workers="stopped")
    assert "training state" in refused(drain(lab, "a", now=True)).message


def test_the_last_holder_is_protected_between_two_generations_too(lab: Lab) -> None:
    _, b, _, _ = (lab.node(name).join(workers="ready") for name in "abcd")
    b.leave("drained")
    assert "training state" in refused(drain(lab, "a")).message


def test_a_change_of_size_waits_until_the_drained_node_has_stopped(lab: Lab) -> None:
    a, b, c = lab.world("a", "b", "c")
    drain(lab, "c", now=True, force=True)
    a.rules = b.rules = policy(2)
    assert rejoin(a, b, a) == [None] * 3
    c.join()
    assert rejoin(a, b) == [0, 1]


@pytest.mark.parametrize("back", ["h1", "h1.dc"])
@pytest.mark.parametrize("name", ["h1", "h1.dc", "h1.dc.org"])
def test_a_drain_covers_all_names_of_a_host(lab: Lab, name: str, back: str) -> None:
    *_, spare = (generated(lab, host, 1) for host in ("h10", "h1-b.dc", "h1.dc", "h1"))
    assert "now, with 2 nodes" in effect(drain(lab, name, now=True))
    assert set(lab.run().drains) == {"h1", "h1.dc", name}
    spare.leave("drained")
    undrain(lab, back)
    assert not lab.run().drains


def test_an_address_has_no_short_form_and_the_refusal_shows_both_names(lab: Lab) -> None:
    lab.node("10.0.0.1", node_id="trainer").join()
    assert "does not know 10; it has trainer on 10.0.0.1" in refused(drain(lab, "10")).message


def test_a_spare_can_be_drained_while_the_participants_reconnect(lab: Lab) -> None:
    lab.world("a", "b")
    spare = lab.node("spare").join()
    lab.restart()
    spare.resume().join()
    assert effect(drain(lab, "spare")) == "no workers are interrupted"


@pytest.mark.parametrize("restart", [False, True])
def test_a_node_that_still_trains_gets_its_rank_hint_back(lab: Lab, restart: bool) -> None:
    _, b = (lab.node(name, hint=hint).join() for name, hint in (("a", 1), ("b", 0)))
    drain(lab, "b", force=True)
    c = lab.node("c", hint=0).join()
    if restart:
        lab.restart()
        b.resume()
        c.resume()
    assert "which c has taken" in refused(undrain(lab, "b")).message
    c.leave("drained")
    undrain(lab, "b")
    lab.node("d", hint=0).join().refusal(ErrorCode.DUPLICATE_RANK)


def test_a_node_that_stood_by_must_receive_the_state_again(lab: Lab) -> None:
    def train(*nodes: Node) -> None:
        for node in nodes:
            node.ask(msg.WorkersUp(fence=node.assignment.fence, elastic=True))

    a, b = (lab.node(name, rules=policy(1, 2)).join(workers="ready") for name in "ab")
    train(a, b)
    effect(drain(lab, "a", now=True))
    for node in (a, b):
        node.join(workers="ready")
    train(b)
    effect(undrain(lab, "a"))
    b.join(workers="ready")
    assert "still receiving" in refused(drain(lab, "b", now=True)).message
    train(a)
    effect(drain(lab, "b", now=True))


def test_a_drain_that_is_repeated_after_a_restart_is_not_refused(lab: Lab) -> None:
    lab.world("a", "b", "c", rules=RULES)
    drain(lab, "c", now=True)
    lab.restart()
    expect(msg.Acted, drain(lab, "c", now=True))


def test_an_urgent_drain_is_refused_while_a_staying_participant_reconnects(lab: Lab) -> None:
    a, b, _ = lab.world(*"abc", rules=policy(1, 3))
    lab.restart()
    a.resume()
    assert "no connection to b" in refused(drain(lab, "c", now=True)).message
    b.resume()
    assert "with 2 nodes" in effect(drain(lab, "c", now=True))


def test_an_undrain_warns_if_the_only_state_stays_drained(lab: Lab) -> None:
    a, b = (lab.node(name, rules=policy(1, 2)).join(workers="ready") for name in "ab")
    a.ask(msg.WorkersUp(fence=a.assignment.fence, elastic=True))
    effect(drain(lab, "a", now=True, force=True))
    for node in (a, b):
        node.join(workers="ready")
    b.ask(msg.WorkersUp(fence=b.assignment.fence, elastic=True))
    effect(drain(lab, "b", now=True, force=True))
    assert "state is with b" in effect(undrain(lab, "a", dry_run=True)), "b is still in its step"
    b.join(workers="ready")
    assert "state is with b, still drained" in effect(undrain(lab, "a", dry_run=True))
    for nodes in ("b", "ab"):
        assert "checkpoint" not in effect(undrain(lab, *nodes, dry_run=True))


@pytest.mark.parametrize("restarts", [False, True])
def test_an_undrained_node_stands_by_if_another_scheduler_job_has_its_place(
    lab: Lab, restarts: bool
) -> None:
    own, other = (msg.Launch(script="train.py", job=job) for job in ("99", "101"))
    a = lab.node("a", rules=policy(1)).join(launch=own)
    last = a.live_fence()
    drain(lab, "a", now=True, force=True)
    a.join(launch=own, last=last)
    b = lab.node("b", rules=policy(1)).join(launch=other)
    undrain(lab, "a")
    if restarts:
        lab.restart()
        b.resume()
        a.resume().join(launch=own, last=last)
    lab.advance(1)
    assert (b.rank, a.answer) == (0, None)


@pytest.mark.parametrize("node", ["a", "c"])
@pytest.mark.parametrize("has_spare", [False, True])
@pytest.mark.parametrize("crashed", ["c", "abc"])
def test_an_elastic_job_that_waits_for_starting_workers_keeps_its_minimum(
    lab: Lab, node: str, has_spare: bool, crashed: str
) -> None:
    launch = msg.Launch(script="train.py")
    a, b, c = (
        one.join(workers="ready", launch=launch) for one in lab.nodes(*"abc", rules=policy(3))
    )
    for one in (a, b, c):
        one.ask(msg.WorkersUp(fence=one.live_fence(), elastic=True))
    c.join(workers="starting", launch=launch)
    for one in (a, b):
        if one.name in crashed:
            one.join(workers="starting", launch=launch)
        one.join(workers="ready", launch=launch)
    if has_spare:
        lab.node("d", rules=policy(3)).join(workers="starting", launch=launch)
    assert isinstance(drain(lab, node), msg.Error) != has_spare
    assert effect(drain(lab, node, force=True))
