"""Plays more agents on the production core than one machine could run.

The core, the codec and SQLite are real, and the clock advances by the CPU time that they use. There
are no sockets. Each message, byte and connection adds a cost instead, which is first measured on
this machine. The agents send what torchrun's agent sends, and answer at once.

All runs start together and idle for one round of heartbeats. Then one run loses a node. Finally the
server is killed, and all agents come back. The model leaves out the network's delay, waits for the
disk, the clients' backoff and lost SYNs, so a real cluster takes longer.
"""

import argparse
import contextlib
import gc
import socket
import statistics
import tempfile
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from rdzv_proto import codec, limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_proto.framing import LENGTH_BYTES
from rdzv_server.cli import GARBAGE_THRESHOLDS
from rdzv_server.core import events
from rdzv_server.core.coordinator import Coordinator
from rdzv_server.core.settings import Identity, Settings
from rdzv_server.net.accept import ACCEPTS_PER_TURN
from rdzv_server.storage.sqlite.store import SqliteStore
from tests.bench import dialects, figures, herd, load, servers
from tests.bench.figures import Sample
from tests.bench.peers.stage import Stage, fresh_cluster

SIZES = ((9_000, 1), (25_000, 250), (100_000, 1_000))
"""Agents and runs. Real processes can play the first size too, which checks the model."""
CALIBRATION_AGENTS = 3_000
LEASE_S = 15.0
BEAT_S = LEASE_S / 3
WORKERS = 8
TURN_REQUESTS = 512
"""The requests that share a commit. That is about 10 ms of work, or a few turns of a real loop."""
IDLE_S = 0.01
PATIENCE_MS = 300_000
"""Clients give up connecting after this long. A server that needs longer is overloaded."""
IDENTITY = Identity("model", "0" * 8, epoch=1, key=bytes(32), fresh_epoch=1)

FIGURES = {
    "all have started": "s", "busy with heartbeats": "%", "traffic a second": "B",
    "one run re-forms": "s", "state is loaded": "s", "all are back": "s", "agents lost": "",
    "stored state": "B",
}  # fmt: skip
UNITS = FIGURES | {"cost": "s", "back within a lease": ""}

Script = Generator[msg.AnyRequest, Any]
"""Yields an agent's requests, and receives their replies."""


class Costs(NamedTuple):
    """The server's CPU time outside the core, the codec and the storage."""

    message_s: float = 0.0
    byte_s: float = 0.0
    connection_s: float = 0.0


