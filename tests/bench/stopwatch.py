"""Splits the CPU time of a real server or of real agents into parts.

Only a few functions get a stopwatch, which costs about 1 µs a call. cProfile would triple the time
of Python code, and a sampler sees too little of a phase that lasts 50 ms.
"""

import functools
import pkgutil
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

from tests.kit import roles

SERVER = {
    "net.accept:Acceptor._readable": "accepting",
    "net.connection:Connection.connection_made": "accepting",
    "net.stream:FrameStream.feed": "framing, decoding and pacing",
    "core.coordinator:Coordinator.request": "rules",
    "core.coordinator:Coordinator.handle": "rules",
    "core.rules:forming.settle": "quorum and ranks",
    "core.durable.saving:Saves.changes": "building records",
    "storage.sqlite.store:SqliteStore.commit": "SQLite",
    "net.server:Server._execute": "encoding and logging",
    "net.stream:Stream.flush": "writing to sockets",
}
AGENT = {
    "rdzv:interfaces.addresses": "listing the interfaces",
    "rdzv.blocking:Client._ask_to_join": "the request and its reply",
    "rdzv.engine.engine:Engine._turn_once": "the request and its reply",
    "rdzv.torch.export:WorkerExport.publish": "the workers' token file",
    "rdzv.torch.inprocess.agent.pool:Pool.__init__": "the socket for elastic()",
}
LONGEST = {
    "core.coordinator:Coordinator._finish": "a step of the core",
    "storage.sqlite.store:SqliteStore.commit": "a commit",
}
TOTAL = "in all"


def _around(path: str, wrapper: Callable[..., Any]) -> None:
    """Call `wrapper` in place of a function, with that function as its first argument."""
    parent, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(parent)
    function = getattr(owner, name)
    setattr(owner, name, lambda *arguments: wrapper(function, *arguments))


class Stopwatch:
    """Adds up the CPU time of each part, without that of the other parts which it calls."""

    def __init__(self, parts: Mapping[str, str], package: str = "") -> None:
        self._spent_s = dict.fromkeys(parts.values(), 0.0)
        self._counted_s: defaultdict[int, float] = defaultdict(float)
        self.began: float | None = None
        for path, part in parts.items():
            _around(package + path, functools.partial(self._time, part))

    def start(self) -> None:
        self._spent_s, self.began = dict.fromkeys(self._spent_s, 0.0), time.process_time()

    def read(self, rest: str) -> dict[str, float]:
        assert self.began is not None
        total_s = time.process_time() - self.began
        return {**self._spent_s, rest: total_s - sum(self._spent_s.values()), TOTAL: total_s}

    def _time(self, part: str, function: Callable[..., Any], *arguments: Any) -> Any:
        thread, counted_s = threading.get_ident(), self._counted_s
        began = time.thread_time() - counted_s[thread]
        result = function(*arguments)
        own_s = time.thread_time() - counted_s[thread] - began
        counted_s[thread] += own_s
        self._spent_s[part] += own_s
        return result


def server(*flags: str, op: str, path: str) -> None:
    """Run the server. Measure from the first request named `op` until a connection closes."""
    from rdzv_server import cli

    watch, longest_s = Stopwatch(SERVER, "rdzv_server."), dict.fromkeys(LONGEST.values(), 0.0)

    def received(function: Callable[..., None], *arguments: Any) -> None:
        if watch.began is None and arguments[-1].op == op:
            watch.start()
        function(*arguments)

    def closed(function: Callable[..., None], *arguments: Any) -> None:
        if watch.began is not None:
            parts = watch.read("the event loop and reading")
            roles.report("profile", path, parts=parts, longest=longest_s)
            watch.began = None
        function(*arguments)

    def timed(name: str, function: Callable[..., Any], *arguments: Any) -> Any:
        began = time.monotonic()
        result = function(*arguments)
        longest_s[name] = max(longest_s[name], time.monotonic() - began)
        return result

    _around("rdzv_server.net.server:Server.received", received)
    _around("rdzv_server.net.server:Server.disconnected", closed)
    for function, name in LONGEST.items():
        _around(f"rdzv_server.{function}", functools.partial(timed, name))
    sys.argv[1:] = flags
    cli.main()


def agents(port: int, nodes: int) -> None:
    """Measure torchrun's handlers while they get their ranks."""
    from tests.bench.peers.base import Seat
    from tests.bench.peers.ours import Handler

    watch, _warm = Stopwatch(AGENT), Handler.warm_up(port)
    gate = threading.Barrier(nodes + 1)

    def join(handler: Handler) -> None:
        gate.wait()
        handler.join()
        gate.wait()

    for number in range(nodes):
        handler = Handler(Seat(port, number, nodes, nodes))
        threading.Thread(target=join, args=(handler,), daemon=True).start()
    watch.start()
    gate.wait()
    gate.wait()
    roles.report("profile", parts=watch.read("the rest"))
