"""One simulated history: a server, a few runs, and faults drawn from a seed.

The same seed always gives the same history. `tests.invariants` checks the server after every step.
`rules`, `workload` and `communicators` check each reply as it arrives. Then the faults are healed,
and the runs must settle within a bounded time. Finally the history checker (`check`) judges all
recorded operations.
"""

import enum
import functools
import hashlib
import math
import random
from collections.abc import Callable

from rdzv_proto import limits
from rdzv_proto.auth import EVERYTHING, SECRET_BYTES, Grant, Scope, Token
from rdzv_proto.codec import SupportedVersions
from rdzv_proto.messages import AnyReply, AnyRequest, Error, Joined, Policy
from rdzv_server.core import coordinator
from rdzv_server.core.settings import Settings
from tests import nextversion
from tests.extremes import CHARACTERS
from tests.sim import faults
from tests.sim.agent import JOIN_S, LEASE_S, Agent, Stage
from tests.sim.check.judge import judge
from tests.sim.check.verdict import Verdict
from tests.sim.communicators import IdRules
from tests.sim.disk import Disk
from tests.sim.elastic_agent import ElasticAgent
from tests.sim.history import Recorder
from tests.sim.liveness import HealedQuorum, check_progress
from tests.sim.net import Clock
from tests.sim.rules import Rules
from tests.sim.server import SimServer
from tests.sim.signalled_agent import SHUTDOWN_S, SignalledAgent
from tests.sim.workload import BarrierRules

CHAOS_S = 40.0
CALM_S = LEASE_S + 12.0
"""Enough for a lease, a last call, a scale-up announcement and the slowest worker stop."""

AFTERMATH_S = 5.0
"""A fault has started all its new processes within this time."""

LAST_CALLS_S = (0, 1, 2)

FAULTS_PER_S = 0.7

DUE_PER_STEP = (1, 3, coordinator.DUE_PER_STEP)
"""How many deadlines one step handles. These small worlds never reach the product's own limit."""

ANSWERS_PER_STEP = (1, *[Settings().answers_per_step] * 3)
"""In a quarter of the histories, even the smallest world is answered in portions."""

WORKERS = 0.2
"""The share of runs whose workers have their own sessions."""

TRIED_MAX = 200_000
"""The checker gives up on a key after this many configurations, about ten seconds. A time limit
would make the outcome of a seed depend on the machine.
"""

CRASH_LOOP_SEEDS = range(13, 1 << 62, 20)
"""In one history of twenty, a node of the first run dies whenever it gets a rank."""

MIXED = 0.3
"""The share of histories that mix two protocol versions."""


class Mode(enum.Enum):
    """Selects the faults of the server, and how the history ends."""

    STEADY = "steady"
    """The server stalls but never crashes."""
    CRASHES = "crashes"
    """It crashes and forgets everything."""
    DURABLE = "durable"
    """It crashes, and resumes from what it stored."""
    LIVENESS = "liveness"
    """It crashes, with or without a disk. Only a part of each run is healed."""
    LONG = "long"
    """Like DURABLE, with names and texts of the maximum length."""
    OPERATED = "operated"
    """Like DURABLE, with domains and segments, and with an operator who drains nodes."""
    ELASTIC = "elastic"
    """Like DURABLE, with workers that warm up first and outlive their generation."""
    SIGNALLED = "signalled"
    """Like DURABLE, with jobs that are preempted or cancelled, and save before they leave."""


AGENTS = {Mode.ELASTIC: ElasticAgent, Mode.SIGNALLED: SignalledAgent}


