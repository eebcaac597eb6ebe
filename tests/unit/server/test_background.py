"""Work that hangs costs one thread, however often it is asked for."""

import threading

from rdzv_server.background import SingleFlight
from tests.unit.server.net.waiting import PATIENCE_S


async def test_callers_share_work_that_is_under_way_and_a_later_one_starts_it_again() -> None:
    flight, release = SingleFlight[bool]("rdzv-test"), threading.Event()
    impatient = flight.run(lambda: release.wait(PATIENCE_S))
    patient = flight.run(lambda: False)
    impatient.cancel()
    release.set()
    assert await patient
    assert not await flight.run(lambda: False)
