"""The choice of the state that a new world begins with."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv.torch.inprocess.state import BUILT, OUTDATED, TORN, Handover, Offer, choose

pytestmark = pytest.mark.torch

SHARDS = st.integers(0, 2)


@given(st.lists(st.builds(Offer, st.integers(TORN, 3), SHARDS, SHARDS), min_size=1, max_size=8))
def test_s39_the_newest_complete_version_wins(offers: list[Offer]) -> None:
    held = {(one.version, one.has) for one in offers}
    complete = [v for v in range(BUILT, 4) if all((v, one.needs) in held for one in offers)]
    handover = choose(offers)
    assert (None if handover is None else handover.version) == max(complete, default=None)
    for rank, offer in enumerate(offers):
        if handover is not None:
            origin = handover.sources[offer.needs] if handover.receives(rank, offer) else rank
            assert offers[origin][:2] == (handover.version, offer.needs)


def test_only_ranks_that_are_behind_receive() -> None:
    offers = [Offer(version, 0, 0) for version in (OUTDATED, 6, 7, 7)]
    handover = choose(offers)
    assert handover == Handover(7, {0: 2})
    assert [handover.receives(*one) for one in enumerate(offers)] == [True, True, False, False]


def test_ranks_that_have_only_built_their_state_all_take_that_of_one() -> None:
    handover = Handover(BUILT, {0: 0})
    assert [handover.receives(rank, Offer(BUILT, 0, 0)) for rank in (0, 1)] == [False, True]


def test_statistics_are_sent_alone_only_to_a_replica_that_has_the_rest() -> None:
    offers = [
        Offer(version, shard, shard, statistics=statistics)
        for version, shard, statistics in ((7, 0, 1), (7, 1, 2), (7, 0, 1), (7, 1, 3), (6, 0, 4))
    ]
    assert Handover(7, {0: 0, 1: 1}).sources_of_statistics(offers) == [1]
