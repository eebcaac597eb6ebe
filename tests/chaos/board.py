"""Shared memory in which each client process publishes its progress to the harness.

Each slot is a seqlock: its first number is odd while the client writes to it.
"""

import mmap
import struct
from pathlib import Path
from typing import NamedTuple

_SLOT = struct.Struct("<qqqqdd")
_COUNT = struct.Struct("<q")
SLOT_BYTES = 64


class Place(NamedTuple):
    """The last barrier that a client has passed."""

    epoch: int
    generation: int
    rank: int
    world: int
    came_s: float
    """The time at which the client arrived there."""
    passed_s: float


NOWHERE = Place(0, 0, 0, 0, 0.0, 0.0)


class Board:
    """The slots in a memory-mapped file. Pass `slots` to create the file."""

    def __init__(self, path: Path, slots: int = 0) -> None:
        if slots:
            path.write_bytes(bytes(SLOT_BYTES * slots))
        with open(path, "r+b") as file:
            self._map = mmap.mmap(file.fileno(), 0)

    def write(self, slot: int, place: Place) -> None:
        at = slot * SLOT_BYTES
        count = _COUNT.unpack_from(self._map, at)[0] & ~1
        _COUNT.pack_into(self._map, at, count + 1)
        _SLOT.pack_into(self._map, at + _COUNT.size, *place)
        _COUNT.pack_into(self._map, at, count + 2)

    def read(self, slot: int) -> Place:
        """Read a slot. Return `NOWHERE` if it is being written."""
        at = slot * SLOT_BYTES
        before = _COUNT.unpack_from(self._map, at)[0]
        place = Place(*_SLOT.unpack_from(self._map, at + _COUNT.size))
        after = _COUNT.unpack_from(self._map, at)[0]
        return place if before == after and not before & 1 else NOWHERE

    def close(self) -> None:
        self._map.close()
