"""Tests of the quorum decision and of the order of ranks."""

import random
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv_proto.limits import REJOIN_S
from rdzv_proto.messages import Policy
from rdzv_server.core.rules.quorum import (
    Candidate,
    Roster,
    arrange,
    choose,
    decide,
    natural_key,
    seats,
)
from rdzv_server.core.state.runs import Seat, Tally

NOW = 100.0


def roster(
    ready: int = 0,
    *,
    prior: int = 0,
    awaited_prior: int = 0,
    awaited_new: int = 0,
    first: bool = True,
    met: float | None = None,
    joins_end: float = 1_000.0,
    expected: int | None = None,
) -> Roster:
    """`ready` nodes, of which `prior` had a rank in the last generation."""
    nodes = [Candidate(f"n{i}", f"n{i}", i, i if i < prior else None) for i in range(ready)]
    tally = Tally(prior, ready - prior, awaited_prior, awaited_new)
    return Roster(tally, lambda: nodes, first, met, joins_end, expected)


def policy(low: int, high: int, *, last_call: float = 30, unit: int = 1) -> Policy:
    return Policy(
        min_nodes=low, max_nodes=high, node_unit=unit, last_call_timeout_ms=round(last_call * 1000)
    )


def formed(decision: object) -> int | None:
    participants = getattr(decision, "participants", ())
    return None if participants is None else len(participants)


def test_a_full_world_forms_at_once() -> None:
    decision = decide(NOW, roster(4), policy(2, 4))
    assert formed(decision) == 4
    assert decision.reason == "4 of max 4 nodes joined"


def test_too_few_wait_for_an_event_and_the_reason_counts_them() -> None:
    decision = decide(NOW, roster(2), policy(3, 4))
    assert decision.participants is None
    assert decision.retry_at is None
    assert decision.reason == "2 of min 3 nodes joined"


def test_the_first_world_waits_for_the_last_call() -> None:
    waiting = decide(NOW, roster(2, met=NOW - 10), policy(2, 4))
    assert (waiting.participants, waiting.retry_at) == (None, NOW + 20)
    assert "last call" in waiting.reason
    assert formed(decide(NOW + 20, roster(2, met=NOW - 10), policy(2, 4))) == 2


def test_the_last_call_counts_from_the_moment_min_is_met() -> None:
    early = decide(NOW, roster(2, met=NOW), policy(2, 4))
    later = decide(NOW + 5, roster(3, met=NOW), policy(2, 4))
    assert early.retry_at == later.retry_at == NOW + 30


def test_the_last_call_ends_with_the_join_timeout() -> None:
    decision = decide(NOW, roster(2, met=NOW, joins_end=NOW + 3), policy(2, 4))
    assert decision.retry_at == NOW + 3
    assert formed(decide(NOW + 3, roster(2, met=NOW, joins_end=NOW + 3), policy(2, 4))) == 2


def test_the_first_last_call_ends_when_all_expected_nodes_are_in() -> None:
    assert formed(decide(NOW, roster(3, met=NOW, expected=1), policy(2, 4))) is None
    assert formed(decide(NOW, roster(3, met=NOW, expected=0), policy(2, 4))) == 3


def test_a_later_world_takes_no_last_call_when_all_living_nodes_are_back() -> None:
    decision = decide(NOW, roster(3, prior=3, first=False, met=NOW), policy(2, 4))
    assert formed(decision) == 3
    assert decision.reason == "all 3 living nodes joined"


@pytest.mark.parametrize(("last_call", "wait_s"), [(0, REJOIN_S), (30, REJOIN_S), (90, 90)])
def test_a_later_world_waits_for_living_survivors(last_call: float, wait_s: float) -> None:
    there = roster(2, prior=2, awaited_prior=1, first=False, met=NOW)
    rules = policy(2, 4, last_call=last_call)
    decision = decide(NOW, there, rules)
    assert (decision.participants, decision.retry_at) == (None, NOW + wait_s)
    assert "2 of 3 living nodes joined" in decision.reason
    assert formed(decide(NOW + wait_s, there, rules)) == 2


