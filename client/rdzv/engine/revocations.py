"""Ids that were taken back: the server's pushes, and who wants to know of them.

A push may overtake the caller who is just taking the ids out of their answer, so it is kept until
somebody asks. Listeners run on a thread of their own: aborting a communicator takes long, and the thread
that hears the push keeps this node's lease.
"""

import logging
import threading
from collections.abc import Callable

from rdzv.engine.latch import Latch
from rdzv_proto.messages import Fence, NcclRevoked

log = logging.getLogger("rdzv")

KEPT_MAX = 64
"""Pushes that nobody asked for yet: those of communicators whose ids are being taken right now."""

Key = tuple[Fence, str, int]
"""(fence, group, attempt)."""

Listener = Callable[[str], None]


class Revocations:
    """Of one client."""

    def __init__(self) -> None:
        # There is no lock: a signal handler could run while its thread holds one.
        self._kept: dict[Key, str] = {}
        self._listeners: dict[tuple[Key, Listener], bool] = {}

    def take(self, push: NcclRevoked) -> None:
        """The server took ids back. Never blocks, never raises."""
        key = (push.fence, push.group, push.attempt)
        self._kept[key] = push.message
        if len(self._kept) > KEPT_MAX:
            del self._kept[next(iter(self._kept))]
        for wanted, listener in self._listeners.copy():
            if wanted == key and self._listeners.pop((key, listener), False):
                listener(push.message)

    def listen(self, key: Key, listener: Listener) -> None:
        """Call once when those ids are taken back; at once if they are."""
        self._listeners[key, listener] = True
        why = self._kept.get(key)
        if why is not None and self._listeners.pop((key, listener), False):
            listener(why)

    def forget(self, key: Key, listener: Listener) -> None:
        """The listener is not interested any more."""
        self._listeners.pop((key, listener), False)


class RevokedFlag:
    """Whether ids were taken back, and why. The first reason stays.

    Args:
        run: calls listeners; a thread of their own, or an event loop.
    """

    def __init__(self, run: Callable[[Callable[[], None]], None]) -> None:
        self._run = run
        self._why: Latch[str] = Latch()

    @property
    def reason(self) -> str:
        """Why the ids were taken back. Empty if they were not."""
        return self._why.value or ""

    def __bool__(self) -> bool:
        return self._why.is_set()

    def set(self, why: str) -> None:
        """They were."""
        self._why.set(why or "revoked")

    def when_set(self, listener: Listener) -> None:
        """Call once with the reason; at once if it is set."""
        self._why.then(lambda: self._start(listener))

    def _start(self, listener: Listener) -> None:
        def call() -> None:
            try:
                listener(self.reason)
            except Exception:
                log.exception("rdzv: a listener for revoked unique ids failed")

        self._run(call)


def on_a_thread(call: Callable[[], None]) -> None:
    """Run on a new thread."""
    threading.Thread(target=call, name="rdzv-revoked", daemon=True).start()
