"""How much of whom is done in one turn of the loop, so that nobody waits for a flood.

A request costs the server from 5 µs to some milliseconds (a list of 16,384 keys). A connection may bring
thousands of them in one read, and a run has many connections. What is more than its share of the turn's time is
done in the next turn, after everybody else's: nothing is refused.

Peers that keep the server waiting: half frames, and answers that are not read.

Time is counted in sweeps of a second. Sweeps do not run while the server does not run, so what it has not
read itself meanwhile is charged to nobody.

What is written and ended in a turn of the loop: answers together, and in portions what may come in thousands.

A bucket of tokens: so many at once, and so many a second after that.
"""

import itertools
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from rdzv_server.net.connection import Connection
    from rdzv_server.net.stream import Peer


class TokenBucket:
    """Begins full.

    Args:
        per_s: that come back.
        burst: that it holds.
        now: monotonic seconds.
    """

    __slots__ = ("_at", "_burst", "_per_s", "left")

    def __init__(self, per_s: float, burst: float, now: float) -> None:
        self._per_s, self._burst, self._at = per_s, float(burst), now
        self.left = self._burst
        """May be taken from as it is; below 0 it is owed."""

    def fill(self, now: float) -> None:
        """Put in what has come back."""
        self.left = min(self.left + (now - self._at) * self._per_s, self._burst)
        self._at = now

    def take(self, now: float) -> bool:
        """Take one, if there is one."""
        self.fill(now)
        if self.left < 1.0:
            return False
        self.left -= 1.0
        return True


PER_CONNECTION_S = 0.005
"""Of one connection in a turn."""

PER_TURN_S = 0.01
"""Of all runs together that have more to do than their share. A heartbeat of another run waits for a turn or two,
and must not wait longer than 50 ms (L10) on a busy machine."""

SERVING_S = 0.002
"""After this much work for runs that wait, the loop looks at its sockets before it serves the next run. A stored
write needs about five turns, so turns must stay short however many runs are busy."""

NO_RUN = ""
"""Whose share those have whose hello is not accepted yet."""

PER_RUN_S_MIN = 0.001
"""However many runs flood the server, each gets on."""

ALONE_S = 0.05
"""Of the only run there is: only newcomers wait for it."""

OUT_BYTES_MAX = 1 << 20
"""Answers of one connection in a turn, before they are written: small requests may have large answers."""

UNREAD_BYTES_MAX = 4 << 20
"""Answers that a peer has not taken: with more than that, its next requests wait. A reader who takes nothing is
cut (`Laggards`)."""

RATE_PER_S = 5_000
"""Requests of one session: a tenth of what the server can do. A training process asks for some dozens."""

BURST = 10_000
"""That a session may be ahead of its rate: a rank exchange of the largest world."""

STEP = 50
"""Requests that a session may do ahead of its rate once its bucket is empty: so it waits 10 ms at a time, not for each
of them, and never has more done than that."""


class Waiting(Protocol):
    """A connection's end."""

    def go_on(self) -> None:
        """Do what waits, as far as this turn allows."""


class Share:
    """What the connections of one run may use of the present turn, in seconds."""

    __slots__ = ("__weakref__", "exhausted_in", "left_s", "turn", "waiting")

    def __init__(self) -> None:
        self.left_s = 0.0
        self.turn = self.exhausted_in = -1
        self.waiting: deque[Waiting] = deque()
        """Connections that have more to do, in order. Those that this turn cannot serve cost it nothing."""


class Turns:
    """The present turn, and who shares it."""

    def __init__(self) -> None:
        self.number = 0
        self._shares: weakref.WeakValueDictionary[str, Share] = weakref.WeakValueDictionary()
        self._exhausted = 0
        self._per_run_s = PER_TURN_S
        self._waited_for: dict[Share, None] = {}

    def share(self, run: str) -> Share:
        """Of a run; its connections hold it, and it ends with the last of them."""
        share = self._shares.get(run)
        if share is None:
            share = self._shares[run] = Share()
        return share

    def left_s(self, share: Share) -> float:
        """Time that a run may still use in this turn."""
        if share.turn != self.number:
            share.turn = self.number
            share.left_s = self._per_run_s if len(self._shares) > 1 else ALONE_S
        return share.left_s

    def wait(self, share: Share, connection: Waiting) -> None:
        """A connection has more to do than this turn allows."""
        share.waiting.append(connection)
        self._waited_for[share] = None

    def go_on(self) -> bool:
        """Serve those who wait, as far as their shares go. True: some still wait."""
        spent_s = 0.0
        for share in list(self._waited_for):
            if spent_s >= SERVING_S:
                self.exhausted(share)
                continue
            had_s = self.left_s(share)
            for _ in range(len(share.waiting)):
                if self.left_s(share) <= 0:
                    self.exhausted(share)
                    break
                share.waiting.popleft().go_on()
            spent_s += had_s - share.left_s
            del self._waited_for[share]
            if share.waiting:
                self._waited_for[share] = None  # It goes to the end of the line.
        return bool(self._waited_for)

    def exhausted(self, share: Share) -> None:
        """A run has more to do than its share."""
        if share.exhausted_in != self.number:
            share.exhausted_in = self.number
            self._exhausted += 1

    def next(self) -> None:
        """The turn is over. Runs that could not do everything share the next one."""
        self.number += 1
        self._per_run_s = max(PER_TURN_S / max(1, self._exhausted), PER_RUN_S_MIN)
        self._exhausted = 0


