"""The simulated disk, and a stand-in for `rdzv_server.storage.group_commit`.

Commits take time, hang, fail while the disk is full, and are interrupted by crashes. As with etcd,
a commit can succeed although the server sees it fail.
"""

import random
from collections import deque
from collections.abc import Callable

from rdzv_server.core.events import Effect, Persist
from rdzv_server.storage.group_commit import HANG_S, RETRY_S
from tests.invariants.stored import save
from tests.sim.net import Clock

HANG_POLL_S = 0.1
"""How often a hanging commit checks the disk, which may be healed at any time."""


class Disk:
    """The records that outlive a server process."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.stored: dict[bytes, bytes] = {}
        self.full_until = 0.0
        self.hangs_until = 0.0
        self.unanswered_until = 0.0
        """Until this time commits succeed but their replies are lost."""

    def commit_s(self) -> float:
        """How long the next commit takes; now and then the disk is slow."""
        return self.rng.expovariate(500) if self.rng.random() < 0.95 else 0.3


class SimGroupCommit:
    """Holds effects back until their changes are stored. Without a disk nothing waits."""

    def __init__(
        self,
        clock: Clock,
        disk: Disk | None,
        execute: Callable[[list[Effect]], None],
        trouble: Callable[[str], None],
    ) -> None:
        self._clock, self._disk = clock, disk
        self._execute, self._trouble = execute, trouble
        self._changes: dict[bytes, bytes | None] = {}
        """The changes for the next commit."""
        self._writing: dict[bytes, bytes | None] | None = None
        self._waiting: deque[tuple[int, list[Effect]]] = deque()
        self._next = 1
        self._failed = self._hung = self._dead = False
        self._began = 0.0

    @property
    def clean(self) -> bool:
        """True if all changes are stored and no effect waits."""
        return self._writing is None and not self._changes and not self._waiting

    def take(self, effects: list[Effect]) -> None:
        """Execute the effects as soon as all earlier changes are stored."""
        if effects and isinstance(effects[0], Persist):
            assert self._disk is not None, "nothing is stored"
            self._changes.update(effects[0].changes)
            self._waiting.append((self._next, effects[1:]))
            self._start()
        elif self.clean:
            self._execute(effects)
        else:
            self._waiting.append((self._next if self._changes else self._next - 1, effects))

    def crash(self) -> None:
        """Lose the unstored changes. A commit in progress may or may not reach the disk."""
        self._dead = True
        disk, writing = self._disk, self._writing
        if disk is None or writing is None or self._failed:
            return
        if disk.rng.random() < 0.5:
            save(disk.stored, writing)

    def _start(self) -> None:
        if self._writing is None:
            self._writing, self._changes = self._changes, {}
            number, self._next = self._next, self._next + 1
            assert self._disk is not None, "nothing is stored"
            self._began = self._clock.now
            self._clock.after(self._disk.commit_s(), lambda: self._written(number))

    def _written(self, number: int) -> None:
        if self._dead:
            return
        disk, writing = self._disk, self._writing
        assert disk is not None, "nothing is stored"
        assert writing is not None, "nothing is being written"
        now = self._clock.now
        if now < disk.hangs_until:
            if now - self._began >= HANG_S and not (self._failed or self._hung):
                self._hung = True
                self._trouble("a commit hangs")
            self._clock.after(HANG_POLL_S, lambda: self._written(number))
            return
        if now >= disk.full_until:
            save(disk.stored, writing)
        if now < max(disk.full_until, disk.unanswered_until):
            self._changes = {**writing, **self._changes}
            self._waiting = deque((max(at, number + 1), effects) for at, effects in self._waiting)
            if not self._failed:
                self._failed = True
                self._trouble(
                    "the disk is full" if now < disk.full_until else "etcd does not answer"
                )
            self._clock.after(RETRY_S, self._again)
            return
        if self._failed or self._hung:
            self._failed = self._hung = False
            self._trouble("")
        while self._waiting and self._waiting[0][0] <= number:
            self._execute(self._waiting.popleft()[1])
        self._writing = None
        if self._changes:
            self._start()

    def _again(self) -> None:
        if not self._dead:
            self._writing = None
            self._start()
