"""Waiting in asynchronous tests."""

import asyncio
from collections.abc import Callable

PATIENCE_S = 10.0


async def pause(duration_s: float) -> None:
    """Let the loop run for a while."""
    await asyncio.wait([asyncio.get_running_loop().create_future()], timeout=duration_s)


async def until(condition: Callable[[], object]) -> None:
    """Let the loop run until the condition holds."""
    deadline = asyncio.get_running_loop().time() + PATIENCE_S
    while not condition():
        assert asyncio.get_running_loop().time() < deadline
        await pause(0.002)
