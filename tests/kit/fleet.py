"""A cluster with a night behind it and every kind of trouble, for the status and the page.

The real core plays it in virtual time, and then answers tools over a socket with its clock stopped.
"""

import threading
from typing import Any

from msgspec.structs import replace

from rdzv_proto import messages as msg
from rdzv_server.core import events
from rdzv_server.core.settings import Settings
from rdzv_server.core.state.tables import Tables
from tests.invariants.core import Monitor
from tests.lab import Lab, Node, policy
from tests.unit.client.fake_server import FakeServer

EVENING = 1_767_304_800.0
LAUNCH = msg.Launch(user="ana", script="/train.py")


class _Unchecked(Monitor):
    def check(self, tables: Tables, only: str | None = None) -> None:
        """Checking thousands of nodes after each step would take minutes."""


class Fleet(Lab):
    """Long times pass as stalls, which move the wall clock but expire no node."""

    def __init__(self) -> None:
        super().__init__(Settings(run_keep_s=1, flap_window_s=0), durable=False)
        self.monitor = _Unchecked()
        self.core.tables.clock.set_wall(self.now, EVENING)

    def stall(self, seconds: float) -> None:
        super().stall(seconds)
        self.core.tables.thawing_until = 0.0  # The server of this story never really paused.

    def host(self, run: str, number: int, rules: msg.Policy, rack: int = 0, **join: Any) -> Node:
        peer = f"10.0.{number // 250}.{number % 250}"
        domain = f"rack-{(number - 1) // rack:02}" if rack else ""
        node = self.node(
            f"gpu-{number:03}",
            run=run,
            rules=rules,
            lease_s=3600,
            peer=peer,
            domain=domain,
            incarnation=len(self.wires),
        )
        return self.rejoin(node, **join)

    def rejoin(self, node: Node, **join: Any) -> Node:
        join["workers"] = "ready" if node.run.startswith("spot") else "ordinary"
        return node.join(launch=LAUNCH, address=msg.Address(host=node.peer, port=41873), **join)

    def job(self, run: str, first: int, size: int, least: int = 0, rack: int = 0) -> list[Node]:
        rules = policy(least or size, size, join_timeout_s=600, last_call_s=60)
        return [self.host(run, number, rules, rack) for number in range(first, first + size)]

    def up(self, nodes: list[Node], after_s: float) -> list[Node]:
        if not nodes[-1].joined:  # A large world is answered in portions.
            self.advance(0.1)
        self.stall(after_s)
        for node in nodes:
            node.ask(msg.WorkersUp(fence=node.live_fence(), elastic=node.assignment.elastic))
        return nodes

    def gather(self, nodes: list[Node], usual_s: float, last_s: float) -> None:
        """Let the nodes join again. The first is the slowest."""
        self.advance(usual_s)
        for node in nodes[1:]:
            self.rejoin(node)
        self.advance(last_s - usual_s)
        self.rejoin(nodes[0])

    def night(self) -> Fleet:
        self.up(self.job("llama-8b", 201, 64), 40)
        self.up(self.job("mix-2", 301, 32), 30)
        for node in self.up(self.job("tokenize", 90, 2), 9):
            node.leave()
        qwen = self._unlucky()
        self._elastic()
        failing = self.up(self.job("eval-3", 77, 1), 20)
        for _ in range(2):
            self.stall(70)
            self.up([self.rejoin(failing[0])], 21)
        failing[0].leave("failed", detail="worker rank 4", exit_code=1)
        self.stall(900)
        for node in self.job("vit-g", 61, 4):
            error = "timed out" if node.rank == 2 else ""
            node.ask(
                msg.MasterProbe(fence=node.live_fence(), master=node.assignment.master, error=error)
            )
        self._incomplete()
        for node in qwen[1:]:
            self.rejoin(node)
        self.advance(21)
        return self

    def _unlucky(self) -> list[Node]:
        nodes = self.up(self.job("qwen-sft", 97, 16, least=8, rack=8), 52)
        nodes.insert(0, nodes.pop(7))
        for numbers, good_s, away_s in (
            ([109], 7_000, 2_500),
            ([109, 110, 111, 112], 6_100, 5_400),
        ):
            self.stall(good_s)
            for node in [node for node in nodes if int(node.name[4:]) in numbers]:
                nodes.remove(node)
                node.lose()
            self.gather(nodes, 3, 32)
            self.up(nodes, 48)
            self.stall(away_s)
            new = [self.host("qwen-sft", number, nodes[0].rules, 8) for number in numbers]
            self.gather(nodes, 2, 6 * len(numbers))
            nodes = self.up(nodes + new, 45)
        return nodes

    def _elastic(self) -> None:
        nodes = self.up(self.job("spot-moe", 401, 12, least=2), 35)
        for step, grows in enumerate(map(int, "0001101100000101111100100111" * 2)):
            self.stall(30 + step * 37 % 110)
            new = [self.host("spot-moe", 401 + len(nodes), nodes[0].rules)] if grows else []
            if grows:
                self.advance(61)
            else:
                nodes.pop().leave("drained")
            self.gather(nodes, 0.005, 0.02 + step % 5 / 100)
            nodes = self.up(nodes + new, 0.06 + step % 3 / 50)
        tool = self.connect()
        self.handle(events.Authenticated(tool.conn, nodes[0].session.grant, key="5f1c09e27ab4d380"))
        self.send(tool, 1, msg.HelloAdmin(user="ana@login"))
        self.send(tool, 2, msg.Drain(run="spot-moe", nodes=["gpu-403"], detail="ECC errors"))

    def _incomplete(self) -> None:
        rules = policy(48, join_timeout_s=600)
        listed = msg.Allocation(source="SLURM_JOB_NODELIST", me="-", size=48, nodes="gpu-[001-048]")
        for number in (*range(48, 18, -1), *range(1, 11)):
            self.host("llama-70b", number, rules, allocation=replace(listed, me=f"gpu-{number:03}"))
        self.host("llama-70B", 18, rules)
        self.advance(351)
        self.host("llama-70b", 11, policy(32)).join().join()
        hello = msg.HelloNode(
            run="llama-70b", node_id="gpu-017", name="gpu-017", incarnation=bytes(16)
        )
        self.handle(events.AuthFailed(hello, "10.0.0.17", "no token"))

    def crowd(self) -> Fleet:
        """Add 200 runs, and one of 2,000 nodes that waits for a slow one."""
        for number in range(200):
            self.job(f"sweep-{number:03}", 5_000 + number, 1)
        nodes = self.up(self.job("giant", 1_009, 2_000, least=1_900, rack=72), 140)
        self.stall(4_000)
        nodes.pop(1_500).leave("failed", exit_code=1)
        for node in nodes[:700] + nodes[701:]:
            self.rejoin(node)
        return self

    def serve(self) -> FakeServer:
        server, lock = FakeServer(), threading.Lock()

        def answer(ask: Any) -> Any:
            with lock:
                return self.send(self.admin(), 2, ask)

        for kind in (msg.Status, msg.ListRuns, msg.Members, msg.ShowGeneration, msg.ShowHistory):
            server.on(kind, answer)
        return server
