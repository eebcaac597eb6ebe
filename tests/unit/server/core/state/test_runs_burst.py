import pytest

from rdzv_server.core.state.runs import NEXT_S, TOGETHER_MIN, TOGETHER_S, Disconnects


def broken(*times: float) -> Disconnects:
    burst = Disconnects()
    for number, at in enumerate(times):
        burst.add(number, at)
    return burst


@pytest.mark.parametrize(
    ("times", "members", "network"),
    [
        ((0, 0.01, 0.02), 5, True),
        ((0, 0.01, 0.02), 6, False),
        ((0, 0.01), 2, False),
        ((0, TOGETHER_S * 0.9, TOGETHER_S), 5, True),
        ((0, TOGETHER_S + 0.01, 2 * TOGETHER_S + 0.02), 3, False),
    ],
)
def test_b32_more_than_half_in_one_moment_are_the_network(
    times: tuple[float, ...], members: int, network: bool
) -> None:
    assert broken(*times).is_network(members) is network


def test_ends_that_the_server_reads_one_by_one_belong_together_however_many() -> None:
    times = [n * NEXT_S * 0.9 for n in range(1000)]
    assert broken(*times).is_network(1999)


def test_a_pause_begins_a_new_moment() -> None:
    burst = broken(0, 0.01, 0.02)
    burst.add(9, 0.02 + TOGETHER_S + 0.01)
    assert burst.away == [9]
    assert not burst.is_network(1)


def test_those_who_are_back_do_not_count() -> None:
    burst = broken(*[0.0] * TOGETHER_MIN)
    burst.remove(0)
    burst.remove(77)
    assert not burst.is_network(TOGETHER_MIN)
    burst.add(0, 0.05)
    assert burst.is_network(TOGETHER_MIN)
