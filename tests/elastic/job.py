"""Runs `trainer` on real torchrun agents, and compares it with an undisturbed run."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.kit import roles
from tests.kit.agents import Agent
from tests.kit.cluster import Cluster
from tests.kit.processes import Event, events, kill, succeed
from tests.kit.server import Server
from tests.kit.wait import TIMEOUT_S, until

RUN = "elastic"
TRAINER = "tests.elastic.trainer"
PATIENT = {"join_timeout": "180", "last_call_timeout": "30"}

ONE_GPU = {
    "NCCL_NET": "Socket", "NCCL_SOCKET_IFNAME": "lo", "NCCL_P2P_DISABLE": "1",
    "NCCL_SHM_DISABLE": "1", "NCCL_NVLS_ENABLE": "0",
    "NCCL_RAS_ENABLE": "0",  # It keeps connections to former peers, which would hide a leak.
}  # fmt: skip
"""With these settings and its own NCCL_HOSTID, each of several ranks can use the same GPU."""


def sources(node: Agent) -> list[str]:
    return [world["source"] for world in node.events("world")]


def _write(path: Path, text: str) -> None:
    new = path.with_suffix(".new")
    new.write_text(text)
    new.rename(path)


def command(node: Agent, action: str) -> None:
    """Have a node's first worker do something after its next step. See `trainer._obey`."""
    count = len(node.events("obeyed"))
    _write(Path(f"{node.events_path}.do"), action)
    node.wait_for("obeyed", count=count + 1)


def signal_host(node: Agent, number: int) -> None:
    for pid in (*node.worker_pids(), node.pid):
        kill(pid, number)


def last_step(node: Agent, fence: str) -> int:
    return max(step["step"] for step in node.events("step") if step["fence"] == fence)


class Job:
    """One run. `options` go to each agent."""

    def __init__(
        self, cluster: Cluster, nnodes: str, *, server: Server | None = None, style: str = "ddp",
        device: str = "cpu", width: int = 2048, fused: bool = False,
        conf: Mapping[str, str] | None = None, **options: Any,
    ) -> None:  # fmt: skip
        self.cluster, self._nnodes, self._style, self._options = cluster, nnodes, style, options
        self._model: dict[str, Any] = {"device": device, "width": width, "fused": fused}
        self._conf = {**PATIENT, **(conf or {})}
        self.server = server or cluster.server()
        self.nodes: list[Agent] = []
        _write(cluster.folder / "steps", str(10**9))

    def add(self, role: str = "main", conf: Mapping[str, str] | None = None, **more: Any) -> Agent:
        """`role` is a function of `trainer`, or MODULE:FUNCTION for another module beside it."""
        name = f"node-{len(self.nodes)}"
        path = f"tests.elastic.{role}" if ":" in role else f"{TRAINER}:{role}"
        environment = {**ONE_GPU, "NCCL_HOSTID": name, **more.pop("environment", {})}
        usual = roles.command(path, style=self._style, **self._model)[1:]
        node = self.cluster.agent(
            self.server, RUN, self._nnodes, name=name, environment=environment,
            command=more.pop("command", usual),
            conf={**self._conf, "node_id": name, **(conf or {})}, **self._options | more,
        )  # fmt: skip
        self.nodes.append(node)
        return node

    def start(self, count: int) -> list[Agent]:
        """Start the first world, and return its nodes in rank order."""
        names = "+".join(f"node-{number}" for number in range(count))
        nodes = [self.add(conf={"expected_nodes": names}) for _ in range(count)]
        self.trains(nodes)
        (self.cluster.folder / "begun").touch()
        return nodes

    def trains(self, nodes: Sequence[Agent], after: str = "") -> str:
        """Wait until exactly these nodes take new steps in a generation, and return its fence."""
        size = len(nodes) * self._options.get("nproc", 1)
        before = [node.last("step") for node in nodes]

        def together() -> str:
            steps = [node.last("step") for node in nodes]
            fresh = all(new is not old for new, old in zip(steps, before, strict=True))
            places = {(step.get("fence"), step.get("size")) for step in steps}
            fence = steps[0].get("fence", "")
            return fence if fresh and places == {(fence, size)} and fence != after else ""

        return until(together, 2 * TIMEOUT_S, f"{[node.name for node in nodes]} train together")

    def states(self) -> dict[str, str]:
        return {member.node_id: member.state for member in self.server.members(RUN)}

    def stands_by(self, node: Agent) -> None:
        """Wait until a node is a warm spare."""
        node.wait_for("start")
        until(lambda: self.states().get(node.name) == "standby", TIMEOUT_S, "a warm spare")

    def finish(self, nodes: Sequence[Agent]) -> None:
        """End the training. The margin lets all ranks read the same last step."""
        _write(self.cluster.folder / "steps", str(nodes[0].last("step")["step"] + 100))
        succeed(nodes)

    def wrong(self) -> list[Event]:
        """Stop the job. Return each report whose state or loss is not that of the reference."""
        for node in self.nodes:
            node.kill()
            assert "other weights than its replicas" not in node.log, node.log
            assert "like another rank" not in node.log, node.log
        rows = events(self.nodes, "step") + events(self.nodes, "world")
        steps = max(row["step"] for row in rows)
        reference = self.cluster.start(f"{TRAINER}:reference", steps=steps, **self._model)
        assert reference.wait(TIMEOUT_S + steps / 10) == 0, reference.log
        right = [(row["digest"], row["loss"]) for row in reference.events("step")]
        return [row for row in rows if (row["digest"], row["loss"]) != right[row["step"]]]
