"""Faults that affect all runs: those of the server, its log, its storage and its network."""

import random
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.chaos import rig
from tests.chaos.crew import Crew
from tests.chaos.meter import Kind, Meter
from tests.chaos.rig import SmallDisk
from tests.kit import checkup
from tests.kit.etcd import Member
from tests.kit.proxy import Proxy
from tests.kit.server import Server
from tests.kit.shipper import Shipper

JOBS_WITHOUT_LOG = 8
"""This many jobs log more than the pipe to the shipper can hold."""


@dataclass
class Targets:
    """The parts that all runs depend on. The disk hangs while the file `hang` exists."""

    server: Server
    link: Proxy
    disk: SmallDisk
    state: str
    crews: Sequence[Crew]
    lease_s: float
    rng: random.Random
    hang: Path
    shipper: Shipper
    etcd: Member | None


Action = Callable[[], None]
Fault = Callable[[Targets, Meter], None]


def killed(targets: Targets, meter: Meter) -> None:
    meter.fault("server SIGKILL")
    targets.server.kill()
    _again(targets, meter, "server SIGKILL")


def ended(targets: Targets, meter: Meter) -> None:
    meter.fault("server SIGTERM")
    targets.server.stop()
    _again(targets, meter, "server SIGTERM")


def stopped(targets: Targets, meter: Meter) -> None:
    """Pause the server for up to three leases. No session may expire because of that."""
    seconds = targets.rng.uniform(0.2, 3.0) * targets.lease_s
    meter.fault("server SIGSTOP")
    targets.server.signal(signal.SIGSTOP)
    try:
        meter.pause(seconds)
    finally:
        targets.server.signal(signal.SIGCONT)
    _leads(targets)
    what = f"server SIGSTOP for {seconds:.1f} s"
    meter.measure(targets.crews, time.monotonic(), "loss", what)


def disk_full(targets: Targets, meter: Meter) -> None:
    _outage(targets, meter, "disk full", targets.disk.fill, targets.disk.empty)


def started_on_full_disk(targets: Targets, meter: Meter) -> None:

    def begin() -> None:
        targets.server.stop()
        targets.disk.fill()
        targets.server.start()

    _outage(targets, meter, "start on a full disk", begin, targets.disk.empty)


def disk_hangs(targets: Targets, meter: Meter) -> None:
    _outage(targets, meter, "disk hangs", targets.hang.touch, targets.hang.unlink)


def etcd_hangs(targets: Targets, meter: Meter) -> None:
    """Pause etcd, possibly for longer than the leader lease."""
    assert targets.etcd is not None
    send = targets.etcd.signal
    _outage(
        targets, meter, "etcd hangs", lambda: send(signal.SIGSTOP), lambda: send(signal.SIGCONT)
    )


def etcd_fails(targets: Targets, meter: Meter) -> None:
    """Reset the connections to etcd, and refuse new ones."""
    assert targets.etcd is not None
    port = targets.etcd.client_port
    _outage(targets, meter, "etcd fails", lambda: rig.close_port(port), lambda: rig.open_port(port))


def log_hangs(targets: Targets, meter: Meter) -> None:
    _without_log(targets, meter, "log hangs", targets.shipper.pause, targets.shipper.resume)


def log_fails(targets: Targets, meter: Meter) -> None:
    _without_log(targets, meter, "log fails", targets.shipper.kill, targets.shipper.start)


def slow(targets: Targets, meter: Meter) -> None:
    """Delay the traffic of some clients by a fraction of a lease."""
    meter.fault("slow link")
    targets.link.delay_s = targets.rng.uniform(0.02, 0.15) * targets.lease_s
    meter.pause(targets.rng.uniform(0.5, 1.0) * targets.lease_s)
    targets.link.delay_s = 0
    meter.measure(targets.crews, time.monotonic(), "loss", "slow link")


def link_reset(targets: Targets, meter: Meter) -> None:
    since = meter.fault("link reset")
    targets.link.reset()
    meter.measure(targets.crews, since, "loss", "link reset")


def any_fault(targets: Targets, *, on_top: bool) -> Fault:
    """Draw a fault. A full disk never overlaps with other faults."""
    kinds: list[Fault] = [killed, killed, ended, stopped, stopped]
    kinds += [slow, link_reset, log_hangs, log_fails]
    if targets.state == "sqlite" and not on_top:
        kinds += [disk_full, disk_full, started_on_full_disk]
    if targets.state == "sqlite":
        kinds += [disk_hangs, disk_hangs]
    if targets.state == "etcd":
        kinds += [etcd_hangs, etcd_hangs, etcd_fails, etcd_fails]
    return targets.rng.choice(kinds)


def _again(targets: Targets, meter: Meter, what: str) -> None:
    meter.pause(targets.rng.uniform(0, targets.lease_s / 2))
    targets.server.start()
    _leads(targets)
    kind: Kind = "loss" if targets.state == "sqlite" else "return"
    meter.measure(targets.crews, time.monotonic(), kind, f"{what} ({targets.state})")


def _outage(targets: Targets, meter: Meter, what: str, begin: Action, end: Action) -> None:
    meter.fault(what)
    begin()
    try:
        meter.pause(targets.rng.uniform(0.2, 1.5) * targets.lease_s)
    finally:
        end()
    _leads(targets)
    # After an election, all members reconnect.
    kind: Kind = "loss" if targets.etcd is None else "return"
    meter.measure(targets.crews, time.monotonic(), kind, what)


def _without_log(targets: Targets, meter: Meter, what: str, begin: Action, end: Action) -> None:
    """New jobs must start, and the others must go on, while the fault lasts."""
    meter.fault(what)
    begin()
    try:
        for _ in range(JOBS_WITHOUT_LOG):
            checkup.job(f"127.0.0.1:{rig.PORT}", f"short-{targets.rng.getrandbits(64):x}")
        meter.measure(targets.crews, time.monotonic(), "loss", what)
    finally:
        end()


def _leads(targets: Targets) -> None:
    """With etcd, wait until the server has been elected again and answers."""
    if targets.etcd is not None:
        checkup.status(f"127.0.0.1:{rig.PORT}")
