"""Bounds the memory that large writes take in etcd.

etcd keeps the last entries of its raft log in memory. It counts them, and does not look at their
size: with its defaults, values of 1 MB could take 100 GB. Only newer entries push the old ones out.
So empty writes follow the large ones, until the average entry is small.
"""

import asyncio

from rdzv_server.storage.base import StorageError
from rdzv_server.storage.etcd.gateway import Gateway, encoded, pause
from rdzv_server.storage.etcd.owner import TIMEOUT_S
from rdzv_server.storage.etcd.place import Place

ENTRY_BYTES = 16 << 10
"""The average size of an entry. A run at its full rate then causes 32 empty writes a second."""

RETRY_S = 1.0
"""An etcd that fails is better left to the writes that matter."""


class Padding:
    """Makes the empty writes one at a time, beside the commits."""

    def __init__(self, gateway: Gateway, place: Place) -> None:
        self._gateway = gateway
        self._absent_key = encoded(place.key(b"padding"))
        self._excess_bytes = 0
        self._due = asyncio.Event()

    def written(self, size: int) -> None:
        """Count an entry. A small one serves as padding for the large ones before it."""
        self._excess_bytes = max(0, self._excess_bytes + size - ENTRY_BYTES)
        if self._excess_bytes >= ENTRY_BYTES:
            self._due.set()
        else:
            self._due.clear()

    async def run(self) -> None:
        """Pad until cancelled. Deleting an absent key makes an entry, but no revision."""
        while await self._due.wait():
            try:
                await self._gateway.call("kv/deleterange", {"key": self._absent_key}, TIMEOUT_S)
            except StorageError:
                await pause(RETRY_S)
            else:
                self.written(0)
