"""Fair scheduling: how much each run and each connection may use of one turn of the event loop.

A request costs between 5 µs and several milliseconds. One read can bring thousands of requests, and
a run has many connections. Work beyond a run's share waits for the next turn, behind the work of
other runs. Nothing is refused.
"""

import math
import time
import weakref
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from functools import partial
from typing import Protocol

from msgspec import Struct

from rdzv_server.core.state import payers
from rdzv_server.core.state.clock import TICK_S

PER_CONNECTION_S = 0.001
"""One connection may use this much of a turn."""

PER_TURN_S = 0.002
"""All busy runs together get this much of a turn. Accepting and writing take as long again each.
Another run's stored write needs about five turns, and must be answered within 50 ms.
"""

SERVING_S = 0.002
"""After this much deferred work, the loop polls its sockets before it serves the next run. That
keeps turns short however many runs are busy.
"""

NO_RUN = ""
"""Connections use the share of this name until their hello is accepted."""

PER_RUN_S_MIN = 0.0005
"""Every run makes progress, however many are busy."""

ALONE_S = 0.05
"""A run that is alone on the server gets more, because only newcomers wait for it."""

LONG_S = 0.02
"""A request cannot be interrupted. One that takes this long, ten turns, puts its run into debt."""

EXCESS_LASTS_S = 0.08
"""A run pays with its next turns for what it used beyond its share. After this long the rest is
forgiven, because its heartbeats wait too.
"""

DEBT_S_FREE, DEBT_S_MAX, DEBT_PAID = 1.0, 1.5, 0.25
"""A large job has a few long steps when it forms, and those are free. A run that goes on with them
gets a quarter of the time. It rests for at most 2 s at once, because its heartbeats wait too.
"""

HEAVY_S = 10.0
"""A run counts as heavy for this long after a long request. Four such runs would fill every turn
together, so they get in line. This much time lets fifty of them wait for each other.
"""

GAP_S = 0.02
"""Between the long requests of heavy runs, all others get ten turns. A hello needs about five."""

FLOOR_S = 0.05
"""A heavy run with many short requests may go on this long before the next one's turn. That equals
another's long request. With a single slice, the heartbeats of a large job would pile up.
"""

NAP_S = 0.005
"""While only resting runs have work, the loop sleeps this long. The shortest rest is a gap."""

URGENT_S = 2.0
"""A renewal of the leader's lease needs a dozen turns, so runs with long requests rest meanwhile.
If it takes longer than this, etcd is slow and not the loop.
"""

OUT_BYTES_MAX = 1 << 20
"""A connection's turn ends with this much output, since small requests can have large answers."""

UNREAD_BYTES_MAX = 4 << 20
"""A connection's requests wait while its peer has more than this to read."""

RATE_PER_S = 5_000
"""A session may use a tenth of the server's request rate. A training process needs dozens."""

BURST = 10_000
"""A session may be this far ahead of its rate, enough for a rank exchange in the largest world."""

STEP = 50
"""A session with an empty bucket may borrow this many requests. It then waits 10 ms at a time
rather than once per request.
"""


CLOCK_S = 0.01
"""The core's time is refreshed after this long within a turn. The process can be stopped mid-turn,
and with the old time, clients that it reads afterwards would count as silent since the stop."""

FLUSH_AFTER_S = 0.001
"""Answers are written at the end of a turn, or after this long. Writing each at once would wake its
reader, which costs the server more than the request itself."""

FLUSHES_PER_TURN = 128
"""Writing to this many connections takes about 2 ms."""

FLUSHES_IN_A_ROW = 32
"""Then the next run is served, so that several get a part of each turn."""

FLUSH_BYTES_PER_TURN = 4 << 20
"""The kernel copies this many bytes in about 2 ms."""

SOCKETS_PER_TURN = 64
"""Closing this many sockets takes about 3 ms. The loop reports up to 1,024 ends in one turn."""

DEBTORS_KEPT = 4_096
"""Beyond this many runs, those that owe nothing are forgotten. A server holds only 1,000."""

SWEEP_S = 1.0
"""Slow peers are checked at this interval."""

FRAME_SWEEPS = 10
"""A frame must be complete after this many sweeps, so that a trickle of bytes cannot hold a buffer.
The largest frame then needs 100 KiB/s.
"""

