"""Carries the tally of a worker that may have left the block too early to all workers."""

import msgspec

from rdzv import operations
from rdzv.blocking import Generation
from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.agent.requests import Requests
from rdzv.torch.inprocess.channel import Did, Do, Order, Tally
from rdzv_proto.messages import KvValue

TALLY_KEY = "rdzv/elastic/tally"
"""That worker's agent sets this key of the generation. All nodes wait for it."""


class TallyRelay:
    """Serves one generation."""

    def __init__(self, server: Requests, generation: Generation, pool: Pool, node_id: str) -> None:
        self._server, self._generation, self._pool = server, generation, pool
        self._node_id = node_id
        self._news = server.await_key(generation, TALLY_KEY)
        self._has_told = self._has_passed_on = False
        self._shared: set[int] = set()
        """The local ranks whose tallies this node's workers have."""

    def serve(self) -> None:
        if not self._has_told and (found := self._pool.first(Did.TALLY)):
            self._has_told = True
            value = msgspec.msgpack.encode((self._node_id, found[1].tally))
            self._server.ask(operations.kv_set(self._generation.fence, TALLY_KEY, value))
        if not self._has_passed_on and isinstance(news := self._news.value, KvValue):
            self._has_passed_on = True
            self._pass_on(*msgspec.msgpack.decode(news.value, type=tuple[str, Tally]))
        for worker in self._pool.workers:  # The key's one tally may lack the group of a shard.
            if Did.TALLY in worker.said and worker.local_rank not in self._shared:
                self._shared.add(worker.local_rank)
                self._pass_on(self._node_id, worker.said[Did.TALLY].tally)

    def _pass_on(self, name: str, tally: Tally) -> None:
        for worker in self._pool.workers:
            if Did.TALLY not in worker.said:
                worker.channel.send(Order(Do.COMPARE, self._pool.world, name, tally=tally))