class Budget(TokenBucket):
    """The rate of one session."""

    __slots__ = ()

    def __init__(self, now: float) -> None:
        super().__init__(RATE_PER_S, BURST, now)

    def refill(self, now: float) -> float:
        """After `left` has fallen below 0: seconds to wait until it is 0 again, 0 for none."""
        self.fill(now)
        return max(0.0, -self.left / RATE_PER_S)


FLUSHES_PER_TURN = 256
"""Connections that are written to in one turn: about 3 ms."""

FLUSH_BYTES_PER_TURN = 4 << 20
"""Bytes that are written in one turn: the system copies them, in about 2 ms."""

LOSSES_S = 0.005
"""Of one turn, for the ends of connections."""

Soon = Callable[[Callable[[], None]], object]
"""Runs an action in the next turn."""


class Outbox:
    """Connections that have something queued, and writes it.

    Args:
        soon: runs an action in the next turn.
    """

    def __init__(self, soon: Soon) -> None:
        self.answered: list[Peer] = []
        """Whose own requests were answered: they come first, and all of them."""
        self.told: deque[Peer] = deque()
        """Who is told what others did: a new world, or what all gave at a barrier, goes to thousands."""
        self._soon = soon
        self._scheduled = False

    def flush(self) -> None:
        """Write the answers, and as much of the rest as this turn allows; what is left follows by itself."""
        answered, self.answered = self.answered, []
        for peer in answered:
            peer.flush()
        if not self._scheduled:
            self._some()

    def _some(self) -> None:
        self._scheduled = False
        size = 0
        for count in itertools.count(1):
            if not self.told:
                return
            size += self.told.popleft().flush()
            if count >= FLUSHES_PER_TURN or size >= FLUSH_BYTES_PER_TURN:
                break
        if self.told:
            self._scheduled = True
            self._soon(self._some)


class Ends:
    """Connections that are closed, and not told to the core yet: a switch takes thousands along.

    Args:
        soon: runs an action in the next turn.
        now: monotonic seconds.
        lose: tells the core of one, and why it ended.
    """

    def __init__(
        self, soon: Soon, now: Callable[[], float], lose: Callable[["Connection", str], None]
    ) -> None:
        self._soon, self._now, self._lose = soon, now, lose
        self._ended: deque[tuple[Connection, str]] = deque()

    def add(self, connection: "Connection", reason: str) -> None:
        """It is closed."""
        if not self._ended:
            self._soon(self._some)
        self._ended.append((connection, reason))

    def _some(self) -> None:
        until = self._now() + LOSSES_S
        while self._ended:
            self._lose(*self._ended.popleft())
            if self._now() >= until:
                break
        if self._ended:
            self._soon(self._some)


SWEEP_S = 1.0
"""Between two looks at those who are late."""

FRAME_SWEEPS = 10
"""For a frame that has begun: the largest one needs 100 KiB/s. Who sends a byte now and then holds a
buffer for no longer."""

UNREAD_SWEEPS = 5
"""Without one byte taken from a full socket: a peer that does not read, or a cut link."""


class SlowPeer(Protocol):
    """A connection's end."""

    @property
    def sent_bytes(self) -> int:
        """Taken by the operating system so far."""

    def reads(self) -> None:
        """It has taken something since the last look."""

    def cut(self, event: str, text: str) -> None:
        """Log why, and abort."""


@dataclass
class _Unread:
    sent_bytes: int
    sweeps: int = 0


class SlowPeers:
    """Those who are late now.

    Args:
        later: runs an action after so many seconds.
    """

    def __init__(self, later: Callable[[float, Callable[[], None]], object]) -> None:
        self._later = later
        self._half: dict[SlowPeer, int] = {}
        self._unread: dict[SlowPeer, _Unread] = {}
        self._armed = False

    def half_frame(self, peer: SlowPeer, *, anew: bool) -> None:
        """A frame has begun and is not complete.

        Args:
            peer: who sends it.
            anew: it began just now; otherwise more of one came that had begun before.
        """
        if anew or peer not in self._half:
            self._half[peer] = 0
            self._arm()

    def unread(self, peer: SlowPeer) -> None:
        """Something waits because the socket takes no more."""
        self._unread.setdefault(peer, _Unread(peer.sent_bytes))
        self._arm()

    def whole(self, peer: SlowPeer) -> None:
        """No frame is incomplete any more."""
        self._half.pop(peer, None)

    def drained(self, peer: SlowPeer) -> None:
        """Nothing waits any more."""
        self._unread.pop(peer, None)

    def gone(self, peer: SlowPeer) -> None:
        """It is closed."""
        self.whole(peer)
        self.drained(peer)

    def _arm(self) -> None:
        if not self._armed:
            self._armed = True
            self._later(SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        self._armed = False
        for peer, sweeps in list(self._half.items()):
            self._half[peer] = sweeps + 1
            if sweeps >= FRAME_SWEEPS:
                peer.cut("half_frame", f"a frame was not complete for {FRAME_SWEEPS} s")
        for peer, entry in list(self._unread.items()):
            sent_bytes = peer.sent_bytes
            if sent_bytes == entry.sent_bytes:
                entry.sweeps += 1
            else:
                entry.sweeps, entry.sent_bytes = 0, sent_bytes
                peer.reads()
            if entry.sweeps >= UNREAD_SWEEPS:
                peer.cut("slow_reader", f"it has read nothing for {UNREAD_SWEEPS} s")
        if self._half or self._unread:
            self._arm()