UNREAD_SWEEPS = 5
"""A peer that acknowledges no byte for this many sweeps is stuck, or its link is broken."""

PATIENT_SWEEPS = 300
"""A peer that cannot ask again gets torch's own timeout for a store, since it may be paused."""


Action = Callable[[], None]
Write = Callable[[], int]
"""Writes a connection's output, or a portion of it, and returns the size."""
Soon = Callable[[Action], object]
Later = Callable[[float, Action], object]


class Peer(Protocol):
    """The part of a `Stream` that `SlowPeers` uses."""

    @property
    def sent_bytes(self) -> int: ...
    @property
    def delivered_packets(self) -> int: ...
    @property
    def patient(self) -> bool: ...
    @property
    def awaits_turn(self) -> bool: ...
    def made_progress(self) -> None: ...
    def cut(self, event: str, text: str) -> None: ...


class Share:
    """The time that one run's connections have left in the current turn."""

    __slots__ = (
        "__weakref__",
        "account",
        "excess_s",
        "excess_until",
        "exhausted_in",
        "heavy_until",
        "left_s",
        "rests_until",
        "turn",
        "waiting",
        "waiting_since",
    )

    def __init__(self, account: str = NO_RUN) -> None:
        self.account = account
        """Who pays later for long requests. A share that all runs use has nobody."""
        self.left_s = self.waiting_since = self.excess_s = self.excess_until = 0.0
        self.turn = self.exhausted_in = -1
        self.heavy_until = -math.inf
        self.rests_until = -math.inf
        """If this is in the past, the distance shows how much of its free debt is left."""
        self.waiting: OrderedDict[Action, None] = OrderedDict()
        """Deferred work, in order. Entries that a turn does not reach cost it nothing."""

    @property
    def paid_at(self) -> float:
        return max(self.excess_until, self.heavy_until, self.rests_until + DEBT_S_FREE / DEBT_PAID)

    def cancel(self, action: Action) -> None:
        """Drop deferred work. It would keep a closed connection in memory, outside all quotas."""
        self.waiting.pop(action, None)


