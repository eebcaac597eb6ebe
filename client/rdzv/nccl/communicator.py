"""The objects that a generation's `nccl_unique_id` and `nccl_comm` return.

An id is a secret that admits its holder to the communicator, so no repr shows one.
"""

import asyncio
import sys
from typing import Self

from rdzv import arguments
from rdzv.engine.background import call_listener
from rdzv.engine.calls import AsyncCalls, Calls, call_soon
from rdzv.engine.latch import Latch
from rdzv.engine.revocations import Listener, RevokedFlag
from rdzv.generation import GenerationState
from rdzv.nccl.flow import Ask, IdRequest, Notify, failure, obtain
from rdzv_proto.messages import Done, Fence, NcclFail, NcclIds, NcclReady


class _Ids[CallsT: Calls | AsyncCalls]:
    """The ids of one attempt to create a communicator.

    Attributes:
        raw: The ids, 128 bytes each.
        nccl_version: The ranks' `ncclGetVersion`, or 0 if it is unknown.
        generation: The number of the generation in which the ids are valid.
        attempt: Counts the communicators of this name within the generation.
    """

    def __init__(self, calls: CallsT, request: IdRequest, fence: Fence, got: NcclIds) -> None:
        self._calls, self._request, self._fence = calls, request, fence
        self.generation = fence.generation
        self.raw: list[bytes] = list(got.ids)
        self.nccl_version = got.version
        self.attempt = got.attempt

    def __bytes__(self) -> bytes:
        if len(self.raw) != 1:
            raise ValueError(f"there are {len(self.raw)} ids; take them from .raw")
        return self.raw[0]

    def for_cupy(self) -> bytes | tuple[int, ...]:
        """Return the id for cupy's `NcclCommunicator`: bytes, or signed ints before cupy 14."""
        raw = bytes(self)
        version = str(getattr(sys.modules.get("cupy"), "__version__", ""))
        major = version.partition(".")[0]
        if major.isdigit() and int(major) < 14:
            return tuple(b - 256 if b > 127 else b for b in raw)
        return raw

    def __repr__(self) -> str:
        r = self._request
        return (
            f"<{type(self).__name__} {r.group!r} rank {r.rank} of {r.nranks}, "
            f"{len(self.raw)} ids, generation {self._fence}, attempt {self.attempt}>"
        )

    def _ready(self) -> NcclReady:
        r = self._request
        return NcclReady(fence=self._fence, group=r.group, attempt=self.attempt, rank=r.rank)

    def _failure(self, why: BaseException | str) -> NcclFail:
        return failure(self._request, self._fence, self.attempt, why)


class UniqueIds(_Ids[Calls]):
    """The result of `Generation.nccl_unique_id`. Use `bytes(ids)` to get a single id."""

    @classmethod
    def fetch(cls, calls: Calls, request: IdRequest, fence: Fence) -> UniqueIds:
        """Run the steps that get the ids."""
        flow = obtain(request, fence)
        step = next(flow)
        while True:
            result = None
            try:
                if isinstance(step, Ask):
                    result = calls.ask(step.message, step.kind, step.timeout_s, step.slack_s)
                elif isinstance(step, Notify):
                    calls.engine.notify(step.message)
                else:
                    result = step.call()
            except BaseException as error:  # noqa: BLE001 (the flow raises it again)
                step = flow.throw(error)
                continue
            try:
                step = flow.send(result)
            except StopIteration as stop:
                return cls(calls, request, fence, stop.value)

    def ready(self) -> None:
        """Report that this rank has created its communicator. Its next request gets new ids.

        Raises:
            IdFailed, IdTimeout: Another rank has failed, was lost, or is late.
            GenerationEnded: The generation ended first.
        """
        self._calls.ask(self._ready(), Done)

    def fail(self, reason: str) -> None:
        """Report to the other ranks that this one could not create its communicator."""
        self._calls.ask(self._failure(reason), Done)