class Model:
    """One server and its agents. An agent's number is also that of its connection."""

    def __init__(self, path: Path, agents: int, runs: int, costs: Costs) -> None:
        self._path, self._costs = path, costs
        self.agents, self._size = agents, agents // runs
        self.now = self.busy_s = self.welcomed_at = 0.0
        self.traffic_bytes = self.stored_bytes = self.welcomed = 0
        self._ids = [0] * agents
        self._sessions: dict[int, msg.Resume] = {}
        self._fences: dict[int, msg.Fence] = {}
        self._scripts: dict[int, tuple[int, Script]] = {}
        """The agents that wait for a reply, with the id of their request."""
        self._backlog: deque[tuple[int, Script]] = deque()
        self._inbox: deque[tuple[int, bytes]] = deque()
        self._beats: deque[tuple[float, int]] = deque()
        self._effects: list[events.Effect] = []
        self._boot()

    def close(self) -> None:
        self._store.close()

    # --- what happens to the cluster ------------------------------------------------------------

    def start(self) -> float:
        """Return the time until all agents have reported their workers."""
        return self._admit([(agent, self._launch(agent)) for agent in range(self.agents)])

    def idle(self) -> tuple[float, float]:
        """Return the busy share of the server's time, and the bytes that it moves in a second."""
        began, busy_s, moved = self.now, self.busy_s, self.traffic_bytes
        took_s = self._play(lambda: self.now < began + BEAT_S)
        return (self.busy_s - busy_s) / took_s, (self.traffic_bytes - moved) / took_s

    def lose_node(self) -> float:
        """Kill agent 0, and return the time until the rest of its run has workers again."""
        del self._sessions[0]
        before = self._fences.pop(0)
        self._effects += self.core.handle(self.now, events.Lost(0))
        return self._play(lambda: self._scripts or self._fences.get(1, before) == before)

    def restart(self) -> tuple[float, float]:
        """Return the time to load the state, and from then until the last agent is let in."""
        self.close()
        for pending in (self._inbox, self._beats, self._fences):
            pending.clear()
        del self.core
        gc.collect()
        gc.freeze()  # A real server would not have to scan the agents.
        killed_at, self.welcomed = self.now, 0
        self._boot()
        ready_at = self.now
        self._admit([(agent, self._hello(agent)) for agent in self._sessions])
        return ready_at - killed_at, self.welcomed_at - ready_at

    # --- the agents -----------------------------------------------------------------------------

    def _hello(self, agent: int) -> Script:
        name, resume = f"node-{agent:06}.cluster.example", self._sessions.get(agent)
        reply = yield msg.HelloNode(
            run=f"job-{agent // self._size}", node_id=name, name=name, resume=resume,
            incarnation=agent.to_bytes(16, "big"), attempt=self._ids[agent],
        )  # fmt: skip
        if isinstance(reply, msg.Welcome) and (resume is None or reply.resumed):
            self._sessions[agent] = msg.Resume(reply.epoch, reply.session, reply.token)
            self._beats.append((self.now + BEAT_S, agent))
            self.welcomed, self.welcomed_at = self.welcomed + 1, self.now

    def _launch(self, agent: int) -> Script:
        yield from self._hello(agent)
        yield from self._form(agent, None)

    def _form(self, agent: int, last: msg.Fence | None) -> Script:
        """Join, exchange the workers' ranks as torch does, and report the workers."""
        policy = msg.Policy(min_nodes=self._size - 1, max_nodes=self._size)
        joined = yield msg.Join(policy=policy, last=last, address=msg.Address(_host(agent), 29400))
        fence, rank, size = joined.fence, joined.group_rank, joined.world_size
        role, ranks = "torchelastic/role_info/{}".format, "torchelastic/assigned_ranks/{}".format
        info = b'{"role": "default", "rank": %d, "local_world_size": %d}' % (rank, WORKERS)
        yield msg.KvSet(fence=fence, key=role(rank), value=info)
        if rank == 0:
            keys, values = list(map(role, range(size))), [b"[400, 800, 400, 800]"] * size
            yield msg.KvMultiGet(fence=fence, keys=keys, timeout_ms=PATIENCE_MS)
            yield msg.KvMultiSet(fence=fence, keys=list(map(ranks, range(size))), values=values)
        yield msg.KvGet(fence=fence, key=ranks(rank), timeout_ms=PATIENCE_MS)
        own = list(range(rank * WORKERS, (rank + 1) * WORKERS))
        yield msg.WorkersStarted(fence=fence, ranks=own, pids=own, world_size=size * WORKERS)
        yield msg.MasterProbe(fence=fence, master=joined.master)
        yield msg.WorkersUp(fence=fence)
        self._fences[agent] = fence

    def _send(self, agent: int, request: msg.AnyRequest) -> int:
        self._ids[agent] += 1
        self._inbox.append((agent, codec.encode(self._ids[agent], request)))
        return self._ids[agent]

    def _advance(self, agent: int, script: Script, reply: object = None) -> None:
        try:
            self._scripts[agent] = self._send(agent, script.send(reply)), script
        except StopIteration:
            del self._scripts[agent]

    def _receive(self, agent: int, request_id: int, message: msg.Message) -> None:
        if isinstance(message, msg.Error) and message.code != ErrorCode.SESSION_LOST:
            raise AssertionError(f"agent {agent} was refused: {message}")
        if agent in self._scripts and self._scripts[agent][0] == request_id:
            self._advance(agent, self._scripts[agent][1], message)
        elif isinstance(message, msg.ViewChanged) and message.view.ended and agent in self._fences:
            self._advance(agent, self._form(agent, self._fences.pop(agent)))

    def _beat(self) -> None:
        while self._beats and self._beats[0][0] <= self.now:
            _, agent = self._beats.popleft()
            if agent in self._sessions:
                waiting = self._scripts.get(agent)
                answered = waiting[0] - 1 if waiting else self._ids[agent]
                self._send(agent, msg.Heartbeat(acknowledged=answered))
                self._beats.append((self.now + BEAT_S, agent))

    # --- the server -----------------------------------------------------------------------------

    def _spend(self, seconds: float) -> None:
        self.now += seconds
        self.busy_s += seconds

    @contextlib.contextmanager
    def _working(self) -> Iterator[None]:
        """Charge the block's CPU time. Garbage is collected only here, so that counts too."""
        began = time.thread_time()
        gc.enable()
        yield
        gc.disable()
        self._spend(time.thread_time() - began)

    def _boot(self) -> None:
        with self._working():
            self._store = SqliteStore(self._path)
            self.core = Coordinator(Settings(), IDENTITY, durable=True)
            if records := self._store.load():
                self._effects = self.core.resume(self.now, records)
        self.stored_bytes = sum(len(key) + len(value) for key, value in records.items())

    def _admit(self, agents: Sequence[tuple[int, Script]]) -> float:
        began = self.now
        self._backlog += agents
        for behind, pending in ((True, self._backlog), (False, self._scripts)):
            self._effects += self.core.handle(self.now, events.AcceptBacklog(behind))
            self._play(pending.__len__)
        return self.now - began

    def _play(self, unfinished: Callable[[], object]) -> float:
        began = self.now
        while unfinished():
            if self.now > began + PATIENCE_MS / 1000:
                raise TimeoutError
            self._turn()
        return self.now - began

    def _turn(self) -> None:
        self._beat()
        # A real server too stops accepting while it has hellos to read.
        room = min(ACCEPTS_PER_TURN, TURN_REQUESTS - len(self._inbox), len(self._backlog))
        accepted = [self._backlog.popleft() for _ in range(room)]
        for agent, script in accepted:
            self._advance(agent, script)
        frames = [self._inbox.popleft() for _ in range(min(TURN_REQUESTS, len(self._inbox)))]
        with self._working():
            sends = self._serve([agent for agent, _ in accepted], frames)
            moved = sum(len(codec.encode(send.request_id, send.message)) for send in sends)
        moved += sum(len(frame) for _, frame in frames)
        self.traffic_bytes += moved
        counts = (len(frames) + len(sends), moved, len(accepted))
        self._spend(sum(count * cost for count, cost in zip(counts, self._costs, strict=True)))
        for send in sends:
            self._receive(send.conn, send.request_id, send.message)
        if not moved:
            self.now += IDLE_S

    def _serve(self, accepted: list[int], frames: list[tuple[int, bytes]]) -> list[events.Send]:
        core, effects, self._effects = self.core, self._effects, []
        for agent in accepted:
            effects += core.handle(self.now, events.Opened(agent, _host(agent), "10.255.0.1"))
        core.begin(self.now)
        sends: list[events.Send] = []
        for agent, frame in frames:
            request_id, request = codec.decode_request(frame[LENGTH_BYTES:])
            if (reply := core.request(agent, request_id, request)) is None:
                effects += core.outcome()
            else:
                sends.append(events.Send(agent, request_id, reply))
        changes: dict[bytes, bytes | None] = {}
        for effect in effects + core.tick(self.now):
            if isinstance(effect, events.Persist):
                changes |= effect.changes
            else:
                sends += _sends(effect)
        if changes:
            self._store.commit(changes)
        return sends


