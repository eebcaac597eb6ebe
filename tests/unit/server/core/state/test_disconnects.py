"""Connections that break together are told from nodes that die one by one."""

import pytest

from rdzv_server.core.state.disconnects import (
    BURST_GAP_S,
    BURST_MIN,
    BURST_S,
    RunBurst,
    ServerBurst,
)


def broken(*times: float) -> ServerBurst:
    burst = ServerBurst()
    for number, at in enumerate(times):
        burst.note_absent(number)
        burst.add(number, at)
    return burst


@pytest.mark.parametrize(
    ("times", "nodes", "network"),
    [
        ((0, 0.01, 0.02), 5, True),
        ((0, 0.01, 0.02), 6, False),
        ((0, 0.01), 2, False),
        ((0, BURST_S * 0.9, BURST_S), 5, True),
        ((0, BURST_S + 0.01, 2 * BURST_S + 0.02), 3, False),
    ],
)
def test_b32_a_burst_of_more_than_half_is_a_network_fault(
    times: tuple[float, ...], nodes: int, network: bool
) -> None:
    assert broken(*times).is_network(nodes) is network


def test_disconnects_in_quick_succession_are_one_burst() -> None:
    times = [n * BURST_GAP_S * 0.9 for n in range(1000)]
    assert broken(*times).is_network(1999)


def test_a_pause_starts_a_new_burst() -> None:
    burst = broken(0, 0.01, 0.02)
    burst.add(9, 0.02 + BURST_S + 0.01)
    assert not burst.is_network(1)
    assert burst.blame_network() == [9]


def test_resumed_sessions_leave_the_burst() -> None:
    burst = broken(*[0.0] * BURST_MIN)
    burst.remove(0)
    burst.remove(77)
    assert not burst.is_network(BURST_MIN)
    burst.note_absent(0)
    burst.add(0, 0.05)
    assert burst.is_network(BURST_MIN)


def test_nodes_that_were_absent_before_do_not_hide_a_burst() -> None:
    burst = broken(*[0.0] * 10, 5, 5, 5)
    assert burst.is_network(10 + 5)
    assert not burst.is_network(10 + 6)


@pytest.mark.parametrize(("blamed", "counted"), [(True, 4), (False, 1)])
def test_a_run_still_counts_members_that_are_away_since_a_fault(blamed: bool, counted: int) -> None:
    run, everybody = RunBurst(), ServerBurst()
    for number, at in enumerate((0, 0, 0, 5)):
        if at and blamed:
            run.blame_network()
        everybody.add(number, at)
        run.add(number, at, everybody)
    assert len(run) == counted
