"""Empty writes keep the average entry of etcd's raft log small."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import pytest

from rdzv_server.storage.base import StorageError
from rdzv_server.storage.etcd import padding
from rdzv_server.storage.etcd.padding import ENTRY_BYTES, Padding
from rdzv_server.storage.etcd.place import Place
from tests.unit.server.net.waiting import pause, until


@contextlib.asynccontextmanager
async def padded(call: AsyncMock, empty: int) -> AsyncIterator[Padding]:
    """Expect exactly this many calls after the block."""
    one = Padding(Mock(call=call), Place(("h:1",), "p"))
    task = asyncio.create_task(one.run())
    yield one
    await until(lambda: call.await_count >= empty)
    await pause(0)
    task.cancel()
    await asyncio.wait([task])
    assert call.await_count == empty


@pytest.mark.parametrize(
    ("entries", "empty"), [([1] * 100, 0), ([64], 63), ([64, *[0] * 60], 3), ([*[0] * 60, 64], 63)]
)
async def test_padding_makes_up_for_what_later_entries_do_not(
    entries: list[int], empty: int
) -> None:
    async with padded(AsyncMock(), empty) as one:
        for size in entries:
            one.written(size * ENTRY_BYTES)


async def test_a_failed_write_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(padding, "pause", AsyncMock())
    call = AsyncMock(side_effect=[StorageError("no answer", "io"), {}, {}])
    async with padded(call, 3) as one:
        one.written(3 * ENTRY_BYTES)
