"""Group commit: effects wait until the changes that they depend on are stored.

One thread makes one commit at a time. Changes that arrive meanwhile go into the next one, so a busy
server makes few, large commits. A failed commit is retried until it succeeds, and its effects keep
waiting. A commit that hangs is reported like one that fails.
"""

import asyncio
import contextlib
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from queue import SimpleQueue
from typing import Protocol

from rdzv_server.core.events import Broadcast, Effect, Persist
from rdzv_server.storage.base import RecordStore, StorageError
from rdzv_server.storage.bundle import Bundles

RETRY_S = 1.0
"""A failed commit is retried after this long, since space may have been freed."""

RETELL_S = 10.0
"""A failure whose reason changes is reported again, but not sooner, so that the log stays short."""

HANG_S = 1.0
"""A commit takes milliseconds. A slower one is reported after this long, as etcd does too."""

HANG_STEPS = 4
"""`HANG_S` is counted in steps, so a pause of the whole process is not blamed on the disk."""

SLICE_RECORDS, ETCD_SLICE_RECORDS = 1024, 80
"""A commit takes this much of a bundle along, which costs about 10 ms. In etcd, the slice and a few
other changes then fit into one transaction.
"""

HOLD_S_MAX = 3.0
"""Large writes get a turn after this long, because one run can keep a bundle alive forever."""

RELEASE_S = 0.05
"""A commit's effects get this much CPU time in a turn of the loop. Heartbeats and the leader's
lease need the turns in between, whatever the effects are.
"""

TRIAL_S = 0.1
"""A store refuses a commit at once. A slow one must not hold up a leader that steps down, because
the nodes of an elastic job have only 0.4 s to return.
"""

CLOSE_S = 2.0
"""Shutdown waits this long for the last commit, and again for the store to close."""


class UnstoredBytes(Protocol):
    """Counts bytes that wait for a commit."""

    def add(self, size: int) -> None: ...


