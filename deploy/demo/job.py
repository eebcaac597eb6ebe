"""Tracks the training job by parsing the output of torchrun, train.py and the server."""

import re
from dataclasses import dataclass, field

RUN = "digits"

_FORMED = re.compile(rf"rdzv\[{RUN}\] generation (\d+): group rank (\d+) of (\d+) \((.*)\)$")
_ENDED = re.compile(rf"rdzv\[{RUN}\] generation (\d+) ended: (.*)$")
_WANTS = re.compile(rf"rdzv\[{RUN}\] (.* wants? to join): ")
_CLOSED = re.compile(rf"event=connection_lost .*run={RUN} node=(\S+) .*grace_s=([\d.]+)")
_LOST = re.compile(rf'event=node_lost .*run={RUN} node=(\S+) .* reason="(.*?)"')
_STARTS = re.compile(r"rank 0 of \d+ starts (from .*?(\d*))$")
_STEP = re.compile(r"step (\d+) of \d+: loss ([\d.]+)$")
_FINISHED = re.compile(r"finished: (.*)$")
_BROKEN = re.compile(r"RuntimeError: .*gloo.*(Connection (?:reset|closed) by peer)")
_STOPPED = re.compile(r"Sending process \d+ closing signal SIGTERM")
_FAILED = re.compile(r"failed \(exitcode: (-?\d+)\) local_rank: \d+ \(pid: \d+\)")


@dataclass
class World:
    """One generation as its nodes saw it. Times are monotonic seconds."""

    number: int
    size: int
    reason: str
    """The server's reason for forming it."""
    ranks: dict[int, str] = field(default_factory=dict)
    """The nodes that have reported their group rank so far."""
    formed_at: float = 0.0
    """The time at which the last node reported its rank."""
    ended_at: float = 0.0
    """The time at which the first node reported the end, or 0."""
    end_reason: str = ""
    origin: str = ""
    """Training started either from the beginning or from a checkpoint."""
    started_from: int = 0
    """The step of that checkpoint."""
    first_step_at: float = 0.0
    losses: dict[int, float] = field(default_factory=dict)
    """The printed losses by step."""
    step: int = 0
    """The latest printed step."""
    step_at: float = 0.0

    @property
    def formed(self) -> bool:
        return len(self.ranks) == self.size

    def __str__(self) -> str:
        who = ", ".join(f"{self.ranks[rank]} is rank {rank}" for rank in sorted(self.ranks))
        return f"generation {self.number}: {who} ({self.reason})"


@dataclass
class Notice:
    """A line for the screen."""

    text: str
    kind: str = ""
    """`formed`, `ended`, `died`, `step` or empty."""
    who: str = ""
    """The source to show. It defaults to the process that printed the line."""


@dataclass
class Job:
    """The job's progress so far."""

    worlds: dict[int, World] = field(default_factory=dict)
    finished_at: float = 0.0
    noticed_at: float = 0.0
    """The time at which the server saw the first connection close."""
    restarts_used: int = 0
    """The number of worker failures. Each uses one of its agent's --max-restarts."""
    _world_of: dict[str, World] = field(default_factory=dict)

    def formed(self, number: int) -> bool:
        return number in self.worlds and self.worlds[number].formed

    def read(self, at: float, who: str, line: str) -> Notice | None:
        """Parse a line of a node's output."""
        if match := _FORMED.search(line):
            return self._formed(at, who, int(match[1]), int(match[2]), int(match[3]), match[4])
        if match := _ENDED.search(line):
            return self._ended(at, int(match[1]), match[2])
        if match := _WANTS.search(line):
            return Notice(f"notified: {match[1]}")
        if match := _BROKEN.search(line):
            return Notice(f"the worker's collective broke: {match[1]}")
        if match := _FAILED.search(line):
            self.restarts_used += 1
            return Notice(
                f"worker failed with exit code {match[1]}, which uses one of 3 restarts",
                "died",
            )
        if _STOPPED.search(line):
            return Notice("agent stops its worker and joins again")
        return self._trained(at, who, line)

    def read_server(self, at: float, line: str) -> Notice | None:
        """Parse a line of the server's log."""
        if match := _CLOSED.search(line):
            self.noticed_at = self.noticed_at or at
            grace = f"{float(match[2]):g} s"
            return Notice(f"the connection of {match[1]} closed; it has {grace} to reconnect")
        if match := _LOST.search(line):
            return Notice(f"{match[1]} is lost: {match[2]}")
        return None

    def _trained(self, at: float, who: str, line: str) -> Notice | None:
        world = self._world_of.get(who)
        if world is None:
            return None
        if match := _STARTS.match(line):
            world.origin, world.started_from = match[1], int(match[2] or 0)
            return Notice(f"worker is up and trains {match[1]}")
        if match := _STEP.match(line):
            world.losses[int(match[1])] = float(match[2])
            world.step, world.step_at = int(match[1]), at
            world.first_step_at = world.first_step_at or at
            nodes = "1 node" if world.size == 1 else f"{world.size} nodes"
            return Notice(f"step {match[1]:>3}   loss {match[2]}   {nodes}", "step")
        if match := _FINISHED.match(line):
            self.finished_at = at
            return Notice(f"training finished: {match[1]}")
        return None

    def _formed(
        self, at: float, who: str, number: int, rank: int, size: int, reason: str
    ) -> Notice | None:
        world = self.worlds.setdefault(number, World(number, size, reason))
        world.ranks[rank] = who
        world.formed_at = at
        self._world_of[who] = world
        if not world.formed:
            return None
        return Notice(str(world), "formed", f"world of {size}")

    def _ended(self, at: float, number: int, reason: str) -> Notice | None:
        world = self.worlds.get(number)
        if world is None or world.ended_at:
            return None  # another node has reported it already
        world.ended_at, world.end_reason = at, reason
        return Notice(f"notified: generation {number} ended: {reason}", "ended")
