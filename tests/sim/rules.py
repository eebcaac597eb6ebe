"""The rules for the assignments, views and errors that simulated clients receive."""

from collections import Counter
from typing import TYPE_CHECKING

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import AnyRequest, Error, Fence, Joined, View
from rdzv_server.core.state.runs import Run
from tests.sim.agent import LEASE_S, Agent, Stage
from tests.sim.communicators import ID_S
from tests.sim.worker import FINAL, Worker
from tests.sim.workload import BARRIER_S

if TYPE_CHECKING:
    from tests.sim.world import World

HEALTHY_S = LEASE_S + 1.0
"""A node that had no fault for a lease plus the reconnect grace must not be lost."""

COME_BACK_S = 1.0
"""The server must also have run for the reconnect grace in that time. During a stall the node's
hello waits in the kernel, and authentication takes more round trips.
"""

JOIN_REFUSALS = frozenset((
    ErrorCode.JOIN_TIMEOUT, ErrorCode.RUN_CLOSED, ErrorCode.RUN_FINISHED, ErrorCode.RUN_FAILED,
    ErrorCode.FENCED, ErrorCode.CONNECTION_LOST,
))  # fmt: skip
"""The errors that may end a join. After a lost session the join continues in a new one."""

CLIENT_MISTAKES = frozenset((
    ErrorCode.MALFORMED, ErrorCode.UNSUPPORTED, ErrorCode.NOT_PERMITTED, ErrorCode.BAD_ROUND,
    ErrorCode.BARRIER_MISMATCH, ErrorCode.POLICY_MISMATCH, ErrorCode.NOT_A_NUMBER,
    ErrorCode.UNAUTHENTICATED,
))  # fmt: skip
"""A correct client never gets these errors, whatever the network does to its requests."""

REPLY_S = 0.5
"""Enough for a store's port to open, and for the ranks to reach their nodes."""


