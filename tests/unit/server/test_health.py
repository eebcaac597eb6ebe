"""Readiness, histograms and the starvation warning."""

import itertools
from collections import defaultdict

import pytest

from rdzv_server import log
from rdzv_server.core.state.clock import RunClock
from rdzv_server.core.state.histogram import Histogram
from rdzv_server.core.state.payers import beside, outside_runs
from rdzv_server.health import (
    COMMIT_S,
    LAG_S,
    REASON_CHARS_MAX,
    STATES,
    Health,
    Starvation,
)


@pytest.mark.parametrize(
    ("what", "state", "words"),
    [
        ({"read_only": "no space left on device"}, "read_only", "no space left on device"),
        ({"standby": "10.0.0.7:29500"}, "standby", "10.0.0.7:29500 leads"),
        ({"stopping": True}, "shutting_down", "shutting down"),
        ({"started": False}, "starting", "starting"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_each_reason_appears_and_clears(
    what: dict[str, str | bool], state: str, words: str
) -> None:
    health = Health()
    health.started = True
    for name, value in what.items():
        before = getattr(health, name)
        setattr(health, name, value)
        assert health.state == state
        assert words in health.reason
        setattr(health, name, before)
    assert (health.state, health.reason) == ("serving", "")
    assert state in STATES
    assert Health().state == "starting"


def test_shutdown_overrides_standby_which_overrides_read_only() -> None:
    health = Health()
    health.started = True
    health.read_only, health.standby = "disk", "a:1"
    assert health.state == "standby"
    health.stopping = True
    assert health.state == "shutting_down"


def test_a_reason_is_one_short_line_for_any_error() -> None:
    health = Health()
    health.started = True
    health.read_only = "a\nb\u202e" + "x" * 1000
    assert "\n" not in health.reason
    assert "\u202e" not in health.reason
    assert len(health.reason) <= REASON_CHARS_MAX + 1


def test_a_bound_belongs_to_its_bucket_and_the_last_one_takes_the_rest() -> None:
    seen = Histogram((0.1, 1.0))
    for duration_s in (0.05, 0.1, 0.11, 1.0, 1.01, 99):
        seen.observe(duration_s)
    assert seen.counts == [2, 2, 2]
    assert seen.cumulative() == [("0.1", 2), ("1.0", 4), ("+Inf", 6)]
    assert round(seen.sum_s, 6) == 101.27


def test_bounds_rise() -> None:
    for bounds in (LAG_S, COMMIT_S):
        assert list(bounds) == sorted(set(bounds))


STARVED = [0.3, 0.05] * 40
FINE = [0.1] * 120


@pytest.mark.parametrize(
    ("gaps", "expected"),
    [
        (STARVED, ["server_starved"]),
        (STARVED + FINE, ["server_starved", "server_starved_no_more"]),
        ([*FINE, 60.0, *FINE], []),
        ([0.25] * 3 + FINE, []),
    ],
    ids=["starved", "recovered", "one long pause", "a few short stalls"],
)
def test_only_lasting_starvation_is_logged_and_only_once(
    monkeypatch: pytest.MonkeyPatch, gaps: list[float], expected: list[str]
) -> None:
    events: list[str] = []
    monkeypatch.setattr(log, "event", lambda name, *level, **fields: events.append(name))
    clock = RunClock()
    starvation = Starvation(clock, {}, 0.0)
    for now in itertools.accumulate(gaps, initial=0.0):
        clock.advance(now)
        starvation.check(now)
    assert events == expected
    assert ("2.3 times as long" in starvation.warning) == (expected == ["server_starved"])


@pytest.mark.parametrize(
    ("spent_s", "sender"),
    [
        ({"a": 0.08, beside("b", "tools"): 0.05, beside("b", "stores"): 0.05}, "run b"),
        ({beside(outside_runs("read"), "tools"): 0.2}, "tools read"),
        ({"a": 0.01}, None),
    ],
    ids=["a run", "a dashboard", "too little to explain it"],
)
def test_only_the_log_names_who_stalls_the_server(
    monkeypatch: pytest.MonkeyPatch, spent_s: dict[str, float], sender: str | None
) -> None:
    events: list[dict[str, str]] = []
    monkeypatch.setattr(log, "event", lambda *_, **fields: events.append(fields))
    clock, stalled_by = RunClock(), defaultdict[str, float](float)
    starvation = Starvation(clock, stalled_by, 0.0)
    for step in range(60):
        for account, one_s in spent_s.items():
            stalled_by[account] += one_s
        clock.advance(0.3 * step)
        starvation.check(0.3 * step)
    assert [one.get("sender") for one in events] == [sender]
    assert ("CPU limit" in starvation.warning) is (sender is None)
    assert str(sender) not in starvation.warning