class Pace:
    """Divides each turn of the loop among the runs, and writes the output at its end.

    Args:
        soon: runs an action in the next turn.
        later: runs an action after a delay in seconds.
        set_time: is given the time at which the following requests are handled.
        flushed: is called after each flush.
    """

    def __init__(
        self, soon: Soon, later: Later, set_time: Callable[[float], None], flushed: Action
    ) -> None:
        self._soon, self.later = soon, later
        self._set_time, self._flushed = set_time, flushed
        self.now: Callable[[], float] = time.monotonic
        self.cpu: Callable[[], float] = time.thread_time
        self.outbox = Outbox(soon)
        self.hang_ups, self.reopenings = FewPerTurn(soon), FewPerTurn(soon)
        self.slow_peers = SlowPeers(later)
        self.requests = 0
        """The number of requests read from all connections."""
        self.in_turn = False
        """Input has arrived in this turn, so a flush is scheduled for its end."""
        self.flush_at = 0.0
        """At this time, output is written even if the turn is not over."""
        self.urgent_since = math.inf
        """From this time on, the server's own work needs short turns."""
        self.stalled_by: defaultdict[str, float] = defaultdict(float)
        """The CPU time of each account's requests that were long enough to stall the clock."""
        self._time_set_at = self._cpu_at = 0.0
        self._turn = 0
        self._shares: weakref.WeakValueDictionary[str, Share] = weakref.WeakValueDictionary()
        self._debtors: set[Share] = set()
        """These outlive their connections, or a reconnect would cancel the debt."""
        self._gap_until: float | None = None
        """Heavy runs wait during a gap. Only `_serve` ends it, so input cannot jump the line."""
        self._floor: Share | None = None
        """The one heavy run that may work during the gap."""
        self._exhausted = 0
        self._per_run_s = PER_TURN_S
        self._queue: dict[Share, None] = {}
        """The shares with deferred work. `_serve` is scheduled while any of them does not rest."""
        self._serving = self._napping = False

    def begin(self) -> float:
        """Prepare to handle input, and return the time. A short turn sets the core's time once."""
        now = self.now()
        if not self.in_turn or now >= self._time_set_at + CLOCK_S:
            self._time_set_at, self._cpu_at = now, self.cpu()
            self._set_time(now)
            if not self.in_turn:
                self.in_turn = True
                self._soon(self._end_turn)
        return now

    def flush(self) -> None:
        self.outbox.flush()
        self._flushed()
        self.flush_at = self.now() + FLUSH_AFTER_S

    def share(self, run: str) -> Share:
        """Return a run's share. It lives as long as it has a connection or a debt."""
        share = self._shares.get(run)
        if share is None:
            share = self._shares[run] = Share(run)
        return share

    def presence(self, run: str) -> Share:
        """Return the share for a run's hellos and disconnects. They must not wait behind its
        requests, and each can make the core look at the whole run.
        """
        return self.share(payers.beside(run, "presence"))

    def has_time(self, share: Share) -> bool:
        return not share.waiting and self.left_s(share) > 0

    def left_s(self, share: Share) -> float:
        """Return the time that a run may still use in this turn."""
        if share.turn != self._turn:
            if self.rests(share):
                share.left_s = 0.0
            else:
                share.left_s = self._per_run_s if len(self._shares) > 1 else ALONE_S
                if share.excess_s:
                    unpaid_s = share.excess_s - share.left_s * (self._turn - share.turn - 1)
                    if unpaid_s > 0 and self.now() < share.excess_until:
                        share.left_s -= unpaid_s
                    share.excess_s = max(0.0, -share.left_s)
                share.turn = self._turn
        return share.left_s

    def rests(self, share: Share) -> bool:
        """True if a gap or its debt holds the run back."""
        return self._gives_way(share) or self.is_in_debt(share)

    @property
    def is_in_gap(self) -> bool:
        """True if one of several heavy runs has just made a long request."""
        return self._gap_until is not None and self._floor is None

    def is_in_debt(self, share: Share) -> bool:
        """While work is urgent, no debt is free."""
        is_urgent = 0 <= self._time_set_at - self.urgent_since < URGENT_S
        until = share.rests_until + DEBT_S_FREE / DEBT_PAID if is_urgent else share.rests_until
        return until > self._time_set_at and until > self.now()

    def _gives_way(self, share: Share) -> bool:
        is_heavy = share.heavy_until > self._time_set_at
        return is_heavy and self._gap_until is not None and share is not self._floor

    def charge(self, share: Share, spent_s: float) -> None:
        """Take time from a run's share. A pause of the whole process does not put it into debt."""
        share.left_s -= spent_s
        if share.left_s >= 0 or share.account == NO_RUN:
            return
        now, spent_s = self.now(), min(spent_s, self.cpu() - self._cpu_at)
        if spent_s > TICK_S:
            self.stalled_by[share.account] += spent_s
        if len(self._shares) == 1:
            return
        if not share.excess_s:
            share.excess_until = now + EXCESS_LASTS_S
        share.excess_s = min(share.excess_s + spent_s, -share.left_s)
        if spent_s > LONG_S:
            until = max(share.rests_until, now - DEBT_S_FREE / DEBT_PAID) + spent_s / DEBT_PAID
            share.rests_until = min(until, now + (DEBT_S_MAX - DEBT_S_FREE) / DEBT_PAID)
            share.heavy_until = now + HEAVY_S
            if any(other is not share and other.heavy_until > now for other in self._debtors):
                self._gap_until, self._floor = now + GAP_S, None
        self._debtors.add(share)

    def spend(self, share: Share, step: Action) -> None:
        """Run a step now, and charge the part of its time that it has not charged itself."""
        began, left_s = self.now(), self.left_s(share)
        step()
        self.charge(share, self.now() - began - (left_s - share.left_s))

    def exhausted(self, share: Share) -> None:
        """Note that a run has more work than time. Such runs split the next turn."""
        if share.exhausted_in != self._turn:
            share.exhausted_in = self._turn
            self._exhausted += 1

    def defer(self, share: Share, action: Action) -> None:
        """Run an action once in a later turn, when the share has time for it."""
        self._serve_soon()
        share.waiting[action] = None
        if share not in self._queue:
            self._queue[share], share.waiting_since = None, self.now()

    def spend_later(self, share: Share, step: Action) -> None:
        """Defer a step that does not charge its own time."""
        self.defer(share, partial(self.spend, share, step))

    def behind_s(self, run: str) -> float:
        """Return how long a run has had deferred work without a break."""
        share = self._shares.get(run)
        return self.now() - share.waiting_since if share is not None and share.waiting else 0.0

    def _serve_soon(self) -> None:
        if not self._serving:
            self._serving = True
            self._soon(self._serve)

    def _serve(self) -> None:
        try:
            self._serve_shares()
        finally:  # One action that raises must not leave the others waiting forever.
            self._serving = False
            if not all(map(self.rests, self._queue)):
                self._serve_soon()
            elif self._queue and not self._napping:
                self._napping = True
                self.later(NAP_S, self._wake)

    def _wake(self) -> None:
        self._napping = False
        self._serve_soon()

    def _serve_shares(self) -> None:
        now = self.begin()  # Turns must pass even if every run is still paying for an excess.
        if self._gap_until is not None and now >= self._gap_until:
            self._gap_until = self._floor = None
        spent_s = 0.0
        for share in list(self._queue):
            if self._gives_way(share):
                continue  # It keeps its place in the line.
            if spent_s >= SERVING_S:
                self.exhausted(share)
                continue
            had_s = self.left_s(share)
            try:
                for _ in range(len(share.waiting)):
                    if self.left_s(share) <= 0:
                        self.exhausted(share)
                        break
                    if share.waiting:  # An action may have cancelled the rest.
                        share.waiting.popitem(last=False)[0]()
            finally:  # It goes to the end of the line, also if its actions keep raising.
                del self._queue[share]
                if share.waiting:
                    self._queue[share] = None
            spent_s += had_s - share.left_s
            if had_s > 0 and share.heavy_until > now:
                self._pass_floor(share)

    def _pass_floor(self, share: Share) -> None:
        """Let a heavy run that was just served go on while it has work."""
        if share is self._floor and not share.waiting:
            self._gap_until = self.now()
        elif self._gap_until is None and share.waiting and not self.rests(share):
            self._gap_until, self._floor = self.now() + FLOOR_S, share

    def _end_turn(self) -> None:
        self.in_turn = False
        self._turn += 1
        self._per_run_s = max(PER_TURN_S / (self._exhausted or 1), PER_RUN_S_MIN)
        self._exhausted = 0
        if self._debtors:
            now = self.now()
            self._debtors = {share for share in self._debtors if share.paid_at > now}
        self.flush()


