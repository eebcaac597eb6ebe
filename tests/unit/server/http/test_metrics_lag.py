"""How late the loop is."""

import time

from rdzv_server.health import LAG_S, Histogram
from rdzv_server.http.metrics import Lag
from tests.unit.server.net.waiting import pause, until


async def test_a_loop_that_is_held_up_is_seen() -> None:
    seen = Histogram(LAG_S)
    lag = Lag(seen)
    lag.start()
    time.sleep(0.7)  # holds up the loop: this is what is measured
    await until(lambda: sum(seen.counts) > 0)
    lag.stop()
    assert 0.4 < seen.sum_s < 5


async def test_nothing_is_looked_at_after_the_end() -> None:
    seen = Histogram(LAG_S)
    lag = Lag(seen)
    lag.start()
    lag.stop()
    await pause(0.4)
    assert sum(seen.counts) == 0
    lag.stop()
