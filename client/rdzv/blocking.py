"""The client for ordinary code: calls that block, heartbeats on a thread of their own.

    with Client("host:29500", run="llama", min_nodes=2, max_nodes=4) as client:
        g = client.join(timeout=600)
        g.kv.set("epoch", b"3")
        while not g.ended:
            ...

Leaving the `with` block says *finished*, or *failed* if an exception leaves it.
"""

import time
from collections.abc import Iterable
from types import TracebackType
from typing import Any

from rdzv import arguments, operations
from rdzv.credentials import Credentials
from rdzv.engine.calls import Calls
from rdzv.engine.engine import Engine
from rdzv.engine.tls import ClientAccess
from rdzv.errors import ConnectionLost, RdzvError, RequestTimeout, from_reply
from rdzv.exits import is_success
from rdzv.generation import Follower, Member, fields_of, participants
from rdzv.kv import Kv
from rdzv.nccl.communicator import NcclGeneration
from rdzv.operations import Data, LeaveKind, Meeting
from rdzv.options import NodeOptions
from rdzv.worker import WorkerEnvironment
from rdzv_proto import messages as msg
from rdzv_proto.auth import Grant, Scope
from rdzv_proto.text import visible


class Generation(NcclGeneration):
    """One agreed membership, with its keys and barriers."""

    kv: Kv
    _calls: Calls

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
        """Wait until all members of this generation (or those named) have called this.

        Nodes meet nodes, by group rank; training processes (`Client.from_env()`) meet training
        processes, by rank. Rounds are numbered by the server: call it as often as you like.

        Args:
            name: which barrier; members with different names do not meet.
            members: the ranks that take part; None: all. The same everywhere.
            payload: given to every member with the release.
            vote: the round commits if every member votes yes.
            timeout: seconds, from the arrival of the first member; the first member's counts.
            round: the round that is meant; None: this member's next one.

        Raises:
            BarrierTimeout: naming who did not come, with node, rank and when it was last heard.
            BarrierBroken: a member was lost, or has finished and will not come.
            BarrierMismatch: members disagree on who takes part.
            GenerationEnded: with the reason.
            NotAMember: this one does not take part in that round.
        """
        ask = operations.barrier(
            self.fence, name, self.barrier_kind, members=members, payload=payload, vote=vote,
            count=self.world_size if self.barrier_kind == "workers" else 0, round=round,
            timeout_s=timeout,
        )  # fmt: skip
        return operations.meeting(
            self._calls.ask(ask, msg.Released, ask.timeout_ms / 1000, operations.SLACK_S)
        )

    @property
    def members(self) -> list[Member]:
        """The participants by group rank, also those that have left. The first use asks the server.

        Raises:
            GenerationEnded: a later generation formed before the first use.
            RdzvError: the server cannot be asked.
        """
        if self._members:
            return list(self._members)
        rows: list[Member] = []
        offset, total = 0, 1
        while offset < total:
            ask = msg.Members(run=self.run, offset=offset, fence=self.fence)
            page = self._calls.ask(ask, msg.MemberPage, operations.OPERATION_S)
            rows += participants(page.members)
            offset, total = offset + max(1, len(page.members)), page.total
        self._members = tuple(rows)
        return rows


def _generation(calls: Calls, **fields: Any) -> Generation:
    generation = Generation(**fields)
    generation.kv = Kv(calls, generation.fence)
    generation._calls = calls
    return generation