class Debts:
    """How many seconds each run has used in advance. This outlives the run's connections."""

    def __init__(self) -> None:
        self._paid_at: dict[str, float] = {}

    def add(self, run: str, cost_s: float, now: float) -> float:
        """Return how long the run now needs to pay all that it owes."""
        if len(self._paid_at) > DEBTORS_KEPT:
            self._paid_at = {one: at for one, at in self._paid_at.items() if at > now}
        paid_at = self._paid_at[run] = max(self._paid_at.get(run, now), now) + cost_s
        return paid_at - now


def rest_after_tick_s(debts: Debts, run: str, spent_s: float, now: float) -> float:
    """Charge a run for a long tick, and return how long its next deadline must wait."""
    if spent_s <= PER_TURN_S:
        return 0.0
    return max(0.0, debts.add(run, spent_s / DEBT_PAID, now) - DEBT_S_FREE / DEBT_PAID)


class TokenBucket:
    """Limits the request rate of one session."""

    __slots__ = ("_at", "left")

    def __init__(self, now: float) -> None:
        self._at = now
        self.left = float(BURST)
        """Below zero it is a debt."""

    def take(self, count: int, now: float) -> float:
        """Use tokens, and return the seconds until any debt is paid."""
        self.left -= count
        return self.refill(now) if self.left < 0 else 0.0

    def refill(self, now: float) -> float:
        """Add the tokens that have accrued, and return the seconds until any debt is paid."""
        self.left = min(self.left + (now - self._at) * RATE_PER_S, BURST)
        self._at = now
        return max(0.0, -self.left / RATE_PER_S)


