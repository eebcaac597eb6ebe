"""Starts, signals and observes the client processes of one run."""

import itertools
import random
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from tests.chaos.board import NOWHERE, Board
from tests.chaos.client import Settings
from tests.chaos.rig import PORT, SLOW_PORT
from tests.kit.gauges import waited_s
from tests.kit.processes import Process, kill

SLOW_EVERY = 4
"""Every n-th client connects through the slow link."""

LAST_CALL_S = 2.0
PAUSE_S = 0.25
"""The average time of a round. At this pace, 32 clients do not saturate two cores."""


@dataclass
class Member:
    """A client process. Its `place` in the crew determines its address and its slots.

    It is `healthy` while no fault affects it. Its node id may be that of an earlier process.
    """

    name: str
    place: int
    slot: int
    address: str
    node_id: str
    pid: int = 0
    healthy: bool = True


@dataclass
class Crew:
    """The clients of one run.

    `number` starts at 1 and is part of their addresses. They use `2 * size` slots of the board,
    beginning at `first_slot`. `remembers` means that the server's state survives a restart.
    """

    run: str
    number: int
    size: int
    min_nodes: int
    lease_s: float
    first_slot: int
    rng: random.Random
    folder: Path
    board: Board
    board_path: Path
    spawn: Callable[[Settings], Process]
    server_pid: Callable[[], int]
    remembers: bool
    members: list[Member] = field(default_factory=list)
    early_exits: list[str] = field(default_factory=list)
    """Processes that ended by themselves."""
    _job: int = 0
    _processes: dict[str, Process] = field(default_factory=dict)
    _count: itertools.count[int] = field(default_factory=lambda: itertools.count(1))

    def start_all(self) -> None:
        for place in range(self.size):
            self.members.append(self.start(place))

    def start(self, place: int, node_id: str = "") -> Member:
        """Start a process without adding it to the members. By default it gets a new node id."""
        number = next(self._count)
        name = f"{self.run}-{place}-{number}"
        host = f"{self.number}.{place + 1}"
        slow = place % SLOW_EVERY == SLOW_EVERY - 1
        endpoint = f"127.1.{host}:{SLOW_PORT if slow else PORT}"
        slot = self.first_slot + 2 * place
        if slot in {m.slot for m in self.members}:  # It is the twin of a running process.
            slot += 1
        member = Member(name, place, slot, f"127.1.{host}", node_id or name)
        self.board.write(slot, NOWHERE)
        self._processes[name] = self.spawn(
            Settings(
                name=name, slot=slot, endpoint=endpoint, run=self.run, job=self._job,
                node_id=member.node_id, min_nodes=self.min_nodes, max_nodes=self.size,
                lease_s=self.lease_s, last_call_s=LAST_CALL_S, pause_s=PAUSE_S,
                seed=self.rng.getrandbits(32), folder=str(self.folder), board=str(self.board_path),
            )
        )  # fmt: skip
        member.pid = self._processes[name].pid
        return member

    def victims(self, at_most: int | None = None) -> list[Member]:
        """Choose members at random. By default, at least `min_nodes` are spared."""
        limit = self.size - self.min_nodes if at_most is None else at_most
        chosen = self.rng.sample(self.members, self.rng.randint(1, limit))
        for member in chosen:
            member.healthy = False
        return chosen

    def kill(self, victims: list[Member]) -> None:
        for member in victims:
            kill(member.pid)
            self.members.remove(member)
        if not self.members:
            self._job += 1

    def replace(self, victims: list[Member]) -> None:
        """Start replacements. One in three reuses the old node id."""
        for old in victims:
            node_id = old.node_id if self.rng.random() < 0.33 else ""
            self.members.append(self.start(old.place, node_id))

    def stop(self, victims: list[Member]) -> None:
        for member in victims:
            kill(member.pid, signal.SIGSTOP)

    def resume(self, victims: list[Member]) -> None:
        for member in victims:
            kill(member.pid, signal.SIGCONT)
            member.healthy = True

    def ended(self, member: Member) -> int | None:
        """Return the exit code of a member, or None while it runs."""
        return self._processes[member.name].code

    def replace_exited(self) -> None:
        """Replace processes that have exited by themselves, and record that as an error."""
        for member in list(self.members):
            code = self.ended(member)
            if code is not None:
                self.members.remove(member)
                self.early_exits.append(f"{member.name} ended with {code}")
                self.replace([member])

    def together(self, since: float) -> float | None:
        """Return the time at which the run had recovered, or None if it has not yet.

        It has recovered once all healthy members have reached and passed a barrier of the same
        generation after `since`.
        """
        places = [self.board.read(m.slot) for m in self.members if m.healthy]
        if len(places) < self.min_nodes or any(place.came_s < since for place in places):
            return None
        if len({(p.epoch, p.generation, p.world) for p in places}) > 1:
            return None
        if places[0].world < len(places):
            return None
        return max(place.passed_s for place in places)

    def waits(self) -> dict[int, float]:
        """Return how long the server and each healthy member have waited for a CPU."""
        pids = [self.server_pid(), *(m.pid for m in self.members if m.healthy)]
        return {pid: waited_s(pid) for pid in pids}

    def held_up(self, before: dict[int, float]) -> float:
        """Add up the CPU waits of the server and of the most delayed member since `before`."""
        server_pid, now = self.server_pid(), self.waits()
        grown = {pid: seconds - before.get(pid, 0.0) for pid, seconds in now.items()}
        return grown.pop(server_pid) + max(grown.values(), default=0.0)

    def describe(self) -> str:
        """Describe the progress of each member."""
        now = time.monotonic()
        rows = []
        for member in self.members:
            p = self.board.read(member.slot)
            rows.append(
                f"{member.name}{'' if member.healthy else '*'} ({p.epoch}, {p.generation}) rank "
                f"{p.rank}/{p.world} {now - p.passed_s:.1f} s ago"
            )
        return f"{self.run}: " + "; ".join(rows)
