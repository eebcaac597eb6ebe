"""The recount notices each counter that is wrong."""

from operator import attrgetter

import pytest

from tests.invariants.core import check
from tests.lab import RUN, Lab


@pytest.mark.parametrize(
    "counter",
    [
        "quota.keys_used",
        "quota.bytes_used",
        "quota.wait_bytes",
        "barriers.usage.open_bytes",
        "generation.barriers.usage.history_bytes",
        "generation.communicators.bytes_used",
        "generation.workers_reported",
        "reply_bytes",
    ],
)
def test_a_wrong_count_is_found(lab: Lab, counter: str) -> None:
    lab.world("a")
    path, _, name = counter.rpartition(".")
    setattr(attrgetter(path)(lab.run()) if path else lab.core.tables.accounts[RUN], name, 1)
    with pytest.raises(AssertionError, match="S25"):
        check(lab.core.tables)