def _sends(effect: events.Effect) -> list[events.Send]:
    match effect:
        case events.Send():
            return [effect]
        case events.Release(to, reply):
            return [events.Send(conn, request_id, reply) for conn, request_id in to]
        case events.Broadcast(conns, push):
            return [events.Send(conn, 0, push) for conn in conns]
        case _:
            return []


def _host(agent: int) -> str:
    return f"10.{agent >> 16}.{agent >> 8 & 255}.{agent & 255}"


def play(agents: int, runs: int, costs: Costs) -> dict[str, float]:
    """Play one cluster's story, and return its figures. They end where the server is overloaded."""
    found = {}
    with contextlib.ExitStack() as stack:
        stack.callback(gc.enable)
        stack.callback(gc.unfreeze)
        stack.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(*GARBAGE_THRESHOLDS)
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rdzv-")))
        model = Model(folder / "state.db", agents, runs, costs)
        stack.callback(model.close)
        with contextlib.suppress(TimeoutError):
            found["all have started"] = model.start()
            model.idle()  # The first heartbeats acknowledge the replies, which takes commits.
            busy, found["traffic a second"] = model.idle()
            found["busy with heartbeats"] = 100 * busy
            found["one run re-forms"] = model.lose_node()
            found["state is loaded"], found["all are back"] = model.restart()
            found["agents lost"] = agents - 1 - model.welcomed
            found["stored state"] = model.stored_bytes
    return found


