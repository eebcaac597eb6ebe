"""The client for asyncio code. Same engine, same thread for heartbeats: a blocked event loop does not
cost the node its lease.

    async with AsyncClient("host:29500", run="llama", min_nodes=2) as client:
        g = await client.join()
        await g.kv.set("epoch", b"3")
        await g.wait_ended()
"""

import asyncio
import time
from collections.abc import Iterable
from types import TracebackType
from typing import Any

from rdzv import arguments, operations
from rdzv.credentials import Credentials
from rdzv.engine.calls import AsyncCalls, _call_soon
from rdzv.engine.engine import Engine
from rdzv.errors import ConnectionLost, RdzvError, RequestTimeout
from rdzv.exits import is_success
from rdzv.generation import Follower, Member, fields_of, participants
from rdzv.kv import AsyncKv
from rdzv.nccl.communicator import AsyncNcclGeneration
from rdzv.operations import Data, LeaveKind, Meeting
from rdzv.options import NodeOptions
from rdzv_proto import messages as msg


class AsyncGeneration(AsyncNcclGeneration):
    """One agreed membership, with its keys and barriers."""

    kv: AsyncKv
    _calls: AsyncCalls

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
        """Wait until all members of this generation have called this; see `Generation.barrier`.

        Cancelling it does not take the arrival back: this member counts as there.
        """
        ask = operations.barrier(
            self.fence, name, "nodes", members=members, payload=payload, vote=vote, count=0,
            round=round, timeout_s=timeout,
        )  # fmt: skip
        return operations.meeting(
            await self._calls.ask(ask, msg.Released, ask.timeout_ms / 1000, operations.SLACK_S)
        )

    async def members(self) -> list[Member]:
        """The participants by group rank, also those that have left. The first use asks the server."""
        if self._members:
            return list(self._members)
        rows: list[Member] = []
        offset, total = 0, 1
        while offset < total:
            ask = msg.Members(run=self.run, offset=offset, fence=self.fence)
            page = await self._calls.ask(ask, msg.MemberPage, operations.OPERATION_S)
            rows += participants(page.members)
            offset, total = offset + max(1, len(page.members)), page.total
        self._members = tuple(rows)
        return rows

    async def wait_ended(self) -> str:
        """Wait until the generation has ended; returns the reason."""
        loop = asyncio.get_running_loop()
        over = asyncio.Event()

        def wake() -> None:
            _call_soon(loop, over.set)

        waiting = self.lifetime.ended.then(wake)
        try:
            await over.wait()
        finally:
            self.lifetime.ended.cancel(waiting)
        return self.ended.reason


class AsyncClient:
    """A node of a run; see `rdzv.blocking.Client` for arguments and errors."""

    def __init__(self, server: str | None = None, *, run: str, **options: Any) -> None:
        self.credentials = Credentials.take(options)
        self.options = NodeOptions(run=run, **options)
        self.generation: AsyncGeneration | None = None
        self._follower = Follower()
        self._engine = Engine.of_node(self.options, server, self.credentials, self._follower.see)
        self._calls = AsyncCalls(self._engine)
        self._engine.stop_with(self._calls)

    async def join(
        self,
        timeout: float | None = None,
        *,
        address: msg.Address | None = None,
    ) -> AsyncGeneration:
        """Wait for a generation with this node in it. Cancelling it withdraws the node."""
        timeout = None if timeout is None else arguments.seconds(timeout)
        ask = self.options.join(self._engine.view.fence, address or msg.Address(), timeout)
        self._engine.session.check(ask)
        self._engine.handout.reports.wait_begins(time.monotonic(), timeout)
        try:
            joined = await self._calls.ask(ask, msg.Joined, timeout, operations.JOIN_SLACK_S)
        except asyncio.CancelledError:
            withdrawal = operations.leave("drained", "cancelled", None)
            self._engine.tell(withdrawal)
            raise
        except RequestTimeout as error:
            self._engine.tell(operations.leave("drained", "its join timed out", None))
            raise operations.join_timeout(error) from None
        except RdzvError as error:
            raise operations.located(error, self._engine.session) from None
        except (Exception, KeyboardInterrupt, SystemExit) as error:  # A signal handler raised.
            self._engine.tell(operations.withdrawal(error))
            raise
        finally:
            self._engine.progress_over()
        fields: dict[str, Any] = fields_of(self.options.run, joined)
        generation = AsyncGeneration(**fields)
        generation.kv = AsyncKv(self._calls, generation.fence)
        generation._calls = self._calls
        self.generation = generation
        self._follower.lifetime = self.generation.lifetime
        self._follower.keep_open = self._calls
        self._engine.tell_view()
        return generation

    @property
    def kv(self) -> AsyncKv:
        """The keys of the run; no join is needed."""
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
        """Wait until `count` clients of the run have called this; see `Client.barrier`."""
        ask = operations.barrier(
            None, name, "count", members=None, payload=payload, vote=vote, count=count, round=None,
            timeout_s=timeout,
        )  # fmt: skip
        return operations.meeting(
            await self._calls.ask(ask, msg.Released, ask.timeout_ms / 1000, operations.SLACK_S)
        )

    async def finished(self) -> None:
        """Say that this node's work in its generation is done."""
        if self.generation is not None:
            ask = msg.Finished(fence=self.generation.fence)
            await self._calls.ask(ask, msg.Done, operations.OPERATION_S)

    async def leave(
        self,
        kind: LeaveKind = "finished",
        detail: str = "",
        *,
        exit_code: int | None = None,
        timeout: float = operations.OPERATION_S,
    ) -> None:
        """Leave the run in an orderly way."""
        await self._calls.ask(
            operations.leave(kind, detail, exit_code), msg.Done, arguments.seconds(timeout)
        )
        self._follower.keep_open = None

    async def close_run(self, detail: str = "") -> None:
        """End the run for everybody."""
        ask = operations.close_run(self.options.run, detail)
        await self._calls.ask(ask, msg.Done, operations.OPERATION_S)

    async def close(self) -> None:
        """Close the connection. Without a `leave` before, the server sees this as a loss."""
        await asyncio.to_thread(self._engine.stop)

    async def __aenter__(self) -> "AsyncClient":
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if is_success(error):
            error = None
        try:
            if self._engine.welcome is None or self._engine.closed:
                pass  # The server never knew this node, or the program has closed the client.
            elif error is None:
                await self.leave("finished")
            elif isinstance(error, asyncio.CancelledError | KeyboardInterrupt | SystemExit):
                await self.leave("drained", type(error).__name__, timeout=operations.SLACK_S)
            else:
                detail = f"{type(error).__name__}: {error}"
                await self.leave("failed", detail, timeout=operations.SLACK_S)
        except (ConnectionLost, RequestTimeout):
            if error is None:
                raise
        finally:
            await self.close()
