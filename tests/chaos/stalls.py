"""Pauses the server again and again, and checks that no session expires (S32, S33).

The nodes keep sending heartbeats during each stall. If a busy machine delays the heartbeats
themselves, an expiry is correct, and the stall is repeated.
"""

import random
import signal
import tempfile
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.kit.cluster import Cluster

LEASE_S = 0.2
"""This is two ticks, the shortest lease that the server allows."""

SHORTEST, LONGEST = 0.2, 10.0
"""The lengths of stalls in leases. They are drawn on a logarithmic scale."""

SETTLE_S = 2 * LEASE_S
"""The wait between a stall and its check. An expiry has two phases that are a tick apart."""

CONNECTIONS = (10, 50, 200)
LOOPS = ("uvloop", "asyncio")

SILENT_S = 0.75 * LEASE_S
"""A node that was really silent for longer than this may rightly expire."""

REPEATS_MAX = 20
"""A machine that needs more repetitions in a row is too busy for this test."""


@dataclass
class Cell:
    """The results for one event loop and one number of connections."""

    loop: str
    connections: int
    stalls: int = 0
    repeated: int = 0
    false: list[str] = field(default_factory=list)
    troubles: list[str] = field(default_factory=list)
    stalled_s: float = 0.0

    def line(self) -> str:
        return (
            f"  {self.loop:<8} {self.connections:>4} connections  {self.stalls:>5} stalls  "
            f"{self.stalled_s:7.1f} s stopped  {len(self.false)} false expiries  "
            f"{self.repeated} repeated"
        )


def sweep(stalls: int, seed: int, connections: tuple[int, ...] = CONNECTIONS) -> int:
    """Run all cells, two at a time. Print the results and return an exit code."""
    print(f"stalls: seed {seed}, lease {LEASE_S:g} s")
    cells = [Cell(loop, count) for count in connections for loop in LOOPS]
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda number, frame: stop.set())
    interrupted = False
    with tempfile.TemporaryDirectory(prefix="rdzv-stalls-") as name:
        for first in range(0, len(cells), len(LOOPS)):
            pair = cells[first : first + len(LOOPS)]
            threads = [
                threading.Thread(
                    target=_play, daemon=True,
                    args=(cell, -(-stalls // len(cells)), f"{seed} {cell.loop} {cell.connections}",
                          Path(name), stop),
                )
                for cell in pair
            ]  # fmt: skip
            for thread in threads:
                thread.start()
            try:
                for thread in threads:
                    while thread.is_alive():
                        thread.join(0.2)
            except KeyboardInterrupt:
                interrupted = True
                stop.set()
                for thread in threads:
                    thread.join(30)
            for cell in pair:
                print(cell.line(), flush=True)
    return 130 if interrupted else _summarize(cells, seed)


def _summarize(cells: list[Cell], seed: int) -> int:
    false = [text for cell in cells for text in cell.false]
    troubles = [text for cell in cells for text in cell.troubles]
    for text in (*false[:10], *troubles):
        print(f"  {text}")
    print(
        f"stalls: seed {seed}: {sum(cell.stalls for cell in cells)} stalls, {len(false)} false "
        f"expiries, {sum(cell.repeated for cell in cells)} repeated, {len(troubles)} troubles"
    )
    return 1 if false or troubles else 0


def _play(cell: Cell, stalls: int, seed: str, folder: Path, stop: threading.Event) -> None:
    rng = random.Random(seed)
    repeats = 0
    try:
        while cell.stalls < stalls and not stop.is_set():
            good = _stall_one_server(cell, stalls, rng, folder, stop)
            repeats = 0 if good else repeats + 1
            if repeats > REPEATS_MAX:
                cell.troubles.append(f"{cell.loop}: this machine does not keep heartbeats in time")
                return
    except Exception as error:  # noqa: BLE001 (it is reported)
        cell.troubles.append(f"{cell.loop}: {type(error).__name__}: {error}")


def _stall_one_server(
    cell: Cell, stalls: int, rng: random.Random, folder: Path, stop: threading.Event
) -> bool:
    """Stall one server until the count is reached or a node expires. Return True on progress."""
    name = f"{cell.loop}-{cell.connections}"
    before = cell.stalls
    with Cluster(folder) as cluster:
        server = cluster.server("--loop", cell.loop, "--http-port", "off", name=name)
        timing: dict[str, Any] = {"lease_s": LEASE_S, "interval_s": LEASE_S / 3}
        beats = cluster.start(
            "heartbeats", port=server.port, run=name, nodes=cell.connections, apart=True, **timing
        )
        beats.wait_for("formed")
        while cell.stalls < stalls and not stop.is_set():
            seconds = LEASE_S * SHORTEST * (LONGEST / SHORTEST) ** rng.random()
            stop.wait(rng.uniform(0.0, 2 * LEASE_S))
            server.signal(signal.SIGSTOP)
            began = time.monotonic()
            stop.wait(seconds)
            server.signal(signal.SIGCONT)
            stop.wait(SETTLE_S)
            checked = beats.ask("check")
            lost, gap_s = checked["lost"], checked["silence_s"]
            if lost and gap_s > SILENT_S:
                cell.repeated += 1
                break
            cell.stalls += 1
            cell.stalled_s += time.monotonic() - began - SETTLE_S
            if lost:
                cell.false.append(
                    f"{cell.loop}, {cell.connections} connections, stopped for {seconds:.2f} s: "
                    f"{len(lost)} expired, {lost[0]} (silent at most {gap_s:.2f} s): "
                    f"{server.log.splitlines()[-3:]}"
                )
                break
    return cell.stalls > before
