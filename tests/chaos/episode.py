"""Runs one server and its clients under faults, and checks their history."""

import json
import random
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path

from tests.chaos import faults, server_faults
from tests.chaos.agents import Agents
from tests.chaos.board import Board
from tests.chaos.client import Settings
from tests.chaos.crew import Crew
from tests.chaos.gate import Gate
from tests.chaos.meter import STUCK_S, Meter
from tests.chaos.recorder import merged
from tests.chaos.rig import PORT, SLOW_PORT, SmallDisk
from tests.chaos.server_faults import Targets
from tests.kit import roles
from tests.kit.cluster import Cluster
from tests.kit.processes import ForkServer, Process
from tests.kit.shipper import Shipper
from tests.kit.wait import until
from tests.sim.check.entries import read
from tests.sim.check.judge import judge
from tests.sim.check.verdict import Verdict

CREW_SIZE = 8
CREW_MIN = 4
CLIENT = "tests.chaos.client"
SERVER_EVERY_S = (0.5, 3.0)
ON_TOP = 0.5
"""This share of the server's faults may overlap with faults of members."""

MEMBER_EVERY_S = (0.0, 0.6)


@dataclass
class Outcome:
    """The results of an episode."""

    state: str
    seconds: float = 0.0
    generations: int = 0
    verdict: Verdict = field(default_factory=Verdict)
    troubles: list[str] = field(default_factory=list)
    """Problems other than violations in the history."""
    agent_times: list[float] = field(default_factory=list)