class GroupCommit:
    """Stores changes, and releases effects in order.

    Args:
        store: takes the records. Without it, nothing is stored and nothing waits.
        execute: executes effects.
        trouble: is called with the reason when storing fails, and with "" when it works again.
        took: is called in the thread with the duration of each commit, in seconds.
        unpacking: is called with True when large writes should wait for a bundle, and with False.
        released: is called after each portion of a commit's effects.
    """

    def __init__(
        self,
        store: RecordStore | None,
        execute: Callable[[list[Effect]], None],
        trouble: Callable[[str], None],
        took: Callable[[float], None] = lambda seconds: None,
        unpacking: Callable[[bool], None] = lambda busy: None,
        released: Callable[[], None] = lambda: None,
    ) -> None:
        self._store = store
        self._execute, self._released = execute, released
        self._trouble, self._took, self._unpacking = trouble, took, unpacking
        on_etcd = store is not None and store.name == "etcd"
        self._bundles = Bundles(ETCD_SLICE_RECORDS if on_etcd else SLICE_RECORDS)
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._closed = False
        if store is not None:
            # A daemon: a disk that hangs must not hold up the end of the process.
            threading.Thread(target=self._work, name="rdzv-store", daemon=True).start()
        self._changes: dict[bytes, bytes | None] = {}
        """These go into the next commit."""
        self._again: dict[bytes, bytes | None] = {}
        """So does a commit that failed. It has passed through the bundle already."""
        self._writing: set[bytes] = set()
        """The keys of the commit in progress, and of those that have failed before it."""
        self._waiting: deque[tuple[int, list[Effect]]] = deque()
        """Each step's effects, with the number of the commit that they wait for."""
        self._topics: dict[tuple[str, str], tuple[Broadcast, list[Effect]]] = {}
        """The newest broadcast of each topic and its step, among those that wait together."""
        self._charges: dict[int, Counter[UnstoredBytes]] = {}
        """The bytes that each commit gives back to each account."""
        self._next = 1
        """The number of the next commit."""
        self._holding_since: float | None = None
        self._busy = False
        self._failed = self._hung = False
        self._reason, self._told_at = "", 0.0
        self._watch: asyncio.TimerHandle | None = None
        self.clean = True
        """All changes are stored, and no effect is waiting."""
        self.releasing = False
        """More effects may follow at once, and `released` is called after them."""
        self._idle = asyncio.Event()
        self._idle.set()

    def resume(self, bundled: dict[bytes, bytes]) -> None:
        """Move an earlier server's bundles into place. This empties `bundled`."""
        self._bundles.resume(bundled)
        bundled.clear()
        if self._bundles:
            self._start()

    def take(self, effects: list[Effect]) -> None:
        """Execute one step's effects as soon as all changes up to that step are stored."""
        if self._closed:
            if not (effects and isinstance(effects[0], Persist)):
                self._execute(effects)
        elif self._store is not None and effects and isinstance(effects[0], Persist):
            self._changes.update(effects[0].changes)
            self._wait(self._next, effects[1:])
            self._start()
        elif self.clean:
            self._execute(effects)
        else:
            unsent = self._changes or self._again
            self._wait(self._next if unsent else self._next - 1, effects)

    def charge(self, account: UnstoredBytes, size: int) -> None:
        """Charge an account for the effects that were just taken, for as long as they wait."""
        if self._waiting:
            number = self._waiting[-1][0]
            if number not in self._charges:
                self._charges[number] = Counter()
            self._charges[number][account] += size
            account.add(size)

    def is_stored(self, key: bytes) -> bool:
        """Return True if no change of this record is waiting for a commit."""
        return key not in self._changes and key not in self._writing

    def waiting(self) -> list[list[Effect]]:
        """Return the waiting effects of each step. The caller may edit these lists in place."""
        return [effects for _, effects in self._waiting]

    def begin_trial(self) -> None:
        """Commit nothing, to learn whether the store works. A failure is handled as any other."""
        if self._store is not None and not self._closed:
            self._start()

    async def try_storing(self) -> None:
        """Make a trial, and wait briefly for its result."""
        self.begin_trial()
        if not (self._closed or self._failed):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._idle.wait(), TRIAL_S)

    async def close(self) -> None:
        """Store what is left, within a time limit, and close the store."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._idle.wait(), CLOSE_S)
        self._closed = True
        if self._store is None:
            return
        closed = asyncio.Event()
        store = self._store

        def close() -> None:
            store.close()
            self._call(closed.set)

        self._jobs.put(close)
        self._jobs.put(None)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(closed.wait(), CLOSE_S)

    def abandon(self) -> None:
        """Drop all changes and effects, because another server has become the leader."""
        self._closed = True
        self._changes.clear()
        self._waiting.clear()
        self._jobs.put(None)

    # --- internals ----------------------------------------------------------------------------

    def _wait(self, number: int, effects: list[Effect]) -> None:
        """Queue a step. Without topics, a slow commit could release thousands of views at once."""
        if not self._waiting or self._waiting[-1][0] != number:
            self._topics.clear()
        self._waiting.append((number, effects))
        for new in [one for one in effects if type(one) is Broadcast]:
            if new.topic is not None:
                if new.topic in self._topics:
                    old, step = self._topics[new.topic]
                    step[:] = [one for one in step if one is not old]
                self._topics[new.topic] = new, effects

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()

    def _call(self, action: Callable[[], object]) -> None:
        """Pass an action from the thread to the loop, unless the loop is closed."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(action)

    def _start(self) -> None:
        if not self._busy:
            self._busy = True
            self.clean = False
            self._idle.clear()
            self._loop.call_soon(self._commit)  # the rest of this turn joins the commit

    def _commit(self) -> None:
        if self._closed:
            return
        changes = {**self._again, **self._bundles.next_commit(self._changes)}
        self._writing.update(self._changes)
        self._again, self._changes = {}, {}
        self._hold_large_writes()
        number, self._next = self._next, self._next + 1
        self._jobs.put(lambda: self._write(number, changes))
        if not self._failed:
            self._watch_commit(HANG_STEPS)

    def _hold_large_writes(self) -> None:
        now, since = self._loop.time(), self._holding_since
        if since is None and self._bundles:
            self._holding_since = now
            self._unpacking(True)
        elif since is not None and (not self._bundles or now >= since + HOLD_S_MAX):
            self._holding_since = None
            self._unpacking(False)

    def _watch_commit(self, steps: int) -> None:
        if self._closed or self._store is None:
            return
        if steps:
            self._watch = self._loop.call_later(HANG_S / HANG_STEPS, self._watch_commit, steps - 1)
            return
        self._hung = True
        since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        self._trouble(
            f"a commit to {self._store.name} has been hanging since {since}: check the disk or "
            "the service that holds the state; the server recovers when the "
            "commit returns"
        )

    def _stop_watching(self) -> None:
        if self._watch is not None:
            self._watch.cancel()

    def _write(self, number: int, changes: dict[bytes, bytes | None]) -> None:
        """Make one commit. This runs in the thread."""
        assert self._store is not None, "a commit without a store"
        began = time.perf_counter()
        try:
            self._store.commit(changes)
        except Exception as error:  # noqa: BLE001 (any error means that the commit failed)
            # The error itself would make a cycle with its frames, which hold copies of the commit.
            text = str(error) if isinstance(error, StorageError) else repr(error)
            self._call(lambda: self._retry(number, changes, text))
        else:
            self._took(time.perf_counter() - began)
            self._call(lambda: self._done(number))

    def _done(self, number: int) -> None:
        if self._closed:
            return
        self._stop_watching()
        self._writing.clear()
        if self._failed or self._hung:
            self._failed = self._hung = False
            self._trouble("")
        self._release(number)

    def _release(self, number: int) -> None:
        """Execute the effects that waited for a commit. The next commit begins after them."""
        if self._closed:
            return
        until, later = time.thread_time() + RELEASE_S, False
        self.releasing = True
        try:
            while not later and self._waiting and self._waiting[0][0] <= number:
                self._topics.clear()
                self._execute(self._waiting.popleft()[1])
                later = time.thread_time() >= until
        finally:
            self.releasing = False
            if later:
                self._loop.call_soon(self._release, number)
            else:
                self._busy = False
                self._start_next()
                # This comes last, so the next commit starts without the work that was held back.
                self._refund(number)
        self._released()

    def _start_next(self) -> None:
        if self._changes or self._bundles:
            self._start()
        elif not self._busy:
            self.clean = not self._waiting  # effects are left over if one of them raised
            self._idle.set()
            if self._store is not None:
                self._jobs.put(self._store.tidy)

    def _retry(self, number: int, changes: dict[bytes, bytes | None], text: str) -> None:
        """Move a failed commit's changes into the next one. Newer changes take precedence."""
        if self._closed:
            return
        self._stop_watching()
        self._again = changes
        self._waiting = deque((max(at, number + 1), effects) for at, effects in self._waiting)
        now = self._loop.time()
        if not self._failed or (text != self._reason and now >= self._told_at + RETELL_S):
            self._failed, self._reason, self._told_at = True, text, now
            self._trouble(text)
        self._loop.call_later(RETRY_S, self._commit)

    def _refund(self, number: int) -> None:
        for done in [at for at in self._charges if at <= number]:
            for account, size in self._charges.pop(done).items():
                account.add(-size)
