"""The checker must find missed deadlines, and violations that only show over time."""

import pytest

from rdzv_proto.messages import Ended, KvGet
from rdzv_server.core.rules import forming, generations
from rdzv_server.core.state.keys import Entry
from tests.invariants.core import Monitor, check
from tests.lab import Lab, policy, some


def assert_breaks(lab: Lab, invariant: str) -> None:
    with pytest.raises(AssertionError, match=invariant):
        check(lab.core.tables)


def test_l1_a_last_call_that_lasts_too_long(lab: Lab) -> None:
    lab.nodes("a", "b", rules=policy(2, 4, last_call_s=2))[0].join()
    lab.node("c", rules=policy(2, 4)).join()
    lab.core.tables.t += 2.0
    check(lab.core.tables)
    lab.core.tables.t += 0.2
    assert_breaks(lab, "L1: the last call lasts")


def test_l2_a_session_that_should_be_lost(lab: Lab) -> None:
    (a,) = lab.nodes("a", rules=policy(2))
    lab.core.tables.t += a.lease_s + 0.2
    check(lab.core.tables)
    lab.core.tables.t += 0.2
    assert_breaks(lab, "L2: a is lost")
    lab.core.tables.read_only = "the disk is full"  # no session expires in this state
    check(lab.core.tables)


def test_l2_a_suspect_whose_grace_is_over(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    session = lab.run().members["a"].session
    a.lose()
    session.recover_until = 0.0
    session.heard_at -= a.lease_s
    lab.core.tables.t += 1.4
    assert_breaks(lab, "L2: a is lost")


def test_s17_a_round_whose_time_is_over(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    a.meet("step", timeout_s=3)
    lab.core.tables.t += 3.2
    check(lab.core.tables)
    lab.core.tables.t += 0.2
    assert_breaks(lab, "S17: a round lasts")


def test_s24_a_wait_for_keys_that_are_there(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    a.ask(KvGet(fence=a.live_fence(), key="k", timeout_ms=9_000))
    some(lab.run().generation).kv.restore("k", Entry(b"", 1))  # this wakes no waiter
    assert_breaks(lab, "S24")


def test_s23_a_counter_that_differs_from_its_digits(lab: Lab) -> None:
    (a,) = lab.world("a")
    a.add("n")
    check(lab.core.tables)
    some(lab.run().generation).kv.put("n", b"2", 3)
    assert_breaks(lab, "S23: 'n' is b'2', and 3 was counted")


def test_s11_keys_of_a_generation_that_ended(lab: Lab) -> None:
    _, b = lab.world("a", "b")
    generation = some(lab.run().generation)
    b.leave("drained")
    check(lab.core.tables)
    generation.kv.set(("k",), (b"v",))
    assert_breaks(lab, "S11: keys of a dead generation")


def test_s5_an_attempt_number_that_decreases(lab: Lab) -> None:
    a = lab.node("a", rules=policy(2)).resume()
    monitor = Monitor()
    monitor.check(lab.core.tables)
    lab.core.tables.nodes["llama", "a"].attempt = a.attempt - 1
    with pytest.raises(AssertionError, match="S5: a: a late attempt"):
        monitor.check(lab.core.tables)


def test_s5_a_fenced_process_that_comes_back(lab: Lab) -> None:
    monitor = Monitor()
    for incarnation in (1, 2):
        lab.node("a", rules=policy(2), incarnation=incarnation).join()
        monitor.check(lab.core.tables)
    lab.core.tables.superseded.clear()
    lab.monitor = Monitor()  # the lab's own monitor would find it first
    lab.node("a", rules=policy(2), incarnation=1).join()
    with pytest.raises(AssertionError, match="S5: a: a fenced process is back"):
        monitor.check(lab.core.tables)


def test_s12_an_end_caused_by_an_outsider(lab: Lab) -> None:
    lab.world("a", "b")
    tables, run, monitor = lab.core.tables, lab.run(), Monitor()
    monitor.check(tables)
    generations.end(tables, run, Ended(kind="scale_up", reason="c came", node_id="c"))
    forming.settle(tables, run)
    with pytest.raises(AssertionError, match=r"S12: .* was ended by c"):
        monitor.check(tables)


@pytest.mark.parametrize(
    ("ranks", "order", "rule"),
    [
        ({"a": 0, "b": 1}, {}, ""),
        ({"a": 1, "b": 0}, {}, "changed their order"),
        ({"b": 0}, {}, "rank 0 of 'llama' is a newcomer"),
        ({"a": 0}, {"c": 0}, "L8"),
    ],
)
def test_places_of_the_next_world(
    lab: Lab, ranks: dict[str, int], order: dict[str, int], rule: str
) -> None:
    """`ranks` is the previous world, as the monitor remembers it."""
    a, b = lab.world("a", "b")
    for node in (a, b):
        node.join()
    lab.node("c", rules=policy(2)).join()
    run = lab.run()
    generation = some(run.generation)
    monitor = Monitor()
    ids = {p.node_id: p.session_id for p in generation.participants}
    monitor._places[run.id] = (1, {ids[name]: rank for name, rank in ranks.items()})
    for name, number in order.items():
        run.members[name].order = number
    if rule:
        with pytest.raises(AssertionError, match=rule):
            monitor._check_places(run, generation)
    else:
        monitor._check_places(run, generation)


def test_s9_a_round_that_waits_for_a_node_whose_work_is_done(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    a.meet("step")
    generation = some(lab.run().generation)
    generation.finished.add(generation.participants[b.rank].session_id)
    assert_breaks(lab, "S9: a round waits")


def test_l3_a_request_that_waits_for_nothing(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    a.ask(KvGet(fence=a.live_fence(), key="k", timeout_ms=9_000))
    generation = some(lab.run().generation)
    generation.kv.drop(generation.kv.waiters()[0])
    assert_breaks(lab, "L3: 1 requests wait, 0 of them")
