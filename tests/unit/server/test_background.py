"""Work that hangs costs one thread, however often it is asked for."""

import asyncio
import threading

from rdzv_server.background import SingleFlight, in_thread
from tests.kit.garbage import no_garbage
from tests.unit.server.net.waiting import PATIENCE_S, until


async def test_callers_share_work_that_is_under_way_and_a_later_one_starts_it_again() -> None:
    flight, release = SingleFlight[bool]("rdzv-test"), threading.Event()
    impatient = flight.run(lambda: release.wait(PATIENCE_S))
    patient = flight.run(lambda: False)
    impatient.cancel()
    release.set()
    assert await patient
    assert not await flight.run(lambda: False)


async def test_work_that_fails_leaves_no_garbage_even_if_its_owner_keeps_the_error() -> None:
    class Owner:
        error: BaseException | None = None

        def work(self) -> None:
            raise OSError

    with no_garbage():
        owner = Owner()
        result = asyncio.wrap_future(in_thread("rdzv-failing", owner.work))
        await asyncio.wait([result])
        owner.error = result.exception()
        await until(lambda: all(one.name != "rdzv-failing" for one in threading.enumerate()))
        del owner, result
