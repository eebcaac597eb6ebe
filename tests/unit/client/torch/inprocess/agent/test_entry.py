"""How long a new world waits for busy workers."""

import pytest

from rdzv.torch.inprocess.agent.entry import EntryDeadline, Limit

pytestmark = pytest.mark.torch

SHORT, LONG = Limit(60, "pause_timeout"), Limit(600, "join_timeout")


def test_further_worlds_give_a_busy_worker_no_more_time() -> None:
    entry = EntryDeadline()
    entry.is_needed = True
    for now in (0, 300, 599):
        entry.start(now)
        assert entry.exceeded(now, SHORT, LONG) is None
    assert str(entry.exceeded(600, SHORT, LONG)) == "600 s (join_timeout)"


@pytest.mark.parametrize(("lapses_at", "over_at"), [(100, 160), (590, 600)])
def test_a_worker_that_is_no_longer_needed_gets_the_short_time_from_then(
    lapses_at: float, over_at: float
) -> None:
    entry = EntryDeadline()
    entry.is_needed = True
    entry.start(0)
    entry.exceeded(0, SHORT, LONG)
    entry.is_needed = False
    found = [entry.exceeded(now, SHORT, LONG) for now in (lapses_at, over_at - 1, over_at)]
    assert found == [None, None, SHORT]


def test_nothing_is_due_once_the_workers_have_entered() -> None:
    entry = EntryDeadline()
    entry.start(0)
    entry.exceeded(0, SHORT, LONG)
    entry.stop()
    assert entry.exceeded(10_000, SHORT, LONG) is None