class AsyncUniqueIds(_Ids[AsyncCalls]):
    """The asyncio version of `UniqueIds`."""

    @classmethod
    async def fetch(cls, calls: AsyncCalls, request: IdRequest, fence: Fence) -> AsyncUniqueIds:
        """Run the steps that get the ids."""
        flow = obtain(request, fence)
        step = next(flow)
        while True:
            result = None
            try:
                if isinstance(step, Ask):
                    result = await calls.ask(step.message, step.kind, step.timeout_s, step.slack_s)
                elif isinstance(step, Notify):
                    calls.engine.notify(step.message)
                else:
                    result = await asyncio.to_thread(step.call)
            except BaseException as error:  # noqa: BLE001 (the flow raises it again)
                step = flow.throw(error)
                continue
            try:
                step = flow.send(result)
            except StopIteration as stop:
                return cls(calls, request, fence, stop.value)

    async def ready(self) -> None:
        """Report that this rank has created its communicator."""
        await self._calls.ask(self._ready(), Done)

    async def fail(self, reason: str) -> None:
        """Report to the other ranks that this one could not create its communicator."""
        await self._calls.ask(self._failure(reason), Done)


class _Comm[CallsT: Calls | AsyncCalls, IdsT: "UniqueIds | AsyncUniqueIds"]:
    """A communicator that is being created."""

    def __init__(self, generation: GenerationState, calls: CallsT, request: IdRequest) -> None:
        self._generation, self._calls, self._request = generation, calls, request
        self._ids: IdsT | None = None
        self._exited: Latch[bool] = Latch()
        self.revoked = RevokedFlag()
        """True once the ids can no longer work. `revoked.reason` explains why."""

    @property
    def unique_ids(self) -> IdsT:
        """The ids, with their attempt and NCCL version."""
        if self._ids is None:
            raise ValueError("the ids are only available inside the `with` block")
        return self._ids

    @property
    def id(self) -> bytes:
        """The id, if there is only one."""
        return bytes(self.unique_ids)

    @property
    def ids(self) -> list[bytes]:
        """All ids, for `ncclCommInitRankScalable`."""
        return self.unique_ids.raw

    def on_revoked(self, callback: Listener) -> None:
        """Call `callback(reason)` once if the ids are revoked. It should abort the communicator.

        That happens if a rank fails, is lost or is late, or if the generation ends before this rank
        is ready. The callback runs on a new thread, or on the asyncio client's event loop.
        """
        arguments.function(callback, "callback")
        self.revoked.when_set(callback)

    def _watch(self, ids: IdsT) -> None:
        self._ids = ids
        key = (self._generation.fence, self._request.group, ids.attempt)
        self._calls.engine.on_revoked(key, self.revoked.set)
        over = self._generation.lifetime.over
        waiting = over.then(lambda: self.revoked.set(self._generation.over.reason))
        self._exited.then(lambda: over.cancel(waiting))

    def __repr__(self) -> str:
        r = self._request
        return f"<{type(self).__name__} {r.group!r} rank {r.rank} of {r.nranks}>"


class NcclComm(_Comm[Calls, UniqueIds]):
    """A context that fetches the ids on entry, and reports success or failure on exit."""

    def __enter__(self) -> Self:
        self._watch(UniqueIds.fetch(self._calls, self._request, self._generation.fence))
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if error is None:
                self.unique_ids.ready()
            else:
                self._calls.engine.notify(self.unique_ids._failure(error))
        finally:
            self._exited.set(True)


class AsyncNcclComm(_Comm[AsyncCalls, AsyncUniqueIds]):
    """The asyncio version of `NcclComm`."""

    def __init__(self, generation: GenerationState, calls: AsyncCalls, request: IdRequest) -> None:
        super().__init__(generation, calls, request)
        self.revoked = RevokedFlag(lambda *call: call_soon(self._loop, call_listener, *call))

    async def __aenter__(self) -> Self:
        self._loop = asyncio.get_running_loop()
        self._watch(await AsyncUniqueIds.fetch(self._calls, self._request, self._generation.fence))
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if error is None:
                await self.unique_ids.ready()
            else:
                self._calls.engine.notify(self.unique_ids._failure(error))
        finally:
            self._exited.set(True)
