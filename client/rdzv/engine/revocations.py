"""Delivers revocations of NCCL ids to their listeners.

A revocation can arrive before the caller has started to listen, so recent ones are kept.
"""

from collections.abc import Callable

from rdzv.engine.background import start_listener
from rdzv.engine.latch import Latch
from rdzv_proto.messages import Fence, NcclRevoked

KEPT_MAX = 64
"""Only communicators whose ids are being fetched right now need a kept revocation."""

Key = tuple[Fence, str, int]
"""(fence, group, attempt)."""

Listener = Callable[[str], None]


class Revocations:
    """The recent revocations and the listeners of one client."""

    def __init__(self) -> None:
        # There is no lock: a signal handler could run while its thread holds one.
        self._kept: dict[Key, str] = {}
        self._listeners: dict[tuple[Key, Listener], bool] = {}

    def take(self, push: NcclRevoked) -> None:
        key = (push.fence, push.group, push.attempt)
        self._kept[key] = push.message
        if len(self._kept) > KEPT_MAX:
            del self._kept[next(iter(self._kept))]
        for wanted, listener in self._listeners.copy():
            if wanted == key and self._listeners.pop((key, listener), False):
                listener(push.message)

    def listen(self, key: Key, listener: Listener) -> None:
        """Call a non-blocking listener once when these ids are revoked, or now if they were."""
        self._listeners[key, listener] = True
        why = self._kept.get(key)
        if why is not None and self._listeners.pop((key, listener), False):
            listener(why)


class RevokedFlag:
    """A flag that is true once the ids have been revoked. The first reason wins.

    `run` moves listeners off the engine's thread, because aborting a communicator is slow.
    """

    def __init__(self, run: Callable[[Callable[[], None]], None] = start_listener) -> None:
        self._run = run
        self._why: Latch[str] = Latch()

    @property
    def reason(self) -> str:
        """The reason for the revocation, or an empty string."""
        return self._why.value or ""

    def __bool__(self) -> bool:
        return self._why.is_set()

    def set(self, why: str) -> None:
        self._why.set(why or "revoked")

    def when_set(self, listener: Listener) -> None:
        self._why.then(lambda: self._run(lambda: listener(self.reason)))
