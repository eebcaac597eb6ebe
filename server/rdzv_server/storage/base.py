"""The interface between the server and its record stores."""

import asyncio
import math
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, Protocol

Changes = Mapping[bytes, bytes | None]
"""Maps each key to its new value, or to None to delete the record."""

FOREIGN_MEMBER = "is not in the etcd cluster of the other members"
"""An outage with these words needs the operator, so it gets a log line of its own."""

Cause = Literal[
    "full",  # no space left, or a quota is used up
    "io",  # the device or the file system failed
    "corrupt",  # the state is damaged
    "lost",  # the state is intact, but lacks acknowledged commits
    "alarm",  # etcd suspects damage, and takes no writes from anybody
    "owned",  # another server, or another cluster, has it
    "deposed",  # another server of this cluster is now the leader
    "busy",  # another program holds a lock on it
    "access",  # rights, owner, a symbolic link, a read-only file system
    "network",  # a file system that cannot keep it safe
    "newer",  # written by a later version of the server
    "older",  # written by a version too old to migrate
    "unsupported",  # the SQLite library here is too old
]


class StorageError(Exception):
    """A store failed. The message tells the operator in one line where, why and what to do."""

    def __init__(self, text: str, cause: Cause) -> None:
        super().__init__(text)
        self.cause: Cause = cause


class RecordStore(Protocol):
    """Keeps records through crashes. Calls come from one thread at a time."""

    @property
    def name(self) -> str:
        """The name that READY and `rdzv status` show."""

    def load(self) -> dict[bytes, bytes]:
        """Return all records or raise `StorageError`. Call it once, before the first commit."""

    def commit(self, changes: Changes) -> None:
        """Store the changes atomically and durably.

        After a `StorageError` they may or may not be on disk. The caller must commit them again,
        alone or together with later changes.
        """

    def tidy(self) -> None:
        """Do maintenance while no commit is waiting. It never raises."""

    def close(self) -> None:
        """Release all resources. It never raises."""


@dataclass
class Lead:
    """A server's leadership. Without a cluster it never ends."""

    until: float = math.inf
    """After this monotonic time, the server must not send anything."""
    renew_at: float = math.inf
    """From this time on, a renewal of the lease is under way."""
    why: str = ""
    stepped_down: bool = False
    """It has ended so that another server can try."""
    has_no_successor: bool = False
    """etcd has refused the last commit for a reason that is likely to stop an election too."""
    over: asyncio.Event = field(default_factory=asyncio.Event)
    _changing: threading.Lock = field(default_factory=threading.Lock, repr=False, compare=False)

    def end(self, why: str, *, step_down: bool = False) -> None:
        """End the leadership. Only the first reason is kept."""
        with self._changing:
            if not self.over.is_set():
                self.until, self.why, self.stepped_down = -math.inf, why, step_down
                self.over.set()

    def extend(self, until: float) -> None:
        """Apply a renewal, from any thread. After the end, it does not bring the lead back."""
        with self._changing:
            if not self.over.is_set():
                self.until = max(self.until, until)

    def lapsed(self, now: float) -> bool:
        """Return whether the leadership is over, and end it if its time has run out."""
        if now < self.until:
            return False
        self.end("its lease was not renewed in time")
        return True


@dataclass(frozen=True)
class Stored:
    """An open store and the records that it held at startup."""

    store: RecordStore
    records: dict[bytes, bytes] = field(repr=False)
    place: str
    """The path or URL, for messages."""
    unsaved: dict[bytes, bytes | None] = field(default_factory=dict, repr=False)
    """Changes that are in `records` but not in the store yet. They become the first commit."""
    full: bool = False
    """The disk was full at startup."""
    bundled: dict[bytes, bytes] = field(default_factory=dict, repr=False)
    """The stored bundles. `records` has their changes, but these are not all in place yet."""
