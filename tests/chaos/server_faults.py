"""Faults of the server, its log, its disk, its etcd and the link before it: all runs feel them."""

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
"""Their lines are more than the pipe to the shipper holds."""


@dataclass
class Centre:
    """What all runs share.

    Args:
        state: `sqlite`, `memory` or `etcd`.
        disk: of the state.
        hang: the disk hangs while this file exists.
        shipper: reads the log.
    """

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
Fault = Callable[[Centre, Meter], None]


def killed(centre: Centre, meter: Meter) -> None:
    """SIGKILL, and a new process on the same state (or on none)."""
    meter.fault("server SIGKILL")
    centre.server.kill()
    _again(centre, meter, "server SIGKILL")


def ended(centre: Centre, meter: Meter) -> None:
    """SIGTERM, and a new process."""
    meter.fault("server SIGTERM")
    centre.server.stop()
    _again(centre, meter, "server SIGTERM")


def stopped(centre: Centre, meter: Meter) -> None:
    """SIGSTOP for up to three leases: nobody is charged with it."""
    seconds = centre.rng.uniform(0.2, 3.0) * centre.lease_s
    meter.fault("server SIGSTOP")
    centre.server.signal(signal.SIGSTOP)
    try:
        meter.pause(seconds)
    finally:
        centre.server.signal(signal.SIGCONT)
    _leads(centre)
    what = f"server SIGSTOP for {seconds:.1f} s"
    meter.measure(centre.crews, time.monotonic(), "loss", what)


def disk_full(centre: Centre, meter: Meter) -> None:
    """Nothing can be stored for a while."""
    _outage(centre, meter, "disk full", centre.disk.fill, centre.disk.empty)


def started_on_full_disk(centre: Centre, meter: Meter) -> None:
    """SIGTERM, and the new process finds no room."""

    def begin() -> None:
        centre.server.stop()
        centre.disk.fill()
        centre.server.start()

    _outage(centre, meter, "start on a full disk", begin, centre.disk.empty)


def disk_hangs(centre: Centre, meter: Meter) -> None:
    """A commit does not return for a while."""
    _outage(centre, meter, "disk hangs", centre.hang.touch, centre.hang.unlink)


def etcd_hangs(centre: Centre, meter: Meter) -> None:
    """SIGSTOP, which may outlast the server's lead."""
    assert centre.etcd is not None
    send = centre.etcd.signal
    _outage(centre, meter, "etcd hangs", lambda: send(signal.SIGSTOP), lambda: send(signal.SIGCONT))


def etcd_fails(centre: Centre, meter: Meter) -> None:
    """Its connections are reset, and new ones are refused."""
    assert centre.etcd is not None
    port = centre.etcd.client_port
    _outage(centre, meter, "etcd fails", lambda: rig.close_port(port), lambda: rig.open_port(port))


def log_hangs(centre: Centre, meter: Meter) -> None:
    """Nobody reads the log."""
    _without_log(centre, meter, "log hangs", centre.shipper.pause, centre.shipper.resume)


def log_fails(centre: Centre, meter: Meter) -> None:
    """The reader of the log has died."""
    _without_log(centre, meter, "log fails", centre.shipper.kill, centre.shipper.start)


def slow(centre: Centre, meter: Meter) -> None:
    """What some clients send and hear takes a part of a lease."""
    meter.fault("slow link")
    centre.link.delay_s = centre.rng.uniform(0.02, 0.15) * centre.lease_s
    meter.pause(centre.rng.uniform(0.5, 1.0) * centre.lease_s)
    centre.link.delay_s = 0
    meter.measure(centre.crews, time.monotonic(), "loss", "slow link")


def link_reset(centre: Centre, meter: Meter) -> None:
    """All connections over the link end with a reset."""
    since = meter.fault("link reset")
    centre.link.reset()
    meter.measure(centre.crews, since, "loss", "link reset")


def any_fault(centre: Centre, *, on_top: bool) -> Fault:
    """One of them, drawn. On top of other faults none that keeps the server from starting."""
    kinds: list[Fault] = [killed, killed, ended, stopped, stopped]
    kinds += [slow, link_reset, log_hangs, log_fails]
    if centre.state == "sqlite" and not on_top:
        kinds += [disk_full, disk_full, started_on_full_disk]
    if centre.state == "sqlite":
        kinds += [disk_hangs, disk_hangs]
    if centre.state == "etcd":
        kinds += [etcd_hangs, etcd_hangs, etcd_fails, etcd_fails]
    return centre.rng.choice(kinds)


def _again(centre: Centre, meter: Meter, what: str) -> None:
    meter.pause(centre.rng.uniform(0, centre.lease_s / 2))
    centre.server.start()
    _leads(centre)
    kind: Kind = "loss" if centre.state == "sqlite" else "return"
    meter.measure(centre.crews, time.monotonic(), kind, f"{what} ({centre.state})")


def _outage(centre: Centre, meter: Meter, what: str, begin: Action, end: Action) -> None:
    meter.fault(what)
    begin()
    try:
        meter.pause(centre.rng.uniform(0.2, 1.5) * centre.lease_s)
    finally:
        end()
    _leads(centre)
    # After an election, all members reconnect.
    kind: Kind = "loss" if centre.etcd is None else "return"
    meter.measure(centre.crews, time.monotonic(), kind, what)


def _without_log(centre: Centre, meter: Meter, what: str, begin: Action, end: Action) -> None:
    """New jobs must start, and the others must go on, while the fault lasts."""
    meter.fault(what)
    begin()
    try:
        for _ in range(JOBS_WITHOUT_LOG):
            checkup.job(f"127.0.0.1:{rig.PORT}", f"short-{centre.rng.getrandbits(64):x}")
        meter.measure(centre.crews, time.monotonic(), "loss", what)
    finally:
        end()


def _leads(centre: Centre) -> None:
    """With etcd a fault lasts until the server has been elected again. Only then does it answer."""
    if centre.etcd is not None:
        checkup.status(f"127.0.0.1:{rig.PORT}")
