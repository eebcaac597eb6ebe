"""The time between two connections: when to try, when to complain, when to give up.

When to try the server again. Pure: attempt and random source in, seconds out.

A connection that just broke is retried at once and quickly, on fresh sockets, because the server
counts a node as lost after its reconnect grace (1 s): one lost SYN must not cost a restart. After
that, and before the first contact, full jitter: uniform between 0 and an exponentially growing
bound. With it a thousand clients of a restarted server do not come in one wave.
"""

import math
import random

from rdzv.session.inflight import RoundTrip
from rdzv_proto.errors import ErrorCode, info
from rdzv_proto.messages import Error, Goodbye

QUICK_S = (0.0, 0.1, 0.3, 0.6)
"""Seconds after the break at which the quick attempts start."""

QUICK_CONNECT_S = 0.3
"""Patience of one quick attempt: shorter than the kernel's first SYN retry at 1 s."""

CONNECT_S = 3.0
"""Patience of any other attempt: two SYN retries."""

HANDSHAKE_S = 15.0
"""Patience of a TLS handshake, once a connection stands, in a quick attempt too. The server is there then, and
makes a signature for each of thousands of clients that all came at once. Whoever gives up and begins
anew goes to the end of the line and has it make another one: with 3 s, 3,000 clients on a busy machine never
got in (herd bench)."""

BASE_S = 0.05
CAP_S = 2.0
"""Largest bound. A world must be complete within 3 s of the server's appearance."""

BACK_CAP_S = 0.6
"""The same after a hello that may have been read: as for the last quick attempt, the server's grace may be running."""


def delay_s(attempt: int, rng: random.Random, cap_s: float = CAP_S) -> float:
    """Pause before an attempt.

    Args:
        attempt: failures so far in a row, from 1.
        rng: source of the jitter.
        cap_s: largest bound.

    Returns:
        Seconds, uniform between 0 and min(cap_s, BASE_S * 2 ** attempt).
    """
    return rng.uniform(0.0, min(cap_s, BASE_S * 2.0 ** min(attempt, 30)))


COMPLAIN_S = 5.0
"""One line per this time while the server cannot be reached."""


REDIRECT_S = 1.0
"""A client is sent on at once so often; less than a server that stands by lets it wait (`HOLD_S` there)."""

HELLO_S = 5.0
"""A server that accepts but does not answer a hello (and our proof) within this time is none, or stalled."""

DOUBTFUL_HELLO_S = 1.0
"""The same for a server that has just fallen silent, or a sixth of the lease, whichever is longer. Half of the lease
went by until that was noticed; who waits five seconds more for a leader that is stopped, while its successor takes
over, is lost there (python -m tests.ha)."""


def hello_s(lease_s: float, *, doubtful: bool) -> float:
    """Patience with a hello, in seconds.

    Args:
        lease_s: of the session.
        doubtful: this server has just fallen silent, and there are others.
    """
    return max(DOUBTFUL_HELLO_S, lease_s / 6) if doubtful else HELLO_S


