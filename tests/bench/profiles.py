"""Shows where the time of a start, a join, a barrier and a large world goes."""

import json
import re
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from tests.bench import dialects, herd, load, servers, stopwatch
from tests.bench.figures import Sample
from tests.bench.peers.stage import Stage, fresh_cluster
from tests.kit import roles
from tests.kit.cluster import Cluster
from tests.kit.processes import execute
from tests.kit.wait import TIMEOUT_S, until

BARRIER_ROUNDS = 20


def _command(cluster: Cluster, op: str) -> list[str]:
    path = cluster.folder / "profile"
    path.touch()
    return roles.command(f"{stopwatch.__name__}:server", op=op, path=str(path))


def _profile(cluster: Cluster) -> Any:
    path = cluster.folder / "profile"
    until(lambda: "\n" in path.read_text(), TIMEOUT_S, "the server writes its profile")
    return json.loads(path.read_text().splitlines()[0])


def _each(what: str, parts: Mapping[str, float], count: int) -> Iterator[Sample]:
    return ((what, part, seconds / count) for part, seconds in parts.items() if seconds)


def first_world(size: int) -> Iterator[Sample]:
    with fresh_cluster() as cluster:
        sample = herd.Herd(cluster, "plain", size, _command(cluster, "join")).arrive("first")
        found = _profile(cluster)
    parts = found["parts"] | {"the clients, on the other core": sample.clients_cpu_s}
    yield from _each(f"first world of {size:,}", parts, size)
    yield from _each("the longest", found["longest"], 1)


def requests(op: str, size: int) -> Iterator[Sample]:
    rounds = BARRIER_ROUNDS if op == "barrier" else 1
    with fresh_cluster() as cluster:
        started = cluster.server("--log-level", "error", command=_command(cluster, op))
        server = servers.Server("rdzv", started.pid, started.port, int(started.ready["epoch"]))
        work = getattr(dialects.Rdzv(server), op)(size)
        work.run = f"rounds {rounds}"
        load.Generator(cluster.folder, None).run(server, work)
        yield from _each(f"{op} of {size}", _profile(cluster)["parts"], size * rounds)


def handlers(stage: Stage, size: int) -> Iterator[Sample]:
    with fresh_cluster() as cluster:
        port, role = cluster.durable_server().port, f"{stopwatch.__name__}:agents"
        process = stage.fork(cluster, "ours:Handler", role, port=port, nodes=size)
        yield from _each(f"one of {size} handlers", process.wait_for("profile")["parts"], size)


def imports(what: str, modules: str) -> Iterator[Sample]:
    text = execute(sys.executable, "-X", "importtime", "-c", f"import {modules}").stderr
    parts = {"standard library": 0.0, "other libraries": 0.0, "rdzv": 0.0}
    for micros, package in re.findall(r"(\d+) \| +\d+ \| +(\w+)", text):
        library = "standard library" if package in sys.stdlib_module_names else "other libraries"
        parts["rdzv" if package.startswith("rdzv") else library] += int(micros) / 1e6
    return _each(what, parts, 1)


def samples(stage: Stage) -> Iterator[Sample]:
    yield from imports("imports of the server", "rdzv_server.cli, rdzv_server.process, uvloop")
    yield from imports("imports of rdzv status", "rdzv.cli.commands")
    yield from first_world(9_000)
    if stage.in_turn(["C"]):  # The load generator needs a compiler.
        yield from requests("join", 512)
        yield from requests("barrier", 512)
    yield from handlers(stage, 64)
