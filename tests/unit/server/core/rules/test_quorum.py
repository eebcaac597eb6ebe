"""The one decision, as a table and as properties."""

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv_proto.messages import Policy
from rdzv_server.core.rules.quorum import REJOIN_S, Candidate, Roster, decide, seats
from rdzv_server.core.state.runs import Tally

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


def test_everybody_there_forms_at_once() -> None:
    decision = decide(NOW, roster(4), policy(2, 4))
    assert formed(decision) == 4
    assert decision.reason == "4 of max 4 nodes joined"


def test_too_few_wait_for_an_event_and_the_reason_counts_them() -> None:
    decision = decide(NOW, roster(2), policy(3, 4))
    assert decision.participants is None
    assert decision.retry_at is None
    assert decision.reason == "2 of min 3 nodes joined"


def test_the_first_world_waits_the_last_call_for_anybody() -> None:
    waiting = decide(NOW, roster(2, met=NOW - 10), policy(2, 4))
    assert (waiting.participants, waiting.retry_at) == (None, NOW + 20)
    assert "last call" in waiting.reason
    assert formed(decide(NOW + 20, roster(2, met=NOW - 10), policy(2, 4))) == 2


def test_the_last_call_counts_from_the_moment_min_is_met() -> None:
    early = decide(NOW, roster(2, met=NOW), policy(2, 4))
    later = decide(NOW + 5, roster(3, met=NOW), policy(2, 4))
    assert early.retry_at == later.retry_at == NOW + 30


def test_the_last_call_never_stretches_beyond_a_join_s_patience() -> None:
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


def test_a_later_world_waits_for_living_nodes_that_have_not_rejoined() -> None:
    there = roster(2, prior=2, awaited_prior=1, first=False, met=NOW)
    decision = decide(NOW, there, policy(2, 4))
    assert (decision.participants, decision.retry_at) == (None, NOW + REJOIN_S)
    assert "2 of 3 living nodes joined" in decision.reason
    assert formed(decide(NOW + REJOIN_S, there, policy(2, 4))) == 2


def test_a_longer_last_call_holds_for_survivors_too() -> None:
    there = roster(2, prior=2, awaited_prior=1, first=False, met=NOW)
    assert decide(NOW, there, policy(2, 4, last_call=90)).retry_at == NOW + 90


def test_a_short_last_call_does_not_leave_living_survivors_behind() -> None:
    there = roster(2, prior=2, awaited_prior=1, first=False, met=NOW)
    assert decide(NOW, there, policy(2, 4, last_call=0)).retry_at == NOW + REJOIN_S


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
