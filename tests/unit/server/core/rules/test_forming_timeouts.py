"""A join with a timeout of its own."""

import pytest
from msgspec.structs import replace

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Join, Policy
from tests.lab import Lab, Node

THREE = Policy(min_nodes=3, max_nodes=3)
ELASTIC = Policy(min_nodes=1, max_nodes=2)


def join(lab: Lab, name: str, rules: Policy, timeout_s: int) -> Node:
    node = lab.node(name, rules=rules)
    node.join_id = next(node.ids)
    node.ask(Join(policy=rules, timeout_ms=timeout_s * 1000), node.join_id)
    return node


@pytest.mark.parametrize("of_the_run_ms", [0, 1000, 600_000])
def test_each_join_ends_at_its_own_time(of_the_run_ms: int) -> None:
    lab = Lab()
    rules = replace(THREE, join_timeout_ms=of_the_run_ms)
    nodes = [join(lab, "a", rules, 4), join(lab, "b", rules, 2)]
    late = ErrorCode.JOIN_TIMEOUT
    for step_s, codes in [(1.9, [None, None]), (0.2, [None, late]), (2, [late, late])]:
        lab.advance(step_s)
        assert [node.code for node in nodes] == codes
    assert "only 2 of min 3 nodes joined within 2" in str(nodes[1].error)


@pytest.mark.parametrize("worker_store", ["rank0", "server"])
def test_a_timeout_ends_the_last_call(worker_store: str) -> None:
    lab = Lab()
    a = join(lab, "a", replace(ELASTIC, worker_store=worker_store), 2)
    lab.advance(2.1)
    assert a.rank == 0


def test_a_standby_that_timed_out_is_not_waited_for_and_may_come_again() -> None:
    lab = Lab()
    a, b = lab.world("a", "b", rules=ELASTIC)
    c = join(lab, "c", ELASTIC, 2)
    lab.advance(2.1)
    assert "stood by for 2" in str(c.error)
    b.leave("drained")
    alone = a.join().joined
    assert alone is not None
    assert alone.world_size == 1
    c.join()
    a.join()
    assert c.rank == 1


def test_a_newcomer_in_a_hurry_does_not_push_out_a_survivor() -> None:
    lab = Lab()
    a, b = lab.world("a", "b", rules=ELASTIC)
    a.join()
    c = join(lab, "c", ELASTIC, 0)
    lab.advance(1)
    assert c.code is ErrorCode.JOIN_TIMEOUT
    assert b.join().rank == 1
