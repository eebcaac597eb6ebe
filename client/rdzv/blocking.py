"""The blocking client. Heartbeats run on a background thread.

    with Client("host:29500", run="llama", min_nodes=2, max_nodes=4) as client:
        g = client.join(timeout=600)
        g.kv.set("epoch", b"3")
        while not g.ended:
            ...

At the end of the block the node leaves as `finished`. After an exception it leaves as `failed`,
and after an interrupt as `drained`.
"""

from collections.abc import Iterable
from typing import Any, Self

from rdzv import arguments, operations, worker
from rdzv.base import BaseClient
from rdzv.credentials import Credentials
from rdzv.engine.access import ClientAccess
from rdzv.engine.calls import Calls
from rdzv.engine.engine import Engine
from rdzv.errors import ConnectionLost, GenerationEnded, from_reply
from rdzv.exits import is_success
from rdzv.generation import GenerationState, Member, ViewRouter, fields_of, participants
from rdzv.kv import Kv
from rdzv.nccl.communicator import NcclComm, UniqueIds
from rdzv.nccl.flow import IdRequest
from rdzv.operations import Data, LeaveKind, Meeting
from rdzv.worker import WorkerEnvironment
from rdzv_proto import messages as msg
from rdzv_proto.auth import Grant, Scope


class Generation(GenerationState):
    """One agreed membership, with its keys and barriers."""

    def __init__(self, calls: Calls, **fields: Any) -> None:
        super().__init__(**fields)
        self._calls = calls
        self.kv = Kv(calls, self.fence)
        """The keys of this generation. They are deleted when it ends."""

    def barrier(
        self,
        name: str,
        *,
        members: Iterable[int] | None = None,
        payload: Data | None = None,
        vote: bool | None = None,
        timeout: float = operations.BARRIER_S,
        round: int | None = None,
    ) -> Meeting:
        """Wait until all members of this generation, or the given ones, have arrived.

        Nodes meet nodes, by group rank. Training processes (`Client.from_env()`) meet training
        processes, by rank. A name can be reused, because the server numbers its rounds.

        Args:
            name: Identifies the barrier.
            members: The ranks that take part, by default all. Every caller must pass the same.
            payload: Data that every member receives in the result.
            vote: The round commits if every member votes True.
            timeout: Seconds from the first arrival. The first member's value applies.
            round: The round to enter, by default this member's next one.

        Raises:
            BarrierTimeout: Some members did not arrive. The message names them.
            BarrierBroken: A member was lost or has finished.
            BarrierMismatch: The members disagree about who takes part.
            GenerationEnded: The generation ended first.
            NotAMember: The caller does not take part in this round.
        """
        request = operations.barrier(
            self.fence, name, self.barrier_kind, members=members, payload=payload, vote=vote,
            count=self.world_size if self.barrier_kind == "workers" else 0, round=round,
            timeout_s=timeout,
        )  # fmt: skip
        return _meet(self._calls, request)

    @property
    def members(self) -> list[Member]:
        """The participants by group rank, including those that have left.

        The first access fetches them from the server. It raises GenerationEnded if a later
        generation has already formed.
        """
        if self._members:
            return list(self._members)
        rows: list[Member] = []
        offset, total = 0, 1
        while offset < total:
            request = msg.Members(run=self.run, offset=offset, fence=self.fence)
            page = self._calls.ask(request, msg.MemberPage)
            rows += participants(page.members)
            offset, total = offset + max(1, len(page.members)), page.total
        self._members = tuple(rows)
        return rows

    def nccl_unique_id(self, group: str, **options: Any) -> UniqueIds:
        """Return the unique ids of an NCCL communicator. All of its ranks get the same bytes.

        Call `ready()` on the result once the communicator exists, or `fail(reason)`. Until then,
        this method returns the same ids again. `nccl_comm` makes these calls for you.

        Args:
            group: The name of the communicator within this generation.
            rank, nranks: This process's rank and the size of the communicator. Both are required.
            n_ids: The number of ids, by default 1. "auto" means one per 128 ranks.
            minter: A rank that mints all ids.
            mint: A function that returns a new id. The default calls the NCCL library.
            nccl_library: The path of that library.
            attempt: Counts from 0. The default is the next attempt.
            timeout: Seconds to wait for the ids.
            init_timeout: Seconds until all ranks must be ready. The first caller's value applies.
            allow_comm_id: Continue even if NCCL_COMM_ID is set.

        Raises:
            IdMismatch, NcclVersionMismatch, DuplicateRank: This rank conflicts with the others.
            IdTimeout: The minter did not deliver the ids in time.
            MinterLost, MintFailed, IdFailed: A required rank was lost or has failed.
            UnroutableRoot, AlreadyUsed, DuplicateId: The id cannot be used.
            GenerationEnded: The generation ended first.
        """
        return UniqueIds.fetch(self._calls, IdRequest(group=group, **options), self.fence)

    def nccl_comm(self, group: str, **options: Any) -> NcclComm:
        """Return a context in which to create a communicator. See `nccl_unique_id` for arguments.

        A normal exit reports this rank as ready. An exception reports its failure to all ranks.
        """
        return NcclComm(self, self._calls, IdRequest(group=group, **options))