def test_a_newcomer_does_not_take_the_place_of_a_survivor_that_is_on_its_way() -> None:
    there = roster(4, prior=3, awaited_prior=1, first=False, met=NOW)
    assert decide(NOW, there, policy(4, 4)).participants is None


def test_survivors_alone_can_fill_the_world() -> None:
    there = roster(5, prior=4, awaited_new=1, first=False, met=NOW)
    decision = decide(NOW, there, policy(4, 4))
    assert formed(decision) == 4


def test_a_suspect_newcomer_does_not_hold_up_a_full_world() -> None:
    there = roster(4, prior=3, awaited_new=1, first=False, met=NOW)
    assert formed(decide(NOW, there, policy(2, 4))) == 4


@pytest.mark.parametrize(
    ("low", "high", "unit", "nodes", "size"),
    [
        (2, 4, 1, 1, 0),
        (2, 4, 1, 3, 3),
        (2, 4, 1, 9, 4),
        (4, 8, 4, 7, 4),
        (3, 8, 4, 3, 0),
        (5, 8, 4, 7, 0),  # DLRover's trap: min is met before rounding, not after
        (2, 7, 2, 7, 6),
    ],
)
def test_rounding_comes_before_the_minimum(
    low: int, high: int, unit: int, nodes: int, size: int
) -> None:
    assert seats(policy(low, high, unit=unit), nodes) == size


def test_a_world_of_node_units_is_full_at_the_largest_multiple() -> None:
    assert formed(decide(NOW, roster(7), policy(2, 7, unit=2))) == 6
    assert formed(decide(NOW, roster(6), policy(2, 7, unit=2))) == 6
    assert formed(decide(NOW, roster(5), policy(2, 7, unit=2))) is None


def test_candidates_are_only_asked_for_when_the_world_forms() -> None:
    def never() -> Sequence[Candidate]:
        raise AssertionError("asked")

    counted = Roster(Tally(0, 2), never, True, None, 1_000.0)
    assert decide(NOW, counted, policy(3, 4)).participants is None
    assert decide(NOW, counted, policy(2, 4)).participants is None


@given(
    st.integers(0, 9), st.integers(0, 9), st.integers(0, 4), st.integers(0, 4),
    st.integers(1, 6), st.integers(0, 4), st.integers(1, 3), st.booleans(), st.floats(0, 60),
)  # fmt: skip
def test_a_world_is_never_of_a_wrong_size_and_a_wait_always_ends(
    ready: int, prior: int, awaited_prior: int, awaited_new: int,
    low: int, more: int, unit: int, first: bool, waited: float,
) -> None:  # fmt: skip
    rules = policy(low, low + more, unit=unit)
    there = roster(
        ready, prior=0 if first else min(prior, ready),
        awaited_prior=0 if first else awaited_prior, awaited_new=awaited_new, first=first,
        met=NOW - waited,
    )  # fmt: skip
    decision = decide(NOW, there, rules)
    assert decision.reason
    if decision.participants is None:
        enough = seats(rules, ready) > 0
        assert (decision.retry_at is not None) == enough
        assert decision.retry_at is None or decision.retry_at > NOW
    else:
        size = len(decision.participants)
        assert low <= size <= low + more
        assert size % unit == 0
        assert len({p.node_id for p in decision.participants}) == size
        assert decision.retry_at is None


# --- ranks ----------------------------------------------------------------------------------------


def names(ranked: list[Candidate]) -> list[str]:
    return [c.node_id for c in ranked]


def c(name: str, order: int = 0, seat: int | None = None, hint: int | None = None) -> Candidate:
    return Candidate(name, name, order, seat, hint)


def places(*held: str) -> list[Seat]:
    return [Seat(name, name) for name in held]


@pytest.mark.parametrize(
    ("low", "high"),
    [("node7", "node66"), ("node7", "node8"), ("n-1-9", "n-1-10"), ("a", "b"), ("a", "a1")],
)
def test_names_sort_as_people_read_them(low: str, high: str) -> None:
    assert natural_key(low) < natural_key(high)