def calibrate(agents: int) -> dict[str, Costs]:
    """Return what a real server spends beyond the model, for each kind of connection."""
    core_s = play(agents, 1, Costs())["busy with heartbeats"] / 100 * BEAT_S / agents
    real_s = statistics.median(_heartbeat_s(agents) for _ in range(3))
    costs = Costs(max(0.0, real_s - core_s) / 2, _byte_s())
    back_s = play(agents, 1, costs)["all are back"] / agents
    found = {}
    for kind in herd.KINDS:
        count = agents // 4 if kind == "mtls" else agents  # Handshakes take the clients long.
        with fresh_cluster() as cluster:
            crowd = herd.Herd(cluster, kind, count)
            crowd.arrive("first")
            real = crowd.arrive("kill")
        found[kind] = costs._replace(connection_s=max(0.0, real.server_cpu_s / count - back_s))
    return found


def _heartbeat_s(agents: int) -> float:
    with tempfile.TemporaryDirectory(prefix="rdzv-") as folder, servers.rdzv() as server:
        beats = dialects.Rdzv(server).idle(agents, members=True)
        beats.run = "rps 1 0.5"
        result = load.Generator(Path(folder), None).run(server, beats)
    return float(result["cpu_s"] / result["requests"])


def _byte_s() -> float:
    """Return the CPU time to pass one byte through TCP, in blocks that fit a socket's buffer."""
    block, count = bytes(32 * 1024), 1000
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname(), timeout=LEASE_S) as sender,
        listener.accept()[0] as receiver,
    ):
        sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        began = time.thread_time()
        for _ in range(count):
            sender.sendall(block)
            receiver.recv(len(block), socket.MSG_WAITALL)
        return (time.thread_time() - began) / count / len(block)


def samples(
    sizes: Sequence[tuple[int, int]] = SIZES, calibration: int = CALIBRATION_AGENTS
) -> Iterator[Sample]:
    """Measure the costs and play each size once. The largest size gives the server's capacity."""
    kinds = calibrate(calibration)
    plain = kinds["plain"]
    yield "cost", "a message", plain.message_s
    yield "cost", "1,000 bytes", plain.byte_s * 1000
    for kind, costs in kinds.items():
        yield "cost", f"a connection, {kind}", costs.connection_s
    each_s = 0.0
    for agents, runs in sorted(sizes):
        found: dict[str, Any] = play(agents, runs, plain)
        if (lost := found.get("agents lost")) is not None:
            each_s = found["all are back"] / (agents - 1 - lost)
        if lost:
            found["all are back"] = "not within the lease"
        for what in FIGURES:
            yield what, f"{agents:,} / {runs:,}", found.get(what, "overloaded")
    for kind, costs in kinds.items() if each_s else ():
        extra_s = max(0.0, costs.connection_s - plain.connection_s)
        yield "back within a lease", kind, LEASE_S / (each_s + extra_s)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench scale", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--agents", type=int, default=SIZES[-1][0])
    parser.add_argument("--runs", type=int, default=SIZES[-1][1])
    options = parser.parse_args(arguments)
    if not 1 <= options.runs <= limits.RUNS_MAX:
        parser.error(f"a server holds 1 to {limits.RUNS_MAX} runs")
    size, rest = divmod(options.agents, options.runs)
    if rest or not 2 <= size <= limits.MEMBERS_PER_RUN_MAX:
        parser.error(f"the runs need equal sizes of 2 to {limits.MEMBERS_PER_RUN_MAX} agents")
    with Stage():
        for what, who, value in samples([(options.agents, options.runs)]):
            print(f"{what:24}{who:24}{figures.span([value], UNITS[what])}", flush=True)
    return 0