class Client(BaseClient):
    """A node of a run. It connects on first use and stays connected.

    Args:
        server: `host`, `host:port`, `[v6]:port`, or a comma-separated list of them. The default is
            `RDZV_ENDPOINT`, or else 127.0.0.1:29500.
        run: The run id. All nodes of a job use the same one.
        options: The fields of `NodeOptions` and `Credentials`. Missing credentials are taken from
            the environment.

    Raises:
        ValueError: An argument is invalid, or names a file that cannot be used.
    """

    def __init__(self, server: str | None = None, *, run: str, **options: Any) -> None:
        super().__init__(server, run, options)
        self.generation: Generation | None = None
        self._calls = Calls(self._engine)
        self._engine.stop_with(self._calls)

    @staticmethod
    def from_env() -> Worker:
        """Attach a training process that torchrun started to its agent's generation.

        Raises:
            ValueError: No rdzv agent started this process, or a file cannot be used.
            RdzvError: The generation has ended, or the server cannot be reached.
        """
        return Worker(WorkerEnvironment.read())

    def connect(self, timeout: float | None = None) -> None:
        """Wait until the server has admitted this node. Other calls connect automatically.

        Raises:
            ConnectionLost: `timeout` or `connect_timeout_s` has expired.
            RdzvError: The server refused the node.
        """
        if not self._engine.wait_connected(None if timeout is None else arguments.seconds(timeout)):
            raise ConnectionLost(
                f"cannot reach rdzv-server at {self._engine.where} within {timeout:g} s; "
                f"last error: {self._engine.last_error}"
            )
        failure = self._engine.failure
        if failure is not None:
            raise from_reply(failure)

    def join(
        self, timeout: float | None = None, *, address: msg.Address | None = None
    ) -> Generation:
        """Wait for a generation that includes this node.

        Args:
            timeout: The limit for this call in seconds, even as a standby or without a server. By
                default the run's `join_timeout_s` and `connect_timeout_s` apply, and a standby
                waits indefinitely.
            address: Sent to the other nodes as `master` if this node gets group rank 0.

        Raises:
            JoinTimeout: The message names what was missing. The join is withdrawn.
            RunClosed, RunFinished, RunFailed: The run is over.
            PolicyMismatch, DuplicateRank, Fenced: This node conflicts with another one.
            ConnectionLost: The server was unreachable for too long.
        """
        timeout = None if timeout is None else arguments.seconds(timeout)
        return self._enter(self._ask_to_join(self._join_request(timeout, address), timeout))

    def _ask_to_join(self, request: msg.Join, timeout_s: float | None) -> msg.Joined:
        with self._joining(request, timeout_s):
            return self._calls.ask(request, msg.Joined, timeout_s, operations.JOIN_SLACK_S)

    def _enter(self, joined: msg.Joined) -> Generation:
        self.generation = Generation(self._calls, **fields_of(self.options.run, joined))
        self._track(self.generation, self._calls)
        return self.generation

    @property
    def kv(self) -> Kv:
        """The keys of the run. They last until the job finishes, and need no join."""
        return Kv(self._calls, None)

    def barrier(
        self,
        name: str,
        count: int,
        *,
        payload: Data | None = None,
        vote: bool | None = None,
        timeout: float = operations.BARRIER_S,
    ) -> Meeting:
        """Wait until `count` clients of the run have arrived. They do not have to join.

        A client that is lost while it waits no longer counts. For the other arguments, see
        `Generation.barrier`.

        Raises:
            BarrierTimeout: Too few clients arrived. The message names those that did.
            BarrierMismatch: The clients disagree about the count.
        """
        request = operations.barrier(
            None, name, "count", count=count, payload=payload, vote=vote, timeout_s=timeout
        )
        return _meet(self._calls, request)

    def finished(self) -> None:
        """Report that this node's work is done, so that its exit does not count as a loss."""
        if self.generation is not None:
            request = msg.Finished(fence=self.generation.fence)
            self._calls.ask(request, msg.Done)

    def leave(
        self,
        kind: LeaveKind = "finished",
        detail: str = "",
        *,
        exit_code: int | None = None,
        timeout: float = operations.OPERATION_S,
    ) -> None:
        """Leave the run.

        Args:
            kind: `finished`, `drained` or `failed`. A failure may stop the run (see `below_min`).
            detail: An explanation for the other nodes.
            exit_code: The exit code of the worker that failed.
            timeout: Seconds to wait for the server's confirmation.
        """
        self._leave(operations.leave(kind, detail, exit_code), arguments.seconds(timeout))

    def _leave(self, request: msg.Leave, timeout_s: float) -> None:
        self._calls.ask(request, msg.Done, timeout_s)
        self._untrack()

    def close_run(self, detail: str = "") -> None:
        """End the run for all nodes. They see `detail` in their error."""
        request = operations.close_run(self.options.run, detail)
        self._calls.ask(request, msg.Done)

    def close(self) -> None:
        """Close the connection. A node that has not called `leave` counts as lost."""
        self._engine.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, trace: object) -> None:
        try:
            with self._leaving(error) as departure:
                if departure:
                    kind, detail, timeout = departure
                    self.leave(kind, detail, timeout=timeout)
        finally:
            self.close()