class Reconnect:
    """Plans connection attempts. Pure; times are monotonic seconds.

    Args:
        now: when the client is made; see `begin`.
        rng: source of jitter.
        connect_timeout_s: patience before the first contact.
        reconnect_timeout_s: patience after a contact was lost.
    """

    def __init__(
        self, now: float, rng: random.Random, connect_timeout_s: float, reconnect_timeout_s: float
    ) -> None:
        self._rng = rng
        self._connect_timeout_s = connect_timeout_s
        self._reconnect_timeout_s = reconnect_timeout_s
        self._failures = 0
        self._met = False
        self._excused_s = 0.0
        """The part of this absence that does not count, because no server could lead."""
        self._redirected_at = -REDIRECT_S + now
        self.round_trip = RoundTrip()
        self.leader = ""
        """Who leads (HOST:PORT), if the last server stands by and said so."""
        self.remark = ""
        """Said beside the last error until the next welcome, so that later attempts do not hide it."""
        self.silent = False
        """The last connection ended because the server did not answer."""
        self.away_since = now
        self.attempt_at: float | None = now
        """When the next attempt is due; None while one is under way, or no more."""
        self.complain_at = now + COMPLAIN_S

    @property
    def timeout_s(self) -> float:
        """How long the server may be away."""
        return self._reconnect_timeout_s + self._excused_s if self._met else self._connect_timeout_s

    @property
    def give_up_at(self) -> float:
        """When patience ends."""
        return self.away_since + self.timeout_s

    @property
    def attempt_s(self) -> float:
        """How long the attempt that is due may take."""
        usual_s = QUICK_CONNECT_S if self._quick else CONNECT_S
        # Twice, since the IPv4 and the IPv6 address of a name share this time.
        return usual_s + min(2 * self.round_trip.slow_s, CONNECT_S)

    @property
    def _quick(self) -> bool:
        return self._met and self._failures < len(QUICK_S)

    def handshake_s(self, now: float, lease_s: float) -> float:
        """Patience with the TLS handshake of a server that fell silent, if there are others.

        It starts short, so that a frozen leader keeps nobody from its successor. It grows with the absence,
        because a leader that is only overloaded needs clients that wait (see `backoff.HANDSHAKE_S`).
        """
        grown_s = (now - self.away_since) / 4
        return min(HANDSHAKE_S, max(hello_s(lease_s, doubtful=True), grown_s))

    def sent_on(self, now: float, goodbye: Goodbye, *, has_session: bool) -> None:
        """A standby answered. While no server can lead, none can end a session, so its patience starts again."""
        self.leader = goodbye.leader
        if goodbye.leaderless:
            self.remark = goodbye.message
            if has_session:
                self._excused_s = math.ceil(now - self.away_since)

    def begin(self, now: float) -> None:
        """The first attempt is due, and patience counts from here: a client may be made long before it is used."""
        self.away_since = self.attempt_at = now
        self.complain_at = now + COMPLAIN_S

    def given_up(self, now: float, where: str, last_error: str) -> Error:
        """What to say when patience has ended."""
        contact = "lost contact with" if self._met else "cannot reach"
        text = (
            f"{contact} rdzv-server at {where} for {now - self.away_since:.1f} s (limit "
            f"{self.timeout_s:g} s); last error: {self.explained(last_error)}"
        )
        code = ErrorCode.CONNECTION_LOST
        return Error(code=code, message=text, action=info(code).action)

    def explained(self, last_error: str) -> str:
        """The last error, with the remark if there is one."""
        return last_error if self.remark in last_error else f"{last_error}; {self.remark}"

    def met(self) -> None:
        """The server welcomed us."""
        self._met, self.remark = True, ""
        self._excused_s = 0.0
        self._failures = 0

    def broke(self, now: float) -> None:
        """A connection that was welcomed is gone."""
        self.away_since, self._failures = now, 0
        self.complain_at = now + COMPLAIN_S
        self._plan(now)

    def failed(self, now: float, *, unanswered: bool = False) -> None:
        """An attempt came to nothing, or to a server that stands by: then go on at once to the one that it named.
        When that one is gone, servers that stand by let us wait with them; two who send us to each other do not.

        Args:
            unanswered: a hello was said and had no answer. The server may have read it, or do so when it goes on, and
                count our absence from its end (simulator, durable 33767 and 40194).
        """
        if self.leader and now - self._redirected_at >= REDIRECT_S:
            self._redirected_at = self.attempt_at = now
            self._failures = min(self._failures, 1)
            return
        self._failures += 1
        self._plan(now, BACK_CAP_S if unanswered and self._met else CAP_S)

    def hold_off(self, now: float, pause_s: float) -> None:
        """The server asked for a pause; half of it again is jitter."""
        if self.attempt_at is not None:
            self.attempt_at = max(self.attempt_at, now + pause_s * self._rng.uniform(1.0, 1.5))

    def complained(self, now: float) -> None:
        """A line about the absence was written."""
        self.complain_at = now + COMPLAIN_S

    def _plan(self, now: float, cap_s: float = CAP_S) -> None:
        if self._quick:
            self.attempt_at = max(now, self.away_since + QUICK_S[self._failures])
        else:
            self.attempt_at = now + delay_s(max(1, self._failures), self._rng, cap_s)
