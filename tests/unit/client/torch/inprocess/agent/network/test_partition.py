"""Which nodes a test of the training network leaves out."""

from collections.abc import Callable, Collection
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv.cli.history import network_fault
from rdzv.torch.inprocess.agent.network.partition import (
    Needs,
    Partition,
    PingTarget,
    Result,
    Ring,
    find_partition,
    peers_of,
)

pytestmark = pytest.mark.torch


def judge(
    size: int,
    fails: Callable[[int, int], bool],
    *,
    new: Collection[int] = (),
    dead: Collection[int] = (),
    min_nodes: int = 1,
    untested: Collection[int] = (),
) -> Partition | None:
    targets = [
        PingTarget(f"n{rank}", rank not in new, f"10.0.0.{rank}", 1, "no link" * (rank in dead))
        for rank in range(size)
    ]
    for rank in untested:
        targets[rank] = targets[rank]._replace(host="", port=0)
    ring = Ring(targets)
    results = [
        Result({peer: "timed out" for peer in ring.peers_of(rank) if fails(rank, peer)})
        for rank in range(size)
    ]
    return find_partition(targets, results, "10.0.0.1", Needs(min_nodes))


def cut_off(partition: Partition | None) -> list[int]:
    return [] if partition is None else partition.cut_off


@given(st.integers(2, 4096), st.data())
def test_each_pair_is_tested_both_ways_and_each_node_has_few_peers(
    size: int, data: st.DataObject
) -> None:
    rank = data.draw(st.integers(0, size - 1))
    peers = peers_of(rank, size)
    assert rank not in peers
    assert (rank + 1) % size in peers
    assert all(rank in peers_of(peer, size) for peer in peers)
    assert len(peers) <= 24


@given(st.integers(8, 100), st.data())
def test_a_few_broken_nodes_are_left_out_and_no_others(size: int, data: st.DataObject) -> None:
    broken = data.draw(st.sets(st.integers(0, size - 1), max_size=3))
    assert cut_off(judge(size, lambda *pair: not broken.isdisjoint(pair))) == sorted(broken)


@pytest.mark.parametrize("rack", [range(16), range(40, 56), range(0, 64, 4), range(1, 64, 3)])
def test_a_rack_without_its_uplink_is_left_out(rack: range) -> None:
    assert cut_off(judge(64, lambda one, other: (one in rack) != (other in rack))) == [*rack]


def test_a_node_that_only_accepts_no_connections_is_left_out_and_named() -> None:
    assert judge(3, lambda _, peer: peer == 0) == (
        [1, 2],
        [0],
        "the training network separates n0 from n1, n2: n1 did not reach 10.0.0.0 (timed out)",
        False,
        True,
        False,
    )


@given(st.integers(3, 40), st.data())
def test_nodes_that_nobody_can_ping_stay_and_hide_no_broken_one(
    size: int, data: st.DataObject
) -> None:
    broken, _, _, *others = data.draw(st.permutations(range(size)))
    untested = others[: data.draw(st.integers(0, len(others)))]
    assert cut_off(judge(size, lambda *pair: broken in pair, untested=untested)) == [broken]
    assert judge(size, lambda *_: False, untested=untested) is None


def test_untested_nodes_do_not_decide_between_two_that_miss_each_other() -> None:
    assert judge(4, lambda *_: True, untested={0, 3}) is None


def test_the_only_node_that_is_tested_is_left_out_if_it_has_no_link() -> None:
    assert cut_off(judge(3, lambda *_: False, dead={0}, untested={1, 2})) == [0]


@given(st.integers(3, 100), st.data())
def test_nodes_that_know_of_their_fault_part_no_others(size: int, data: st.DataObject) -> None:
    dead = data.draw(st.permutations(range(size)))[data.draw(st.integers(1, size - 1)) :]
    assert cut_off(judge(size, lambda *_: False, dead=dead)) == sorted(dead)


@given(st.integers(3, 100), st.data())
def test_a_node_without_the_network_of_master_addr_is_left_out(
    size: int, data: st.DataObject
) -> None:
    broken = data.draw(st.integers(0, size - 1))
    targets = [PingTarget(f"n{rank}", True, "10.1.0.1", 1) for rank in range(size)]
    missed = Result({}, master_error="timed out")
    results = [missed if rank and broken in (0, rank) else Result({}) for rank in range(size)]
    partition = find_partition(targets, results, "10.0.0.1", Needs())
    assert partition is not None
    assert partition.cut_off == [broken]
    assert partition.text.endswith(f"n{broken or 1} did not reach MASTER_ADDR 10.0.0.1 (timed out)")


@pytest.mark.parametrize(("new", "left_out", "other"), [((), 1, 0), ((0,), 0, 1)])
def test_one_broken_pair_costs_one_of_the_two_and_blames_neither(
    new: tuple[int, ...], left_out: int, other: int
) -> None:
    partition = judge(4, lambda *pair: {*pair} == {0, 1}, new=new)
    assert partition is not None
    assert partition.cut_off == [left_out]
    shown = network_fault(Mock(reason=partition.text))
    assert shown == f"the network failed between n{other} and n{left_out}"


def test_a_node_that_misses_several_others_is_left_out_and_blamed() -> None:
    partition = judge(5, lambda one, other: one == 0 and other > 2)
    assert partition is not None
    assert partition.text.startswith("the training network separates n0 from n3, n4: n0 did not")


def test_of_two_racks_that_miss_only_each_other_one_stays() -> None:
    assert cut_off(judge(9, lambda *pair: {one % 3 for one in pair} == {0, 1})) == [1, 4, 7]


