"""A model of a training process that calls `Client.from_env()`.

It attaches to its agent's node and generation. It uses barriers, communicators and keys until it is
stopped or fails. If its agent is killed, it lives on for a while.
"""

import hashlib
import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from rdzv.session.events import Event, SessionState, StateChanged
from rdzv_proto import messages as msg
from rdzv_proto.auth import Token
from rdzv_proto.codec import SupportedVersions
from rdzv_proto.errors import ErrorCode
from tests.sim.client import Client
from tests.sim.communicators import Communicators
from tests.sim.workload import Workload

if TYPE_CHECKING:
    from tests.sim.agent import Agent

ORPHAN_S = 8.0
"""After its agent was killed a worker lives on for up to this time."""

CRASH = 0.2
"""The share of workers that crash when their generation ends. A worker often sees a broken
collective before its agent stops it.
"""

FINAL = frozenset((
    ErrorCode.STALE_GENERATION, ErrorCode.UNKNOWN_EPOCH, ErrorCode.UNKNOWN_RUN,
    ErrorCode.CONNECTION_LOST,
))  # fmt: skip
"""The errors that may end a worker's session permanently."""


class Worker:
    """One training process. Its global rank is the group rank of its node."""

    def __init__(
        self, agent: Agent, mine: msg.Joined, token: Token | None, spoken: SupportedVersions
    ) -> None:
        self.agent, self.mine = agent, mine
        self.world, self.run, self.met = agent.world, agent.run, dict[msg.Fence, float]()
        self.label = f"{agent.label}/worker of {mine.fence}"
        self._clock = agent.world.clock
        rng = self.rng = random.Random(f"{self.label} {agent.world.seed}")
        self.alive = True
        hello = msg.HelloWorker(
            run=agent.run, node_id=agent.node_id, fence=mine.fence, rank=mine.group_rank,
            worker_token=mine.worker_token,
            incarnation=hashlib.sha256(self.label.encode()).digest()[:16], lease_ms=agent.lease_ms,
        )  # fmt: skip
        self.client = Client(
            hello, self._clock, rng, agent.world.server, self._event, token=token, spoken=spoken
        )
        self._attaches = agent.world.recorder.attaches(
            self.label, self.run, agent.label, mine, self._clock.now
        )
        self.workload = Workload(self, mine, of="workers")
        self.communicators = Communicators(self, mine)
        self.client.start()

    def runs(self, mine: msg.Joined) -> bool:
        return self.alive and self.mine is mine

    def ask(self, message: msg.AnyRequest, done: Callable[[msg.AnyReply], None]) -> None:
        self.client.ask(message, self.world.watched(self.label, self.run, message, self.mine, done))

    def end(self, *, killed: bool = False) -> None:
        if self.alive:
            self.alive = False
            self.client.end(killed=killed)

    def orphaned(self) -> None:
        self._clock.after(self.rng.uniform(0, ORPHAN_S), self.end)

    def fails(self) -> None:
        """Crash, and let the agent notice."""
        if self.alive:
            self.end(killed=True)
            agent = self.agent
            if agent.runs(self.mine):
                agent.client.when_running(agent.worker_fails)

    def _event(self, event: Event) -> None:
        match event:
            case StateChanged(SessionState.CONNECTED) if not self._attaches.known:
                self.world.recorder.attached(self._attaches, self._clock.now)
            case StateChanged(SessionState.OVER, _):
                if self.alive:
                    self.world.rules.worker_over(self, self.client.session.failure)
                self._clock.after(0, self.fails)
            case msg.View(ended=ended) if ended is not None:
                self.world.rules.worker_saw_end(self, event)
                if self.rng.random() < CRASH:
                    self._clock.after(self.rng.uniform(0, 1), self.fails)
            case msg.NcclRevoked():
                self.communicators.revoked(event)
            case _:
                pass
