"""The questions of the comparison. Each function plays one round."""

from collections.abc import Callable, Iterator

from tests.bench import agents, herd, losses, profiles, rendezvous, scale, start, sync, training
from tests.bench.figures import Sample
from tests.bench.peers.stage import Stage

OURS = ("rdzv", "rdzv, in memory")
LIBRARY = "ours:Library"
CLIENTS = 256
HERDS = (3_000, 9_000)


def _once(stage: Stage, *names: str) -> tuple[str, ...]:
    """These peers wait out timers of a minute or more, so they play only the first round."""
    return () if stage.round else names


def _losses(stage: Stage) -> Iterator[Sample]:
    return losses.samples(stage, ("rdzv", "c10d", "etcd-v2", "torchft", *_once(stage, "JAX")))


def _training(stage: Stage) -> Iterator[Sample]:
    return training.samples(stage, (*training.WAYS, "NVRx", *_once(stage, "c10d", "etcd-v2")))


def _restart(stage: Stage) -> Iterator[Sample]:
    for size in HERDS:
        found = herd.samples(size)
        (first,), (cut,), (kill,) = found["first"], found["cut"], found["kill"]
        for what, value in {
            "first world": first.seconds,
            "kill → READY": kill.down_s,
            "READY → all are back": kill.seconds,
            "server's CPU time": kill.server_cpu_s,
            "log lines": kill.log_lines,
            "lost SYNs": first.overflows + kill.overflows,
            "heartbeat, return": max(cut.heartbeat_s, kill.heartbeat_s),
            "write, return": max(cut.write_s, kill.write_s),
            "heartbeat, first world": first.heartbeat_s,
            "write, first world": first.write_s,
        }.items():
            yield what, f"{size:,} agents", value


def _clients(stage: Stage) -> Iterator[Sample]:
    for name in stage.in_turn((*OURS, "torchft", "JAX", "TCPStore", "C")):
        phases = ("barrier",) if name == "torchft" else ("barrier", "add", "get")
        found = agents.measure(stage, name, CLIENTS, phases, agent=LIBRARY if name in OURS else "")
        yield "join", name, found["join"]
        for phase in phases:
            value, calls = found[phase], agents.REPEATS[phase]
            if not isinstance(value, str):
                value = value / calls if phase == "barrier" else CLIENTS * calls / value
            yield phase, name, value


def _sync(*arguments: str) -> Iterator[Sample]:
    for row in sync.samples(["--repeat=1", *arguments]):
        what = row.what if row.part == "kv" else f"{row.part} of {row.what}"
        for name, (value,) in row.values.items():
            who = OURS[1] if name == "rdzv" else name
            yield what, who, value / 1000 if row.unit == "ms" else value


def _servers(stage: Stage) -> Iterator[Sample]:
    if stage.in_turn(["C"]):
        yield from _sync(
            "--only=barrier,join,kv", "--sizes=512", "--loads=256x1,256x16", "--seconds=0.4"
        )


def _memory(stage: Stage) -> Iterator[Sample]:
    for name in stage.in_turn(("rdzv", "c10d", "NVRx", "torchft", "JAX", "TCPStore", "C")):
        nodes = 64 if name == "c10d" else 512  # It would not finish the larger world.
        yield "for each agent", name, agents.measure(stage, name, nodes)["memory"]


def _start(stage: Stage) -> Iterator[Sample]:
    names = {"ready": "READY", "http": "first /readyz", "status": "rdzv status", "python": "Python"}
    for key, (sample,) in start.samples().items():
        yield "from the start of the process", names[key], sample.seconds


def _scale(stage: Stage) -> Iterator[Sample]:
    if stage.in_turn(["C"]):  # The calibration needs the load generator.
        yield from scale.samples(scale.SIZES[:-1] if stage.round else scale.SIZES)


QUESTIONS: dict[str, Callable[[Stage], Iterator[Sample]]] = {
    "ranks": rendezvous.samples,
    "losses": _losses,
    "training": _training,
    "restart": _restart,
    "clients": _clients,
    "servers": _servers,
    "memory": _memory,
    "start": _start,
    "profile": profiles.samples,
    "scale": _scale,
}
