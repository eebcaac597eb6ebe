"""The supervisor's requests to the server. It never blocks on one, because workers may fail."""

import math
from collections.abc import Callable
from typing import Literal

import msgspec

from rdzv import operations
from rdzv.blocking import Generation
from rdzv.engine.engine import Engine
from rdzv.engine.latch import Latch
from rdzv.torch.inprocess.patience import CHECK_S
from rdzv_proto import limits
from rdzv_proto.messages import AnyReply, AnyRequest, Heartbeat, KvGet

Meeting = Literal["addresses", "complete", "entered", "last-step", "pinged", "ranks", "stopped"]
"""The agents' barriers. A node that lacks one leaves the others waiting, so a change of this list
needs a new `EXCHANGE_FORMAT`.
"""

SILENT_S = 2.0
"""A working server answers a heartbeat within this time, even over a satellite link."""


class Requests:
    """Each reply calls `wake`."""

    def __init__(self, engine: Engine, wake: Callable[[], None], timeout_s: float) -> None:
        self._engine, self._wake, self._timeout_s = engine, wake, timeout_s
        self._pulse: Latch[AnyReply] | None = None
        self._pulse_at = -math.inf

    def is_silent(self, now: float) -> bool:
        """Call this every `CHECK_S`. With a long lease, the session would miss a short stall."""
        if (self._pulse is None or self._pulse.is_set()) and now >= self._pulse_at + CHECK_S:
            self._pulse, self._pulse_at = self.ask(Heartbeat()), now
        return self._engine.away_s > 0 or now > self._pulse_at + SILENT_S

    def ask(self, request: AnyRequest) -> Latch[AnyReply]:
        reply: Latch[AnyReply] = Latch()
        reply.then(self._wake)
        self._engine.submit(request, reply.set)
        return reply

    def await_key(self, generation: Generation, key: str) -> Latch[AnyReply]:
        """Wait for as long as the generation lasts."""
        return self.ask(KvGet(fence=generation.fence, key=key, timeout_ms=limits.DURATION_MS_MAX))

    def meet(
        self, generation: Generation, name: Meeting, value: object, timeout_s: float | None = None
    ) -> Latch[AnyReply]:
        """Bring a value to a barrier of all nodes."""
        request = operations.barrier(
            generation.fence, f"rdzv/elastic/{name}", "nodes", vote=None,
            payload=msgspec.msgpack.encode(value), timeout_s=timeout_s or self._timeout_s,
        )  # fmt: skip
        return self.ask(request)
