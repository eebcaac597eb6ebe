"""A server that stalls again and again says what that costs."""

import itertools

import pytest

from rdzv_server import log
from rdzv_server.core.state.clock import RunClock
from rdzv_server.health import Starvation

STARVED = [0.3, 0.05] * 40
FINE = [0.1] * 120


@pytest.mark.parametrize(
    ("gaps", "told"),
    [
        (STARVED, ["server_starved"]),
        (STARVED + FINE, ["server_starved", "server_starved_no_more"]),
        ([*FINE, 60.0, *FINE], []),
        ([0.25] * 3 + FINE, []),
    ],
    ids=["starved", "recovered", "one long pause", "a few short stalls"],
)
def test_only_lasting_starvation_is_told_and_only_once(
    monkeypatch: pytest.MonkeyPatch, gaps: list[float], told: list[str]
) -> None:
    events: list[str] = []
    monkeypatch.setattr(log, "event", lambda name, *level, **fields: events.append(name))
    clock = RunClock()
    starvation = Starvation(clock, 0.0)
    for now in itertools.accumulate(gaps, initial=0.0):
        clock.advance(now)
        starvation.check(now)
    assert events == told
    assert ("2.3 times as long" in starvation.warning) == (told == ["server_starved"])
