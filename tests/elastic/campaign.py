"""Hits an elastic job with random faults, and checks every step of every rank."""

import random
import signal
import statistics
import time
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from pathlib import Path

from rdzv.torch.inprocess.patience import PROGRESS_STEPS
from tests.elastic.job import Job, command, signal_host
from tests.kit.agents import Agent
from tests.kit.processes import events, kill
from tests.kit.wait import TIMEOUT_S, until

FAULTS = ("kill", "two-kills", "kill-in-init", "kill-worker", "raise", "freeze", "sigterm", "break")
SIZE = 3

GROWTH_MAX = {"memory_kib": 16_384, "descriptors": 2, "threads": 2, "gpu_kib": 0}
"""From the second quarter of the campaign to the last. Allocators and probes make some noise."""


@dataclass
class Campaign:
    """One node is never harmed, so that it shows any growth."""

    job: Job
    rng: random.Random
    spares: int
    pauses: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    agent_usage: list[dict[str, int]] = field(default_factory=list)
    _restarts: Counter[str] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self._living = [self._add() for _ in range(SIZE)]
        self.witness = self._living[1]
        self._full_world()
        (self.job.cluster.folder / "begun").touch()

    def _add(self) -> Agent:
        number = len(self.job.nodes)
        hint = 10**9 if number == 1 else self.rng.randrange(2 * 10**9)
        return self.job.add(conf={"rank": str(hint)})

    @property
    def reforms(self) -> int:
        return len(self.witness.events("world")) - 1

    def _full_world(self) -> list[Agent]:
        began = time.monotonic()

        def full() -> list[Agent]:
            steps = [(node, node.last("step")) for node in self._living]
            fence = self.witness.last("step").get("fence")
            found = [n for n, step in steps if step.get("at", 0) > began and step["fence"] == fence]
            return found if len(found) == SIZE else []

        return until(full, 2 * TIMEOUT_S, lambda: f"a full world: {self.job.states()}")

    def strike(self, fault: str) -> None:
        while len(self._living) < SIZE + self.spares:
            self._living.append(self._add())
        others = [node for node in self._full_world() if node is not self.witness]
        self.rng.shuffle(others)
        time.sleep(self.rng.uniform(0, 0.05))
        if fault == "break":  # Six in a row without that progress would end the job.
            enough = self.witness.last("step")["step"] + PROGRESS_STEPS
            until(lambda: self.witness.last("step")["step"] > enough, TIMEOUT_S, "ten good steps")
        old = self.witness.last("step")["fence"]
        seen, began = len(self.witness.events("step")), time.monotonic()
        self._inject(fault, *others)
        step = until(
            lambda: next((s for s in self.witness.events("step")[seen:] if s["fence"] != old), None),
            2 * TIMEOUT_S, f"a step after the fault {fault} on {others[0].name}",
        )  # fmt: skip
        self.pauses[fault].append(step["at"] - began)
        if fault == "freeze":
            signal_host(others[0], signal.SIGCONT)
        agent = Path(f"/proc/{self.witness.pid}")
        self.agent_usage.append({
            "memory_kib": 4 * int((agent / "statm").read_text().split()[1]),
            "descriptors": len(list((agent / "fd").iterdir())),
            "threads": len(list((agent / "task").iterdir())),
        })  # fmt: skip

    def _inject(self, fault: str, victim: Agent, second: Agent) -> None:
        if fault == "kill-in-init":
            command(second, self.rng.choice(("die-at-store", "die-at-init", "die-at-transfer")))
            self._living.remove(second)
        if fault in ("kill", "two-kills", "kill-in-init", "sigterm"):
            signal_host(victim, signal.SIGTERM if fault == "sigterm" else signal.SIGKILL)
            self._living.remove(victim)
        if fault == "two-kills":
            time.sleep(self.rng.uniform(0, statistics.median(self.pauses.get("kill", [0.1]))))
            signal_host(second, signal.SIGKILL)
            self._living.remove(second)
        elif fault == "freeze":
            signal_host(victim, signal.SIGSTOP)
        elif fault == "kill-worker":
            kill(self.rng.choice(victim.worker_pids()))
        elif fault in ("raise", "break"):
            command(victim, fault)
        self._restarts[victim.name] += fault in ("kill-worker", "raise")

    def times(self) -> list[str]:
        return [
            f"{fault}: {len(times)} times, next step after {statistics.median(times):.2f} s "
            f"(longest {max(times):.2f} s)"
            for fault, times in sorted(self.pauses.items())
        ]

    def verdict(self) -> tuple[list[str], list[str]]:
        """End the job. Return the figures and the violations."""
        wrong, nodes = self.job.wrong(), self.job.nodes
        worlds = self.witness.events("world")
        each = len({row["pid"] for row in worlds if row["fence"] == worlds[0]["fence"]})
        stuck = Counter({n.name: n.log.count("cannot go on: gloo does not return") for n in nodes})
        allowed = self._restarts + stuck
        extra = [n.name for n in nodes if n.starts > each * (1 + allowed[n.name])]
        reloads = [row for row in worlds[each:] if row["source"] == "checkpoint"]
        lines = [
            (
                f"{len(worlds) // each - 1} re-forms, {len(events(nodes, 'step'))} steps of all ranks, "
                f"{len(wrong)} differ from the undisturbed run, "
                f"{stuck.total()} restarts of a node that was stuck in gloo"
            )
        ]
        violations = [f"a wrong state: {row}" for row in wrong[:3]]
        violations += [f"{name} was restarted without a fault of its own" for name in extra]
        violations += [f"the state was lost before {row['fence']}" for row in reloads[:3]]
        full = [row for row in worlds if row["size"] == each * SIZE]
        for who, rows in (("worker", full), ("agent", self.agent_usage)):
            quarter = len(rows) // 4
            for name in (name for name in GROWTH_MAX if quarter and name in rows[0]):
                early = min(row[name] for row in rows[quarter : 2 * quarter])
                late = min(row[name] for row in rows[-quarter:])
                lines.append(f"{who} {name}: {early} -> {late}")
                if late - early > GROWTH_MAX[name]:
                    violations.append(f"growth: {lines[-1]}")
        return lines, violations
