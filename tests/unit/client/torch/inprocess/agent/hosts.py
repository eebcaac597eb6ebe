"""Real supervisors, whose workers a test plays."""

import select
from typing import Any

from rdzv.torch.inprocess.agent.joins import BackgroundJoin
from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.agent.supervisor import Supervisor
from rdzv.torch.inprocess.channel import Attachment, Channel, Did, Do, Order, Update, new_socket
from rdzv.torch.node import Node
from tests.kit.cluster import Cluster
from tests.kit.wait import TIMEOUT_S, until


class Host:
    """A node, and one of its workers."""

    def __init__(
        self, cluster: Cluster, name: str, timeout_s: float = TIMEOUT_S, workers: int = 1,
        min_nodes: int = 1, **options: float,
    ) -> None:  # fmt: skip
        options |= {"min_nodes": min_nodes, "max_nodes": max(2, min_nodes)}
        client = cluster.client(cluster.servers[0], "job", node_id=name, **options)
        client.connect()
        self.node = Node(client, "")
        cluster.callback(self.node.close, "drained", "", None, 1.0)
        join, self.pool = BackgroundJoin(self.node), Pool()
        self.supervisor = Supervisor(self.node, self.pool, join, None, lambda *_: {}, timeout_s)
        cluster.callback(self.supervisor.close)
        self.attach(cluster, 0, workers)

    def attach(self, cluster: Cluster, rank: int, workers: int) -> None:
        self.sock = cluster.enter_context(new_socket())
        self.sock.settimeout(TIMEOUT_S)
        self.sock.connect(f"\0{self.pool.address}")
        self._channel, self.world = Channel(self.sock, Order), 0
        place = Attachment(rank, workers, "default", {"GLOO_SOCKET_IFNAME": "lo"})
        self._channel.send(Update(Did.ATTACH, 0, attachment=place))
        if rank:
            assert self.gets(Do.NUMBER).local_rank == rank

    def say(self, what: Did, text: str = "", steps: int | None = None, **more: Any) -> None:
        self._channel.send(Update(what, self.world, text, steps, **more))

    def ends_block(self, how: Did, text: str = "") -> None:
        self.say(how, text)
        if how is Did.EXIT:
            self.gets(Do.CLEAN_UP)

    def gets(self, what: Do) -> Order:
        order = self._channel.receive()
        assert order is not None
        assert order.what is what
        self.world = order.world
        return order

    def enters(self) -> Order:
        order = self.gets(Do.ENTER)
        self.say(Did.ENTER)
        self.say(Did.RESTORE)
        return order

    def shuts(self) -> None:
        self.gets(Do.SHUT)
        self.say(Did.SHUT)

    def sets_timeout(self, timeout_s: float) -> None:
        """Wait until the supervisor has seen the worker enter, which has the same deadline."""
        supervisor = self.supervisor
        until(lambda: not supervisor._entry.is_running, TIMEOUT_S, "the worker has entered")
        supervisor._timeout_s = timeout_s

    @property
    def has_order(self) -> bool:
        return bool(select.select([self.sock], [], [], 0)[0])

    @property
    def restarts(self) -> bool:
        return self.supervisor.waiting(self.node.engine.view) > 0


def pair(cluster: Cluster, timeout_s: float = TIMEOUT_S, min_nodes: int = 1) -> tuple[Host, Host]:
    cluster.server()
    a = Host(cluster, "a", min_nodes=min_nodes)
    b = Host(cluster, "b", timeout_s, min_nodes=min_nodes)
    assert [host.enters().environment["RANK"] for host in (a, b)] == ["0", "1"]
    # A node that is not known to have the state would wait for the other's save.
    until(lambda: a.supervisor._up and b.supervisor._up, TIMEOUT_S, "both have the state")
    return a, b
