"""rdzv, as torchrun's handler and as a library."""

import tempfile
import time

from torch.distributed.elastic.rendezvous import RendezvousParameters

import rdzv
from rdzv.torch import export, probe
from rdzv.torch.handler import RdzvHandler
from tests.bench.peers.base import MONITOR_S, PATIENCE, Agent, Seat

# A handler that has its rank looks through its process's threads for workers, and a new one looks
# through its host's token files. With N agents on one host, that work would grow with N². So the
# probe's delay outlasts the measurement, and each agent gets its own folder.
probe.PAUSE_MIN_S = PATIENCE.total_seconds()
export._folder = tempfile.mkdtemp


class Handler(Agent):
    def __init__(self, seat: Seat) -> None:
        super().__init__(seat)
        self._handler = RdzvHandler.create(
            RendezvousParameters("rdzv", seat.endpoint, seat.run, seat.min_nodes, seat.max_nodes)
        )
        self._handler._client.connect()

    def join(self) -> int:
        return int(self._handler.next_rendezvous().rank)

    def await_loss(self) -> None:
        while not self._handler.num_nodes_waiting():
            time.sleep(MONITOR_S)


class Library(Agent):
    def __init__(self, seat: Seat) -> None:
        super().__init__(seat)
        self._client = rdzv.Client(
            seat.endpoint, run=seat.run, min_nodes=seat.min_nodes, max_nodes=seat.max_nodes
        )
        self._client.connect()

    def join(self) -> int:
        self._generation = self._client.join()
        return self._generation.rank

    def barrier(self, number: int) -> None:
        self._generation.barrier("step")

    def add(self, key: str) -> int:
        return self._generation.kv.add(key)

    def get(self, key: str) -> bytes:
        return self._generation.kv.get(key)
