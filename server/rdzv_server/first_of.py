"""Waits for the first of several awaitables."""

import asyncio
from collections.abc import Awaitable


async def first_of(*awaitables: Awaitable[object]) -> None:
    """Wait until one finishes, then cancel the others and wait for them too.

    Results and exceptions are not passed on. A caller that needs them passes a task.
    """
    tasks = [asyncio.ensure_future(each) for each in awaitables]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
            # It may fail instead of ending, and a caller that is cancelled too never asks why.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait(tasks)
