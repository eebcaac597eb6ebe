"""The steps of `make demo`: a job loses a node, continues and gets a replacement."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from deploy.demo.cluster import SERVER, Cluster, DemoError
from deploy.demo.job import World
from deploy.demo.screen import GREEN, RED

KILL_AT = 75
"""The latest checkpoint is then at step 60, so some work is lost and must be repeated."""
ALONE_STEPS = 30
"""The survivor trains this many steps before the replacement starts."""
IMPORTS = "worker imports torch and scikit-learn"

INTRODUCTION = """\
rdzv demo: a training job survives the loss of a node

  One rdzv-server and two torchrun nodes run on this machine. The nodes train a small network to
  read handwritten digits (torch DDP on gloo, 300 steps, a checkpoint every 20).

    1. The node with rank 0 is killed, along with its worker and the workers' store.
    2. The server notifies the survivor, which continues alone from the checkpoint.
    3. A replacement joins, and the two finish the job.

  The training script contains no rdzv code. This takes about a minute. Ctrl-C stops everything.
"""


@dataclass(frozen=True)
class Step:
    """A row of the timeline. Times are monotonic seconds."""

    what: str
    began_at: float
    ended_at: float
    spent_on: str


class NodeLoss:
    """Runs the steps and measures each one."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.screen, self.job = cluster, cluster.screen, cluster.job
        self._steps: list[Step] = []
        self._killed_at = 0.0

    def play(self) -> None:
        self.screen.text(INTRODUCTION)
        self._start_server()
        first = self._form_the_first_world()
        alone = self._kill_a_node(first)
        self._replace_it(alone)
        self._finish(alone.ranks[0])

    def _measured(self, what: str, began_at: float, ended_at: float, spent_on: str = "") -> None:
        self._steps.append(Step(what, began_at, ended_at, spent_on))

    def _start_server(self) -> None:
        began_at = time.monotonic()
        self.cluster.start_server()
        self.cluster.until(lambda: self.cluster.port, "the server is ready", SERVER)
        self.screen.say(SERVER, f"ready at 127.0.0.1:{self.cluster.port}", GREEN)
        self._measured("server ready", began_at, time.monotonic(), "Python starts")

    def _form_the_first_world(self) -> World:
        nodes = ("node-1", "node-2")
        self.cluster.show_torchrun()
        began_at = time.monotonic()
        for node in nodes:
            self.cluster.start_node(node)
        world = self._formed(1, 2, *nodes)
        self._measured(
            "2 nodes started → world of 2 formed",
            began_at,
            world.formed_at,
            "torchrun imports torch",
        )
        self._trains(world, "→ first training step")
        self._in(world, lambda: world.step >= KILL_AT, f"step {KILL_AT} is done")
        self._measured(f"→ step {world.step}", world.first_step_at, world.step_at, "training")
        return world

    def _kill_a_node(self, world: World) -> World:
        victim, survivor = world.ranks[0], world.ranks[1]
        self._killed_at = time.monotonic()
        pids = " and ".join(map(str, self.cluster.kill_node(victim)))
        self.screen.say(
            victim, f"SIGKILL to the agent and the worker of rank 0, pids {pids}",
            RED, self._killed_at,
        )  # fmt: skip
        self.cluster.until(lambda: world.ended_at, f"{survivor} is notified", survivor, SERVER)
        alone = self._formed(2, 1, survivor)
        self._measure_the_loss(world, alone)
        self._trains(alone, "→ training again")
        if not alone.started_from:
            raise DemoError(f"{survivor} started {alone.origin}, not from a checkpoint", survivor)
        self.cluster.show_status()
        goal = alone.started_from + ALONE_STEPS
        self._in(alone, lambda: alone.step >= goal, f"step {goal} is done")
        return alone

    def _measure_the_loss(self, world: World, alone: World) -> None:
        """Record the recovery. The survivor's worker may fail before the server reports the loss."""
        victim, survivor = world.ranks[0], world.ranks[1]
        if "was lost" in world.end_reason:
            learned = "notified"
            noticed_s = self.job.noticed_at - self._killed_at
            first = f"{noticed_s:.2f} s to notice, then 1 s of grace"
            died = self.job.restarts_used
            second = (
                "worker had died; agent joins again" if died else "agent stops its worker, joins"
            )
        else:
            learned = "joins again"
            first = "its worker failed in the broken collective"
            second = f"the rest of 1 s of grace for {victim}"
        self._measured(
            f"{victim} killed → {survivor} {learned}", self._killed_at, world.ended_at, first
        )
        self._measured("→ world of 1 formed", world.ended_at, alone.formed_at, second)

    def _replace_it(self, alone: World) -> None:
        survivor, newcomer = alone.ranks[0], "node-3"
        began_at = time.monotonic()
        self.cluster.start_node(newcomer, "a replacement starts with the same command")
        world = self._formed(3, 2, newcomer, survivor)
        self._measured(
            f"{newcomer} started → world of 2 formed", began_at, world.formed_at,
            "torchrun imports torch",
        )  # fmt: skip
        self._trains(world, "→ training again")
        self._in(world, lambda: self.job.finished_at, "training finishes")
        self._measured(
            f"→ step {world.step}, finished", world.first_step_at, self.job.finished_at, "training"
        )

    def _formed(self, number: int, size: int, *nodes: str) -> World:
        """Wait for a generation, and fail if it has another size."""
        self.cluster.until(
            lambda: self.job.finished_at or self.job.formed(number),
            f"a world of {size} forms", *nodes, SERVER,
        )  # fmt: skip
        if not self.job.formed(number):
            raise DemoError(f"the job finished before a world of {size} could form", *nodes, SERVER)
        world = self.job.worlds[number]
        if world.size != size:
            raise DemoError(f"a world of {world.size} formed instead of {size}", *nodes, SERVER)
        return world

    def _trains(self, world: World, what: str) -> None:
        self._in(world, lambda: world.first_step_at, "training starts")
        origin = f", from checkpoint {world.started_from}" if world.started_from else ""
        self._measured(what + origin, world.formed_at, world.first_step_at, IMPORTS)

    def _in(self, world: World, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition, and fail if the world ends first."""
        nodes = tuple(world.ranks.values())
        self.cluster.until(lambda: condition() or world.ended_at, what, *nodes)
        if not condition():
            text = f"generation {world.number} ended before {what}: {world.end_reason}"
            raise DemoError(text, *nodes, SERVER)

    def _finish(self, survivor: str) -> None:
        living = (survivor, "node-3")
        self.cluster.until(
            lambda: all(node in self.cluster.codes for node in living), "both nodes end", *living
        )
        self.screen.say("nodes", f"{' and '.join(living)} ended with exit code 0")
        self.cluster.stop_server()
        self.screen.say(SERVER, "stopped, exit code 0")
        self._measured("→ nodes and server ended", self.job.finished_at, time.monotonic())
        if left := self.cluster.processes.pids():
            raise DemoError(f"processes are left over: {left}", *living)
        first, last = self._losses()
        if last > first / 2:
            raise DemoError(f"the loss did not fall: {first} at first, {last} at last", *living)

    def _losses(self) -> tuple[float, float]:
        """Return the first and the last training loss."""
        losses = [loss for world in self.job.worlds.values() for loss in world.losses.values()]
        return losses[0], losses[-1]

    def show_result(self) -> None:
        rows = [
            (
                step.what,
                f"{step.ended_at - step.began_at:.2f} s",
                f"{step.ended_at - self.screen.began:.1f} s",
                step.spent_on,
            )
            for step in self._steps
        ]
        self.screen.text()
        self.screen.table(("TIMELINE", "TOOK", "AT", "SPENT ON"), rows)
        self.screen.text()
        self.screen.paragraph(self._summary())

    def _summary(self) -> str:
        first, alone, last = (self.job.worlds[number] for number in (1, 2, 3))
        text = (
            f"Losing {first.ranks[0]} paused training for "
            f"{alone.first_step_at - self._killed_at:.1f} s. The new world formed after "
            f"{alone.formed_at - self._killed_at:.1f} s, and the rest was worker startup. "
        )
        twice = sorted(first.losses.keys() & alone.losses.keys())
        if twice:  # else the node died just after a checkpoint
            step = twice[-1]
            text += (
                f"Steps {alone.started_from + 1} to {first.step} were repeated with the same result: "
                f"step {step} had loss {first.losses[step]:.4f} with two nodes and "
                f"{alone.losses[step]:.4f} with one. "
            )
        start, end = self._losses()
        return text + f"The loss fell from {start:.2f} to {end:.2f} in {last.step} steps."