class Outbox:
    """The connections that have queued output."""

    def __init__(self, soon: Soon) -> None:
        self.answered: list[Write] = []
        """These have answers to their own requests. All of them are written first."""
        self.notified: defaultdict[object, deque[Write]] = defaultdict(deque)
        """These have output that others caused, or that waited for the storage. A new world can
        reach thousands, so each run has its own queue.
        """
        self._soon = soon
        self._scheduled = False

    def flush(self) -> None:
        """Write all answers, and as much of the rest as one turn allows. Later turns finish it."""
        answered, self.answered = self.answered, []
        for write in answered:
            write()
        if self.notified and not self._scheduled:
            self._run_batch()

    def go_on(self, run: object, write: Write) -> None:
        """Continue a large output in a later turn. The run's notifications do not wait for that."""
        self.notified[run, "portions"].append(write)
        self._schedule()

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._soon(self._run_batch)

    def _run_batch(self) -> None:
        self._scheduled = False
        count = size = 0
        while self.notified and count < FLUSHES_PER_TURN and size < FLUSH_BYTES_PER_TURN:
            run, writes = next(iter(self.notified.items()))
            for _ in range(min(len(writes), FLUSHES_IN_A_ROW, FLUSHES_PER_TURN - count)):
                count += 1
                size += writes.popleft()()
                if size >= FLUSH_BYTES_PER_TURN:
                    break
            del self.notified[run]
            if writes:
                self.notified[run] = writes  # It goes to the end of the line.
        if self.notified:
            self._schedule()


class FewPerTurn:
    """Spreads actions on many sockets over several turns, such as closing those of a killed job."""

    def __init__(self, soon: Soon) -> None:
        self._soon = soon
        self._done = 0
        """The number of actions in this turn."""
        self._waiting: deque[Action] = deque()

    def add(self, action: Action) -> None:
        if self._done >= SOCKETS_PER_TURN:
            self._waiting.append(action)
            return
        if not self._done:
            self._soon(self._next_turn)
        self._done += 1
        action()

    def _next_turn(self) -> None:
        self._done = 0
        while self._waiting and self._done < SOCKETS_PER_TURN:
            self.add(self._waiting.popleft())


class _Unread(Struct):
    sent_bytes: int
    packets: int | None = None
    """Asking takes a system call, so that waits for the first sweep."""
    sweeps: int = 0


class SlowPeers:
    """Drops peers that leave a frame incomplete or do not read their output.

    Time is counted in sweeps. A stalled server does not sweep, so peers are not blamed for a stall.
    """

    def __init__(self, later: Later) -> None:
        self._later = later
        self._half: dict[Peer, int] = {}
        self._unread: dict[Peer, _Unread] = {}
        self._armed = False

    def half_frame(self, peer: Peer, *, fresh: bool) -> None:
        """Watch an incomplete frame. `fresh` means that it began in the latest read."""
        if fresh or peer not in self._half:
            self._half[peer] = 0
            self._arm()

    def unread(self, peer: Peer) -> None:
        """Watch a peer whose socket is full."""
        self._unread.setdefault(peer, _Unread(peer.sent_bytes))
        self._arm()

    def frame_complete(self, peer: Peer) -> None:
        self._half.pop(peer, None)

    def drained(self, peer: Peer) -> None:
        self._unread.pop(peer, None)

    def gone(self, peer: Peer) -> None:
        self.frame_complete(peer)
        self.drained(peer)

    def _arm(self) -> None:
        if not self._armed:
            self._armed = True
            self._later(SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        self._armed = False
        for peer, sweeps in list(self._half.items()):
            self._half[peer] = sweeps + 1
            if sweeps >= (PATIENT_SWEEPS if peer.patient else FRAME_SWEEPS):
                peer.cut("half_frame", f"a frame stayed incomplete for {sweeps} s")
        for peer, entry in list(self._unread.items()):
            sent_bytes, packets = peer.sent_bytes, peer.delivered_packets
            # The kernel takes more only in large steps, which are far apart on a slow link.
            has_read = sent_bytes != entry.sent_bytes or entry.packets not in (None, packets)
            entry.sent_bytes, entry.packets = sent_bytes, packets
            if has_read or peer.awaits_turn:
                entry.sweeps = 0
                peer.made_progress()
            else:
                entry.sweeps += 1
            if entry.sweeps >= (PATIENT_SWEEPS if peer.patient else UNREAD_SWEEPS):
                peer.cut("slow_reader", f"it has read nothing for {entry.sweeps} s")
        if self._half or self._unread:
            self._arm()
