"""When the job's wait for the training network starts anew."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv.torch.inprocess.agent.network.outage import Extent, Outage

pytestmark = pytest.mark.torch

LIMIT_S = 600


def renewals(*cut_off: str, every_s: float = 1) -> list[bool]:
    """Each text has the nodes that one test finds cut off. A capital makes it widespread."""
    outage = Outage()
    return [
        outage.note(index * every_s, Extent(frozenset(nodes.lower()), nodes.isupper()), LIMIT_S)
        for index, nodes in enumerate(cut_off)
    ]


@pytest.mark.parametrize(
    "course",
    [("bcd", "cd", "d"), ("c", "BC", "c"), ("c", "a", "b"), ("B", "b")],
    ids=["ebbs", "grows and ebbs", "moves", "one of two links returns"],
)
def test_each_change_starts_the_wait_anew(course: tuple[str, ...]) -> None:
    assert all(renewals(*course))


def test_a_fault_that_stays_as_it_is_does_not() -> None:
    assert renewals("c", "c", "c") == [True, False, False]


def test_a_port_that_flaps_beside_a_dead_one_counts_once_each_way() -> None:
    assert renewals("c", "cd", "c", "cd", "c") == [True, True, True, False, False]


@given(st.lists(st.text("abcde", min_size=1), min_size=8))
def test_no_course_of_a_fault_holds_the_job_forever(course: list[str]) -> None:
    assert not any(renewals(*course, every_s=LIMIT_S / 6)[7:])