class World:
    """The server, the agents and the checks of one history."""

    def __init__(self, seed: int, mode: Mode = Mode.STEADY) -> None:
        self.seed, self.mode = seed, mode
        self.rng = random.Random(seed)
        self.clock = Clock()
        self.lines: list[str] = []
        """The trace."""
        self.faults = 0
        self.processes = 0
        self.quorums: list[HealedQuorum] = []
        durable = mode in (Mode.DURABLE, Mode.LONG, Mode.OPERATED, *AGENTS) or (
            mode is Mode.LIVENESS and seed % 2 == 1
        )
        self._kinds = list(faults.ALWAYS)
        if mode is not Mode.STEADY:
            self._kinds += [faults.crash, faults.wall_jump]
        if durable:
            self._kinds.append(faults.disk_full)
        if mode is Mode.OPERATED:
            self._kinds += faults.OF_OPERATORS
        self._save_s = SHUTDOWN_S if mode is Mode.SIGNALLED else 0.0
        if mode is Mode.SIGNALLED:
            self._kinds += faults.OF_SCHEDULERS
        guarded = self.rng.random() < 0.25
        self.master = Token(EVERYTHING, self.rng.randbytes(SECRET_BYTES)) if guarded else None
        """The master token, if the server requires authentication."""
        self._with_workers: set[str] = set()
        self._mixed = random.Random(f"versions {seed}").random() < MIXED
        self.agents: list[Agent] = []
        self.verdict: Verdict | None = None
        self.rules = Rules(self)
        self.server = SimServer(
            self.clock, self.trace, self.rules.lost, self.rng,
            disk=Disk(random.Random(f"disk {seed}")) if durable else None,
            tokens=() if self.master is None else (self.master,),
            settings=Settings(
                run_keep_s=self.rng.choice((1.0, 5.0, 600.0)),
                answers_per_step=random.Random(f"answers {seed}").choice(ANSWERS_PER_STEP),
            ),
            spoken=lambda start: self._spoken(f"start {start}"),
            due_per_step=random.Random(f"due {seed}").choice(DUE_PER_STEP),
        )  # fmt: skip
        self.recorder = Recorder(
            self.server.epochs, self.server.lives, self.server.first_epoch.__getitem__
        )
        self.barrier_rules = BarrierRules()
        self.id_rules = IdRules()
        self._faults_left = True
        self.calm = False
        """The faults are over."""
        self.policies: dict[str, Policy] = {}
        for run in range(self.rng.choice((1, 1, 2, 3))):
            self._open_run(self.padded(f"run{run}", limits.NAME_CHARS_MAX))

    def play(self) -> None:
        """Inject faults, heal them and check the result. A broken rule raises `AssertionError`."""
        self._plan_fault()
        self._plan_outside_faults()
        if self.seed in CRASH_LOOP_SEEDS:
            self.clock.after(3.0, self._crash_loop)
        if self.mode is Mode.LIVENESS:
            self.clock.run_until(CHAOS_S - AFTERMATH_S)
            self._faults_left = False
            self.clock.run_until(CHAOS_S)
            self.calm = True
            self.server.heal()
            for run in self.policies:
                self.quorums.append(HealedQuorum(self, run))
            check_progress(self)
        else:
            self.clock.run_until(CHAOS_S)
            self._faults_left, self.calm = False, True
            self._heal()
            self.clock.run_until(CHAOS_S + self._save_s + CALM_S)
            self.rules.at_rest()
        self.verdict = judge(self.recorder.history(), math.inf, TRIED_MAX)
        assert not self.verdict.violations, self.verdict.violations[0]

    def trace(self, line: str) -> None:
        self.lines.append(f"{self.clock.now:.6f} {line}")

    @property
    def hash(self) -> str:
        return hashlib.sha256("".join(self.lines).encode()).hexdigest()

    def watched(
        self,
        label: str,
        run: str,
        message: AnyRequest,
        mine: Joined | None,
        done: Callable[[AnyReply], None],
    ) -> Callable[[AnyReply], None]:
        """Record a request, and wrap `done` so that the reply is checked and recorded too."""
        begun = self.recorder.asked(label, run, message, self.clock.now, mine)

        def answered(reply: AnyReply) -> None:
            if isinstance(reply, Error):
                self.rules.check_error(label, message, reply)
            self.recorder.answered(begun, reply, self.clock.now)
            done(reply)

        return answered

    def padded(self, text: str, length: int = limits.TEXT_CHARS_MAX) -> str:
        """In LONG mode, pad the text at its front with characters of one to four bytes."""
        if self.mode is not Mode.LONG:
            return text
        return (CHARACTERS[self.seed % len(CHARACTERS)] * length + text)[-length:]

    def of_run(self, run: str) -> list[Agent]:
        """Return the living agents of a run."""
        return [agent for agent in self.agents if agent.run == run and agent.alive]

    def token_of(self, run: str) -> Token:
        assert self.master is not None, "this server asks for no token"
        return self.master.derive(Grant(Scope.JOIN, run))

    def start(self, run: str, name: str, policy: Policy, node_id: str = "") -> Agent:
        """Start a new process of a node."""
        self.processes += 1
        name = self.padded(name, limits.NAME_CHARS_MAX)
        token = None
        if self.master is not None:
            token = self.master if self.rng.random() < 0.2 else self.token_of(run)
        rng = self.rng
        late_s = faults.late_times(rng) if rng.random() < faults.LATE else None
        agent = AGENTS.get(self.mode, Agent)(
            self, name, run, policy, node_id=node_id, process=self.processes,
            restarts=self.rng.randint(0, 2), token=token, late_s=late_s,
            spoken=self._spoken(f"process {self.processes}"),
        )  # fmt: skip
        self.agents.append(agent)
        return agent

    def domain_of(self, name: str) -> str:
        if self.mode is not Mode.OPERATED:
            return ""
        return random.Random(f"domain of {name} {self.seed}").choice(("", "a", "a", "b", "b"))

    def has_workers(self, run: str) -> bool:
        return run in self._with_workers

    def worker_versions(self, process: int, mine: Joined) -> SupportedVersions:
        """A training image may have a different release than its agent."""
        return self._spoken(f"worker of {process} in {mine.fence}")

    def _open_run(self, run: str) -> None:
        rng = self.rng
        if random.Random(f"workers of {run} {self.seed}").random() < WORKERS:
            self._with_workers.add(run)
            self._kinds += faults.OF_WORKERS
        low = rng.randint(1, 4)
        unit = rng.randint(1, 2) if self.mode is Mode.OPERATED else 1
        high = low + rng.randint(0, 3) + 3 * (unit - 1)
        policy = self.policies[run] = Policy(
            min_nodes=low,
            max_nodes=high,
            node_unit=unit,
            join_timeout_ms=round((JOIN_S + self._save_s) * 1000),
            last_call_timeout_ms=1000 * rng.choice(LAST_CALLS_S),
            below_min=rng.choice(("stop", "wait")),
            worker_store=rng.choice(("rank0", "server")),
        )
        for i in range(high + rng.randint(-1, 1)):
            self.clock.after(rng.uniform(0, 3), self.starter(run, f"{run}-node{i}", policy))

    def _spoken(self, whose: str) -> SupportedVersions:
        """Draw the protocol versions of a server or client process.

        In mixed histories half of them run the next release, which gives upgrades and rollbacks.
        """
        later = self._mixed and random.Random(f"{whose} of {self.seed}").random() < 0.5
        return nextversion.BOTH if later else nextversion.ONLY_1

    def starter(self, run: str, name: str, policy: Policy, node_id: str = "") -> Callable[[], None]:

        def begin() -> None:
            self.start(run, name, policy, node_id)

        return begin

    # Faults

    def _plan_outside_faults(self) -> None:
        """These faults have their own random stream, so they do not shift the other draws."""
        rng = random.Random(f"outside {self.seed}")
        for _ in range(rng.choice((0, 0, 1, 3))):
            kind, seconds = rng.choice(faults.OUTSIDE), rng.uniform(0.2, 2 * LEASE_S)
            at = rng.uniform(0, CHAOS_S - AFTERMATH_S - seconds)
            self.clock.at(at, functools.partial(self._outside_fault, kind, seconds))

    def _outside_fault(self, kind: Callable[[World, float], None], seconds: float) -> None:
        self.trace(f"fault {kind.__name__} server")
        self.faults += 1
        kind(self, seconds)

    def _plan_fault(self) -> None:
        if self._faults_left:
            self.clock.after(self.rng.expovariate(FAULTS_PER_S), self._fault)

    def _fault(self) -> None:
        if not self._faults_left:
            return
        alive = [agent for agent in self.agents if agent.alive]
        if alive:
            victim = self.rng.choice(alive)
            kind = self.rng.choice(self._kinds)
            self.trace(f"fault {kind.__name__} {victim.node_id}")
            self.faults += 1
            kind(self, victim)
        self._plan_fault()

    def _crash_loop(self) -> None:
        """Kill the first run's newest process, and restart it with the same id or a new one."""
        if not self._faults_left:
            return
        for agent in self.of_run("run0")[-1:]:
            if agent.stage is Stage.RUNNING:
                self.trace(f"fault crash_loop {agent.node_id}")
                agent.kill()
                node_id = self.rng.choice((agent.node_id, ""))
                again = self.starter(agent.run, agent.name, agent.policy, node_id)
                self.clock.after(self.rng.uniform(0, 1.9), again)
        self.clock.after(2.0, self._crash_loop)

    def _heal(self) -> None:
        for agent in self.agents:
            agent.heal()
        self.trace("healed")