class Worker:
    """A training process in its agent's generation. Closing it does not affect the run.

    Outside elastic(), a `with` block that has seen `ended` set raises GenerationEnded at its end.
    """

    def __init__(self, environment: WorkerEnvironment) -> None:
        router = ViewRouter()
        self._engine = Engine(
            environment.hello(),
            environment.endpoints,
            ClientAccess(Credentials.find(), Grant(Scope.JOIN, environment.run)),
            connect_timeout_s=max(operations.OPERATION_S, environment.reconnect_timeout_s),
            reconnect_timeout_s=environment.reconnect_timeout_s,
            on_view=router.apply,
        )
        calls = Calls(self._engine)
        self.generation = Generation(
            calls,
            run=environment.run,
            rank=environment.rank,
            world_size=environment.world_size,
            fence=environment.fence,
            barrier_kind="workers",
        )
        router.lifetime = self.generation.lifetime
        self._engine.stop_with(calls)
        self.kv = Kv(calls, None)
        """The keys of the run."""
        self._engine.wait_connected(None)
        failure = self._engine.failure
        if failure is not None:
            self._engine.stop()
            raise from_reply(failure)
        self._engine.replay_view()

    def close(self) -> None:
        """Close the connection."""
        self._engine.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, trace: object) -> None:
        g = self.generation
        cut_short = g.lifetime.was_noticed or g.over.kind == "disconnected"
        # An elastic worker goes on in the next world, and its agent checks that it completes.
        cut_short &= not (g.over.kind == "finished" or self._engine.closed or worker.is_elastic)
        self.close()
        if cut_short and (error is None or is_success(error)):
            raise GenerationEnded(
                f"this worker has stopped because generation {g.fence} ended: {g.over.reason}",
                "It fails, because torchrun would take exit code 0 for a finished job.",
            )


def _meet(calls: Calls, request: msg.Barrier) -> Meeting:
    reply = calls.ask(request, msg.Released, request.timeout_ms / 1000, operations.SLACK_S)
    return operations.meeting(reply)
