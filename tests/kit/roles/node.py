"""A node without torch. It joins at once, reports what happens, and rejoins like an agent.

A command calls the method `do_ACTION`, or else the key operation of that name. Its result is
reported under the same name. A command with a `tag` runs on its own thread and reports `outcome`.
"""

import logging
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from rdzv import Client, Generation, RdzvError
from rdzv_proto.messages import Barrier, Fence, Released
from tests.kit import leaks
from tests.kit.roles import commands, report


def in_background(function: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()


class NodeRole:
    def __init__(self, endpoint: str, rejoin: bool = True, **options: Any) -> None:
        logging.basicConfig(level=logging.INFO)
        self._rejoin = rejoin
        self._client = Client(endpoint, **options)
        self._joining = threading.Lock()

    def serve(self) -> None:
        report("started", node_id=self._client.options.node_id)
        self.do_join()
        for action, arguments in commands():
            if "tag" in arguments:
                in_background(self._execute, "outcome", action, arguments)
            else:
                self._execute(action, action, arguments)

    def _execute(self, event: str, action: str, arguments: dict[str, Any]) -> None:
        tag, began = arguments.pop("tag", None), time.monotonic()
        method = getattr(self, f"do_{action}", partial(self._use_keys, action))
        try:
            fields = {"good": True, **(method(**arguments) or {})}
        except RdzvError as error:
            fields = {"good": False, "error": type(error).__name__, "message": str(error)}
        report(event, tag=tag, took=time.monotonic() - began, **fields)

    def _join(self, instead_of: Generation | None = None) -> None:
        # A command and the end of a generation may both ask for the same join.
        if not self._joining.acquire(blocking=False):
            return
        try:
            if instead_of is not None and self._client.generation is not instead_of:
                return
            g = self._client.join()
        except RdzvError as error:
            report("refused", error=type(error).__name__, message=str(error))
            return
        finally:
            self._joining.release()
        welcome = self._client._engine.session.welcome
        assert welcome is not None
        leaks.note(g.worker_token, welcome.token)
        report("joined", number=g.number, fence=str(g.fence), rank=g.rank, world=g.world_size)
        in_background(self._watch, g)

    def _watch(self, g: Generation) -> None:
        """Poll the number of waiting nodes, as an agent does."""
        waiting = 0
        while not g.over.wait(0.02):
            if g.waiting != waiting:
                waiting = g.waiting
                report("waiting", count=waiting, number=g.number)
                if waiting and self._rejoin:
                    self._join(g)
                    return
        report("ended", number=g.number, kind=g.over.kind, reason=g.over.reason)
        if self._rejoin and g.over.kind != "finished":
            self._join(g)

    @property
    def _generation(self) -> Generation:
        assert self._client.generation is not None
        return self._client.generation

    def _use_keys(self, action: str, scope: str = "", **arguments: Any) -> dict[str, Any]:
        kv = self._client.kv if scope == "run" else self._generation.kv
        if action == "get":
            arguments.setdefault("timeout", 0)
        value = getattr(kv, action)(**arguments)
        return {"value": value.decode() if isinstance(value, bytes) else value}

    def do_join(self) -> None:
        in_background(self._join)

    def do_leave(self, **arguments: Any) -> None:
        self._client.leave(**arguments)

    def do_finished(self) -> None:
        self._client.finished()

    def do_barrier(self, name: str, **arguments: Any) -> dict[str, Any]:
        """Meet the generation, or with `count` any clients of the run."""
        owner = self._client if "count" in arguments else self._generation
        meeting = owner.barrier(name, **arguments)
        payloads = [None if p is None else p.decode() for p in meeting.payloads]
        return {"round": meeting.round, "payloads": payloads}

    def do_foreign_barrier(self, name: str, fence: str) -> None:
        """Arrive at a barrier of a generation that this node is not in."""
        request = Barrier(fence=Fence(*map(int, fence.split("."))), name=name, timeout_ms=10_000)
        self._client._calls.ask(request, Released, 10)

    def do_count_and_meet(self, key: str, name: str, times: int, every: int) -> None:
        g = self._generation
        for added in range(1, times + 1):
            g.kv.add(key)
            if added % every == 0:
                meeting = g.barrier(name, timeout=60)
                report("met", round=meeting.round, added=added, sum=int(g.kv.get(key)))

    def do_garbage(self) -> None:
        connection = self._client._engine._connection
        assert connection is not None
        connection.send(b"\xff" * 64)


def main(endpoint: str, **options: Any) -> None:
    NodeRole(endpoint, **options).serve()
