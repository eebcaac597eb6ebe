"""Checks that a run makes progress while some of its nodes stay broken forever.

The other modes heal every node, which hides waits for a node that never returns. Here only a random
quorum is healed. It must form a generation and pass a barrier within a bounded time.
"""

from typing import TYPE_CHECKING

from rdzv.session.reconnect import CAP_S
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.rules.tcpstore import RETRY_S
from tests.sim.agent import JOIN_S, LEASE_S, STOP_S, Agent, Stage
from tests.sim.client import BOTH_WAYS, DOWN, UP
from tests.sim.workload import TURN_S_MAX

if TYPE_CHECKING:
    from tests.sim.world import World

SETTLED = frozenset((ErrorCode.RUN_FAILED, ErrorCode.RUN_FINISHED, ErrorCode.RUN_CLOSED))
"""These refusals mean that the run was over before the healing."""

HALF_DEAD_S = LEASE_S / 3 + LEASE_S / 2
"""A client that receives nothing sends its next heartbeat within a third of the lease. It closes
the connection after half a lease without a reply.
"""

GONE_S = HALF_DEAD_S + LEASE_S
"""By this time every broken node is declared lost. If most connections of a run close together,
they get another lease from that moment.
"""

SLACK_S = 1.0
"""Time for round trips, commits and ticks."""

LOOK_S = 0.25
"""How often the server is asked whether it keeps places free. That lasts seconds."""


def check_progress(world: World) -> None:
    """Check each quorum at the bound. Only one that the server has made wait for the participants
    of a lost state (L1) has until that wait is over.
    """
    clock, quorums = world.clock, world.quorums
    began, waited = clock.now, set[HealedQuorum]()
    end = began + max(quorum.bound_s for quorum in quorums)
    while clock.now < end:
        clock.run_until(min(clock.now + LOOK_S, end))
        waited.update(filter(HealedQuorum.keeps_places_free, quorums))
    for quorum in quorums:
        if quorum not in waited:
            quorum.check()
    for quorum in quorums:
        if quorum in waited:
            clock.run_until(max(end, began + CAP_S + JOIN_S + RETRY_S + TURN_S_MAX + SLACK_S))
            quorum.check()


class HealedQuorum:
    """The healed nodes of one run, which must pass a barrier within `bound_s`.

    `took_s` stays None if earlier faults had ended the run or left it too small.
    """

    def __init__(self, world: World, run: str) -> None:
        self._world, self._run = world, run
        self._healed_at = world.clock.now
        self._policy = policy = world.policies[run]
        self.took_s: float | None = None
        # The broken nodes are lost, the survivors stop their workers, and the last call passes. The
        # port of the workers' store may be refused once. Then the members call the barrier.
        last_call_s = policy.last_call_timeout_ms / 1000
        self.bound_s = max(GONE_S, CAP_S) + STOP_S + last_call_s + RETRY_S + TURN_S_MAX + SLACK_S
        rng = world.rng
        able = [agent for agent in world.of_run(run) if self._may_go_on(agent)]
        size = rng.randint(policy.min_nodes, policy.max_nodes)
        self.members = rng.sample(able, min(size, len(able)))
        for agent in world.of_run(run):
            if agent in self.members:
                agent.heal()
            else:
                self._break(agent)
        while len(self.members) < policy.min_nodes:
            self.members.append(world.start(run, f"{run}-core{world.processes}", policy))
        world.trace(f"core of {run}: {sorted(agent.label for agent in self.members)}")

    def keeps_places_free(self) -> bool:
        run = self._world.server.core.tables.runs.get(self._run)
        return run is not None and self._world.rules.keeps_places_free(run)

    def _may_go_on(self, agent: Agent) -> bool:
        """True if it has work left, is reachable and has not been replaced."""
        newer = (
            o
            for o in self._world.agents
            if o.node_id == agent.node_id and o.process > agent.process
        )
        return agent.stage is not Stage.EXIT and not agent.client.cut and not any(newer)

    def _break(self, agent: Agent) -> None:
        kind = self._world.rng.randrange(5)
        if kind == 0:
            agent.vanish()
        elif kind == 1:
            agent.client.freeze_forever()
        else:
            agent.client.cut_forever((UP, DOWN, BOTH_WAYS)[kind - 2])

    def check(self) -> None:
        """Check that the quorum has made progress. Call this after `bound_s` (L1, L4, L11)."""
        left = [agent for agent in self.members if agent.alive]
        for agent in left:
            self._world.rules.waits(agent)
        excused = [agent for agent in self.members if not agent.alive and self._excused(agent)]
        few = len(self.members) - len(excused) < self._policy.min_nodes
        for agent in self.members:
            if agent in left or agent in excused:
                continue
            if not (few and agent.refusal == ErrorCode.JOIN_TIMEOUT):
                raise AssertionError(f"L4: {agent.label} of the quorum is gone: {agent.outcome}")
        if len(left) < self._policy.min_nodes:
            return
        run = self._world.server.core.tables.runs.get(self._run)
        live = None if run is None else run.live
        if live is not None and live.finished:
            return  # The job is finishing, so no barrier of all members can pass.
        if live is None:
            where = "no run" if run is None else run.reason
            raise AssertionError(f"L4: the quorum of {self._run} is not in a world: {where}")
        if run is not None and run.flaps.holds(self._world.server.core.tables.t):
            # The hold outlasts the history, so the others must continue without the newcomers.
            left = [agent for agent in left if agent.stage is not Stage.JOINING]
            assert len(left) >= self._policy.min_nodes, (
                f"L11: {self._run} is held back below its minimum"
            )
        took_s = 0.0
        for agent in left:
            met_at = agent.met.get(live.fence)
            assert met_at is not None, (
                f"L4: {agent.label} passed no barrier in {live.fence}: {agent.stage.value}"
            )
            took_s = max(took_s, met_at - self._healed_at)
        self.took_s = took_s

    def _excused(self, agent: Agent) -> bool:
        """True if the agent ended because of something that happened before the healing."""
        if agent.refusal == ErrorCode.JOIN_TIMEOUT:
            return (
                agent.asked_at < self._healed_at and self._world.clock.now - agent.asked_at > JOIN_S
            )
        failure = agent.client.session.failure
        if ErrorCode.FENCED in (agent.refusal, None if failure is None else failure.code):
            return self._twin_came_back(agent)
        return agent.refusal in SETTLED or agent.outcome in ("finished", "drained", "worker failed")

    def _twin_came_back(self, agent: Agent) -> bool:
        """True if an older process of the node fenced this one just before the healing.

        A server that lost its state takes the process with the latest hello for the newer one.
        """
        met = self._world.server.met
        return any(
            o.process < agent.process and met.get(o.incarnation, 0) > met.get(agent.incarnation, 0)
            for o in self._world.agents
            if o.node_id == agent.node_id
        )