class Rules:
    """Checks each message against the earlier ones of its history."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.generations = 0
        self._holders: dict[tuple[str, Fence], dict[int, str]] = {}
        self._digests: dict[tuple[str, Fence], tuple[bytes, int]] = {}
        self._last: dict[int, Fence] = {}
        self._epochs: dict[int, list[int]] = {}
        """The epochs in which each process had a rank. It never returns to an earlier one (S2)."""
        self._viewed: dict[int, Fence] = {}
        self._standbys: set[Agent] = set()
        """These have seen their job run without them, and have had no rank since."""
        self._newest: dict[tuple[str, str, int], tuple[Agent, Fence]] = {}
        """The newest process that got a rank, and its last fence, by run, node and epoch."""
        self._savers: dict[Agent, tuple[int, Fence]] = {}
        """The session of each confirmed stop signal, and the run's newest generation then."""

    def assigned(self, agent: Agent, joined: Joined) -> None:
        """Check an assignment (S1, S3, S4)."""
        self._standbys.discard(agent)
        key = (agent.run, joined.fence)
        table = (joined.digest, joined.world_size)
        assert self._digests.setdefault(key, table) == table, f"S3: {key} has two member tables"
        ranks = self._holders.setdefault(key, {})
        if not ranks:
            self.generations += 1
            self._no_save_is_overtaken(agent.run, joined.fence)
        holder = ranks.setdefault(joined.group_rank, agent.label)
        assert holder == agent.label, (
            f"S1: rank {joined.group_rank} of {key}: {holder} and {agent.label}"
        )
        assert 0 <= joined.group_rank < joined.world_size, (
            f"S1: rank {joined.group_rank} of {joined.world_size}"
        )
        assert agent.policy.min_nodes <= joined.world_size <= agent.policy.max_nodes, (
            f"S1: {agent.policy.min_nodes} to {agent.policy.max_nodes}, not {joined.world_size}"
        )
        last = self._last.get(agent.process)
        if (
            last is not None
            and self._state(joined.fence) == self._state(last)
            and joined.fence <= last
        ):
            raise AssertionError(f"S3: {agent.label} got {joined.fence} after {last}")
        self._last[agent.process] = joined.fence
        believes = agent.client.session.cache.view.fence
        if believes is None or believes.epoch != joined.fence.epoch:
            raise AssertionError(f"S31: {agent.label} got {joined.fence} and sees {believes}")
        epochs = self._epochs.setdefault(agent.process, [])
        if epochs[-1:] != [joined.fence.epoch]:
            assert joined.fence.epoch not in epochs, (
                f"S2: {agent.label} returned to an old epoch: {joined.fence}"
            )
            epochs.append(joined.fence.epoch)
        node = (agent.run, agent.node_id, self._state(joined.fence))
        newest, fence = self._newest.get(node, (agent, joined.fence))
        met = self._world.server.met_by_epoch[self._state(joined.fence)]
        if met.get(agent.incarnation, 0) < met.get(newest.incarnation, 0):
            assert joined.fence < fence, (
                f"S5: {agent.label} got a place after a newer process of its node"
            )
        else:
            self._newest[node] = agent, joined.fence

    def saves(self, agent: Agent) -> None:
        run = self._world.server.core.tables.runs.get(agent.run)
        welcome = agent.client.session.welcome
        if run is not None and run.fence is not None and welcome is not None:
            self._savers[agent] = welcome.session, run.fence

    def _no_save_is_overtaken(self, run: str, fence: Fence) -> None:
        """Only a join timeout, or the end of the saver's time or session, allows that."""
        world, now = self._world, self._world.clock.now
        joining = (one for one in world.of_run(run) if one.stage is Stage.JOINING)
        if any(now - one.asked_at > world.policies[run].join_timeout_ms / 1000 for one in joining):
            return
        for saver, (session, before) in self._savers.items():
            is_known = session in world.server.core.tables.sessions
            if saver.run == run and is_known and now < saver.saves_until:
                assert fence <= before, f"S42: {fence} began while {saver.label} saves"

    def _state(self, fence: Fence) -> int:
        """Return a number that changes only when the server loses its state."""
        return self._world.server.first_epoch[fence.epoch]

    def viewed(self, agent: Agent, view: View) -> None:
        """A node's view never goes back to an older generation (S3, S10)."""
        last = self._viewed.get(agent.process)
        if view.fence is None:
            return
        if last is not None and self._state(view.fence) == self._state(last) and view.fence < last:
            raise AssertionError(f"S10: {agent.label} believes in {view.fence} after {last}")
        self._viewed[agent.process] = view.fence

    def stands_by(self, agent: Agent) -> None:
        self._standbys.add(agent)

    def keeps_places_free(self, run: Run) -> bool:
        """Return True if the run waits for the participants of a lost state, and may do so (L1)."""
        if run.live is not None or "that had a rank before" not in run.reason:
            return False
        is_due = not run.formed and any(
            agent.run == run.id and agent.node_id in run.members for agent in self._standbys
        )
        assert is_due, f"L1: {run.id} waits for former participants without a former standby"
        return True

    def join_refused(self, agent: Agent, reply: Error) -> None:
        crossed = agent.leaving and reply.code == ErrorCode.NOT_A_MEMBER
        if reply.code not in JOIN_REFUSALS and not crossed:
            raise AssertionError(f"L4: {agent.label} joined and got: {reply.message}")

    def over(self, agent: Agent, failure: Error | None) -> None:
        """A session ends permanently only by a timeout or through a newer process (S5).

        Newer means that the server met it later, even if it was started earlier.
        """
        if failure is None:
            return
        if failure.code == ErrorCode.FENCED:
            others = [o.incarnation for o in self._world.agents if o.node_id == agent.node_id]
            assert any(
                met.get(other, 0) > met.get(agent.incarnation, 0)
                for met in self._world.server.met_by_start
                for other in others
            ), f"S5: {agent.label} was fenced without a newer process"
        elif failure.code != ErrorCode.CONNECTION_LOST:
            raise AssertionError(f"T5: {agent.label} was refused: {failure.message}")

    def check_error(self, label: str, asked: AnyRequest, reply: Error) -> None:
        assert reply.code not in CLIENT_MISTAKES, (
            f"S23: {label} asked {asked.op} and got: {reply.message}"
        )

    def worker_saw_end(self, worker: Worker, view: View) -> None:
        """A worker must not learn that its generation ended while it is live (S9)."""
        run = self._world.server.core.tables.runs.get(worker.run)
        live = None if run is None or not self._world.server.up else run.live
        if live is not None and live.fence == worker.mine.fence:
            why = None if view.ended is None else view.ended.reason
            raise AssertionError(f"S9: {worker.label} learned that a live generation ended: {why}")

    def worker_over(self, worker: Worker, failure: Error | None) -> None:
        if failure is not None and failure.code not in FINAL:
            raise AssertionError(f"T5: {worker.label} was refused: {failure.message}")

    def lost(self, incarnation: bytes, unread: bool) -> None:
        """Only a dead, frozen or unreachable process is declared lost (S32, S33).

        `unread` means that bytes from it had arrived and the server had not read them.
        """
        for agent in self._world.agents:
            if agent.incarnation == incarnation and agent.alive:
                assert not unread, (
                    f"S33: {agent.label} had been heard by the kernel, and was declared lost"
                )
                well_since = agent.client.impaired_until
                if (
                    self._world.clock.now - well_since > HEALTHY_S
                    and self._world.server.ran_s(well_since) > COME_BACK_S
                ):
                    raise AssertionError(f"S33: {agent.label} is well and was declared lost")

    def at_rest(self) -> None:
        """After the healing each agent runs, exits, lacks a quorum or stands by (L3, L4).

        A run that waits for the participants of a lost state (L1) is judged when its joins end.
        """
        world, tables = self._world, self._world.server.core.tables
        held = {run.id: run for run in tables.runs.values() if self.keeps_places_free(run)}
        for agent in world.agents:
            if agent.alive:
                self.waits(agent)
                if agent.run not in held:
                    self._rests(agent)
        for name, run in held.items():
            left_s = run.renewed_at + world.policies[name].join_timeout_ms / 1000 - tables.t
            world.clock.run_until(world.clock.now + max(0.0, left_s) + REPLY_S)
            for agent in world.of_run(name):
                if agent.alive:
                    self._rests(agent)

    def _rests(self, agent: Agent) -> None:
        run = self._world.server.core.tables.runs.get(agent.run)
        assert run is not None, f"L4: {agent.label} lives and its run does not"
        live = run.live
        if agent.stage is Stage.RUNNING:
            view = agent.client.session.cache.view
            if live is None or agent.joined is None or agent.joined.fence != live.fence:
                raise AssertionError(f"L4: {agent.label} runs in a dead generation ({view})")
            assert not run.drains_announced, f"S36: {agent.label} runs on after a drain"
        elif agent.stage is Stage.JOINING:
            ready = Counter(m.session.domain for m in run.members.values() if m.ready).values()
            few = sum(n - n % agent.policy.node_unit for n in ready) < agent.policy.min_nodes
            if live is None and not few:
                raise AssertionError(f"L4: {agent.label} waits in a run that could form")
            if live is not None and run.announced:
                raise AssertionError(f"L8: {agent.label} waits though it was announced")
            told = agent.client.session._stands_by
            if live is not None and (told is None or told.joined != len(live.participants)):
                raise AssertionError(f"L8: {agent.label} does not know that it stands by: {told}")
        elif agent.stage is not Stage.EXIT:
            raise AssertionError(f"L3: {agent.label} hangs in {agent.stage.value}")

    def waits(self, agent: Agent) -> None:
        """No wait for a barrier or an id outlasts its timeout (L3, L5)."""
        now = self._world.clock.now
        workers = [] if agent.worker is None or not agent.worker.alive else [agent.worker]
        for workload in [*agent.workloads, *(worker.workload for worker in workers)]:
            for name, since in workload.waiting.items():
                assert now - since <= BARRIER_S + 1.0, (
                    f"L3: {agent.label} waits at {name} since {since:.1f} of {now}"
                )
        for one in [*agent.communicators, *(worker.communicators for worker in workers)]:
            asked_at = one.waiting_since
            if asked_at is not None and now - asked_at > ID_S + 1.0:
                raise AssertionError(
                    f"L3: {agent.label} waits for an id since {asked_at:.1f} of {now}"
                )
