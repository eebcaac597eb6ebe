"""The stopwatches still find their functions, and count no time twice."""

import pytest

from tests.bench import profiles, stopwatch
from tests.bench.peers.stage import Stage


def test_a_first_world_spends_time_in_every_part_of_the_server() -> None:
    found = {part: float(value) for _, part, value in profiles.first_world(800)}
    # A fast machine accepts all nodes before the first one joins.
    assert found.keys() | {"accepting"} >= {*stopwatch.SERVER.values(), *stopwatch.LONGEST.values()}
    assert min(found.values()) > 0


@pytest.mark.torch
@pytest.mark.slow
def test_a_handler_spends_time_in_every_part() -> None:
    with Stage() as stage:
        assert {part for _, part, _ in profiles.handlers(stage, 4)} >= {*stopwatch.AGENT.values()}
