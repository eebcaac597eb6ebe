"""One run of torchrun agents, whose workers report the world that they are in."""

import random
import signal
import threading
import time
from collections.abc import Iterator
from typing import Any

from tests.chaos.meter import POLL_S, Meter
from tests.chaos.rig import PORT
from tests.kit.agents import Agent
from tests.kit.cluster import Cluster

RUN = "torchrun"
AGENTS = 3
MIN = 2
AGAIN_S = 60.0
"""The time limit for a new world. It is long because torch has to restart the workers."""


class Agents:
    """Three agents, which are killed and stopped in turn."""

    def __init__(self, cluster: Cluster, lease_s: float, rng: random.Random) -> None:
        self._cluster, self._rng = cluster, rng
        self._conf = {
            "join_timeout": "600",
            "keep_alive_interval": f"{lease_s / 4:g}",
            "keep_alive_max_attempt": "4",
        }
        self._lease_s = lease_s
        self.times: list[float] = []
        self.stuck: list[str] = []
        self.early_exits: list[str] = []
        self._all: list[Agent] = []
        self._living = [self._start() for _ in range(AGENTS)]

    def _start(self) -> Agent:
        endpoint = f"127.1.200.{len(self._all) % 250 + 1}:{PORT}"
        agent = self._cluster.agent(
            endpoint, RUN, f"{MIN}:{AGENTS}", "sleep=100000", restarts=100000, conf=self._conf
        )
        self._all.append(agent)
        return agent

    def play(self, meter: Meter, done: threading.Event) -> None:
        """Inject one fault after another until the episode ends."""
        self._measure(self._living, 0.0, meter, "the first start")
        while not meter.over and not done.is_set():
            self._tend()
            victim = self._rng.choice(self._living)
            rest = [agent for agent in self._living if agent is not victim]
            if self._rng.random() < 0.5:
                since = meter.fault("agent SIGKILL")
                victim.kill()
                self._measure(rest, since, meter, "SIGKILL of an agent")
                self._living = [*rest, self._start()]
            else:
                since = meter.fault("agent SIGSTOP")
                victim.signal(signal.SIGSTOP)
                try:
                    self._measure(rest, since, meter, "SIGSTOP of an agent")
                finally:
                    victim.signal(signal.SIGCONT)
            self._measure(self._living, since, meter, "its return")
            meter.pause(self._rng.uniform(0, self._lease_s))

    def _tend(self) -> None:
        for agent in list(self._living):
            if agent.code is not None:
                self.early_exits.append(f"agent {agent.name} ended with {agent.code}")
                self._living.remove(agent)
                self._living.append(self._start())

    def _measure(self, agents: list[Agent], since: float, meter: Meter, what: str) -> None:
        """Wait until the workers of exactly these agents have started in one world."""
        deadline, began = time.monotonic() + AGAIN_S, time.monotonic()
        before = meter.disturbances
        while not meter.stopping.is_set():
            rows = [agent.events("start")[-1:] for agent in agents]
            if all(rows):
                last = [row[0] for row in rows]
                worlds = {(row["RDZV_FENCE"], row["WORLD_SIZE"]) for row in last}
                if len(worlds) == 1 and last[0]["WORLD_SIZE"] == str(len(agents)):
                    if since and before == meter.disturbances:
                        self.times.append(max(began, *(row["at"] for row in last)) - began)
                    return
            if time.monotonic() > deadline:
                tails = [agent.log[-300:] for agent in agents]
                self.stuck.append(f"agents after {what}: {rows} {tails}")
                return
            meter.pause(5 * POLL_S)

    def history(self) -> Iterator[dict[str, Any]]:
        """Yield each start of a worker as a join in the history."""
        for agent in self._all:
            for row in agent.events("start"):
                epoch, _, generation = str(row["RDZV_FENCE"]).partition(".")
                yield {
                    "client": agent.name, "run": RUN, "op": "join",
                    "key": None, "args": {}, "start_s": 0.0, "end_s": row["at"], "ok": True,
                    "result": {}, "epoch": int(epoch), "generation": int(generation),
                    "rank": int(row["GROUP_RANK"]), "world": int(row["WORLD_SIZE"]), "round": None,
                }  # fmt: skip