class Client:
    """A node of a run. It connects when it is first asked for something, and keeps the connection.

    Args:
        server: `host:port`, `host`, `[v6]:port`, or several separated by commas; None takes
            `RDZV_ENDPOINT`, else 127.0.0.1:29500.
        run: run id.
        options: see `NodeOptions`; and `token_file`, `tls_ca`, `tls_cert`, `tls_key`,
            `tls_server_name`, see `Credentials`. What is not given is taken from the environment.

    Raises:
        ValueError: an argument is wrong, or a file that it names; it is named.
    """

    def __init__(self, server: str | None = None, *, run: str, **options: Any) -> None:
        self.credentials = Credentials.take(options)
        self.options = NodeOptions(run=run, **options)
        self.generation: Generation | None = None
        self._follower = Follower()
        self._engine = Engine.of_node(self.options, server, self.credentials, self._follower.see)
        self._calls = Calls(self._engine)
        self._engine.stop_with(self._calls)

    @staticmethod
    def from_env() -> "Worker":
        """In a training process that torchrun started: attach to the agent's generation.

        Raises:
            ValueError: the environment is not that of a worker under rdzv, or it names a wrong file.
            RdzvError: the generation has ended, or the server cannot be reached.
        """
        return Worker(WorkerEnvironment.read())

    def connect(self, timeout: float | None = None) -> None:
        """Wait until the server has welcomed this node. `join` does so by itself.

        Raises:
            ConnectionLost: not within `timeout` seconds, or within `connect_timeout_s`.
            RdzvError: the server refused.
        """
        if not self._engine.wait_connected(None if timeout is None else arguments.seconds(timeout)):
            session = self._engine.session
            raise ConnectionLost(
                f"cannot reach rdzv-server at {session.where} within {timeout:g} s; last error: "
                f"{visible(session.last_error)}"
            )
        failure = self._engine.failure
        if failure is not None:
            raise from_reply(failure)

    def join(
        self, timeout: float | None = None, *, address: msg.Address | None = None
    ) -> Generation:
        """Wait for a generation with this node in it.

        Args:
            timeout: seconds that this call may take, also as a standby or without a server. None leaves
                it to the run's `join_timeout_s` and to `connect_timeout_s`; a standby waits without limit.
            address: what the others are told when this node gets group rank 0.

        Raises:
            JoinTimeout: the text says who or what was missing. The node is in no later generation.
            RunClosed, RunFinished, RunFailed: the run is over.
            PolicyMismatch, DuplicateRank, Fenced, ConnectionLost.
        """
        timeout = None if timeout is None else arguments.seconds(timeout)
        ask = self.options.join(self._engine.view.fence, address or msg.Address(), timeout)
        self._engine.session.check(ask)
        self._engine.handout.reports.wait_begins(time.monotonic(), timeout)
        try:
            joined = self._calls.ask(ask, msg.Joined, timeout, operations.JOIN_SLACK_S)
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
        self.generation = _generation(self._calls, **fields_of(self.options.run, joined))
        self._follower.lifetime = self.generation.lifetime
        self._follower.keep_open = self._calls
        self._engine.tell_view()
        return self.generation

    @property
    def kv(self) -> Kv:
        """The keys of the run: they outlive its generations, until the job has finished. No join is needed."""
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
        """Wait until `count` clients of the run have called this; no join is needed.

        One that is lost while it waits is not counted any more.

        Raises:
            BarrierTimeout: saying who is there.
            BarrierMismatch: clients disagree on the count.
        """
        ask = operations.barrier(
            None, name, "count", members=None, payload=payload, vote=vote, count=count, round=None,
            timeout_s=timeout,
        )  # fmt: skip
        return operations.meeting(
            self._calls.ask(ask, msg.Released, ask.timeout_ms / 1000, operations.SLACK_S)
        )

    def finished(self) -> None:
        """Say that this node's work in its generation is done: its departure will be no loss."""
        if self.generation is not None:
            ask = msg.Finished(fence=self.generation.fence)
            self._calls.ask(ask, msg.Done, operations.OPERATION_S)

    def leave(
        self,
        kind: LeaveKind = "finished",
        detail: str = "",
        *,
        exit_code: int | None = None,
        timeout: float = operations.OPERATION_S,
    ) -> None:
        """Leave the run in an orderly way.

        Args:
            kind: `finished`, `failed` (may stop the others, see `below_min`) or `drained`.
            detail: shown to the others.
            exit_code: of the worker that failed.
            timeout: patience for the server's confirmation.
        """
        self._calls.ask(
            operations.leave(kind, detail, exit_code), msg.Done, arguments.seconds(timeout)
        )
        self._follower.keep_open = None

    def close_run(self, detail: str = "") -> None:
        """End the run for everybody."""
        ask = operations.close_run(self.options.run, detail)
        self._calls.ask(ask, msg.Done, operations.OPERATION_S)

    def close(self) -> None:
        """Close the connection. Without a `leave` before, the server sees this as a loss."""
        self._engine.stop()

    def __enter__(self) -> "Client":
        return self

    def __exit__(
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
                self.leave("finished")
            elif isinstance(error, KeyboardInterrupt | SystemExit):
                self.leave("drained", type(error).__name__, timeout=operations.SLACK_S)
            else:
                self.leave("failed", f"{type(error).__name__}: {error}", timeout=operations.SLACK_S)
        except (ConnectionLost, RequestTimeout):
            if error is None:
                raise
        finally:
            self.close()


class Worker:
    """A training process attached to its agent's generation. It never joins; its end changes
    nothing for the run."""

    def __init__(self, environment: WorkerEnvironment) -> None:
        follower = Follower()
        self._engine = Engine(
            environment.hello(),
            environment.endpoints,
            ClientAccess(Credentials.find(), Grant(Scope.JOIN, environment.run)),
            connect_timeout_s=operations.OPERATION_S,
            reconnect_timeout_s=operations.GET_S,
            on_view=follower.see,
        )
        calls = Calls(self._engine)
        self.generation = _generation(
            calls,
            run=environment.run,
            rank=environment.rank,
            world_size=environment.world_size,
            fence=environment.fence,
            barrier_kind="workers",
        )
        follower.lifetime = self.generation.lifetime
        self._engine.stop_with(calls)
        self.kv = Kv(calls, None)
        """The keys of the run."""
        self._engine.wait_connected(None)
        failure = self._engine.failure
        if failure is not None:
            self._engine.stop()
            raise from_reply(failure)
        self._engine.tell_view()

    def close(self) -> None:
        """Close the connection."""
        self._engine.stop()

    def __enter__(self) -> "Worker":
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()