@given(st.lists(st.text(max_size=8)))
def test_any_names_can_be_compared(texts: list[str]) -> None:
    sorted(texts, key=natural_key)


def test_b27_the_first_world_follows_the_natural_order_of_names() -> None:
    nodes = [c(name, i) for i, name in enumerate(("node7", "node66", "node8", "node70"))]
    for seed in range(20):
        random.Random(seed).shuffle(nodes)
        assert names(arrange(nodes, [])) == ["node7", "node8", "node66", "node70"]


A, B, C, D = (c(name, seat=seat) for seat, name in enumerate("abcd"))
NEW = c("n", order=9)
ORDERS = {  # The last world, the candidates, and the next world. Each letter is a node.
    "hints come before names": ("", [c("a", hint=2), c("b", hint=0), c("d"), c("c")], "bacd"),
    "hints on all nodes win": ("ab", [c("a", seat=0, hint=1), c("b", seat=1, hint=0)], "ba"),
    "survivors keep their order": ("abxd", [D, A, B], "abd"),
    "a newcomer takes a vacant place": ("abc", [A, C, NEW], "anc"),
    "otherwise it comes last": ("ab", [NEW, A, B], "abn"),
    "a survivor gets rank 0": ("abcd", [B, C, D, NEW], "bncd"),
    "a node gets its old place back": ("abcd", [A, c("x", order=8), c("d", order=9), C], "axcd"),
}


@pytest.mark.parametrize("case", ORDERS)
def test_b28_rank_order(case: str) -> None:
    last, nodes, expected = ORDERS[case]
    assert names(arrange(nodes, places(*last))) == list(expected)


def test_the_same_host_prefers_its_old_place() -> None:
    last = [Seat("a1", "a"), Seat("b1", "b"), Seat("c1", "c")]
    nodes = [Candidate("a1", "a", 0, 0), Candidate("x1", "x", 7), Candidate("c2", "c", 8)]
    assert names(arrange(nodes, last)) == ["a1", "x1", "c2"]


def test_survivors_are_chosen_before_newcomers_and_those_in_order_of_arrival() -> None:
    nodes = [c("new1", order=5), c("new2", order=4), c("b", seat=1), c("a", seat=0)]
    assert names(choose(nodes, 3)) == ["a", "b", "new2"]


@given(st.integers(2, 4), st.sets(st.integers(0, 11), min_size=4), st.booleans())
def test_the_chosen_survivors_have_every_shard_that_has_survived(
    unit: int, alive: set[int], has_domains: bool
) -> None:
    nodes = [Candidate(f"n{seat}", f"n{seat}", seat, seat) for seat in alive]
    nodes += [Candidate("far", "far", 99, domain="other")] * has_domains
    size = len(alive) - len(alive) % unit
    chosen = choose(nodes, size, unit)
    assert len(chosen) == size
    assert {(one.seat or 0) % unit for one in chosen} == {seat % unit for seat in alive}


@given(
    st.lists(
        st.tuples(st.booleans(), st.one_of(st.none(), st.integers(0, 9))), min_size=1, max_size=8
    ),
    st.integers(0, 8),
)
def test_every_chosen_node_gets_exactly_one_rank(
    kinds: list[tuple[bool, int | None]], world: int
) -> None:
    held = list(range(world))
    nodes = [
        c(f"n{i}", i, held.pop(0) if prior and held else None, hint)
        for i, (prior, hint) in enumerate(kinds)
    ]
    last = places(*(f"old{i}" for i in range(world)))
    ranked = arrange(nodes, last)
    assert sorted(names(ranked)) == sorted(names(nodes))
    survivors = [n for n in ranked if n.seat is not None]
    if survivors and not all(n.hint is not None for n in nodes):
        assert ranked[0].seat is not None, "a newcomer has rank 0 while a survivor is there"
        assert [n.seat for n in survivors] == sorted(n.seat or 0 for n in survivors)