class Episode:
    """A server, its runs, and the threads that inject faults.

    `folder` must not exist yet. `state` is `sqlite`, `memory` or `etcd`. Without `torchrun` there
    are no agents.
    """

    def __init__(
        self, folder: Path, state: str, clients: int, lease_s: float, torchrun: ForkServer | None,
        seed: str, meter: Meter,
    ) -> None:  # fmt: skip
        folder.mkdir(parents=True)
        self._folder, self._meter, self._lease_s = folder, meter, lease_s
        self._outcome = Outcome(state)
        self._rng = random.Random(seed)
        self._torchrun, self._seed = torchrun, seed
        self._cluster = Cluster(folder, (lambda: torchrun) if torchrun else None)
        self._done = threading.Event()
        self._gate = Gate(self._done)
        self._clients = clients

    def play(self, seconds: float) -> Outcome:
        """Start everything, inject faults for this long, and check the history."""
        began = time.monotonic()
        with self._cluster:
            self._set_up()
            self._together("the start")
            self._inject_faults(seconds)
            if not self._meter.stopping.is_set():
                self._together("all faults")
            self._check_exits_and_logs()
        self._outcome.seconds = time.monotonic() - began
        self._judge()
        return self._outcome

    def _set_up(self) -> None:
        folder, state = self._folder, self._outcome.state
        self._disk = SmallDisk(folder / "disk")
        self._cluster.callback(self._disk.close)
        where = ["--data-dir", str(self._disk.path)] if state == "sqlite" else ["--state", "memory"]
        member = None
        if state == "etcd":
            etcd = self._cluster.etcd()
            (member,) = etcd.members
            where = ["--state", etcd.state(), "--advertise", "127.0.0.1", "--leader-lease", "3s"]
        # Members come and go all the time and each return is timed, so none may be held back.
        no_hold = ("--flap-window", "0s")
        hang, shipper = folder / "hang", Shipper(folder / "server0.log", self._cluster.marker)
        self._cluster.callback(shipper.close)
        self._server = self._cluster.server(
            "--insecure-no-auth",
            *where,
            *no_hold,
            host="0.0.0.0",
            port=PORT,
            command=roles.command("hanging_server", switch=str(hang)),
            prefix=shipper.prefix,
        )
        self._link = self._cluster.proxy(PORT, host="0.0.0.0", port=SLOW_PORT, jitter=0.5)
        self._fork_server = ForkServer(folder, CLIENT)
        self._cluster.callback(self._fork_server.finish)  # It kills its children.
        self._crews = list(self._crews_of(self._clients))
        for crew in self._crews:
            crew.start_all()
        self._agents: Agents | None = None
        if self._torchrun is not None:
            rng = random.Random(f"{self._seed} agents")
            self._agents = Agents(self._cluster, self._lease_s, rng)
        self._targets = Targets(
            self._server, self._link, self._disk, state, self._crews, self._lease_s, self._rng,
            hang, shipper, member,
        )  # fmt: skip

    def _crews_of(self, clients: int) -> Iterator[Crew]:
        sizes = [CREW_SIZE] * (clients // CREW_SIZE)
        if clients % CREW_SIZE >= CREW_MIN:
            sizes.append(clients % CREW_SIZE)
        path = self._folder / "board"
        board = Board(path, 2 * sum(sizes))
        for index, size in enumerate(sizes):
            yield Crew(
                run=f"crew{index}", number=index + 1, size=size, min_nodes=max(1, size // 2),
                lease_s=self._lease_s, first_slot=2 * sum(sizes[:index]),
                rng=random.Random(f"{self._seed} crew {index}"), folder=self._folder, board=board,
                board_path=path, spawn=self._spawn,
                server_pid=self._server_pid, remembers=self._outcome.state != "memory",
            )  # fmt: skip

    def _spawn(self, settings: Settings) -> Process:
        command, marker = roles.command(CLIENT, **asdict(settings)), self._cluster.marker
        return Process(self._folder, marker, settings.name, command, fork_server=self._fork_server)

    def _server_pid(self) -> int:
        process = self._server.process  # Another thread may be restarting it.
        return 0 if process is None else process.pid

    def _inject_faults(self, seconds: float) -> None:
        threads = [
            threading.Thread(target=self._guarded, args=(self._on_crew, crew), daemon=True)
            for crew in self._crews
        ]
        threads.append(threading.Thread(target=self._guarded, args=(self._on_all,), daemon=True))
        if self._agents is not None:
            play = self._agents.play
            args = (play, self._meter, self._done)
            threads.append(threading.Thread(target=self._guarded, args=args, daemon=True))
        for thread in threads:
            thread.start()
        deadline = time.monotonic() + seconds
        while not self._meter.over and not self._done.is_set() and time.monotonic() < deadline:
            self._meter.pause(0.1)
        self._done.set()
        for thread in threads:
            thread.join(3 * STUCK_S)
            if thread.is_alive():
                self._outcome.troubles.append("a thread of the harness does not end")

    def _guarded(self, what: Callable[..., None], *args: object) -> None:
        try:
            what(*args)
        except Exception as error:  # noqa: BLE001 (it is reported and ends the episode)
            self._outcome.troubles.append(f"{type(error).__name__}: {error}")
            self._done.set()

    def _over(self) -> bool:
        return self._meter.over or self._done.is_set()

    def _on_crew(self, crew: Crew) -> None:
        while not self._over():
            with self._gate.shared():
                if self._over():
                    return
                crew.replace_exited()
                faults.any_fault(crew)(crew, self._meter)
            self._meter.pause(crew.rng.uniform(*MEMBER_EVERY_S))

    def _on_all(self) -> None:
        while not self._over():
            self._done.wait(self._rng.uniform(*SERVER_EVERY_S))
            if self._over():
                return
            on_top = self._rng.random() < ON_TOP
            fault = server_faults.any_fault(self._targets, on_top=on_top)
            if on_top:
                with self._meter.on_top():
                    fault(self._targets, self._meter)
            else:
                with self._gate.alone():
                    if not self._over():
                        fault(self._targets, self._meter)

    def _together(self, what: str) -> None:
        """Wait until every run has recovered."""
        since = time.monotonic()
        for crew in self._crews:
            try:
                until(lambda crew=crew: crew.together(since), STUCK_S, crew.describe)  # type: ignore[misc]
            except AssertionError as error:
                self._outcome.troubles.append(f"not together after {what}: {error}")

    def _check_exits_and_logs(self) -> None:
        troubles = self._outcome.troubles
        for crew in self._crews:
            crew.replace_exited()
            troubles += crew.early_exits
        if self._agents is not None:
            troubles += [*self._agents.stuck, *self._agents.early_exits]
            self._outcome.agent_times = self._agents.times
        for words in ("Traceback", "internal error"):
            for path in self._folder.glob("*.log"):
                if words in path.read_text(errors="replace"):
                    troubles.append(f"{words} in {path}")

    def _judge(self) -> None:
        outcome, path = self._outcome, self._folder / "history.jsonl"
        ops = sorted(self._folder.glob("*.ops"))
        with open(path, "w") as file:
            file.writelines(json.dumps(row, separators=(",", ":")) + "\n" for row in merged(ops))
            file.writelines(
                json.dumps(row, separators=(",", ":")) + "\n"
                for row in (self._agents.history() if self._agents is not None else ())
            )
        entries = list(read(str(path)))
        outcome.generations = len({(e.run, e.fence) for e in entries if e.op == "join" and e.ok})
        outcome.verdict = judge(entries)
        for each in ops:
            each.unlink()
