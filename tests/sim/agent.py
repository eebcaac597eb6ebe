"""A model of a torchrun agent around the real client session.

It joins, exchanges ranks through the keys of its generation, and polls the waiting count while its
workers run. It rejoins when nodes wait or a worker fails. At the end it passes the exit barrier and
leaves.
"""

import enum
import hashlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from rdzv.session.events import Event, SessionState, StateChanged
from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import Token
from rdzv_proto.codec import SupportedVersions
from rdzv_proto.errors import ErrorCode
from tests.sim.client import Client
from tests.sim.communicators import Communicators
from tests.sim.worker import Worker
from tests.sim.workload import Workload

if TYPE_CHECKING:
    from tests.sim.world import World

POLL_S = 0.1
LEASE_S = 3.0
JOIN_S = 10.0
STOP_S = 0.5
"""Workers stop within this time."""


class Stage(enum.Enum):
    JOINING = "joining"
    EXCHANGE = "exchange"
    RUNNING = "running"
    STOPPING = "stopping"
    SAVING = "saving"
    EXIT = "exit"
    GONE = "gone"


class Agent:
    """One simulated agent process.

    Pass the `node_id` of an earlier process to replace that process. `Client` explains `late_s`.
    """

    def __init__(
        self,
        world: World,
        name: str,
        run: str,
        policy: msg.Policy,
        *,
        node_id: str = "",
        process: int = 0,
        restarts: int = 0,
        token: Token | None = None,
        late_s: tuple[float, float] | None = None,
        spoken: SupportedVersions | None = None,
    ) -> None:
        self.world, self.name, self.run, self.policy = world, name, run, policy
        self.node_id = node_id or world.padded(f"{name}-{process}", limits.NAME_CHARS_MAX)
        self.process, self.restarts = process, restarts
        self._clock, self.rng, self._trace = world.clock, world.rng, world.trace
        self._token, self.lease_ms = token, round(LEASE_S * 1000)
        self.workloads: list[Workload] = []
        self.communicators: list[Communicators] = []
        self.worker: Worker | None = None
        """The training process, in runs whose workers have their own sessions."""
        self.stage = Stage.JOINING
        self.outcome = ""
        self.refusal: int | None = None
        """The error code if its join was refused."""
        self.leaving = False
        """It has sent a leave. The server may refuse a join that crosses it."""
        self.joined: msg.Joined | None = None
        self.asked_at = 0.0
        """When it sent its latest join."""
        self.saves_until = 0.0
        """When its workers have written their last checkpoint, after a stop signal."""
        self.met: dict[msg.Fence, float] = {}
        """When it first passed the barrier of all members, by generation."""
        self.incarnation = hashlib.sha256(f"{self.node_id}/{process}".encode()).digest()[:16]
        hello = msg.HelloNode(
            run=run,
            node_id=self.node_id,
            name=name,
            incarnation=self.incarnation,
            lease_ms=self.lease_ms,
            domain=world.domain_of(name),
        )
        self.client = Client(
            hello, world.clock, world.rng, world.server, self._event, token=token, spoken=spoken
        )
        self.client.late_s = late_s
        self._join()
        self.client.start()
        self._poll()

    @property
    def alive(self) -> bool:
        return self.stage is not Stage.GONE

    @property
    def label(self) -> str:
        """A name that is unique among all processes of the history."""
        return f"{self.node_id}/{self.process}"

    def runs(self, mine: msg.Joined) -> bool:
        """True while its workers run in that generation."""
        return self.stage is Stage.RUNNING and self.joined is mine

    # Faults

    def heal(self) -> None:
        self.client.heal()
        if self.worker is not None:
            self.worker.client.heal()

    def kill(self) -> None:
        """SIGKILL: the kernel closes the socket."""
        self._gone("killed")

    def vanish(self) -> None:
        """The host loses power, so the socket is never closed."""
        self.client.cut_forever("both ways")
        self._gone("killed")

    def worker_fails(self) -> None:
        if self.stage is not Stage.RUNNING:
            return
        if self.restarts > 0:
            self.restarts -= 1
            self._stop_workers()
        else:
            self._leave(
                msg.Leave(kind="failed", detail=self.world.padded(""), exit_code=7), "worker failed"
            )

    def worker_finishes(self) -> None:
        """All workers exit with 0. The agent reports that and enters the exit barrier."""
        if self.stage is not Stage.RUNNING or self.joined is None:
            return
        self.stage = Stage.EXIT
        self._end_worker()
        fence, world = self.joined.fence, self.joined.world_size
        self.ask(msg.Finished(fence=fence), lambda _: None)
        self.ask(msg.KvAdd(fence=fence, key="exit", delta=1), lambda r: self._arrived(r, world))

    def terminate(self) -> None:
        """SIGTERM while its workers run."""
        if self.stage is Stage.RUNNING:
            self._leave(msg.Leave(kind="drained", detail=self.world.padded("")), "drained")

    # The agent's life cycle

    def ask(self, message: msg.AnyRequest, done: Callable[[msg.AnyReply], None]) -> None:
        on_reply = self.world.watched(self.label, self.run, message, self.joined, done)
        self.client.ask(message, on_reply)

    def _join(self) -> None:
        self.stage, self.asked_at = Stage.JOINING, self._clock.now
        ask = msg.Join(policy=self.policy, last=self.client.session.cache.view.fence)
        self.ask(ask, self._join_answered)

    def _join_answered(self, reply: msg.AnyReply) -> None:
        if isinstance(reply, msg.Joined):
            self._trace(f"{self.node_id} joined {reply.fence} as {reply.group_rank}")
            self.world.rules.assigned(self, reply)
            self.joined = reply
            self.stage = Stage.EXCHANGE
            self._exchange(reply)
        else:
            assert isinstance(reply, msg.Error), reply
            self._trace(f"{self.node_id} refused: {reply.message}")
            self.world.rules.join_refused(self, reply)
            self.refusal = reply.code
            self._gone(ErrorCode(reply.code).name)

    def _exchange(self, mine: msg.Joined) -> None:
        fence, rank = mine.fence, mine.group_rank
        self.ask(msg.KvSet(fence=fence, key=f"role/{rank}", value=b"r"), lambda _: None)
        if rank == 0:
            keys = [f"role/{i}" for i in range(mine.world_size)]
            self.ask(
                msg.KvMultiGet(fence=fence, keys=keys, timeout_ms=60_000),
                lambda _: self._assign(mine),
            )
        self.ask(
            msg.KvGet(fence=fence, key=f"rank/{rank}", timeout_ms=60_000),
            lambda reply: self._start_workers(mine, reply),
        )

    def _assign(self, mine: msg.Joined) -> None:
        keys = [f"rank/{i}" for i in range(mine.world_size)]
        values = [b"%d" % i for i in range(mine.world_size)]
        self.ask(msg.KvMultiSet(fence=mine.fence, keys=keys, values=values), lambda _: None)

    def _start_workers(self, mine: msg.Joined, reply: msg.AnyReply) -> None:
        # Workers start even if the generation has ended. The next poll stops them.
        if self.joined is mine and self.stage is Stage.EXCHANGE:
            self.stage = Stage.RUNNING
            self.workloads.append(Workload(self, mine))
            if not self.world.has_workers(self.run):
                self.communicators.append(Communicators(self, mine))
            else:
                self.worker = Worker(
                    self, mine, self._token, self.world.worker_versions(self.process, mine)
                )

    def _poll(self) -> None:
        if not self.alive:
            return
        waiting = self.client.session.cache.view.waiting
        if waiting and not self.client.frozen and self.stage is Stage.RUNNING:
            self._stop_workers()
        self._clock.after(POLL_S, self._poll)

    def _stop_workers(self) -> None:
        self.stage = Stage.STOPPING
        self._clock.after(
            self.rng.uniform(0, STOP_S), lambda: self.client.when_running(self._stopped)
        )

    def _stopped(self) -> None:
        if self.stage is Stage.STOPPING:
            self._end_worker()
            self._join()

    def _arrived(self, reply: msg.AnyReply, world: int) -> None:
        if not isinstance(reply, msg.KvNumber) or self.joined is None:
            self._exit_over()
            return
        fence = self.joined.fence
        if reply.value == world:
            self.ask(msg.KvSet(fence=fence, key="last", value=b"1"), lambda _: None)
        ask = msg.KvWait(fence=fence, keys=["last"], timeout_ms=300_000)
        self.ask(ask, lambda _: self._exit_over())

    def _exit_over(self) -> None:
        self._leave(msg.Leave(kind="finished"), "finished")

    def _leave(self, ask: msg.Leave, outcome: str) -> None:
        self.leaving = True
        self._end_worker()
        self.ask(ask, lambda _: self._gone(outcome))

    def _end_worker(self) -> None:
        if self.worker is not None:
            self.worker.end()

    def _gone(self, outcome: str) -> None:
        if self.alive:
            self.stage, self.outcome = Stage.GONE, outcome
            self._trace(f"{self.node_id} gone: {outcome}")
            self.client.end(killed=outcome == "killed")
            if self.worker is not None:
                self.worker.orphaned()

    def _event(self, event: Event) -> None:
        match event:
            case StateChanged(SessionState.OVER, reason):
                if self.alive:
                    self.world.rules.over(self, self.client.session.failure)
                self._gone(f"over: {reason}")
            case msg.View():
                self.world.rules.viewed(self, event)
                if event.ended is not None:
                    self._trace(f"{self.node_id} told {event.fence} ended: {event.ended.kind}")
            case msg.Progress(standby=True):
                self.world.rules.stands_by(self)
            case msg.NcclRevoked():
                for one in self.communicators:
                    one.revoked(event)
            case _:
                pass
