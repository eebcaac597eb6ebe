"""The faults of a simulated world. The seed chooses each fault and its victim."""

import random
from functools import partial
from typing import TYPE_CHECKING

from rdzv.session import reconnect
from rdzv.session.reconnect import HELLO_S
from rdzv_proto import messages as msg
from tests.sim.agent import LEASE_S, Agent
from tests.sim.client import Client
from tests.sim.strangers import Thief, ask_as_tool, run_tool, use_foreign_token

if TYPE_CHECKING:
    from tests.sim.world import World

LATE = 0.1
"""The share of processes whose first connection breaks around the time of the welcome."""


def kill(world: World, agent: Agent) -> None:
    agent.kill()
    if world.rng.random() < 0.7:
        world.clock.after(
            world.rng.uniform(0, 4), world.starter(agent.run, agent.name, agent.policy)
        )


def vanish(world: World, agent: Agent) -> None:
    agent.vanish()


def replace(world: World, agent: Agent) -> None:
    """Start a process with the same node id. The old one may still be alive."""
    if world.rng.random() < 0.5:
        agent.kill()
    world.start(agent.run, agent.name, agent.policy, node_id=agent.node_id)


def freeze(world: World, agent: Agent) -> None:
    _freeze(world, agent.client)


def _freeze(world: World, client: Client) -> None:
    client.freeze(world.rng.uniform(0.2, 3 * LEASE_S))


def zombie(world: World, agent: Agent) -> None:
    """Replace a node while it is frozen, and let it continue later."""
    agent.client.freeze(LEASE_S + world.rng.uniform(0.5, 3))
    at = LEASE_S + world.rng.uniform(-1, 1)
    world.clock.after(at, world.starter(agent.run, agent.name, agent.policy, agent.node_id))


def reset(world: World, agent: Agent) -> None:
    _reset(world, agent.client)


def _reset(world: World, client: Client) -> None:
    if client.link is not None:
        client.link.reset()


def all_reset(world: World, agent: Agent) -> None:
    for other in world.of_run(agent.run):
        _reset(world, other.client)


def hole(world: World, agent: Agent) -> None:
    """Hold back traffic in one or both directions for a while."""
    _hole(world, agent.client)


def _hole(world: World, client: Client) -> None:
    link = client.link
    if link is not None:
        after = world.rng.uniform(0.1, 2 * LEASE_S)
        client.impaired(after)
        for pipe in world.rng.choice((link.pipes, link.pipes[:1], link.pipes[1:])):
            pipe.hole = True
            world.clock.after(after, pipe.heal)


def swizzle(world: World, agent: Agent) -> None:
    """Block the links of a run one by one, and open them again in another order."""
    rng = world.rng
    clients = [other.client for other in world.of_run(agent.run) if other.client.link is not None]
    rng.shuffle(clients)
    links = [client.link for client in clients if client.link is not None]
    at = 0.0
    for client in clients:
        client.impaired(len(clients) * 1.5 + LEASE_S)
    for link in links:
        at += rng.uniform(0, 0.5)
        for pipe in link.pipes:
            world.clock.after(at, partial(setattr, pipe, "hole", True))
    rng.shuffle(links)
    at += rng.uniform(0, LEASE_S)
    for link in links:
        at += rng.uniform(0, 1.0)
        for pipe in link.pipes:
            world.clock.after(at, pipe.heal)


def slow(world: World, agent: Agent) -> None:
    link = agent.client.link
    if link is not None:
        seconds, most = world.rng.uniform(1, 8), world.rng.uniform(0.05, 1.0)
        agent.client.impaired(seconds + most)
        for pipe in link.pipes:
            pipe.slow_s = most
            world.clock.after(seconds, partial(setattr, pipe, "slow_s", 0.0))


def late_times(rng: random.Random) -> tuple[float, float]:
    """Draw when a connection breaks and when its bytes arrive."""
    return rng.uniform(0.001, 0.6), rng.uniform(0.7, LEASE_S)


def late(world: World, agent: Agent) -> None:
    """Break a connection. Its bytes reach the server after those of the next connection."""
    _late(world, agent.client)


def _late(world: World, client: Client) -> None:
    rng = world.rng
    times = late_times(rng)
    if client.link is not None and rng.random() < 0.5:
        client.break_late(client.link, *times)
    else:
        client.late_s = times
        _reset(world, client)


def stall(world: World, agent: Agent) -> None:
    world.server.stall(world.rng.uniform(0.3, 2 * LEASE_S))


def edge(world: World, agent: Agent) -> None:
    """Let a heartbeat arrive at the last moment, while the server stalls (S33)."""
    after = LEASE_S - world.rng.uniform(0, 1.0)
    agent.client.freeze(after)
    begins = after - world.rng.uniform(0, 0.2)
    world.clock.after(begins, lambda: world.server.stall(world.rng.uniform(0.25, 1.0)))


def away(world: World, agent: Agent) -> None:
    """Break a connection silently and refuse new ones for a while.

    Then stall the server for about as long as the node waits for the reply to its hello (S33).
    """
    link = agent.client.link
    if link is not None:
        seconds = world.rng.uniform(1.0, LEASE_S - 0.5)
        agent.client.refused_until = world.clock.now + seconds
        agent.client.break_late(link, 0.0, seconds)
        stalled_s = world.rng.uniform(HELLO_S - 1.0, HELLO_S + reconnect.CAP_S)
        world.clock.after(seconds, lambda: world.server.stall(stalled_s))


