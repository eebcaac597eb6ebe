"""Renews the leader's lease from a thread while the event loop is too busy to do so.

Some steps of the core take seconds at the limits, such as the end of a huge generation. A failover
would only add to that pause, and would cut the connections of all jobs. A loop that hangs, is
starved or never comes back still loses the lead.
"""

import asyncio
import contextlib
import threading
import time

from rdzv_server.background import in_thread
from rdzv_server.storage.base import Lead
from rdzv_server.storage.etcd.election import Claim, Election

LOOKS_PER_LEASE = 10
"""The thread then starts with at least two fifths of the lease left."""

BUSY_SHARE_MIN = 0.1
"""A loop that gets less of a core is not working, or another host would serve better."""

LATE_S_MAX = 15.0
"""The thread gives up if the loop is this late. No step should take that long."""


async def renew_while_busy(election: Election, claim: Claim, lead: Lead) -> None:
    """Run the thread until this task is cancelled."""
    stop, loop_clock = threading.Event(), time.pthread_getcpuclockid(threading.get_ident())
    look_s = claim.lease_s / LOOKS_PER_LEASE

    def watch() -> None:
        cpu_s = time.clock_gettime(loop_clock)
        while not stop.wait(look_s):
            before_s, cpu_s, now = cpu_s, time.clock_gettime(loop_clock), time.monotonic()
            is_busy = cpu_s - before_s >= BUSY_SHARE_MIN * look_s
            is_due = 0 < lead.until - now < claim.lease_s / 2
            may_help = now - lead.renew_at < LATE_S_MAX
            if is_busy and is_due and may_help:
                election.renew_blocking(claim, lead)

    thread = asyncio.wrap_future(in_thread("rdzv-lease", watch))
    try:
        with contextlib.suppress(OSError):  # Without a thread, the loop's own renewals must do.
            await asyncio.shield(thread)
    finally:
        stop.set()
        await asyncio.wait([thread], timeout=look_s)  # A late renewal is harmless.