@given(st.integers(2, 9), st.data())
def test_the_nodes_that_are_kept_all_reach_each_other(size: int, data: st.DataObject) -> None:
    ranks = st.integers(0, size - 1)
    broken, new = data.draw(st.sets(st.tuples(ranks, ranks))), data.draw(st.sets(ranks))
    left_out = cut_off(judge(size, lambda *pair: pair in broken, new=new))
    assert all(one == other or {one, other} & {*left_out} for one, other in broken)
    assert new == {*range(size)} or {*range(size)} - new - {*left_out}, "a holder is kept"


def test_of_two_nodes_the_first_stays_unless_it_knows_of_a_fault() -> None:
    assert cut_off(judge(2, lambda *_: True)) == [1]
    text = "the training network separates n0 from n1: on n0, no link"
    assert judge(2, lambda *_: False, dead={0}) == ([1], [0], text, False, True, False)


def test_the_only_node_with_the_state_stays_without_a_link_if_it_can_train_alone() -> None:
    assert cut_off(judge(3, lambda *pair: 2 in pair, new={0, 1}, dead={2})) == [0, 1]


@pytest.mark.parametrize(("size", "dead"), [(2, {0, 1}), (3, set())])
def test_a_switch_that_reboots_is_no_fault_of_single_nodes(size: int, dead: set[int]) -> None:
    partition = judge(size, lambda *_: True, dead=dead)
    assert partition is not None
    assert partition.is_widespread


@pytest.mark.parametrize(
    ("new", "broken", "is_awaited"),
    [({2}, {2}, False), ({1}, {2}, True), ({0, 1, 2}, {2}, True), ({0, 1, 2}, {1, 2}, False)],
)
def test_a_job_waits_for_its_state_and_at_its_start_for_a_few_nodes(
    new: set[int], broken: set[int], is_awaited: bool
) -> None:
    partition = judge(3, lambda *pair: not broken.isdisjoint(pair), new=new)
    assert partition is not None
    assert partition.is_awaited is is_awaited


def test_the_only_node_with_the_state_has_a_deadline_if_it_needs_others_and_has_no_link() -> None:
    partition = judge(2, lambda *_: False, new={1}, dead={0}, min_nodes=2)
    assert partition is not None
    assert (partition.cut_off, partition.is_awaited, partition.is_needed) == ([0], True, True)


@given(st.integers(2, 6), st.data())
def test_a_job_that_has_never_trained_never_waits_long(size: int, data: st.DataObject) -> None:
    broken = data.draw(st.sets(st.integers(0, size - 1), min_size=1))
    partition = judge(size, lambda *two: not broken.isdisjoint(two), new=range(6), min_nodes=size)
    assert partition is not None
    assert not partition.is_needed


@pytest.mark.parametrize(("dead", "is_awaited"), [(set(), False), ({1}, True)])
def test_two_new_nodes_that_miss_each_other_have_wrong_settings_unless_one_has_no_link(
    dead: set[int], is_awaited: bool
) -> None:
    partition = judge(2, lambda *_: True, new={0, 1}, dead=dead)
    assert partition is not None
    assert partition.is_awaited is is_awaited


@pytest.mark.parametrize(
    ("domains", "is_enough"), [("aaaa", True), ("aabb", True), ("aaab", False), ("aaa", False)]
)
def test_only_whole_segments_count_toward_the_minimum(domains: str, is_enough: bool) -> None:
    assert Needs(min_nodes=3, node_unit=2).are_met_by(domains) is is_enough


def test_newcomers_do_not_shorten_the_wait_for_a_switch_that_has_all_of_the_state() -> None:
    partition = judge(4, lambda *_: False, new={2, 3}, dead={0, 1}, min_nodes=2)
    assert partition is not None
    assert (partition.cut_off, partition.is_widespread, partition.is_needed) == ([0, 1], True, True)


def test_a_job_whose_workers_have_all_restarted_still_waits_for_the_network() -> None:
    targets = [PingTarget(name, has_state=False, port=1, has_trained=True) for name in "ab"]
    partition = find_partition(
        targets, [Result({1: "timed out"}), Result({})], "10.0.0.1", Needs(2)
    )
    assert partition is not None
    assert (partition.is_awaited, partition.is_needed) == (True, True)


@given(st.integers(2, 6), st.data())
def test_in_a_job_that_has_trained_only_those_who_are_cut_off_pay(
    size: int, data: st.DataObject
) -> None:
    """If nobody waits, the worlds fail until the newcomers give up. Only a holder outlasts them."""
    ranks = st.sets(st.integers(0, size - 1), min_size=1)
    trained, dead = data.draw(ranks), data.draw(ranks)
    holders = trained - data.draw(ranks)
    targets = [
        PingTarget("n", rank in holders, "", 1, "x" * (rank in dead), has_trained=rank in trained)
        for rank in range(size)
    ]
    partition = find_partition(targets, [Result({})] * size, "10.0.0.1", Needs())
    assert partition is not None
    assert partition.is_awaited or (holders and holders <= {*partition.kept})


@pytest.mark.parametrize(
    ("size", "dead", "shown"),
    [
        (2, (), "failed between n0 and n1"),
        (2, (0, 1), "failed between n0 and n1"),
        (2, (1,), "cut off n1"),
        (3, (), "cut off n1"),
    ],
)
def test_the_history_blames_a_node_only_if_the_test_can_tell(
    size: int, dead: tuple[int, ...], shown: str
) -> None:
    partition = judge(size, lambda *pair: 1 in pair, dead=dead)
    assert partition is not None
    assert network_fault(Mock(reason=partition.text)) == f"the network {shown}"


def test_no_side_is_blamed_if_nobody_reaches_anybody() -> None:
    partition = judge(3, lambda *_: True)
    assert partition is not None
    assert "either side may be at fault" in partition.text