def fail(world: World, agent: Agent) -> None:
    agent.worker_fails()


def finish(world: World, agent: Agent) -> None:
    """Finish one node's work. Usually the others follow soon."""
    agent.worker_finishes()
    if world.rng.random() < 0.8:
        for other in world.of_run(agent.run):
            if other is not agent:
                world.clock.after(world.rng.uniform(0, 2), other.worker_finishes)


def drain(world: World, agent: Agent) -> None:
    agent.terminate()


def cancel(world: World, agent: Agent) -> None:
    """Signal all nodes of a job, and submit it again at once, sometimes with the same node ids."""
    rng = world.rng
    keeps_ids = rng.random() < 0.3
    for old in world.of_run(agent.run):
        world.clock.after(rng.uniform(0, 0.2), partial(old.client.when_running, old.terminate))
        again = world.starter(old.run, old.name, old.policy, old.node_id if keeps_ids else "")
        world.clock.after(rng.uniform(0.1, 2), again)


def newcomer(world: World, agent: Agent) -> None:
    """Start a node in any run. This reopens a run that has ended."""
    run = world.rng.choice(list(world.policies))
    world.start(run, f"{run}-new{world.processes}", world.policies[run])


def close(world: World, agent: Agent) -> None:
    """Run the operator's tool. It seldom closes the run, because a closed run tests little."""
    run_tool(world, agent.run, close=world.rng.random() < 0.3)


def operator_drains(world: World, agent: Agent) -> None:
    """Drain a node by name or id. Usually it is undrained later, sometimes at once."""
    rng = world.rng
    nodes = [rng.choice((agent.name, agent.node_id))]
    now, force = rng.random() < 0.7, rng.random() < 0.2
    ask_as_tool(world, msg.Drain(run=agent.run, nodes=nodes, now=now, force=force))
    if rng.random() < 0.7:
        undrain = partial(ask_as_tool, world, msg.Undrain(run=agent.run, nodes=nodes))
        world.clock.after(rng.uniform(0, rng.choice((0.5, 4))), undrain)


def operator_reopens(world: World, agent: Agent) -> None:
    """Close a run by mistake, and undo that before all its nodes have noticed."""
    run_tool(world, agent.run, close=True)
    reopen = partial(ask_as_tool, world, msg.ReopenRun(run=agent.run))
    world.clock.after(world.rng.uniform(0, 0.3), reopen)


def intrude(world: World, agent: Agent) -> None:
    if world.master is None:
        Thief(world, agent, world.rng)
    else:
        use_foreign_token(world, agent.run)


def worker_away(world: World, agent: Agent) -> None:
    if agent.worker is not None and agent.worker.alive:
        world.rng.choice((_freeze, _reset, _hole, _late))(world, agent.worker.client)


def worker_dies(world: World, agent: Agent) -> None:
    if agent.worker is not None:
        agent.worker.fails()


def crash(world: World, agent: Agent) -> None:
    """Crash the server. Some clients lose their first connection to the new one."""
    if world.server.up:
        world.server.crash()
        for other in world.agents:
            if other.alive and world.rng.random() < LATE:
                other.client.late_s = late_times(world.rng)
        world.clock.after(world.rng.uniform(0.1, 5), world.server.restart)


def wall_jump(world: World, agent: Agent) -> None:
    """Move the wall clock by up to ten years, as a start on another machine may do (S31)."""
    most = world.rng.choice((5_000, 3_600_000, 315_360_000_000))
    world.server.wall_ahead_ms = world.rng.randint(-most, most)


def disk_full(world: World, agent: Agent) -> None:
    disk = world.server.disk
    if disk is not None:
        seconds = world.rng.uniform(0.2, 6)
        disk.full_until = world.clock.now + seconds
        _impair_all(world, seconds)


def log_fails(world: World, seconds: float) -> None:
    world.server.log_fails_until = world.clock.now + seconds


def storage_hangs(world: World, seconds: float) -> None:
    """A commit to the disk or to etcd does not return."""
    if world.server.disk is not None:
        world.server.disk.hangs_until = world.clock.now + seconds
        _impair_all(world, seconds)


def etcd_times_out(world: World, seconds: float) -> None:
    """A commit hangs, and then it counts as failed although it was made."""
    if world.server.disk is not None:
        world.server.disk.hangs_until = world.clock.now + seconds / 2
        world.server.disk.unanswered_until = world.clock.now + seconds
        _impair_all(world, seconds)


def _impair_all(world: World, seconds: float) -> None:
    for agent in world.agents:
        agent.client.impaired(seconds + 1.0)


OUTSIDE = (log_fails, storage_hangs, etcd_times_out)
"""Faults of the log and the storage. They take a duration instead of a victim."""

ALWAYS = (
    kill, vanish, replace, freeze, zombie, reset, all_reset, hole, hole, swizzle, slow, late, late,
    stall, edge, away, fail, finish, drain, newcomer, close, intrude,
)  # fmt: skip
"""The faults of every mode. A fault that is listed twice is twice as likely."""

OF_OPERATORS = (*[operator_drains] * 5, operator_reopens, *[newcomer] * 3)
"""More faults for the mode with an operator. Newcomers make up for the drained nodes."""

OF_SCHEDULERS = (cancel, cancel, *[drain] * 4, *[newcomer] * 3)
"""More faults for the mode in which agents report their stop signals."""

OF_WORKERS = (worker_away, worker_away, worker_away, worker_dies)
"""More faults for runs whose workers have their own sessions."""
