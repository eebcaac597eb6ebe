"""The asyncio client.

    async with AsyncClient("host:29500", run="llama", min_nodes=2) as client:
        g = await client.join()
        await g.kv.set("epoch", b"3")
        await g.wait_ended()

Heartbeats run on a background thread, so a blocked event loop does not lose the lease.
"""

import asyncio
from collections.abc import Iterable
from typing import Any, Self

from rdzv import arguments, operations
from rdzv.base import BaseClient
from rdzv.engine.calls import AsyncCalls, call_soon
from rdzv.generation import GenerationState, Member, fields_of, participants
from rdzv.kv import AsyncKv
from rdzv.nccl.communicator import AsyncNcclComm, AsyncUniqueIds
from rdzv.nccl.flow import IdRequest
from rdzv.operations import Data, LeaveKind, Meeting
from rdzv_proto import messages as msg


class AsyncGeneration(GenerationState):
    """One agreed membership, with its keys and barriers."""

    def __init__(self, calls: AsyncCalls, **fields: Any) -> None:
        super().__init__(**fields)
        self._calls = calls
        self.kv = AsyncKv(calls, self.fence)
        """The keys of this generation. They are deleted when it ends."""

    async def barrier(
        self,
        name: str,
        *,
        members: Iterable[int] | None = None,
        payload: Data | None = None,
        vote: bool | None = None,
        timeout: float = operations.BARRIER_S,
        round: int | None = None,
    ) -> Meeting:
        """Wait until all members of this generation have arrived. See `Generation.barrier`.

        Cancelling the call does not undo the arrival.
        """
        request = operations.barrier(
            self.fence, name, "nodes", members=members, payload=payload, vote=vote, count=0,
            round=round, timeout_s=timeout,
        )  # fmt: skip
        return await _meet(self._calls, request)

    async def members(self) -> list[Member]:
        """Return the participants by group rank. See `Generation.members`."""
        if self._members:
            return list(self._members)
        rows: list[Member] = []
        offset, total = 0, 1
        while offset < total:
            request = msg.Members(run=self.run, offset=offset, fence=self.fence)
            page = await self._calls.ask(request, msg.MemberPage)
            rows += participants(page.members)
            offset, total = offset + max(1, len(page.members)), page.total
        self._members = tuple(rows)
        return rows

    async def wait_ended(self) -> str:
        """Wait until the generation has ended, and return the reason."""
        loop = asyncio.get_running_loop()
        over = asyncio.Event()
        waiting = self.lifetime.ended.then(lambda: call_soon(loop, over.set))
        try:
            await over.wait()
        finally:
            self.lifetime.ended.cancel(waiting)
        return self.ended.reason

    async def nccl_unique_id(self, group: str, **options: Any) -> AsyncUniqueIds:
        """Like `Generation.nccl_unique_id`. Minting runs on another thread."""
        return await AsyncUniqueIds.fetch(
            self._calls, IdRequest(group=group, **options), self.fence
        )

    def nccl_comm(self, group: str, **options: Any) -> AsyncNcclComm:
        """Like `Generation.nccl_comm`, for `async with`."""
        return AsyncNcclComm(self, self._calls, IdRequest(group=group, **options))


class AsyncClient(BaseClient):
    """A node of a run. It takes the same arguments and raises the same errors as `Client`."""

    def __init__(self, server: str | None = None, *, run: str, **options: Any) -> None:
        super().__init__(server, run, options)
        self.generation: AsyncGeneration | None = None
        self._calls = AsyncCalls(self._engine)
        self._engine.stop_with(self._calls)

    async def join(
        self,
        timeout: float | None = None,
        *,
        address: msg.Address | None = None,
    ) -> AsyncGeneration:
        """Wait for a generation that includes this node. Cancelling withdraws the join."""
        timeout = None if timeout is None else arguments.seconds(timeout)
        request = self._join_request(timeout, address)
        with self._joining(request, timeout):
            joined = await self._calls.ask(request, msg.Joined, timeout, operations.JOIN_SLACK_S)
        self.generation = AsyncGeneration(self._calls, **fields_of(self.options.run, joined))
        self._track(self.generation, self._calls)
        return self.generation

    @property
    def kv(self) -> AsyncKv:
        """The keys of the run. They can be used without joining."""
        return AsyncKv(self._calls, None)

    async def barrier(
        self,
        name: str,
        count: int,
        *,
        payload: Data | None = None,
        vote: bool | None = None,
        timeout: float = operations.BARRIER_S,
    ) -> Meeting:
        """Wait until `count` clients of the run have arrived. See `Client.barrier`."""
        request = operations.barrier(
            None, name, "count", count=count, payload=payload, vote=vote, timeout_s=timeout
        )
        return await _meet(self._calls, request)

    async def finished(self) -> None:
        """Report that this node's work is done, so that its exit does not count as a loss."""
        if self.generation is not None:
            request = msg.Finished(fence=self.generation.fence)
            await self._calls.ask(request, msg.Done)

    async def leave(
        self,
        kind: LeaveKind = "finished",
        detail: str = "",
        *,
        exit_code: int | None = None,
        timeout: float = operations.OPERATION_S,
    ) -> None:
        """Leave the run. See `Client.leave`."""
        request = operations.leave(kind, detail, exit_code)
        await self._calls.ask(request, msg.Done, arguments.seconds(timeout))
        self._untrack()

    async def close_run(self, detail: str = "") -> None:
        """End the run for all nodes. They see `detail` in their error."""
        request = operations.close_run(self.options.run, detail)
        await self._calls.ask(request, msg.Done)

    async def close(self) -> None:
        """Close the connection. A node that has not called `leave` counts as lost."""
        try:
            await asyncio.to_thread(self._engine.stop)
        except RuntimeError:  # Python gives no threads to a loop that outlives the main thread.
            self._engine.stop()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _: object, error: BaseException | None, trace: object) -> None:
        try:
            with self._leaving(error) as departure:
                if departure:
                    kind, detail, timeout = departure
                    await self.leave(kind, detail, timeout=timeout)
        finally:
            await self.close()


async def _meet(calls: AsyncCalls, request: msg.Barrier) -> Meeting:
    reply = await calls.ask(request, msg.Released, request.timeout_ms / 1000, operations.SLACK_S)
    return operations.meeting(reply)
