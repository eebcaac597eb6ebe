"""Waiting for the first of several awaitables."""

import asyncio
import contextlib
import gc

import pytest

from rdzv_server.first_of import first_of

PATIENCE_S = 10.0


async def test_the_others_are_cancelled_when_the_first_finishes() -> None:
    ended: list[str] = []

    async def for_ever() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.append("for ever")

    async def at_once() -> str:
        return "done"

    first, other = asyncio.create_task(at_once()), asyncio.create_task(for_ever())
    await asyncio.wait_for(first_of(first, other), PATIENCE_S)
    assert first.result() == "done"
    assert other.cancelled()
    assert ended == ["for ever"]


async def test_a_cancelled_wait_leaves_nothing_running() -> None:
    one, other = (asyncio.create_task(asyncio.Event().wait()) for _ in range(2))
    waiting = asyncio.create_task(first_of(one, other))
    await asyncio.wait({waiting}, timeout=0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.wait_for(waiting, PATIENCE_S)
    assert one.cancelled()
    assert other.cancelled()


async def test_a_task_that_fails_while_all_are_cancelled_is_no_internal_error() -> None:
    async def fails_at_its_cancel() -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        raise ValueError("too late")

    reported: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
    waiting = asyncio.create_task(first_of(fails_at_its_cancel()))
    await asyncio.wait({waiting}, timeout=0)
    waiting.cancel()
    await asyncio.wait({waiting}, timeout=PATIENCE_S)
    del waiting
    gc.collect()
    assert reported == []


async def test_an_exception_stays_with_its_task() -> None:
    async def fails() -> None:
        raise ValueError("no")

    failing = asyncio.create_task(fails())
    await asyncio.wait_for(first_of(failing, asyncio.Event().wait()), PATIENCE_S)
    assert str(failing.exception()) == "no"
