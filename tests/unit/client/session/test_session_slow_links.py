"""A session measures a slow link, tells the server, and waits longer for a new connection."""

import pytest

from rdzv_proto.messages import Alive, Heartbeat
from tests.unit.client.driver import Driver


@pytest.mark.parametrize(
    ("hello_s", "beat_s", "told", "attempt_s"),
    [(0.01, 0.01, [], 0.3), (2.0, 0.01, [0], 0.3), (1.0, 0.5, [0, 500], 1.3)],
    ids=["near", "busy server", "far"],
)
def test_only_a_slow_link_gets_more_time(
    hello_s: float, beat_s: float, told: list[int], attempt_s: float
) -> None:
    driver = Driver()
    ((hello_id, _),) = driver.connect()
    driver.advance(hello_s)
    driver.greet(hello_id)
    driver.advance(0)
    for round_trip_ms in told:
        ((request_id, beat),) = driver.sent()
        assert isinstance(beat, Heartbeat)
        assert beat.round_trip_ms == round_trip_ms
        driver.advance(beat_s)
        driver.say(request_id, Alive())
        driver.advance(0)
    assert not driver.sent()
    driver.drop()
    assert driver.session.reconnect.attempt_s == pytest.approx(attempt_s)
